//! Tests of keys that are fetched from a local key server.

use std::convert::Infallible;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};

use http_body_util::Full;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::net::TcpListener;

use super::*;
use crate::api::metrics::MetricValue;
use crate::testing::metrics;

#[derive(Default)]
struct KeyServer {
    url: String,
    /// `None` responds with 500.
    body: Mutex<Option<String>>,
    requests: AtomicUsize,
}

impl KeyServer {
    async fn start(signer: &Signer) -> Arc<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}/keys", listener.local_addr().unwrap());
        let server = Arc::new(Self {
            url,
            ..Self::default()
        });
        server.publish(signer);
        let own = server.clone();
        let service = service_fn(move |_| {
            own.requests.fetch_add(1, Ordering::Relaxed);
            let body = own.body.lock().clone();
            let response = http::Response::builder().status(if body.is_some() { 200 } else { 500 });
            let body = Full::<bytes::Bytes>::from(body.unwrap_or_default());
            std::future::ready(Ok::<_, Infallible>(response.body(body).unwrap()))
        });
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(
                    http1::Builder::new().serve_connection(TokioIo::new(stream), service.clone()),
                );
            }
        });
        server
    }

    fn publish(&self, signer: &Signer) {
        let keys = json!({ "keys": [{ "kty": "RSA", "n": "AQAB" }, 7, signer.jwk] });
        self.respond(Some(&keys.to_string()));
    }

    fn respond(&self, body: Option<&str>) {
        *self.body.lock() = body.map(str::to_owned);
    }

    fn requests(&self) -> usize {
        self.requests.load(Ordering::Relaxed)
    }

    fn filter(&self, node: &NodeContext) -> (Arc<dyn FilterFactory>, Rc<dyn Filter>) {
        let factory = factory(&format!("jwks: {{ url: '{}' }}", self.url), node);
        (
            factory.clone(),
            factory.for_worker(&worker_without_clusters()),
        )
    }
}

/// A signer with a new key, and a token of it.
fn key(id: &str) -> (Signer, String) {
    let signer = Signer::new(Algorithm::EdDsa, id);
    let token = signer.token(&json!({}));
    (signer, token)
}

async fn eventually(condition: impl AsyncFnMut() -> bool) {
    testkit::Wait::LONG.until("the key set", condition).await;
}

fn saved_file(cache_dir: &Path) -> Option<PathBuf> {
    let files = std::fs::read_dir(cache_dir.join("jwks")).ok()?;
    let mut paths = files.map(|file| file.unwrap().path());
    paths.find(|path| path.extension().is_some_and(|it| it == "json"))
}

#[tokio::test]
async fn an_unknown_key_id_causes_one_fetch_that_also_revokes_cached_tokens() {
    let ((old, old_token), (new, new_token)) = (key("old"), key("new"));
    let server = KeyServer::start(&old).await;
    let (_, filter) = server.filter(&NodeContext::default());
    assert_eq!(
        rule(&filter, &old_token).await,
        "",
        "it waits for the first fetch"
    );

    server.publish(&new);
    let send = || rule(&filter, &new_token);
    let rules: [String; 3] = tokio::join!(send(), send(), send()).into();
    assert_eq!((rules, server.requests()), (Default::default(), 2));

    for _ in 0..20 {
        assert_eq!(rule(&filter, &old_token).await, "unknown key");
    }
    // One more is possible on a machine that stalls for the length of the rate limit.
    assert!(server.requests() <= 3);
}

#[tokio::test]
async fn keys_are_refreshed_periodically() {
    let ((old, old_token), (new, new_token)) = (key("same"), key("same"));
    let server = KeyServer::start(&old).await;
    let filter = filter(&format!("jwks: {{ url: '{}', refresh: 1s }}", server.url));
    assert_eq!(rule(&filter, &old_token).await, "");
    server.publish(&new);
    eventually(async || rule(&filter, &old_token).await == "invalid signature").await;
    assert_eq!(rule(&filter, &new_token).await, "");
}

#[tokio::test]
async fn a_failed_refresh_keeps_the_keys() {
    let (signer, token) = key("a");
    for body in [
        None,
        Some("<html>"),
        Some(r#"{"keys":[]}"#),
        Some(&" ".repeat(2 << 20)),
    ] {
        let server = KeyServer::start(&signer).await;
        let (factory, filter) = server.filter(&NodeContext::default());
        assert_eq!(rule(&filter, &token).await, "");
        server.respond(body);
        assert_eq!(rule(&filter, &key("b").1).await, "unknown key");
        assert_eq!(
            rule(&filter, &signer.token(&json!({ "sub": "new" }))).await,
            ""
        );

        let metrics = metrics(&*factory);
        assert_eq!(
            metrics["jwks_fetches issuer= result=success"],
            MetricValue::Counter(1)
        );
        assert_ne!(
            metrics["jwks_fetches issuer= result=failure"],
            MetricValue::Counter(0)
        );
        assert_eq!(metrics["jwks_keys issuer="], MetricValue::Gauge(1.0));
        assert!(metrics.contains_key("jwks_age_seconds issuer="));
    }
}

#[tokio::test]
async fn saved_keys_survive_a_restart_and_a_corrupt_file_is_replaced() {
    let (signer, token) = key("a");
    let (server, dir) = (
        KeyServer::start(&signer).await,
        tempfile::tempdir().unwrap(),
    );
    let start = || {
        let cache_dir = Some(dir.path().to_owned());
        server
            .filter(&NodeContext {
                cache_dir,
                ..NodeContext::default()
            })
            .1
    };
    let first = start();
    eventually(async || saved_file(dir.path()).is_some()).await;
    drop(first);

    server.respond(None);
    assert_eq!(rule(&start(), &token).await, "");

    let path = saved_file(dir.path()).unwrap();
    let saved = std::fs::read(&path).unwrap();
    std::fs::write(&path, &saved[..saved.len() / 2]).unwrap();
    let filter = start();
    let reply = resolve(filter.on_request(&mut bearer(&token)))
        .await
        .unwrap();
    assert_eq!(
        (reply.status.as_u16(), &*reply.rule),
        (503, "no keys available")
    );

    server.publish(&signer);
    eventually(async || std::fs::read(&path).unwrap() == saved).await;
    assert_eq!(rule(&filter, &token).await, "");
}

#[tokio::test]
async fn filters_share_a_key_set_as_long_as_one_uses_it() {
    let (signer, token) = key("a");
    let (server, node) = (KeyServer::start(&signer).await, NodeContext::default());
    let filters = [server.filter(&node).1, server.filter(&node).1];
    for filter in filters {
        assert_eq!(rule(&filter, &token).await, "");
    }
    assert_eq!(server.requests(), 1);
    assert_eq!(rule(&server.filter(&node).1, &token).await, "");
    assert_eq!(server.requests(), 2);
}
