//! Accepting the PROXY protocol: which address a connection is attributed to.

use tokio::io::AsyncWriteExt;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::pki_types::ServerName;

use crate::harness::{Backend, Client, TestProxy, config, connect_tcp};
use crate::pki::Authority;

const GET: &str = "GET / HTTP/1.1\r\nhost: a\r\n\r\n";
const V1: &str = "PROXY TCP4 192.0.2.7 192.0.2.8 4711 80\r\n";

fn listener(mode: &str, backend: &Backend) -> String {
    let with = format!("protocol: http\nproxy_protocol: {mode}");
    let config = config("", "", &[backend.address]).replace("protocol: http", &with);
    format!("{config}---\nkind: Defaults\nname: default\nhead_timeout: 50ms\n")
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn the_header_sets_the_client_address() {
    let backend = Backend::with_body("hi").await;
    let mut proxy = TestProxy::start(&listener("required", &backend)).await;
    let mut v2 = b"\r\n\r\n\0\r\nQUIT\n\x21\x11\0\x0c".to_vec();
    v2.extend([192, 0, 2, 9, 192, 0, 2, 8, 0x12, 0x67, 0, 80]);
    let unknown = b"PROXY UNKNOWN\r\n";
    for (header, client) in [
        (V1.as_bytes(), "192.0.2.7"),
        (&v2[..], "192.0.2.9"),
        (unknown, "127.0.0.1"),
    ] {
        // Send it in two pieces, the second together with the request.
        let mut connection = proxy.connect().await;
        let (first, rest) = header.split_at(header.len() / 2);
        connection.stream.write_all(first).await.unwrap();
        let rest = [rest, GET.as_bytes()].concat();
        connection.stream.write_all(&rest).await.unwrap();
        assert_eq!(connection.response().await.text(), "hi");
        let seen = backend.seen().pop().unwrap();
        assert_eq!(seen.header("x-forwarded-for"), [client]);
    }
    // A missing, truncated or malformed header is rejected.
    for bytes in [GET, "PROXY TCP4 192.0.2.7", "PROXY TCP4 a b c d\r\n"] {
        let mut connection = proxy.connect().await;
        connection.send(bytes).await;
        assert!(connection.is_closed().await, "{bytes:?}");
    }
    proxy
        .wait_for_metric("listener_proxy_protocol_refused_total", "", 3.0)
        .await;
    proxy.apply(&listener("optional", &backend)).await;
    for (bytes, client) in [
        (GET.to_owned(), "127.0.0.1"),
        (format!("{V1}{GET}"), "192.0.2.7"),
    ] {
        let mut connection = proxy.connect().await;
        connection.send(&bytes).await;
        assert_eq!(connection.response().await.text(), "hi");
        let seen = backend.seen().pop().unwrap();
        assert_eq!(seen.header("x-forwarded-for"), [client]);
    }
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn tls_starts_after_the_header() {
    let ca = Authority::new();
    let own = ca.issue("own", &["a.example"]);
    let backend = Backend::with_body("hi").await;
    let tls = format!("required\ntls: {{ certificates: [{}] }}", own.yaml());
    let proxy = TestProxy::start(&listener(&tls, &backend)).await;
    let mut stream = connect_tcp(proxy.address("edge")).await;
    stream.write_all(V1.as_bytes()).await.unwrap();
    let connector = TlsConnector::from(std::sync::Arc::new(ca.client(None)));
    let name = ServerName::try_from("a.example").unwrap();
    let mut client = Client::on(connector.connect(name, stream).await.unwrap());
    client.send(GET).await;
    assert_eq!(client.response().await.text(), "hi");
    assert_eq!(backend.seen()[0].header("x-forwarded-for"), ["192.0.2.7"]);
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn only_trusted_sources_may_send_a_header() {
    let backend = Backend::with_body("hi").await;
    let from = |mode: &str, sources: &str| {
        let mode = format!("{{ mode: {mode}, trusted_sources: [{sources}] }}");
        listener(&mode, &backend)
    };
    let mut proxy = TestProxy::start(&from("required", "192.0.2.0/24, \"::/0\"")).await;
    for bytes in [GET.to_owned(), format!("{V1}{GET}")] {
        let mut client = proxy.connect().await;
        let _ = client.stream.write_all(bytes.as_bytes()).await;
        assert!(client.is_closed().await, "{bytes:?}");
    }
    proxy
        .wait_for_metric("listener_proxy_protocol_refused_total", "", 2.0)
        .await;
    // In optional mode an untrusted source is admitted, but its header is not interpreted.
    proxy.apply(&from("optional", "192.0.2.0/24")).await;
    let mut client = proxy.connect().await;
    client.send(&format!("{V1}{GET}")).await;
    assert_eq!(client.response().await.status, 505);
    let mut client = proxy.connect().await;
    client.send(GET).await;
    assert_eq!(client.response().await.text(), "hi");
    let seen = backend.seen().pop().unwrap();
    assert_eq!(seen.header("x-forwarded-for"), ["127.0.0.1"]);
    for mode in ["optional", "required"] {
        proxy.apply(&from(mode, "192.0.2.7, 127.0.0.0/8")).await;
        let mut client = proxy.connect().await;
        client.send(&format!("{V1}{GET}")).await;
        assert_eq!(client.response().await.text(), "hi");
        let seen = backend.seen().pop().unwrap();
        assert_eq!(seen.header("x-forwarded-for"), ["192.0.2.7"]);
    }
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn version_2_may_name_any_family_and_fill_its_length() {
    let backend = Backend::with_body("hi").await;
    let config = listener("required", &backend).replace("50ms", "10s");
    let proxy = TestProxy::start(&config).await;
    for (family, length, client) in [
        (0x11, 5_012, "192.0.2.9"),
        (0x11, u16::MAX, "192.0.2.9"),
        (0x12, 12, "192.0.2.9"),
        (0x32, 216, "127.0.0.1"),
    ] {
        let mut bytes = b"\r\n\r\n\0\r\nQUIT\n\x21".to_vec();
        bytes.push(family);
        bytes.extend(length.to_be_bytes());
        bytes.extend([192, 0, 2, 9, 192, 0, 2, 8, 0x12, 0x67, 0, 80]);
        if family == 0x11 {
            // One TLV of type NOOP.
            bytes.push(4);
            bytes.extend((length - 15).to_be_bytes());
        }
        bytes.resize(16 + usize::from(length), 0);
        bytes.extend(GET.as_bytes());
        let mut connection = proxy.connect().await;
        connection.stream.write_all(&bytes).await.unwrap();
        assert_eq!(connection.response().await.text(), "hi");
        let seen = backend.seen().pop().unwrap();
        assert_eq!(seen.header("x-forwarded-for"), [client]);
    }
}
