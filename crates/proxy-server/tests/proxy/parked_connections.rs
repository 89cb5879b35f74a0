//! Connections that wait for long: they rest, and go on as if nothing had been.

use crate::harness::{Backend, TestProxy, config, eventually};
use crate::pki::{Authority, connect};

const GET: &str = "GET / HTTP/1.1\r\nhost: a\r\n\r\n";
const PARKED: &str = "http_downstream_cx_resting";

#[tokio::test]
async fn a_connection_rests_between_requests_and_until_a_drain() {
    let backend = Backend::with_body("hi").await;
    let mut rig = TestProxy::start(&config("", "", &[backend.address])).await;
    let (mut silent, mut client) = (rig.connect().await, rig.connect().await);
    for _ in 0..2 {
        client.send(GET).await;
        assert_eq!(client.response().await.text(), "hi");
        rig.wait_for_metric(PARKED, "edge", 1.0).await;
    }
    // What comes in pieces is waited for as ever.
    client.send(&GET[..7]).await;
    rig.wait_for_metric(PARKED, "edge", 0.0).await;
    client.send(&GET[7..]).await;
    assert_eq!(client.response().await.text(), "hi");
    rig.wait_for_metric(PARKED, "edge", 1.0).await;
    rig.wait_for_metric("http_downstream_cx_active", "edge", 2.0)
        .await;

    // A listener that goes takes them along.
    let yaml = config("", "", &[backend.address]);
    let (_listener, others) = yaml.split_once("---\n").unwrap();
    rig.apply(others).await;
    assert!(client.is_closed().await && silent.is_closed().await);
}

#[tokio::test]
async fn one_over_tls_rests_too_and_ends_with_a_word_when_its_time_is_over() {
    let (ca, backend) = (Authority::new(), Backend::with_body("hi").await);
    let pair = ca.issue("a", &["a"]);
    let tls = format!("protocol: http\ntls:\n  certificates: [{}]", pair.yaml());
    let yaml = config("", "", &[backend.address]).replace("protocol: http", &tls);
    let rig = TestProxy::start(&(yaml + "---\nkind: Defaults\nidle_timeout: 2s\n")).await;
    let mut client = connect(ca.client(None), rig.address("edge"), "a").await;
    client.send(GET).await;
    assert_eq!(client.response().await.text(), "hi");
    rig.wait_for_metric(PARKED, "edge", 1.0).await;
    client.send(GET).await;
    assert_eq!(client.response().await.text(), "hi");
    // Without the word, the client's end of TLS would say that something was cut off.
    assert!(client.is_closed_cleanly().await);
    eventually("it is gone", || {
        rig.metric("http_downstream_cx_active", "edge") == 0.0
    })
    .await;
}

#[tokio::test]
async fn where_many_are_connected_they_rest_at_once() {
    const CLIENTS: usize = 400;
    let backend = Backend::with_body("hi").await;
    let rig = TestProxy::start(&config("", "", &[backend.address])).await;
    let mut clients = Vec::new();
    for _ in 0..CLIENTS {
        let mut client = rig.connect().await;
        client.send(GET).await;
        assert_eq!(client.response().await.text(), "hi");
        clients.push(client);
    }
    // At each of two workers 128 may keep the room of a request for a second; the last one may be on its way.
    let parked = rig.metric(PARKED, "edge");
    assert!(parked >= (CLIENTS - 2 * 128 - 1) as f64, "{parked} rest");
    for client in &mut clients {
        client.send(GET).await;
        assert_eq!(client.response().await.text(), "hi");
    }
}
