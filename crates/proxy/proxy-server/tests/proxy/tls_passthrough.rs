//! TLS passthrough: connections are routed by their ClientHello and forwarded unchanged.

use std::net::SocketAddr;
use std::sync::Arc;

use parking_lot::Mutex;
use testkit::eventually;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::rustls::ClientConnection;
use tokio_rustls::rustls::pki_types::ServerName;

use crate::harness::{Backend, Client, TIMEOUT, TestProxy, connect_tcp};
use crate::pki::{Authority, connect, try_connect};

/// A passthrough listener with these routes (match, cluster) and settings.
fn config(routes: &[(&str, &str)], settings: &str, clusters: &[(&str, SocketAddr)]) -> String {
    let mut config =
        "kind: Listener\nname: edge\nbind: \"EDGE\"\nprotocol: tls_passthrough\n".to_owned();
    config += settings;
    config += "\nroutes:\n";
    for (matches, to) in routes {
        config += &format!("  - {{ match: {{ {matches} }}, to: {to} }}\n");
    }
    for (name, address) in clusters {
        config += &format!("---\nkind: Cluster\nname: {name}\nendpoints: [\"{address}\"]\n");
    }
    config + "---\nkind: Defaults\nname: default\naccess_log: json\nhead_timeout: 10s\n"
}

/// A TLS server with a certificate for `name`. It sends that name, then echoes.
async fn server(ca: &Authority, name: &'static str) -> Backend {
    let own = ca.issue(name, &[name, "other.example", "127.0.0.1"]);
    let acceptor = ca.server_with_alpn(&own, &["h2", "http/1.1"]);
    Backend::raw(move |stream, _| {
        let accept = acceptor.accept(stream);
        async move {
            let Ok(mut stream) = accept.await else { return };
            stream.write_all(name.as_bytes()).await.unwrap();
            let mut bytes = [0; 64];
            while let Ok(count @ 1..) = stream.read(&mut bytes).await {
                stream.write_all(&bytes[..count]).await.unwrap();
            }
        }
    })
    .await
}

/// An upstream that records all bytes that it receives.
async fn recording_upstream() -> (Backend, Arc<Mutex<Vec<u8>>>) {
    let kept: Arc<Mutex<Vec<u8>>> = Arc::default();
    let recorded = kept.clone();
    let backend = Backend::raw(move |mut stream, _| {
        let recorded = recorded.clone();
        async move {
            let mut bytes = [0; 1024];
            while let Ok(count @ 1..) = stream.read(&mut bytes).await {
                recorded.lock().extend_from_slice(&bytes[..count]);
            }
        }
    })
    .await;
    (backend, kept)
}

/// A ClientHello with this server name.
fn hello(ca: &Authority, name: &str) -> Vec<u8> {
    let name = ServerName::try_from(name.to_owned()).unwrap();
    let mut client = ClientConnection::new(Arc::new(ca.client(None)), name).unwrap();
    let mut bytes = Vec::new();
    client.write_tls(&mut bytes).unwrap();
    bytes
}

async fn expect_bytes(client: &mut Client<crate::pki::Tls>, expected: &str) {
    let mut bytes = vec![0; expected.len()];
    let read = timeout(TIMEOUT, client.stream.read_exact(&mut bytes)).await;
    read.expect("bytes in time").unwrap();
    assert_eq!(String::from_utf8(bytes).unwrap(), expected);
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn routes_by_server_name_and_alpn() {
    let ca = Authority::new();
    let shop = server(&ca, "shop.example").await;
    let wild = server(&ca, "*.shop.example").await;
    let rest = server(&ca, "rest.example").await;
    let acme = server(&ca, "acme.example").await;
    let routes = [
        ("server_names: [\"*.shop.example\"]", "wild"),
        ("server_names: [shop.example]", "shop"),
        ("alpn: [acme-tls/1]", "acme"),
    ];
    let clusters = [
        ("wild", wild.address),
        ("shop", shop.address),
        ("rest", rest.address),
        ("acme", acme.address),
    ];
    let proxy = TestProxy::start(&config(&routes, "to: rest", &clusters)).await;
    let edge = proxy.address("edge");
    for (name, expected) in [
        ("shop.example", "shop.example"),
        ("SHOP.example", "shop.example"),
        ("a.shop.example", "*.shop.example"),
        ("other.example", "rest.example"),
        // A client sends no SNI for an IP address.
        ("127.0.0.1", "rest.example"),
    ] {
        let mut config = ca.client(None);
        config.alpn_protocols = vec![b"h2".to_vec()];
        let mut client = connect(config, edge, name).await;
        assert_eq!(client.stream.get_ref().1.alpn_protocol(), Some(&b"h2"[..]));
        expect_bytes(&mut client, expected).await;
        client.send("and more").await;
        expect_bytes(&mut client, "and more").await;
    }
    let mut challenge = ca.client(None);
    challenge.alpn_protocols = vec![b"acme-tls/1".to_vec(), b"h2".to_vec()];
    expect_bytes(
        &mut connect(challenge, edge, "other.example").await,
        "acme.example",
    )
    .await;

    eventually("six lines", || proxy.log.lines().len() == 6).await;
    let names: Vec<_> = proxy.log.lines();
    let logged = |cluster: &str| {
        let line = names
            .iter()
            .find(|line| line["cluster"] == cluster)
            .unwrap();
        (
            line["protocol"].clone(),
            line["requested_server_name"].clone(),
        )
    };
    assert_eq!(logged("wild"), ("TLS".into(), "a.shop.example".into()));
    proxy
        .wait_for_metric("listener_tls_inspector_total", "\"sni_found\"", 5.0)
        .await;
    proxy
        .wait_for_metric("listener_tls_inspector_total", "\"sni_not_found\"", 1.0)
        .await;
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn forwards_a_fragmented_client_hello_unchanged() {
    let ca = Authority::new();
    let (backend, kept) = recording_upstream().await;
    let clusters = [("web", backend.address)];
    let settings = "proxy_protocol: required";
    let routes = [("server_names: [a.example]", "web")];
    let proxy = TestProxy::start(&config(&routes, settings, &clusters)).await;
    let whole = hello(&ca, "a.example");
    // Tiny records are legal. Early data follows, which the proxy must not interpret.
    let record = |piece: &[u8]| [&[0x16, 3, 1, 0, piece.len() as u8][..], piece].concat();
    let mut sent: Vec<u8> = whole[5..].chunks(7).flat_map(record).collect();
    sent.extend_from_slice(b"\x17\x03\x03\x00\x05early");
    let mut stream = connect_tcp(proxy.address("edge")).await;
    stream.set_nodelay(true).unwrap();
    stream
        .write_all(b"PROXY TCP4 192.0.2.7 192.0.2.8 4711 443\r\n")
        .await
        .unwrap();
    for piece in sent.chunks(11) {
        stream.write_all(piece).await.unwrap();
        tokio::task::yield_now().await;
    }
    stream.shutdown().await.unwrap();
    eventually("all bytes", || kept.lock().len() >= sent.len()).await;
    assert!(*kept.lock() == sent);
    eventually("a line", || proxy.log.lines().len() == 1).await;
    let line = &proxy.log.lines()[0];
    assert_eq!(line["peer"], "192.0.2.7:4711");
    assert_eq!(line["bytes_received"].as_u64(), Some(sent.len() as u64));
}

const INSPECTIONS: &str = "listener_tls_inspector_total";
const FLAGS: &str = "http_downstream_rq_flags_total";

#[tokio::test(flavor = "local", start_paused = true)]
async fn closes_and_counts_unroutable_connections_by_reason() {
    let ca = Authority::new();
    let (backend, kept) = recording_upstream().await;
    let clusters = [("web", backend.address)];
    let routes = [("server_names: [a.example]", "web")];
    let text = config(&routes, "", &clusters);
    let mut proxy = TestProxy::start(&text).await;
    let edge = proxy.address("edge");

    let refused = try_connect(ca.client(None), edge, "b.example").await;
    let error = refused.unwrap_err().to_string();
    assert!(error.contains("UnrecognisedName"), "{error}");
    let refused = try_connect(ca.client(None), edge, "127.0.0.1").await;
    assert!(refused.is_err());
    proxy.wait_for_metric(FLAGS, "\"NR\"", 2.0).await;

    let whole = hello(&ca, "a.example");
    let mut endless = whole.clone();
    endless[6] = 0xff;
    let twice = [&whole[..], &whole].concat();
    let mut broken = whole.clone();
    broken[5 + 4 + 2 + 32] = 33;
    for (bytes, result) in [
        (
            b"GET / HTTP/1.1\r\nhost: a.example\r\n\r\n".to_vec(),
            "tls_not_found",
        ),
        (b"\x80\x2e\x01\x03\x01".to_vec(), "tls_not_found"),
        (b"\x15\x03\x01\x00\x02\x01\x00".to_vec(), "tls_not_found"),
        (endless, "client_hello_too_large"),
        (broken, "client_hello_malformed"),
        (b"\x16\x03\x01\x00\x00".to_vec(), "client_hello_malformed"),
    ] {
        let labels = format!("\"{result}\"");
        let before = proxy.metric(INSPECTIONS, &labels);
        let mut client = Client::connect(edge).await;
        client.stream.write_all(&bytes).await.unwrap();
        assert!(client.is_closed().await, "{result}");
        proxy
            .wait_for_metric(INSPECTIONS, &labels, before + 1.0)
            .await;
    }
    proxy.wait_for_metric(FLAGS, "\"DPE\"", 6.0).await;
    // Half a ClientHello: one client then closes, and another stalls.
    let mut client = Client::connect(edge).await;
    client.stream.write_all(&whole[..50]).await.unwrap();
    client.stream.shutdown().await.unwrap();
    assert!(client.is_closed().await);
    proxy.wait_for_metric(INSPECTIONS, "\"closed\"", 1.0).await;
    proxy
        .apply(&text.replace("head_timeout: 10s", "head_timeout: 50ms"))
        .await;
    let mut client = Client::connect(edge).await;
    client.stream.write_all(&whole[..50]).await.unwrap();
    assert!(client.is_closed().await);
    proxy.wait_for_metric(INSPECTIONS, "\"timeout\"", 1.0).await;
    proxy.wait_for_metric(FLAGS, "\"RT\"", 1.0).await;
    // A bare connect is not a failure.
    let before = proxy.metric(INSPECTIONS, "");
    drop(connect_tcp(edge).await);
    proxy
        .wait_for_metric("http_downstream_cx_active", "", 0.0)
        .await;
    assert_eq!(proxy.metric(INSPECTIONS, ""), before);
    assert!(kept.lock().is_empty());

    // Only the first ClientHello is inspected. The second is for the upstream to reject.
    let mut client = Client::connect(edge).await;
    client.stream.write_all(&twice).await.unwrap();
    eventually("both", || kept.lock().len() == twice.len()).await;
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn connections_outlive_their_route_and_drain_with_their_listener() {
    let ca = Authority::new();
    let first = server(&ca, "a.example").await;
    let second = server(&ca, "b.example").await;
    let clusters = [("first", first.address), ("second", second.address)];
    let to = |cluster| config(&[("server_names: [other.example]", cluster)], "", &clusters);
    let mut proxy = TestProxy::start(&to("first")).await;
    let edge = proxy.address("edge");
    let mut old = connect(ca.client(None), edge, "other.example").await;
    expect_bytes(&mut old, "a.example").await;
    proxy.apply(&to("second")).await;
    let mut new = connect(ca.client(None), edge, "other.example").await;
    expect_bytes(&mut new, "b.example").await;
    old.send("still here").await;
    expect_bytes(&mut old, "still here").await;

    // A client with an incomplete ClientHello does not block the drain.
    let mut half = Client::connect(edge).await;
    half.stream.write_all(&[0x16, 3, 1]).await.unwrap();
    proxy
        .wait_for_metric("http_downstream_cx_active", "", 3.0)
        .await;
    proxy
        .apply("kind: Defaults\nname: default\ndrain_timeout: 100ms\n")
        .await;
    assert!(TcpStream::connect(edge).await.is_err());
    old.send("and still").await;
    expect_bytes(&mut old, "and still").await;
    assert!(half.is_closed().await && new.is_closed().await && old.is_closed().await);
}
