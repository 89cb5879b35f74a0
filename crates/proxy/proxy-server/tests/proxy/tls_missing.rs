//! A listener whose certificates are missing serves no client, and never falls back to plaintext.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use proxy_config::PrivateKey;
use proxy_config::compiled::ResourceName;
use proxy_server::{BindError, PlaintextKeys, PrivateKeys, ProxyOptions};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;

use crate::harness::{Backend, Client, TestProxy, compiled, config, fresh_address};
use crate::pki::{Authority, Pair, connect, try_connect};

const GET: &str = "GET / HTTP/1.1\r\nhost: a\r\n\r\n";
const NOTHING: &str = "kind: Defaults\nname: default\n";

/// An HTTP listener at this address with these TLS settings.
fn listener(edge: SocketAddr, tls: &str, backend: &Backend) -> String {
    let with = format!("protocol: http\ntls: {{ {tls} }}");
    let yaml = config("", "", &[backend.address]).replace("EDGE", &edge.to_string());
    yaml.replace("protocol: http", &with)
}

/// The Secret `own`, as a document to append to a config.
fn secret(pair: &Pair) -> String {
    let read = |path| std::fs::read_to_string(path).unwrap();
    let secret = serde_json::json!({
        "kind": "Secret", "name": "own",
        "certificate_chain": read(&pair.certificate), "private_key": read(&pair.key),
    });
    format!("\n---\n{secret}\n")
}

/// Asserts that connections are refused or closed, with no response and nothing forwarded.
async fn assert_no_client_is_served(ca: &Authority, edge: SocketAddr, backend: &Backend) {
    let secured = try_connect(ca.client(None), edge, "a.example").await;
    assert!(secured.is_err(), "the handshake succeeded");
    if let Ok(stream) = TcpStream::connect(edge).await {
        let mut client = Client::on(stream);
        // The connection may already be closed.
        let _ = client.stream.write_all(GET.as_bytes()).await;
        let response = client.try_response().await;
        assert!(
            response.is_none(),
            "a plaintext request got a response: {response:?}"
        );
    }
    assert!(backend.seen().is_empty(), "{:?}", backend.seen());
}

/// Asserts that a TLS request is served, and is the first that the upstream receives.
async fn assert_served(ca: &Authority, edge: SocketAddr, backend: &Backend) {
    let mut client = connect(ca.client(None), edge, "a.example").await;
    client.send(GET).await;
    assert_eq!(client.response().await.text(), "hi");
    let seen = backend.seen();
    assert_eq!(seen.len(), 1, "{seen:?}");
    assert_eq!(seen[0].header("x-forwarded-proto"), ["https"]);
}

#[tokio::test]
async fn serves_no_client_until_the_files_exist() {
    // Not even if TLS is optional.
    for mode in ["", "mode: optional, "] {
        let (ca, edge) = (Authority::new(), fresh_address());
        let backend = Backend::with_body("hi").await;
        let late = Pair {
            certificate: ca.path().join("late.crt"),
            key: ca.path().join("late.key"),
        };
        let tls = format!("{mode}certificates: [{}]", late.yaml());
        let yaml = listener(edge, &tls, &backend);
        let mut proxy = TestProxy::start(NOTHING).await;
        let outcomes = proxy.apply(&yaml).await;
        let result = &outcomes[0].result;
        assert!(matches!(result, Err(BindError::Tls(_))), "{result:?}");
        assert_no_client_is_served(&ca, edge, &backend).await;

        ca.issue("late", &["a.example"]);
        assert_eq!(proxy.apply(&yaml).await[0].result, Ok(edge));
        assert_served(&ca, edge, &backend).await;
    }
}

#[tokio::test]
async fn serves_no_client_until_the_secret_exists() {
    let (ca, edge) = (Authority::new(), fresh_address());
    let backend = Backend::with_body("hi").await;
    let yaml = listener(edge, "certificates: [own]", &backend);
    let mut proxy = TestProxy::start(NOTHING).await;
    // Admission would reject this config. If it is stored anyway, the listener is skipped.
    let outcomes = proxy.server.apply(compiled(&yaml)).await;
    assert!(outcomes.is_empty(), "{outcomes:?}");
    assert_no_client_is_served(&ca, edge, &backend).await;

    let whole = yaml + &secret(&ca.issue("own", &["a.example"]));
    assert_eq!(proxy.apply(&whole).await[0].result, Ok(edge));
    assert_served(&ca, edge, &backend).await;
}

/// Panics when a private key is opened, until it is fixed.
#[derive(Debug, Default)]
struct Broken {
    is_fixed: AtomicBool,
}

impl PrivateKeys for Broken {
    fn open(&self, secret: &ResourceName, key: &PrivateKey) -> Result<Arc<str>, ::tls::LoadError> {
        assert!(self.is_fixed.load(Ordering::Relaxed), "broken on purpose");
        PlaintextKeys.open(secret, key)
    }
}

/// After a panic there are neither certificates nor an error.
#[tokio::test]
async fn serves_no_client_after_loading_the_certificates_panicked() {
    let (ca, edge) = (Authority::new(), fresh_address());
    let backend = Backend::with_body("hi").await;
    let keys = Arc::new(Broken::default());
    let options = ProxyOptions {
        private_keys: keys.clone(),
        ..ProxyOptions::default()
    };
    let own = ca.issue("own", &["a.example"]);
    let yaml = listener(edge, "certificates: [own]", &backend) + &secret(&own);
    let mut proxy = TestProxy::start_with(options, NOTHING).await;
    proxy.apply(&yaml).await;
    assert_no_client_is_served(&ca, edge, &backend).await;

    keys.is_fixed.store(true, Ordering::Relaxed);
    assert_eq!(proxy.apply(&yaml).await[0].result, Ok(edge));
    assert_served(&ca, edge, &backend).await;
}

/// Opens private keys only after the data key has arrived.
#[derive(Debug, Default)]
struct Sealed {
    has_data_key: AtomicBool,
}

impl PrivateKeys for Sealed {
    fn open(&self, secret: &ResourceName, key: &PrivateKey) -> Result<Arc<str>, ::tls::LoadError> {
        if self.has_data_key.load(Ordering::Relaxed) {
            return PlaintextKeys.open(secret, key);
        }
        let named = ::tls::PemSource::inline("private_key", "Secret/own", "");
        Err(named.error("the data key is missing", "wait for it"))
    }
}

#[tokio::test]
async fn a_cluster_is_retried_when_the_data_key_arrives() {
    let ca = Authority::new();
    let own = ca.issue("own", &["127.0.0.1"]);
    let acceptor = ca.server(&own, true);
    let open = move |stream| {
        let accept = acceptor.accept(stream);
        async move { accept.await.ok() }
    };
    let backend = Backend::http_over(open, |_| crate::harness::ok("hi")).await;
    let keys = Arc::new(Sealed::default());
    let options = ProxyOptions {
        private_keys: keys.clone(),
        ..ProxyOptions::default()
    };
    let tls = format!(
        "tls: {{ trusted_ca: {}, certificate: own }}",
        ca.ca().display()
    );
    let yaml = config("", &tls, &[backend.address]) + &secret(&own);
    let mut proxy = TestProxy::start_with(options, &yaml).await;
    let mut errors = proxy.server.cluster_errors();
    assert_eq!(errors.borrow_and_update().len(), 1);
    assert_eq!(proxy.get("/").await.status, 503);
    proxy.apply(&yaml).await;
    assert!(!errors.has_changed().unwrap());

    keys.has_data_key.store(true, Ordering::Relaxed);
    proxy.apply(&yaml).await;
    assert!(errors.has_changed().unwrap() && errors.borrow().is_empty());
    assert_eq!(proxy.get("/").await.text(), "hi");
}

#[tokio::test]
async fn a_listener_that_keeps_its_previous_config_applies_new_cluster_header_edits() {
    let (ca, edge) = (Authority::new(), fresh_address());
    let backend = Backend::with_body("hi").await;
    let plain = config("", "", &[backend.address]).replace("EDGE", &edge.to_string());
    let mut proxy = TestProxy::start(&plain).await;

    let missing = Pair {
        certificate: ca.path().join("missing.crt"),
        key: ca.path().join("missing.key"),
    };
    let tls = format!("certificates: [{}]", missing.yaml());
    let edits = "headers: { request: { set: { x-user: safe } }, response: { set: { x-seen: y } } }";
    let outcomes = proxy.apply(&(listener(edge, &tls, &backend) + edits)).await;
    assert!(matches!(outcomes[0].result, Err(BindError::Tls(_))));

    let mut client = Client::connect(edge).await;
    let request = "GET / HTTP/1.1\r\nhost: a\r\nx-user: forged\r\n\r\n";
    client.send(request).await;
    assert_eq!(client.response().await.header("x-seen"), ["y"]);
    assert_eq!(backend.seen()[0].header("x-user"), ["safe"]);
}
