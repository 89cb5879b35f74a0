//! Listeners with optional TLS, which detect TLS and the HTTP version from the first bytes.

use tokio::io::AsyncWriteExt;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::pki_types::ServerName;

use crate::harness::{Backend, Client, TestProxy, config, connect_tcp, ok};
use crate::http2;
use crate::pki::{Authority, connect, try_connect};

const GET: &str = "GET / HTTP/1.1\r\nhost: a\r\n\r\n";
const V1: &str = "PROXY TCP4 192.0.2.7 192.0.2.8 4711 80\r\n";

/// An HTTP listener with optional TLS.
fn listener(ca: &Authority, settings: &str, backend: &Backend) -> String {
    let own = ca.issue("own", &["a.example"]);
    let with = format!(
        "protocol: http\ntls: {{ mode: optional, handshake_timeout: 50ms, certificates: [{}] }}\n{settings}",
        own.yaml()
    );
    config("", "", &[backend.address]).replace("protocol: http", &with)
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn one_port_serves_every_combination() {
    let ca = Authority::new();
    let backend = Backend::with_body("hi").await;
    let proxy = TestProxy::start(&listener(&ca, "", &backend)).await;
    let edge = proxy.address("edge");
    let scheme = || backend.seen().pop().unwrap().header("x-forwarded-proto")[0].to_owned();

    let mut client = Client::connect(edge).await;
    for _ in 0..2 {
        // The first byte decides, so send it by itself.
        client.send("G").await;
        tokio::task::yield_now().await;
        client.send(&GET[1..]).await;
        assert_eq!(client.response().await.text(), "hi");
        assert_eq!(scheme(), "http");
    }
    let client = http2::Client::connect(edge).await;
    assert_eq!(client.get("/").await.text(), "hi");
    assert_eq!(scheme(), "http");

    let mut client = connect(ca.client(None), edge, "a.example").await;
    client.send(GET).await;
    assert_eq!(client.response().await.text(), "hi");
    assert_eq!(scheme(), "https");
    let mut config = ca.client(None);
    config.alpn_protocols = vec![b"h2".to_vec()];
    let stream = try_connect(config, edge, "a.example").await.unwrap();
    let client = http2::Client::on(stream).await;
    assert_eq!(client.get("/").await.text(), "hi");
    assert_eq!(scheme(), "https");
    proxy
        .wait_for_metric("listener_ssl_handshake_total", "", 2.0)
        .await;
    assert_eq!(proxy.metric("listener_ssl_connection_error_total", ""), 0.0);
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_connection_that_starts_like_tls_must_be_tls() {
    let ca = Authority::new();
    let backend = Backend::with_body("hi").await;
    let proxy = TestProxy::start(&listener(&ca, "", &backend)).await;
    let edge = proxy.address("edge");
    // Not a handshake record, so it is parsed as HTTP and rejected.
    let mut client = Client::connect(edge).await;
    client.send("\u{15}\u{3}\u{1}\r\n\r\n").await;
    assert_eq!(client.response().await.status, 400);
    for (bytes, reason) in [
        (&b"\x16GET / HTTP"[..], "not_tls"),
        (b"\x16\x03\x01", "timeout"),
    ] {
        let mut client = Client::connect(edge).await;
        client.stream.write_all(bytes).await.unwrap();
        while !client.is_closed().await {
            client.buffer.clear();
        }
        let reason = format!("\"{reason}\"");
        proxy
            .wait_for_metric("listener_ssl_connection_error_total", &reason, 1.0)
            .await;
    }
    // A silent client times out. A bare connect is not a failure.
    let mut silent = Client::connect(edge).await;
    assert!(silent.is_closed().await);
    proxy
        .wait_for_metric("listener_ssl_connection_error_total", "\"timeout\"", 2.0)
        .await;
    drop(connect_tcp(edge).await);
    let mut client = Client::connect(edge).await;
    client.send(GET).await;
    assert_eq!(client.response().await.text(), "hi");
    proxy
        .wait_for_metric("listener_ssl_connection_error_total", "", 3.0)
        .await;
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_rejected_client_gets_an_alert() {
    let ca = Authority::new();
    let backend = Backend::with_body("hi").await;
    let proxy = TestProxy::start(&listener(&ca, "", &backend)).await;
    let mut config = ca.client(None);
    config.alpn_protocols = vec![b"spdy/1".to_vec()];
    let refused = try_connect(config, proxy.address("edge"), "a.example").await;
    let text = refused.unwrap_err().to_string();
    assert!(text.contains("NoApplicationProtocol"), "{text}");
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn tls_or_plaintext_may_follow_the_proxy_header() {
    let ca = Authority::new();
    let backend = Backend::with_body("hi").await;
    let proxy = TestProxy::start(&listener(&ca, "proxy_protocol: required", &backend)).await;
    let edge = proxy.address("edge");
    let seen = || backend.seen().pop().unwrap();
    let mut client = Client::connect(edge).await;
    client.send(&format!("{V1}{GET}")).await;
    assert_eq!(client.response().await.text(), "hi");
    assert_eq!(seen().header("x-forwarded-for"), ["192.0.2.7"]);
    let mut stream = connect_tcp(edge).await;
    stream.write_all(V1.as_bytes()).await.unwrap();
    let connector = TlsConnector::from(std::sync::Arc::new(ca.client(None)));
    let name = ServerName::try_from("a.example").unwrap();
    let mut client = Client::on(connector.connect(name, stream).await.unwrap());
    client.send(GET).await;
    assert_eq!(client.response().await.text(), "hi");
    assert_eq!(seen().header("x-forwarded-for"), ["192.0.2.7"]);
    assert_eq!(seen().header("x-forwarded-proto"), ["https"]);
}

#[tokio::test]
async fn a_tcp_listener_accepts_tls_and_plaintext() {
    let ca = Authority::new();
    let own = ca.issue("own", &["a.example"]);
    let backend = Backend::http(|seen| ok(&seen.head)).await;
    let proxy = TestProxy::start(&format!(
        "kind: Listener\nname: edge\nbind: \"EDGE\"\nprotocol: tcp\nto: web\n\
         tls: {{ mode: optional, certificates: [{}] }}\n\
         ---\nkind: Cluster\nname: web\nendpoints: [\"{}\"]\n",
        own.yaml(),
        backend.address
    ))
    .await;
    let mut plain = Client::connect(proxy.address("edge")).await;
    plain.send(GET).await;
    assert_eq!(plain.response().await.text(), GET.trim_end());
    let mut secured = connect(ca.client(None), proxy.address("edge"), "a.example").await;
    secured.send(GET).await;
    assert_eq!(secured.response().await.text(), GET.trim_end());
}
