//! What the proxy counts and keeps for the node's reports.

use mesh_report::report::{FailureQuery, ReportRequest};
use tokio::net::{TcpStream, UdpSocket};

use crate::harness::{Backend, TestProxy, config, eventually, fresh_address, status};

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

#[tokio::test]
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
    let _open = TcpStream::connect(proxy.address("edge")).await.unwrap();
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
