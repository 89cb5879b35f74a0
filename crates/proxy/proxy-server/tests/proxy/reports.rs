//! What the proxy counts and keeps for the node's reports.

use mesh_report::report::{FailureQuery, Outcomes, ReportRequest};
use testkit::eventually;
use tokio::io::AsyncWriteExt as _;
use tokio::net::{TcpStream, UdpSocket};

use crate::harness::{Backend, Client, TestProxy, config, fresh_address, read_head, status};
use crate::pki::{Authority, connect, try_connect};

async fn wait_for_cause(proxy: &TestProxy, cause: &str) {
    let kept = || proxy.server.metrics().failures(&FailureQuery::default());
    eventually(cause, || kept().iter().any(|it| it.details.contains(cause))).await;
}

async fn wait_for_outcomes(proxy: &TestProxy, expected: Outcomes) {
    let outcomes = || proxy.server.metrics().counters().total.outcomes;
    eventually(&format!("{expected:?}"), || outcomes() == expected).await;
}

#[tokio::test]
async fn requests_are_counted_by_flow_and_failures_are_kept_without_their_query() {
    let backend = Backend::with_body("hi").await;
    let yaml = config("name: main", "", &[backend.address]);
    let mut proxy = TestProxy::start(&yaml).await;
    let metrics = proxy.server.metrics();
    proxy.get("/").await;
    eventually("a request", || metrics.counters().total.requests == 1).await;
    let before = metrics.counters();
    assert_eq!(before.endpoints[0].requests, 1);
    assert!(metrics.failures(&FailureQuery::default()).is_empty());

    let dead = fresh_address();
    proxy.apply(&config("name: main", "", &[dead])).await;
    let response = proxy.get("/cart?token=secret").await;
    let kept = || metrics.failures(&FailureQuery::default());
    eventually("a failure", || kept().len() == 1).await;
    let failure = &kept()[0];
    assert_eq!(response.header("x-request-id"), [&failure.request_id]);
    assert_eq!((&*failure.path, failure.status), ("/cart", 503));
    assert_eq!(failure.endpoint, Some(dead.to_string()));
    assert_eq!(failure.flags[0], "UF");
    assert!(!format!("{failure:?}").contains("secret"));

    let added = metrics.counters().since(&before);
    let [flow] = &added.flows[..] else {
        panic!("{added:?}");
    };
    assert_eq!(flow.key, before.flows[0].key);
    assert_eq!(flow.key.route.as_deref(), Some("main"));
    assert_eq!(flow.key.cluster.as_deref(), Some("default/web"));
    assert_eq!((flow.traffic.requests, flow.traffic.errors), (1, 1));
    assert_eq!(flow.traffic.latency.count(), 1);

    proxy.apply(&yaml.replace("\"*\"", "other.example")).await;
    proxy.get("/").await;
    eventually("a 404", || kept().len() == 2).await;
    let unrouted = metrics.counters();
    let unrouted = unrouted.group_by(|key| key.host.is_none().then_some(&*key.listener));
    assert_eq!(unrouted["edge"].client_errors, 1);
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn connections_and_sessions_are_counted_when_they_open_or_fail() {
    let backend = Backend::with_body("hi").await;
    let (dead, closed, datagrams) = (fresh_address(), fresh_address(), fresh_address());
    let yaml = format!(
        "{{kind: Listener, name: edge, bind: \"EDGE\", protocol: tcp, to: up}}\n---\n\
         {{kind: Listener, name: closed, bind: '{closed}', protocol: tcp, to: down}}\n---\n\
         {{kind: Listener, name: names, bind: '{datagrams}', protocol: udp, to: silent}}\n---\n\
         {{kind: Cluster, name: up, endpoints: ['{}']}}\n---\n\
         {{kind: Cluster, name: down, endpoints: ['{dead}']}}\n---\n\
         {{kind: Cluster, name: silent, endpoints: ['{dead}']}}",
        backend.address
    );
    let proxy = TestProxy::start(&yaml).await;
    let metrics = proxy.server.metrics();
    let mut open = proxy.connect().await;
    let _refused = TcpStream::connect(closed).await;
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    socket.send_to(b"hello", datagrams).await.unwrap();
    eventually("all three", || {
        let kept = metrics.failures(&FailureQuery::default());
        metrics.counters().total.requests == 3 && kept.len() == 2
    })
    .await;
    let counters = metrics.counters();
    let by_cluster = counters.group_by(|key| key.cluster.as_deref());
    let errors = by_cluster.iter().map(|(key, it)| (*key, it.errors));
    let expected = [
        ("default/down", 1),
        ("default/silent", 1),
        ("default/up", 0),
    ];
    assert_eq!(Vec::from_iter(errors), expected);
    assert_eq!(counters.total.latency.count(), 0);

    let mut expected = Outcomes {
        successes: 2,
        sessions: 2,
        errors: 2,
        datagrams: 1,
        ..Outcomes::default()
    };
    wait_for_outcomes(&proxy, expected).await;
    for _ in 0..2 {
        open.send("GET / HTTP/1.1\r\nhost: a\r\n\r\n").await;
        open.response().await;
    }
    expected.replied = 1;
    wait_for_outcomes(&proxy, expected).await;
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn unfinished_requests_are_reported_and_failures_name_their_cause() {
    let backend = Backend::raw(|mut stream, _| async move {
        let head = read_head(&mut stream, &mut Vec::new()).await.unwrap();
        if !head.contains("/hang") {
            let start = b"HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\na";
            stream.write_all(start).await.unwrap();
        }
        if !head.contains("/cut") {
            std::future::pending::<()>().await;
        }
    })
    .await;
    let yaml = format!(
        "{{kind: Listener, name: edge, bind: \"EDGE\", protocol: http}}\n---\n\
         {{kind: Cluster, name: web, endpoints: ['{}']}}\n---\n\
         {{kind: VirtualHost, name: all, domains: ['*'], routes: [\
           {{match: {{path: /moved}}, redirect: {{host: b}}}}, \
           {{match: {{path: /down}}, respond: {{status: 500}}}}, \
           {{match: {{path: /delay}}, to: web, timeout: 9m, \
             filters: [{{fault: {{delay: {{duration: 1m}}}}}}]}}, \
           {{to: web, timeout: 9m}}]}}",
        backend.address
    );
    let proxy = TestProxy::start(&yaml).await;
    let mut clients = Vec::new();
    for path in ["/moved", "/down", "/cut", "/delay", "/hang", "/stream"] {
        let mut client = proxy.connect().await;
        let request = format!("GET {path} HTTP/1.1\r\nhost: a\r\n\r\n");
        client.send(&request).await;
        clients.push(client);
    }
    let in_flight = || {
        let flows = proxy.server.metrics().counters().in_flight.into_iter();
        let mut counts = Vec::from_iter(flows.map(|it| (it.waiting.count(), it.streaming.count())));
        counts.sort_unstable();
        counts
    };
    let mut expected = Outcomes {
        redirects: 1,
        errors: 1,
        cut_short: 1,
        ..Outcomes::default()
    };
    wait_for_outcomes(&proxy, expected).await;
    eventually("three old requests", || in_flight() == [(1, 0), (1, 1)]).await;
    wait_for_cause(&proxy, "the route's respond action").await;

    drop(clients);
    (expected.abandoned, expected.successes) = (2, 1);
    wait_for_outcomes(&proxy, expected).await;
    wait_for_cause(&proxy, "gave up before the upstream responded").await;
    wait_for_cause(&proxy, "gave up before the request was forwarded").await;
    eventually("no old request", || in_flight().is_empty()).await;
}

#[tokio::test]
async fn connections_that_fail_before_a_request_are_counted_apart() {
    let (ca, plain, proxied) = (Authority::new(), fresh_address(), fresh_address());
    let yaml = format!(
        "{{kind: Listener, name: edge, bind: \"EDGE\", protocol: http, \
           tls: {{certificates: [{}]}}}}\n---\n\
         {{kind: Listener, name: plain, bind: '{plain}', protocol: http}}\n---\n\
         {{kind: Listener, name: lb, bind: '{proxied}', protocol: http, proxy_protocol: required}}",
        ca.issue("own", &["a.example"]).yaml()
    );
    let proxy = TestProxy::start(&yaml).await;
    let edge = proxy.address("edge");
    drop(proxy.connect().await);
    let _open = connect(ca.client(None), edge, "a.example").await;
    for (address, cause) in [
        (edge, "TLS handshake failed"),
        (plain, "sent a TLS handshake"),
    ] {
        let handshake = try_connect(ca.client(None), address, "b.example").await;
        assert!(handshake.is_err());
        wait_for_cause(&proxy, cause).await;
    }
    for (address, bytes, cause) in [
        (edge, "\x16\x03", "during the TLS handshake"),
        (plain, "PROXY UNKNOWN\r\n\r\n", "sent a PROXY header"),
        (proxied, "GET / HTTP/1.1\r\n\r\n", "no valid PROXY"),
    ] {
        Client::connect(address).await.send(bytes).await;
        wait_for_cause(&proxy, cause).await;
    }
    let expected = Outcomes {
        handshakes: 1,
        failed_handshakes: 2,
        rejected_connections: 1,
        client_errors: 2,
        ..Outcomes::default()
    };
    wait_for_outcomes(&proxy, expected).await;
    let total = proxy.server.metrics().counters().total;
    assert_eq!((total.requests, total.client_errors), (4, 4), "as in 0.2");
}

#[tokio::test]
async fn an_ejected_endpoint_is_notable_and_not_available() {
    let good = Backend::with_body("hi").await;
    let bad = Backend::http(|_| status(500, "no")).await;
    let outlier = "outlier: {consecutive_5xx: 1, max_ejection_percent: 50}";
    let proxy = TestProxy::start(&config("", outlier, &[good.address, bad.address])).await;
    let metrics = proxy.server.metrics();
    while bad.seen().is_empty() {
        proxy.get("/").await;
    }
    let healthy = || metrics.availability(&[])["default/web"].healthy;
    eventually("the ejection", || healthy() == 1).await;
    let listed = |notable_only| {
        let request = ReportRequest {
            notable_only,
            ..ReportRequest::default()
        };
        metrics.endpoints(&request, &Default::default())["default/web"].clone()
    };
    assert_eq!(listed(false).len(), 2);
    let [notable] = &listed(true)[..] else {
        panic!("{:?}", listed(true));
    };
    assert_eq!(notable.address, bad.address.to_string());
    assert_eq!(notable.ejection.as_ref().unwrap().reason, "consecutive_5xx");
    assert!(metrics.availability(&["default/none".into()]).is_empty());
}

#[tokio::test]
async fn a_cluster_is_stranded_only_if_it_is_used_and_has_no_working_endpoint_elsewhere() {
    let (good, spare) = (Backend::with_body("hi").await, fresh_address());
    let (here, elsewhere) = (good.address.ip(), spare.ip());
    let unused = format!(
        "---\nkind: Cluster\nname: unused\nendpoints: ['{}']",
        good.address
    );
    let mut proxy = TestProxy::start(&config("", &unused, &[good.address])).await;
    let metrics = proxy.server.metrics();
    eventually("the only endpoint is needed", || {
        metrics.stranded_clusters(&[here]) == ["default/web"]
    })
    .await;
    assert!(metrics.stranded_clusters(&[elsewhere]).is_empty());

    proxy
        .apply(&config("", &unused, &[good.address, spare]))
        .await;
    eventually("a second machine suffices", || {
        metrics.stranded_clusters(&[here]).is_empty()
    })
    .await;
    // Once a connection to the second one has been refused, it no longer counts.
    while metrics.stranded_clusters(&[here]).is_empty() {
        proxy.get("/").await;
    }
    assert!(metrics.stranded_clusters(&[elsewhere]).is_empty());
}
