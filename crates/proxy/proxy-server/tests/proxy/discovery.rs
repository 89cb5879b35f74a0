//! Discovered endpoints, which change without a config change.

use std::net::SocketAddr;
use std::sync::Arc;

use mesh_report::report::Effect;
use proxy_config::DnsName;
use proxy_config::compiled::{DiscoveryTarget, Endpoint, EndpointSource, ResourceName};
use testkit::eventually;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout};

use crate::harness::{Backend, TIMEOUT, TestProxy, compiled, fresh_address, ok, status};

const EDGE: &str = "kind: Listener\nname: edge\nbind: \"EDGE\"\nprotocol: http\n\
    ---\nkind: VirtualHost\nname: all\ndomains: [\"*\"]\nroutes:\n  - to: web\n    \
    retry: { when: [connect-failure], times: 0 }\n\
    ---\nkind: Cluster\nname: web\nservice: shop\n";

fn service(name: &str) -> DiscoveryTarget {
    DiscoveryTarget::Service(ResourceName {
        namespace: "default".into(),
        name: name.into(),
    })
}

fn endpoint(address: SocketAddr) -> Endpoint {
    Endpoint {
        address,
        socket: None,
        weight: 1,
        zone: None,
        priority: 0,
        labels: Default::default(),
        hostname: None,
        instance: None,
        source: EndpointSource::Registered("1".into()),
    }
}

/// Sets the discovered endpoints and waits until the cluster manager has published them.
async fn discover(proxy: &TestProxy, addresses: &[SocketAddr]) {
    let endpoints: Arc<[Endpoint]> = addresses.iter().copied().map(endpoint).collect();
    let expected = endpoints.len();
    proxy.server.set_discovered([(service("shop"), endpoints)]);
    let served = || {
        let cluster = proxy.server.cluster("default/web").unwrap();
        cluster.endpoints.len() == expected
    };
    eventually("the endpoints to be published", served).await;
}

/// Waits until requests consistently get the expected status and body.
async fn wait_for_responses(proxy: &TestProxy, status: u16, body: &str) {
    let deadline = Instant::now() + TIMEOUT;
    // A connection may land on either worker; a streak of them covers both.
    let mut streak = 0;
    while streak < 16 {
        let response = proxy.get("/").await;
        let good = (response.status, response.text()) == (status, body)
            || response.status == 503 && status == 503;
        streak = if good { streak + 1 } else { 0 };
        assert!(
            Instant::now() < deadline,
            "{} {}",
            response.status,
            response.text()
        );
    }
}

#[tokio::test]
async fn an_endpoint_serves_from_its_discovery_until_its_removal() {
    let [blue, green] = [
        Backend::with_body("blue").await,
        Backend::with_body("green").await,
    ];
    let proxy = TestProxy::start(EDGE).await;
    // There are no endpoints yet.
    let response = proxy.get("/").await;
    assert_eq!(response.status, 503);
    assert!(
        response.header("proxy-status")[0].contains("destination_unavailable"),
        "{}",
        response.head
    );
    discover(&proxy, &[blue.address]).await;
    wait_for_responses(&proxy, 200, "blue").await;
    proxy
        .wait_for_metric("cluster_membership_endpoints", "default/web", 1.0)
        .await;
    discover(&proxy, &[green.address]).await;
    wait_for_responses(&proxy, 200, "green").await;
    // Another service's endpoints have no effect.
    proxy
        .server
        .set_discovered([(service("other"), [endpoint(blue.address)].into())]);
    wait_for_responses(&proxy, 200, "green").await;
    discover(&proxy, &[]).await;
    wait_for_responses(&proxy, 503, "").await;
    assert_eq!(
        proxy.metric("cluster_membership_endpoints", "default/web"),
        0.0
    );
}

#[tokio::test]
async fn a_new_cluster_starts_with_the_endpoints_already_discovered() {
    let [blue, green] = [
        Backend::with_body("blue").await,
        Backend::with_body("green").await,
    ];
    let mut proxy =
        TestProxy::start(&EDGE.replace("service: shop", "endpoints: [10.255.255.1:1]")).await;
    proxy.server.set_discovered([
        (service("shop"), [endpoint(blue.address)].into()),
        (service("other"), [endpoint(green.address)].into()),
    ]);
    proxy.apply(EDGE).await;
    assert_eq!(proxy.get("/").await.text(), "blue", "on its first request");
    // Another service, then a list, then the service again.
    proxy
        .apply(&EDGE.replace("service: shop", "service: other"))
        .await;
    assert_eq!(proxy.get("/").await.text(), "green");
    let list = format!("endpoints: [\"{}\"]", green.address);
    proxy.apply(&EDGE.replace("service: shop", &list)).await;
    proxy.server.set_discovered([(service("shop"), [].into())]);
    assert_eq!(proxy.get("/").await.text(), "green");
    proxy.apply(EDGE).await;
    assert_eq!(proxy.get("/").await.status, 503);
}

#[tokio::test]
async fn static_and_discovered_endpoints_are_merged_without_duplicates() {
    let [blue, green] = [
        Backend::with_body("blue").await,
        Backend::with_body("green").await,
    ];
    let list = format!(
        "service: shop\nbalance: round_robin\nendpoints: [\"{}\"]",
        blue.address
    );
    let proxy = TestProxy::start(&EDGE.replace("service: shop", &list)).await;
    assert_eq!(proxy.get("/").await.text(), "blue");
    proxy.server.set_discovered([(
        service("shop"),
        [
            endpoint(blue.address),
            endpoint(green.address),
            endpoint(green.address),
        ]
        .into(),
    )]);
    let two = || proxy.server.cluster("default/web").unwrap().endpoints.len() == 2;
    eventually("two endpoints", two).await;
    let cluster = proxy.server.cluster("default/web").unwrap();
    let sources: Vec<String> = cluster
        .endpoints
        .iter()
        .map(|e| e.source.to_string())
        .collect();
    assert_eq!(sources, ["static", "registered as 1"]);
    for expected in ["green", "blue"] {
        let deadline = Instant::now() + TIMEOUT;
        while proxy.get("/").await.text() != expected {
            assert!(Instant::now() < deadline, "never {expected}");
        }
    }
}

#[tokio::test]
async fn an_in_flight_request_outlives_its_endpoint_and_remaining_endpoints_keep_connections() {
    let gate = Arc::new(Semaphore::new(0));
    let (held, started) = (gate.clone(), Arc::new(Semaphore::new(0)));
    let build_started = started.clone();
    let slow = Backend::raw(move |mut stream: TcpStream, number| {
        let (held, build_started) = (held.clone(), build_started.clone());
        async move {
            let mut request = [0; 512];
            assert!(stream.read(&mut request).await.unwrap() > 0);
            build_started.add_permits(1);
            // A worker without the update may send more requests here. Do not block those.
            if number == 0 {
                held.acquire().await.unwrap().forget();
            }
            stream.write_all(&ok("slow")).await.unwrap();
        }
    })
    .await;
    let stays = Backend::with_body("stays").await;
    let proxy = TestProxy::start(EDGE).await;
    discover(&proxy, &[slow.address]).await;
    let in_flight = async {
        let response = proxy.get("/").await;
        assert_eq!((response.status, response.text()), (200, "slow"));
    };
    let change = async {
        let _permit = timeout(TIMEOUT, started.acquire()).await.unwrap().unwrap();
        discover(&proxy, &[stays.address]).await;
        wait_for_responses(&proxy, 200, "stays").await;
        gate.add_permits(1);
    };
    tokio::join!(in_flight, change);
    // A downstream connection stays on one worker, and so uses one pool.
    let mut client = proxy.connect().await;
    let mut get = async || {
        client.send("GET / HTTP/1.1\r\nhost: a\r\n\r\n").await;
        client.response().await.text().to_owned()
    };
    assert_eq!(get().await, "stays");
    let before = stays.seen().last().unwrap().connection;
    let count = proxy.metric("cluster_upstream_cx_total", "default/web");
    // Add an endpoint whose lower priority gets it no traffic.
    let mut far = endpoint(fresh_address());
    far.priority = 1;
    proxy
        .server
        .set_discovered([(service("shop"), [endpoint(stays.address), far].into())]);
    let two = || proxy.server.cluster("default/web").unwrap().endpoints.len() == 2;
    eventually("two endpoints", two).await;
    for _ in 0..8 {
        assert_eq!(get().await, "stays");
    }
    assert_eq!(stays.seen().last().unwrap().connection, before);
    assert_eq!(
        proxy.metric("cluster_upstream_cx_total", "default/web"),
        count
    );
}

#[tokio::test]
async fn an_ejection_survives_the_discovery_of_another_endpoint() {
    let bad = Backend::http(|_| status(500, "")).await;
    let good = Backend::with_body("good").await;
    let outlier = "service: shop\npanic_threshold: 0\noutlier: { base_ejection_time: 300s }";
    let proxy = TestProxy::start(&EDGE.replace("service: shop", outlier)).await;
    let first = Backend::with_body("first").await;
    discover(&proxy, &[bad.address, first.address]).await;
    let active = "cluster_outlier_detection_ejections_active";
    let deadline = Instant::now() + TIMEOUT;
    while proxy.metric(active, "") != 1.0 {
        assert!(Instant::now() < deadline, "never ejected");
        proxy.get("/").await;
    }
    discover(&proxy, &[bad.address, good.address]).await;
    wait_for_responses(&proxy, 200, "good").await;
    assert!(proxy.server.ejection("default/web", bad.address).is_some());
    // Removing an endpoint clears its ejection.
    discover(&proxy, &[good.address]).await;
    assert!(proxy.server.ejection("default/web", bad.address).is_none());
}

#[tokio::test]
async fn hash_tables_follow_discovery() {
    let [blue, green] = [
        Backend::with_body("blue").await,
        Backend::with_body("green").await,
    ];
    for balance in ["maglev", "ring_hash"] {
        let proxy = TestProxy::start(&EDGE.replace(
            "service: shop",
            &format!("service: shop\nbalance: {balance}"),
        ))
        .await;
        assert_eq!(proxy.get("/").await.status, 503);
        discover(&proxy, &[blue.address]).await;
        wait_for_responses(&proxy, 200, "blue").await;
        discover(&proxy, &[green.address]).await;
        wait_for_responses(&proxy, 200, "green").await;
    }
}

#[tokio::test]
async fn a_tcp_session_outlives_its_endpoint() {
    let echo = Backend::raw(|mut stream: TcpStream, _| async move {
        let mut byte = [0];
        while stream.read_exact(&mut byte).await.is_ok() {
            stream.write_all(&byte).await.unwrap();
        }
    })
    .await;
    let yaml = "kind: Listener\nname: edge\nbind: \"EDGE\"\nprotocol: tcp\nto: web\n\
        ---\nkind: Cluster\nname: web\nservice: shop\n";
    let proxy = TestProxy::start(yaml).await;
    discover(&proxy, &[echo.address]).await;
    // Retry until the worker that accepts the connection has the endpoint.
    let deadline = Instant::now() + TIMEOUT;
    let mut session = loop {
        if let Ok(mut stream) = TcpStream::connect(proxy.address("edge")).await
            && stream.write_all(b"a").await.is_ok()
            && stream.read_exact(&mut [0]).await.is_ok()
        {
            break stream;
        }
        assert!(Instant::now() < deadline, "no session");
    };
    discover(&proxy, &[]).await;
    // New connections fail. The reset may arrive before the connect completes.
    while let Ok(mut stream) = TcpStream::connect(proxy.address("edge")).await {
        let mut byte = [0];
        let sent = stream.write_all(b"a").await;
        if sent.is_err() || stream.read_exact(&mut byte).await.is_err() {
            break;
        }
        assert!(Instant::now() < deadline, "still served");
    }
    let mut byte = [0];
    session.write_all(b"z").await.unwrap();
    timeout(TIMEOUT, session.read_exact(&mut byte))
        .await
        .unwrap()
        .unwrap();
    assert_eq!(&byte, b"z");
}

#[tokio::test]
async fn a_wrong_port_of_a_resolved_name_is_predicted_to_fail() {
    let backend = Backend::with_body("hi").await;
    let (ip, port) = (backend.address.ip(), backend.address.port());
    let listener = EDGE.replace("EDGE", &fresh_address().to_string());
    let config = |port: u16| {
        let endpoints = format!("endpoints: ['app.test:{port}']");
        listener.replace("service: shop", &endpoints)
    };
    let proxy = TestProxy::start(&config(port)).await;
    let name = "app.test".into();
    let name = DnsName::Host { name, port };
    let resolved = Endpoint {
        source: EndpointSource::Resolved(name.clone()),
        ..endpoint(backend.address)
    };
    let found = (DiscoveryTarget::Name(name), Arc::from([resolved]));
    proxy.server.set_discovered([found]);
    wait_for_responses(&proxy, 200, "hi").await;

    // A socket that is only bound refuses connections, and keeps its port from other tests.
    let bound = || {
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.bind((ip, 0).into()).unwrap();
        socket
    };
    let (closed, open) = (bound(), bound().listen(1).unwrap());
    for (address, effect) in [
        (closed.local_addr(), Effect::Fails),
        (open.local_addr(), Effect::Unknown),
    ] {
        let [old, new] = [port, address.unwrap().port()].map(|it| compiled(&config(it)));
        let rows = proxy.server.impact(old, new, TIMEOUT).await.rows;
        assert_eq!(Vec::from_iter(rows.iter().map(|it| it.effect)), [effect]);
    }
}
