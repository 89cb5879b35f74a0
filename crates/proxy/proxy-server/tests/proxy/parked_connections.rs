//! Idle connections are parked, and resume transparently.

use testkit::eventually;

use crate::harness::{Backend, TestProxy, config};
use crate::pki::{Authority, connect};

const GET: &str = "GET / HTTP/1.1\r\nhost: a\r\n\r\n";
const PARKED: &str = "http_downstream_cx_parked";

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_connection_is_parked_between_requests_until_a_drain() {
    let backend = Backend::with_body("hi").await;
    let mut proxy = TestProxy::start(&config("", "", &[backend.address])).await;
    let (mut silent, mut client) = (proxy.connect().await, proxy.connect().await);
    for _ in 0..2 {
        client.send(GET).await;
        assert_eq!(client.response().await.text(), "hi");
        proxy.wait_for_metric(PARKED, "edge", 1.0).await;
    }
    // A partial request unparks the connection.
    client.send(&GET[..7]).await;
    proxy.wait_for_metric(PARKED, "edge", 0.0).await;
    client.send(&GET[7..]).await;
    assert_eq!(client.response().await.text(), "hi");
    proxy.wait_for_metric(PARKED, "edge", 1.0).await;
    proxy
        .wait_for_metric("http_downstream_cx_active", "edge", 2.0)
        .await;

    // Removing the listener closes parked connections.
    let yaml = config("", "", &[backend.address]);
    let (_listener, others) = yaml.split_once("---\n").unwrap();
    proxy.apply(others).await;
    assert!(client.is_closed().await && silent.is_closed().await);
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_parked_tls_connection_sends_close_notify_at_its_idle_timeout() {
    let (ca, backend) = (Authority::new(), Backend::with_body("hi").await);
    let pair = ca.issue("a", &["a"]);
    let tls = format!("protocol: http\ntls:\n  certificates: [{}]", pair.yaml());
    let yaml = config("", "", &[backend.address]).replace("protocol: http", &tls);
    let proxy = TestProxy::start(&(yaml + "---\nkind: Defaults\nidle_timeout: 2s\n")).await;
    let mut client = connect(ca.client(None), proxy.address("edge"), "a").await;
    client.send(GET).await;
    assert_eq!(client.response().await.text(), "hi");
    proxy.wait_for_metric(PARKED, "edge", 1.0).await;
    client.send(GET).await;
    assert_eq!(client.response().await.text(), "hi");
    // Without `close_notify`, the client would report truncation.
    assert!(client.is_closed_cleanly().await);
    eventually("the connection to close", || {
        proxy.metric("http_downstream_cx_active", "edge") == 0.0
    })
    .await;
}

#[tokio::test]
async fn a_crowded_worker_parks_connections_immediately() {
    const CLIENTS: usize = 400;
    let backend = Backend::with_body("hi").await;
    let proxy = TestProxy::start(&config("", "", &[backend.address])).await;
    let mut clients = Vec::new();
    for _ in 0..CLIENTS {
        let mut client = proxy.connect().await;
        client.send(GET).await;
        assert_eq!(client.response().await.text(), "hi");
        clients.push(client);
    }
    // Each of the two workers may leave 128 connections unparked for a second. The last one may not
    // be parked yet.
    let parked = proxy.metric(PARKED, "edge");
    assert!(
        parked >= (CLIENTS - 2 * 128 - 1) as f64,
        "{parked} are parked"
    );
    for client in &mut clients {
        client.send(GET).await;
        assert_eq!(client.response().await.text(), "hi");
    }
}
