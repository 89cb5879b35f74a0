//! TLS listeners: certificate selection, client certificates, reloading and truncation.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use proxy_config::PrivateKey;
use proxy_config::compiled::ResourceName;
use proxy_server::{PlaintextKeys, PrivateKeys, ProxyOptions};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::rustls::crypto::aws_lc_rs::kx_group::{
    SECP256R1, SECP384R1, X25519, X25519MLKEM768,
};
use tokio_rustls::rustls::{ClientConfig, HandshakeKind};

use crate::harness::{
    Backend, Client, TIMEOUT, TestProxy, compiled, config, fresh_address, ok, wait_for_backpressure,
};
use crate::http2;
use crate::pki::{Authority, Pair, connect, presented_certificate, try_connect};

const XFCC: &str = "x-forwarded-client-cert";
const GET: &str = "GET / HTTP/1.1\r\nhost: a\r\n\r\n";

/// An HTTP listener with these certificates and settings.
fn listener(pairs: &[&Pair], settings: &str, backend: &Backend) -> String {
    let pairs: Vec<_> = pairs.iter().map(|pair| pair.yaml()).collect();
    let tls = format!(
        "protocol: http\ntls:\n  certificates: [{}]\n{settings}",
        pairs.join(", ")
    );
    config("timeout: 0s", "", &[backend.address]).replace("protocol: http", &tls)
}

fn leaf(pair: &Pair) -> tokio_rustls::rustls::pki_types::CertificateDer<'static> {
    pair.read().0.remove(0)
}

#[tokio::test]
async fn sni_selects_the_certificate() {
    let ca = Authority::new();
    let first = ca.issue("first", &["first.example"]);
    let exact = ca.issue("exact", &["www.shop.example"]);
    let wild = ca.issue("wild", &["*.shop.example"]);
    let backend = Backend::with_body("hi").await;
    let pairs = [&first, &wild, &exact];
    let mut proxy = TestProxy::start(&listener(&pairs, "", &backend)).await;
    let edge = proxy.address("edge");
    for (name, pair) in [
        ("first.example", &first),
        ("www.shop.example", &exact),
        ("WWW.Shop.Example", &exact),
        ("api.shop.example", &wild),
    ] {
        let mut client = connect(ca.client(None), edge, name).await;
        assert_eq!(presented_certificate(&client), leaf(pair), "{name}");
        client.send(GET).await;
        assert_eq!(client.response().await.text(), "hi");
    }
    let seen = backend.seen();
    assert_eq!(seen[0].header("x-forwarded-proto"), ["https"]);
    // A wildcard matches one label, and the first certificate is the default for all other names.
    for name in ["a.b.shop.example", "shop.example", "127.0.0.1"] {
        let refused = try_connect(ca.client(None), edge, name).await;
        let text = refused.unwrap_err().to_string();
        assert!(text.contains("first.example"), "{name}: {text}");
    }
    proxy
        .wait_for_metric("listener_ssl_handshake_total", "", 4.0)
        .await;
    proxy
        .wait_for_metric("listener_ssl_connection_error_total", "\"alert\"", 3.0)
        .await;

    // With `strict_sni`, unknown names are rejected.
    proxy
        .apply(&listener(&pairs, "  strict_sni: true", &backend))
        .await;
    let refused = try_connect(ca.client(None), edge, "other.example").await;
    let text = refused.unwrap_err().to_string();
    assert!(text.contains("AccessDenied"), "{text}");
    proxy
        .wait_for_metric(
            "listener_ssl_connection_error_total",
            "\"unknown_name\"",
            1.0,
        )
        .await;
    connect(ca.client(None), edge, "api.shop.example").await;
}

#[tokio::test]
async fn supports_classical_and_hybrid_key_exchange() {
    let ca = Authority::new();
    let backend = Backend::with_body("hi").await;
    let own = ca.issue("own", &["a.example"]);
    let proxy = TestProxy::start(&listener(&[&own], "", &backend)).await;
    for group in [X25519MLKEM768, X25519, SECP256R1, SECP384R1] {
        let config = ca.client_with_key_exchange(group);
        let mut client = connect(config, proxy.address("edge"), "a.example").await;
        client.send(GET).await;
        assert_eq!(client.response().await.text(), "hi", "{:?}", group.name());
    }
}

#[tokio::test]
async fn verifies_client_certificates() {
    let (ca, foreign) = (Authority::new(), Authority::new());
    let own = ca.issue("own", &["a.example"]);
    let backend = Backend::with_body("hi").await;
    let requiring = |mode: &str, names: &str| {
        let settings = format!(
            "  client_certificate: {{ trusted_ca: {}, mode: {mode}, subject_alt_names: [{names}] }}\n",
            ca.ca().display()
        );
        listener(&[&own], &settings, &backend)
    };
    let mut proxy = TestProxy::start(&requiring("required", "")).await;
    let edge = proxy.address("edge");
    let is_admitted = async |own: Option<&Pair>| {
        // With TLS 1.3 a client learns of the rejection only on its first read.
        let Ok(stream) = try_connect(ca.client(own), edge, "a.example").await else {
            return false;
        };
        let mut client = Client::on(stream);
        let sent = client.stream.write_all(GET.as_bytes()).await;
        sent.is_ok() && client.try_response().await.is_some()
    };
    let good = ca.issue("good", &["client.example", "spiffe://mesh/ns/shop"]);
    let expired = ca.issue_expired("expired", &["client.example"]);
    let untrusted = foreign.issue("strange", &["client.example"]);
    assert!(is_admitted(Some(&good)).await);
    assert!(!is_admitted(None).await);
    assert!(!is_admitted(Some(&expired)).await);
    assert!(!is_admitted(Some(&untrusted)).await);
    for reason in [
        "no_certificate",
        "certificate_expired",
        "certificate_untrusted",
    ] {
        let reason = format!("\"{reason}\"");
        proxy
            .wait_for_metric("listener_ssl_connection_error_total", &reason, 1.0)
            .await;
    }
    for (names, is_allowed) in [
        ("client.example", true),
        ("other.example, spiffe://mesh/ns/shop", true),
        ("\"spiffe://mesh/ns/*\"", true),
        ("other.example, spiffe://mesh/ns/sho", false),
    ] {
        proxy.apply(&requiring("required", names)).await;
        assert_eq!(is_admitted(Some(&good)).await, is_allowed, "{names}");
    }
    proxy.apply(&requiring("optional", "")).await;
    assert!(is_admitted(None).await);
    assert!(!is_admitted(Some(&untrusted)).await);
}

/// A session ticket would carry over an old verification, and each resumption issues a new ticket,
/// so a certificate would never expire.
#[tokio::test]
async fn sessions_with_client_certificates_are_never_resumed() {
    let (ca, next) = (Authority::new(), Authority::new());
    let own = ca.issue("own", &["a.example"]);
    let good = ca.issue("good", &["client.example"]);
    let backend = Backend::with_body("hi").await;
    let trusted = ca.ca().with_file_name("clients.pem");
    std::fs::copy(ca.ca(), &trusted).unwrap();
    let requiring = |names: &str| {
        let settings = format!(
            "  client_certificate: {{ trusted_ca: {}, subject_alt_names: [{names}] }}\n",
            trusted.display()
        );
        listener(&[&own], &settings, &backend)
    };
    let mut proxy = TestProxy::start(&requiring("client.example")).await;
    let edge = proxy.address("edge");
    // The kind of handshake, if the client was served.
    let handshake_kind = async |known: &Arc<ClientConfig>| {
        let stream = try_connect(known.clone(), edge, "a.example").await.ok()?;
        let mut client = Client::on(stream);
        client.stream.write_all(GET.as_bytes()).await.ok()?;
        client.try_response().await?;
        client.stream.get_ref().1.handshake_kind()
    };
    let known = Arc::new(ca.client(Some(&good)));
    for _ in 0..2 {
        assert_eq!(handshake_kind(&known).await, Some(HandshakeKind::Full));
    }
    // Require other names.
    proxy.apply(&requiring("other.example")).await;
    assert_eq!(handshake_kind(&known).await, None);
    proxy.apply(&requiring("client.example")).await;
    assert_eq!(handshake_kind(&known).await, Some(HandshakeKind::Full));
    // Trust another CA.
    std::fs::copy(next.ca(), &trusted).unwrap();
    proxy
        .wait_for_metric("listener_ssl_reload_total", "", 1.0)
        .await;
    assert_eq!(handshake_kind(&known).await, None);
}

#[tokio::test]
async fn reloads_changed_files_and_rejects_invalid_ones() {
    let ca = Authority::new();
    let old = ca.issue("own", &["a.example"]);
    let previous = leaf(&old);
    let backend = Backend::with_body("hi").await;
    let proxy = TestProxy::start(&listener(&[&old], "", &backend)).await;
    let edge = proxy.address("edge");
    let mut open = connect(ca.client(None), edge, "a.example").await;
    open.send(GET).await;
    assert_eq!(open.response().await.text(), "hi");

    let new = leaf(&ca.issue("own", &["a.example"]));
    assert_ne!(new, previous);
    proxy
        .wait_for_metric("listener_ssl_reload_total", "", 1.0)
        .await;
    let client = connect(ca.client(None), edge, "a.example").await;
    assert_eq!(presented_certificate(&client), new);

    // A key that belongs to another certificate is reported and changes nothing.
    std::fs::write(
        &old.key,
        std::fs::read(ca.issue("other", &["b"]).key).unwrap(),
    )
    .unwrap();
    proxy
        .wait_for_metric("listener_ssl_load_failed", "", 1.0)
        .await;
    let client = connect(ca.client(None), edge, "a.example").await;
    assert_eq!(presented_certificate(&client), new);
    // The existing connection is unaffected.
    open.send(GET).await;
    assert_eq!(open.response().await.text(), "hi");
    let left = proxy.metric("listener_ssl_certificate_expires_in_seconds", "own.crt");
    assert!(left > 86_400.0, "{left}");
}

#[tokio::test]
async fn after_a_restart_a_listener_opens_with_its_usable_certificates() {
    let ca = Authority::new();
    let [a, b] = ["a", "b"].map(|it| ca.issue(it, &[&format!("{it}.example")]));
    std::fs::copy(&b.key, &a.key).unwrap();
    let backend = Backend::with_body("hi").await;
    let with = |pairs: &[&Pair]| {
        compiled(&listener(pairs, "", &backend).replace("EDGE", &fresh_address().to_string()))
    };
    let empty = || TestProxy::start("kind: Defaults\nname: default\n");
    // A listener that is new, or that has no usable certificate, stays closed.
    let (new, alone, proxy) = (empty().await, empty().await, empty().await);
    assert!(new.server.apply(with(&[&a, &b])).await[0].result.is_err());
    assert!(alone.server.resume(with(&[&a])).await[0].result.is_err());

    let outcomes = proxy.server.resume(with(&[&a, &b])).await;
    assert!(outcomes[0].result.is_ok(), "{outcomes:?}");
    let edge = outcomes[0].bind;
    let mut client = connect(ca.client(None), edge, "b.example").await;
    client.send(GET).await;
    assert_eq!(client.response().await.text(), "hi");
    assert_eq!(proxy.metric("listener_ssl_load_failed", ""), 1.0);

    ca.issue("a", &["a.example"]);
    proxy
        .wait_for_metric("listener_ssl_reload_total", "", 1.0)
        .await;
    let client = connect(ca.client(None), edge, "a.example").await;
    assert_eq!(presented_certificate(&client), leaf(&a));
    assert_eq!(proxy.metric("listener_ssl_load_failed", ""), 0.0);
}

#[tokio::test]
async fn a_listener_with_invalid_files_keeps_its_previous_config() {
    let ca = Authority::new();
    let own = ca.issue("own", &["a.example"]);
    let backend = Backend::with_body("hi").await;
    let mut proxy = TestProxy::start(&listener(&[&own], "", &backend)).await;
    let mixed = Pair {
        key: ca.issue("other", &["b.example"]).key,
        ..own.clone()
    };
    let outcomes = proxy.apply(&listener(&[&mixed], "", &backend)).await;
    let error = outcomes[0].result.as_ref().unwrap_err().to_string();
    assert!(
        error.starts_with("private_key ") && error.contains("does not match the certificate"),
        "{error}"
    );
    let secret = std::fs::read_to_string(&mixed.key).unwrap();
    assert!(!error.contains(secret.lines().nth(1).unwrap()));
    let edge = outcomes[0].bind;
    let mut client = connect(ca.client(None), edge, "a.example").await;
    client.send(GET).await;
    assert_eq!(client.response().await.text(), "hi");

    // A listener that never had valid files is not bound until they appear.
    let late = Pair {
        certificate: ca.path().join("late.crt"),
        key: ca.path().join("late.key"),
    };
    let mut proxy = TestProxy::start("kind: Defaults\nname: default\n").await;
    let outcomes = proxy.apply(&listener(&[&late], "", &backend)).await;
    let error = outcomes[0].result.as_ref().unwrap_err().to_string();
    assert!(
        error.contains("late.crt") && error.contains("; use a PEM file"),
        "{error}"
    );
    assert!(TcpStream::connect(outcomes[0].bind).await.is_err());
    ca.issue("late", &["a.example"]);
    let outcomes = proxy.apply(&listener(&[&late], "", &backend)).await;
    let edge = *outcomes[0].result.as_ref().unwrap();
    connect(ca.client(None), edge, "a.example").await;
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn counts_failed_handshakes_by_reason() {
    let ca = Authority::new();
    let own = ca.issue("own", &["a.example"]);
    let backend = Backend::with_body("hi").await;
    let settings = "  handshake_timeout: 50ms\n  minimum_version: TLSv1_3\n";
    let proxy = TestProxy::start(&listener(&[&own], settings, &backend)).await;
    let edge = proxy.address("edge");
    let fails = async |bytes: &[u8], reason: &str| {
        let mut stream = TcpStream::connect(edge).await.unwrap();
        stream.write_all(bytes).await.unwrap();
        if reason == "closed" {
            stream.shutdown().await.unwrap();
        }
        let mut response = Vec::new();
        let read = timeout(TIMEOUT, stream.read_to_end(&mut response)).await;
        let _ = read.expect("the end of the stream in time");
        let reason = format!("\"{reason}\"");
        proxy
            .wait_for_metric("listener_ssl_connection_error_total", &reason, 1.0)
            .await;
    };
    fails(GET.as_bytes(), "not_tls").await;
    // A record header, and only part of the payload that it announces.
    fails(&[0x16, 3, 1, 1, 0, 1, 0, 0, 0xfc], "timeout").await;
    fails(&[0x16, 3, 1, 1, 0, 1, 0, 0, 0xfc], "closed").await;
    let old = try_connect(ca.tls12_client(), edge, "a.example").await;
    assert!(old.unwrap_err().to_string().contains("ProtocolVersion"));
    proxy
        .wait_for_metric("listener_ssl_connection_error_total", "\"version\"", 1.0)
        .await;
    // A bare connect is not a failure.
    drop(TcpStream::connect(edge).await.unwrap());
    let mut client = connect(ca.client(None), edge, "a.example").await;
    client.send(GET).await;
    assert_eq!(client.response().await.text(), "hi");
    proxy
        .wait_for_metric("listener_ssl_connection_error_total", "", 4.0)
        .await;
}

#[tokio::test]
async fn a_session_resumes_on_either_worker() {
    let ca = Authority::new();
    let own = ca.issue("own", &["a.example"]);
    let backend = Backend::with_body("hi").await;
    let proxy = TestProxy::start(&listener(&[&own], "", &backend)).await;
    let config = Arc::new(ca.client(None));
    let mut kinds = Vec::new();
    for _ in 0..8 {
        let mut client = connect(config.clone(), proxy.address("edge"), "a.example").await;
        // Tickets arrive after the handshake.
        client.send(GET).await;
        assert_eq!(client.response().await.text(), "hi");
        kinds.push(client.stream.get_ref().1.handshake_kind().unwrap());
    }
    assert_eq!(kinds[0], HandshakeKind::Full);
    assert!(
        kinds[1..]
            .iter()
            .all(|kind| *kind == HandshakeKind::Resumed),
        "{kinds:?}"
    );
    proxy
        .wait_for_metric("listener_ssl_session_reused_total", "", 7.0)
        .await;
}

#[tokio::test]
async fn a_shared_ticket_resumes_only_on_the_same_listener_with_the_same_key() {
    let ca = Authority::new();
    let [own, other] = ["own", "other"].map(|name| ca.issue(name, &["a.example"]));
    let backend = Backend::with_body("hi").await;
    let start = async |yaml: &str| {
        let proxy = TestProxy::start(yaml).await;
        let now = std::time::UNIX_EPOCH.elapsed().unwrap().as_secs();
        proxy
            .server
            .ticket_keys()
            .set(vec![tls::TicketKey::new(&[7; 32], now - 60)]);
        proxy
    };
    let (yaml, rekeyed) = (
        listener(&[&own], "", &backend),
        listener(&[&other], "", &backend),
    );
    let issuer = start(&yaml).await;
    let check = async |address, expected| {
        for config in [ca.client(None), ca.tls12_client()].map(Arc::new) {
            let mut first = connect(config.clone(), issuer.address("edge"), "a.example").await;
            first.send(GET).await;
            first.response().await;
            let second = connect(config, address, "a.example").await;
            assert_eq!(second.stream.get_ref().1.handshake_kind(), Some(expected));
        }
    };
    let mut peer = start(&rekeyed).await;
    let clients = format!(
        "  client_certificate: {{ trusted_ca: {}, mode: optional }}\n",
        ca.ca().display()
    );
    for (yaml, name, expected) in [
        (&rekeyed, "edge", HandshakeKind::Full),
        (&yaml, "edge", HandshakeKind::Resumed),
        // Now the listener has had the key before.
        (&rekeyed, "edge", HandshakeKind::Resumed),
        (
            &listener(&[&own], &clients, &backend),
            "edge",
            HandshakeKind::Full,
        ),
        (&yaml.replace("edge", "side"), "side", HandshakeKind::Full),
    ] {
        peer.apply(yaml).await;
        check(peer.address(name), expected).await;
    }
}

#[tokio::test]
async fn large_bodies_pass_and_the_connection_ends_with_close_notify() {
    let ca = Authority::new();
    let own = ca.issue("own", &["a.example"]);
    let body: Vec<u8> = (0..3_000_000_u32).map(|at| (at % 251) as u8).collect();
    let backend = Backend::http(|request| {
        let mut response = b"HTTP/1.1 200 OK\r\nconnection: close\r\n".to_vec();
        let head = format!("content-length: {}\r\n\r\n", request.body.len());
        response.extend_from_slice(head.as_bytes());
        response.extend(request.body.iter().rev());
        response
    })
    .await;
    let proxy = TestProxy::start(&listener(&[&own], "", &backend)).await;
    for config in [ca.client(None), ca.tls12_client()] {
        let client = connect(config, proxy.address("edge"), "a.example").await;
        let (mut read, mut write) = tokio::io::split(client.stream);
        let head = format!(
            "POST / HTTP/1.1\r\nhost: a\r\nconnection: close\r\ncontent-length: {}\r\n\r\n",
            body.len()
        );
        let send = async {
            write.write_all(head.as_bytes()).await.unwrap();
            write.write_all(&body).await.unwrap();
            write.flush().await.unwrap();
        };
        let mut response = Vec::new();
        // Without a close_notify, reading to the end would fail.
        let (_, read) = tokio::join!(send, timeout(TIMEOUT, read.read_to_end(&mut response)));
        read.expect("a response in time").expect("a close_notify");
        let at = response.len() - body.len();
        assert!(response[at..].iter().rev().eq(body.iter()));
    }
}

#[tokio::test]
async fn a_truncated_response_does_not_look_complete() {
    let ca = Authority::new();
    let own = ca.issue("own", &["a.example"]);
    let backend = Backend::raw(|mut stream, _| async move {
        let _ = stream.read(&mut [0; 1024]).await;
        let half = b"HTTP/1.1 200 OK\r\ncontent-length: 100\r\n\r\nhalf";
        stream.write_all(half).await.unwrap();
    })
    .await;
    let proxy = TestProxy::start(&listener(&[&own], "", &backend)).await;
    // For HTTP/1.0 without a length, only the way the connection ends shows truncation.
    for request in [GET, "GET / HTTP/1.0\r\nhost: a\r\n\r\n"] {
        let mut client = connect(ca.client(None), proxy.address("edge"), "a.example").await;
        client.send(request).await;
        let mut response = Vec::new();
        let read = timeout(TIMEOUT, client.stream.read_to_end(&mut response)).await;
        let read = read.expect("the end of the stream in time");
        assert!(read.is_err(), "{request:?} gives {response:?}");
    }
}

#[tokio::test]
async fn a_truncated_request_is_not_taken_for_complete() {
    let ca = Authority::new();
    let own = ca.issue("own", &["a.example"]);
    let backend = Backend::with_body("hi").await;
    let proxy = TestProxy::start(&listener(&[&own], "", &backend)).await;
    let mut client = connect(ca.client(None), proxy.address("edge"), "a.example").await;
    client
        .send("POST / HTTP/1.1\r\nhost: a\r\ncontent-length: 9\r\n\r\nhalf")
        .await;
    proxy
        .wait_for_metric("cluster_upstream_rq_total", "", 1.0)
        .await;
    // Close the socket without `close_notify`.
    let (mut socket, _) = client.stream.into_inner();
    socket.shutdown().await.unwrap();
    proxy
        .wait_for_metric("http_downstream_rq_flags_total", "\"DC\"", 1.0)
        .await;
    assert!(backend.seen().is_empty());
}

#[tokio::test]
async fn a_slow_client_applies_backpressure_to_the_upstream() {
    let ca = Authority::new();
    let own = ca.issue("own", &["a.example"]);
    let written = Arc::<AtomicUsize>::default();
    let count = written.clone();
    let backend = Backend::raw(move |mut stream, _| {
        let count = count.clone();
        async move {
            let _ = stream.read(&mut [0; 1024]).await;
            let head = b"HTTP/1.1 200 OK\r\ncontent-length: 1000000000\r\n\r\n";
            stream.write_all(head).await.unwrap();
            let piece = vec![0; 64 * 1024];
            while stream.write_all(&piece).await.is_ok() {
                count.fetch_add(piece.len(), Ordering::Relaxed);
            }
        }
    })
    .await;
    let proxy = TestProxy::start(&listener(&[&own], "", &backend)).await;
    let mut client = connect(ca.client(None), proxy.address("edge"), "a.example").await;
    client.send(GET).await;
    client.head().await.unwrap();
    // The client stops reading, and the socket buffers hold far less than the body.
    let stalled = wait_for_backpressure(&written).await;
    assert!(stalled < 100_000_000, "{stalled}");
}

#[tokio::test]
async fn an_overloaded_proxy_responds_503_over_tls() {
    let ca = Authority::new();
    let own = ca.issue("own", &["a.example"]);
    let backend = Backend::with_body("hi").await;
    // One connection for each of the two workers.
    let options = ProxyOptions {
        connections: 2,
        ..ProxyOptions::default()
    };
    let proxy = TestProxy::start_with(options, &listener(&[&own], "", &backend)).await;
    let mut served = Vec::new();
    let refused = loop {
        let mut client = connect(ca.client(None), proxy.address("edge"), "a.example").await;
        client.send(GET).await;
        let response = client.response().await;
        if response.status != 200 {
            break response;
        }
        // With a partial request pending, the connection cannot be parked and evicted.
        client.send("GET / HTTP/1.1\r\n").await;
        served.push(client);
    };
    assert_eq!(refused.status, 503);
    assert_eq!(refused.text(), "too many clients are connected\n");
    assert!(served.len() <= 2, "{}", served.len());
}

#[tokio::test]
async fn negotiates_http2_by_alpn() {
    let ca = Authority::new();
    let own = ca.issue("own", &["a.example"]);
    let backend = Backend::http(|seen| ok(std::str::from_utf8(&seen.body).unwrap())).await;
    let proxy = TestProxy::start(&listener(&[&own], "", &backend)).await;
    let mut config = ca.client(None);
    config.alpn_protocols = vec![b"http/1.1".to_vec(), b"h2".to_vec()];
    let stream = try_connect(config, proxy.address("edge"), "a.example").await;
    let stream = stream.unwrap();
    assert_eq!(stream.get_ref().1.alpn_protocol(), Some(&b"h2"[..]));
    let client = http2::Client::on(stream).await;
    // Larger than a record, a frame and a flow-control window.
    let body = "0123456789".repeat(100_000);
    let (response, sending) = client.start(http2::request_to("POST", "/"), false).await;
    let sent = http2::send_all(sending, body.clone().into(), None);
    let (_, reply) = tokio::join!(sent, http2::read_response(response));
    let reply = reply.unwrap();
    assert_eq!((reply.status.as_u16(), reply.text()), (200, &*body));
    assert_eq!(backend.seen()[0].header("x-forwarded-proto"), ["https"]);
}

#[tokio::test]
async fn a_tcp_listener_terminates_tls() {
    let ca = Authority::new();
    let own = ca.issue("own", &["db.example"]);
    let backend = Backend::raw(|mut stream, _| async move {
        let mut bytes = Vec::new();
        stream.read_to_end(&mut bytes).await.unwrap();
        bytes.reverse();
        stream.write_all(&bytes).await.unwrap();
    })
    .await;
    let proxy = TestProxy::start(&format!(
        "kind: Listener\nname: edge\nbind: \"EDGE\"\nprotocol: tcp\nto: db\n\
         tls: {{ alpn: [postgresql], certificates: [{}] }}\n\
         ---\nkind: Cluster\nname: db\nendpoints: [\"{}\"]\n",
        own.yaml(),
        backend.address
    ))
    .await;
    let mut config = ca.client(None);
    config.alpn_protocols = vec![b"postgresql".to_vec()];
    let mut client = connect(config, proxy.address("edge"), "db.example").await;
    let negotiated = client.stream.get_ref().1.alpn_protocol();
    assert_eq!(negotiated, Some(&b"postgresql"[..]));
    client.stream.write_all(b"abc").await.unwrap();
    // `close_notify` ends one direction, and the other stays open.
    client.stream.shutdown().await.unwrap();
    let mut response = String::new();
    let read = timeout(TIMEOUT, client.stream.read_to_string(&mut response)).await;
    read.expect("a response in time").expect("a close_notify");
    assert_eq!(response, "cba");

    // So does a half-close without `close_notify`.
    let mut client = connect(ca.client(None), proxy.address("edge"), "db.example").await;
    client.send("def").await;
    client.stream.get_mut().0.shutdown().await.unwrap();
    response.clear();
    let read = timeout(TIMEOUT, client.stream.read_to_string(&mut response)).await;
    read.expect("a response in time").expect("a close_notify");
    assert_eq!(response, "fed");
}

/// An HTTP listener whose certificate is in a Secret.
fn with_secret(pair: &Pair, backend: &Backend) -> String {
    let read = |path| std::fs::read_to_string(path).unwrap();
    let secret = serde_json::json!({
        "kind": "Secret", "name": "own",
        "certificate_chain": read(&pair.certificate), "private_key": read(&pair.key),
    });
    let tls = "protocol: http\ntls: { certificates: [own] }";
    let listener = config("timeout: 0s", "", &[backend.address]);
    format!(
        "{}\n---\n{secret}\n",
        listener.replace("protocol: http", tls)
    )
}

/// Counts how often a private key is opened.
#[derive(Debug, Default)]
struct Counting(AtomicUsize);

impl PrivateKeys for Counting {
    fn open(&self, secret: &ResourceName, key: &PrivateKey) -> Result<Arc<str>, ::tls::LoadError> {
        self.0.fetch_add(1, Ordering::Relaxed);
        PlaintextKeys.open(secret, key)
    }
}

#[tokio::test]
async fn a_private_key_is_opened_once_while_the_tls_config_is_unchanged() {
    let ca = Authority::new();
    let backend = Backend::with_body("hi").await;
    let keys = Arc::new(Counting::default());
    let options = ProxyOptions {
        private_keys: keys.clone(),
        ..ProxyOptions::default()
    };
    let first = ca.issue("first", &["a.example"]);
    let yaml = with_secret(&first, &backend);
    let mut proxy = TestProxy::start_with(options, &yaml).await;
    let opened = || keys.0.load(Ordering::Relaxed);
    assert_eq!(opened(), 1);
    for settings in ["", "idle_timeout: 9s\n", "idle_timeout: 8s\n"] {
        let tls = format!("{settings}tls: {{");
        proxy.apply(&yaml.replace("tls: {", &tls)).await;
        assert_eq!(opened(), 1);
    }
    let second = ca.issue("second", &["a.example"]);
    proxy.apply(&with_secret(&second, &backend)).await;
    assert_eq!(opened(), 2);
    let client = connect(ca.client(None), proxy.address("edge"), "a.example").await;
    assert_eq!(presented_certificate(&client), leaf(&second));
}

#[tokio::test]
async fn only_the_key_of_a_changed_secret_is_opened() {
    let ca = Authority::new();
    let backend = Backend::with_body("hi").await;
    let keys = Arc::new(Counting::default());
    let options = ProxyOptions {
        private_keys: keys.clone(),
        ..ProxyOptions::default()
    };
    let [own, old, new] = [
        ("own", "a.example"),
        ("old", "b.example"),
        ("new", "b.example"),
    ]
    .map(|(file, name)| ca.issue(file, &[name]));
    let with = |other: &Pair| {
        let other = with_secret(other, &backend);
        let (_, secret) = other.rsplit_once("---\n").unwrap();
        let yaml = with_secret(&own, &backend).replace("[own]", "[own, other]");
        format!("{yaml}---\n{}", secret.replace("\"own\"", "\"other\""))
    };
    let mut proxy = TestProxy::start_with(options, &with(&old)).await;
    let (edge, opened) = (proxy.address("edge"), || keys.0.load(Ordering::Relaxed));
    assert_eq!(opened(), 2);
    proxy.apply(&with(&new)).await;
    assert_eq!(opened(), 3);
    for (name, pair) in [("a.example", &own), ("b.example", &new)] {
        let client = connect(ca.client(None), edge, name).await;
        assert_eq!(presented_certificate(&client), leaf(pair));
    }
    // The key of a removed Secret is not kept for its return.
    proxy.apply(&with_secret(&own, &backend)).await;
    assert_eq!(opened(), 3);
    proxy.apply(&with(&new)).await;
    assert_eq!(opened(), 4);
}

#[tokio::test]
async fn replacing_a_secret_keeps_connections_and_sessions() {
    let ca = Authority::new();
    let backend = Backend::with_body("hi").await;
    let with = |pair: &Pair| with_secret(pair, &backend);
    let old = ca.issue("old", &["a.example"]);
    let mut proxy = TestProxy::start(&with(&old)).await;
    let edge = proxy.address("edge");
    let known = Arc::new(ca.client(None));
    let mut open = connect(known.clone(), edge, "a.example").await;
    assert_eq!(presented_certificate(&open), leaf(&old));
    open.send(GET).await;
    assert_eq!(open.response().await.text(), "hi");

    let new = ca.issue("new", &["a.example"]);
    proxy.apply(&with(&new)).await;
    let client = connect(ca.client(None), edge, "a.example").await;
    assert_eq!(presented_certificate(&client), leaf(&new));
    // The existing connection and the old session ticket still work.
    open.send(GET).await;
    assert_eq!(open.response().await.text(), "hi");
    let again = connect(known, edge, "a.example").await;
    let kind = again.stream.get_ref().1.handshake_kind();
    assert_eq!(kind, Some(HandshakeKind::Resumed));

    // A mismatched key leaves the listener unchanged.
    let mixed = Pair {
        key: old.key.clone(),
        ..new.clone()
    };
    let outcomes = proxy.apply(&with(&mixed)).await;
    let error = outcomes[0].result.as_ref().unwrap_err().to_string();
    assert!(
        error.starts_with("Secret/own: private_key: the key does not match the certificate"),
        "{error}"
    );
    let client = connect(ca.client(None), edge, "a.example").await;
    assert_eq!(presented_certificate(&client), leaf(&new));
}

#[tokio::test]
async fn x_forwarded_client_cert_follows_the_listener_setting() {
    let ca = Authority::new();
    let own = ca.issue("own", &["a.example"]);
    let cart = ca.issue("cart", &["cart.example", "spiffe://mesh/cart"]);
    let backend = Backend::with_body("hi").await;
    let with_xfcc = |setting: &str, mode: &str| {
        let ca = ca.ca();
        let settings = format!(
            "  client_certificate: {{ trusted_ca: {}, mode: {mode}, x_forwarded_client_cert: {setting} }}\n",
            ca.display()
        );
        listener(&[&own], &settings, &backend)
    };
    let mut proxy = TestProxy::start(&with_xfcc("sanitize", "optional")).await;
    let edge = proxy.address("edge");
    // The client sends its own header, with or without a certificate.
    let forwarded_header = async |own: Option<&Pair>| {
        let mut client = connect(ca.client(own), edge, "a.example").await;
        let claims = format!("GET / HTTP/1.1\r\nhost: a\r\n{XFCC}: By=me;Hash=0\r\n\r\n");
        client.send(&claims).await;
        assert_eq!(client.response().await.text(), "hi");
        let seen = backend.seen();
        let headers = seen.last().unwrap().header(XFCC);
        headers.iter().map(ToString::to_string).collect::<Vec<_>>()
    };
    assert!(forwarded_header(Some(&cart)).await.is_empty());
    for (setting, keeps_incoming, adds_own) in [
        ("set", false, true),
        ("append", true, true),
        ("forward", true, false),
    ] {
        proxy.apply(&with_xfcc(setting, "optional")).await;
        let headers = forwarded_header(Some(&cart)).await;
        let mut left = headers.iter();
        if keeps_incoming {
            assert_eq!(left.next().unwrap(), "By=me;Hash=0", "{setting}");
        }
        if adds_own {
            let element = left.next().unwrap();
            let names = ";URI=spiffe://mesh/cart;DNS=cart.example";
            assert!(
                element.starts_with("Hash=") && element.ends_with(names),
                "{element}"
            );
        }
        assert_eq!(left.next(), None, "{setting}: {headers:?}");
        // Without a client certificate, the incoming header is never forwarded.
        assert!(forwarded_header(None).await.is_empty(), "{setting}");
    }
    // The same applies over HTTP/2.
    proxy.apply(&with_xfcc("set", "required")).await;
    let mut speaks_http2 = ca.client(Some(&cart));
    speaks_http2.alpn_protocols = vec![b"h2".to_vec()];
    let stream = try_connect(speaks_http2, edge, "a.example").await;
    let client = http2::Client::on(stream.unwrap()).await;
    assert_eq!(client.get("/").await.text(), "hi");
    let seen = backend.seen().last().unwrap().header(XFCC).concat();
    assert!(seen.contains("cart.example"), "{seen}");
}

#[tokio::test]
async fn header_variables_expand_from_the_client_certificate() {
    let ca = Authority::new();
    let own = ca.issue("own", &["a.example"]);
    let cart = ca.issue(
        "cart",
        &["cart.example", "spiffe://mesh/cart", "basket.example"],
    );
    let backend = Backend::with_body("hi").await;
    let settings = format!(
        "  client_certificate: {{ trusted_ca: {}, mode: optional }}\n\
         headers: {{ request: {{ set: {{ x-client: '%DOWNSTREAM_PEER_DNS_SAN% %DOWNSTREAM_PEER_URI_SAN%', \
         x-print: '%DOWNSTREAM_PEER_FINGERPRINT_256%', {XFCC}: 'By=edge;URI=%DOWNSTREAM_PEER_URI_SAN%' }} }} }}\n",
        ca.ca().display()
    );
    let proxy = TestProxy::start(&listener(&[&own], &settings, &backend)).await;
    let upstream_headers = async |own: Option<&Pair>| {
        let mut client = connect(ca.client(own), proxy.address("edge"), "a.example").await;
        let claims = "x-client: admin\r\nx-print: 0";
        let request = format!("GET / HTTP/1.1\r\nhost: a\r\n{XFCC}: By=me\r\n{claims}\r\n\r\n");
        client.send(&request).await;
        assert_eq!(client.response().await.text(), "hi");
        let seen = backend.seen();
        let seen = seen.last().unwrap();
        ["x-client", XFCC, "x-print"].map(|name| seen.header(name).join("|"))
    };
    let [client, forwarded, print] = upstream_headers(Some(&cart)).await;
    assert_eq!(client, "cart.example,basket.example spiffe://mesh/cart");
    assert_eq!(forwarded, "By=edge;URI=spiffe://mesh/cart");
    assert_eq!(print.len(), 64, "{print}");
    // A client without a certificate cannot forge these headers.
    let [client, forwarded, print] = upstream_headers(None).await;
    assert_eq!((&*client, &*forwarded, &*print), ("", "By=edge;URI=", ""));
}

#[tokio::test]
async fn header_variables_describe_the_connection_and_the_whole_certificate() {
    let ca = Authority::new();
    let own = ca.issue("own", &["a.example"]);
    let cart = ca.issue_with("cart", &["cart"], |it| {
        it.serial_number = Some(0x80_0a_u64.into())
    });
    let backend = Backend::with_body("hi").await;
    let settings = format!(
        "  client_certificate: {{ trusted_ca: {}, mode: optional }}\n\
         headers: {{ request: {{ set: {{ x-pem: '%DOWNSTREAM_PEER_CERT%', \
         x-id: '%DOWNSTREAM_PEER_ISSUER% %DOWNSTREAM_PEER_SERIAL% %DOWNSTREAM_PEER_FINGERPRINT_1%', \
         x-at: '%HOSTNAME% %REQUESTED_SERVER_NAME%:%DOWNSTREAM_LOCAL_PORT%' }} }} }}\n",
        ca.ca().display()
    );
    let proxy = TestProxy::start(&listener(&[&own], &settings, &backend)).await;
    let edge = proxy.address("edge");
    for pair in [Some(&cart), None] {
        let mut client = connect(ca.client(pair), edge, "a.example").await;
        client
            .send("GET / HTTP/1.1\r\nhost: a\r\nx-pem: 1\r\nx_pem: 2\r\nx-id: 3\r\n\r\n")
            .await;
        assert_eq!(client.response().await.text(), "hi");
    }
    let seen = backend.seen();
    let [pem, id, at] = ["x-pem", "x-id", "x-at"].map(|name| seen[0].header(name).concat());
    assert!(!pem.contains([' ', '+', '/', '=']), "{pem}");
    let pem = percent_encoding::percent_decode_str(&pem).decode_utf8_lossy();
    assert_eq!(pem, std::fs::read_to_string(&cart.certificate).unwrap());
    assert_eq!(id.strip_prefix("CN=ca 800a ").map(str::len), Some(40));
    let machine = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap();
    assert_eq!(at, format!("{} a.example:{}", machine.trim(), edge.port()));
    for name in ["x-pem", "x_pem", "x-id"] {
        assert!(seen[1].header(name).is_empty(), "{name}");
    }
}

#[tokio::test]
async fn a_plaintext_listener_removes_x_forwarded_client_cert() {
    let backend = Backend::with_body("hi").await;
    let route = format!(
        "match: {{ headers: [{{ name: {XFCC}, present: true, invert: true }}] }}\n    \
         headers: {{ request: {{ set: {{ x-client: 'by %REQ({XFCC})%' }} }} }}"
    );
    let proxy = TestProxy::start(&config(&route, "", &[backend.address])).await;
    let mut client = proxy.connect().await;
    client
        .send(&format!(
            "GET / HTTP/1.1\r\nhost: a\r\n{XFCC}: By=me\r\n\r\n"
        ))
        .await;
    assert_eq!(client.response().await.text(), "hi");
    let seen = &backend.seen()[0];
    assert!(seen.header(XFCC).is_empty());
    assert_eq!(seen.header("x-client"), ["by"]);
}

#[tokio::test]
async fn accepts_legacy_alpn_names_like_nginx() {
    let ca = Authority::new();
    let own = ca.issue("own", &["a.example"]);
    let backend = Backend::with_body("hi").await;
    let mut proxy = TestProxy::start(&listener(&[&own], "", &backend)).await;
    for (settings, offered, expected) in [
        ("", "http/1.0", Some("http/1.0")),
        ("", "http/0.9", Some("http/0.9")),
        ("", "spdy/3.1 http/1.0 http/1.1", Some("http/1.1")),
        ("", "spdy/3.1", None),
        ("  alpn: [http/1.1]", "h2 http/1.0", Some("http/1.0")),
        ("  alpn: [h2]", "http/1.0", None),
    ] {
        proxy.apply(&listener(&[&own], settings, &backend)).await;
        let mut config = ca.client(None);
        config.alpn_protocols = offered.split(' ').map(Vec::from).collect();
        let stream = try_connect(config, proxy.address("edge"), "a.example").await;
        assert_eq!(stream.is_ok(), expected.is_some(), "{offered}");
        if let Ok(stream) = stream {
            assert_eq!(
                stream.get_ref().1.alpn_protocol(),
                expected.map(str::as_bytes)
            );
            let mut client = Client::on(stream);
            client.send("GET / HTTP/1.0\r\nhost: a\r\n\r\n").await;
            assert_eq!(client.response().await.text(), "hi");
        }
    }
}
