//! Applications that hang while their clients give up, and what must not be taken for that.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use h2::server;
use tokio::io::AsyncWriteExt as _;
use tokio::time::sleep;

use crate::harness::{Backend, Blackhole, TestProxy, config, ok, read_request};
use crate::http2::{self, Call};

/// The clients give up first.
const ROUTE: &str = "timeout: 5m";
const OUTLIER: &str = "balance: round_robin\noutlier: {}";
const GET: &str = "GET /page HTTP/1.1\r\nhost: a\r\n\r\n";
const POLL: &str = "GET /poll HTTP/1.1\r\nhost: a\r\n\r\n";

/// An application that never responds to `/poll`, and to nothing while it hangs.
struct Application {
    backend: Backend,
    hangs: Arc<AtomicBool>,
    pings: Arc<AtomicUsize>,
}

impl Application {
    async fn start(hangs: bool) -> Self {
        let (hangs, pings) = (
            Arc::new(AtomicBool::new(hangs)),
            Arc::<AtomicUsize>::default(),
        );
        let state = (hangs.clone(), pings.clone());
        let backend = Backend::raw(move |mut stream, _| {
            let (hangs, pings) = state.clone();
            async move {
                let mut buffer = Vec::new();
                while let Some(request) = read_request(&mut stream, &mut buffer, 0).await {
                    if request.head.starts_with("HEAD / ") {
                        pings.fetch_add(1, Ordering::Relaxed);
                    }
                    if !hangs.load(Ordering::Relaxed) && !request.head.contains("/poll") {
                        let _ = stream.write_all(&ok("")).await;
                    }
                }
            }
        })
        .await;
        Self {
            backend,
            hangs,
            pings,
        }
    }

    fn address(&self) -> SocketAddr {
        self.backend.address
    }
}

/// Sends `request` again and again for `total` seconds, and leaves after `patience` seconds each.
async fn abandon(proxy: &TestProxy, request: &str, patience: u64, total: u64) {
    for _ in 0..total / patience {
        let mut client = proxy.connect().await;
        client.send(request).await;
        sleep(Duration::from_secs(patience)).await;
    }
    sleep(Duration::from_millis(100)).await;
}

fn endpoint_errors(proxy: &TestProxy) -> u64 {
    let endpoints = proxy.server.metrics().counters().endpoints;
    endpoints.iter().map(|endpoint| endpoint.errors).sum()
}

/// The healthy endpoints that the node reports to `skein doctor`, unless all are.
fn reported_healthy(proxy: &TestProxy) -> Option<u32> {
    let symptoms = proxy.server.metrics().symptoms(Vec::new());
    symptoms
        .clusters
        .get("default/web")
        .map(|counts| counts.healthy)
}

fn assert_no_alarm(proxy: &TestProxy) {
    assert_eq!(proxy.outliers_detected(), 0.0);
    assert_eq!(endpoint_errors(proxy), 0);
    assert_eq!(proxy.server.metrics().counters().total.errors, 0);
    assert_eq!(reported_healthy(proxy), None);
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_hung_application_is_reported_until_it_responds() {
    for patience in [2, 20] {
        let application = Application::start(true).await;
        let proxy = TestProxy::start(&config(ROUTE, "", &[application.address()])).await;
        abandon(&proxy, GET, patience, 60).await;
        assert_eq!(reported_healthy(&proxy), Some(0));
        // Each abandoned request, and each ping.
        assert!(endpoint_errors(&proxy) > 60 / patience);
        assert!(proxy.server.metrics().counters().total.errors > 0);
        application.hangs.store(false, Ordering::Relaxed);
        assert_eq!(proxy.get("/").await.status, 200);
        assert_eq!(reported_healthy(&proxy), None);
    }
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_hung_endpoint_is_ejected_after_few_requests() {
    let (healthy, hung) = (
        Application::start(false).await,
        Application::start(true).await,
    );
    let silent = http2::upstream(server::Builder::new(), |call: Call, _| async move {
        std::future::pending::<()>().await;
        drop(call);
    })
    .await;
    let full = Blackhole::new().await;
    // With retries, a request that cannot connect moves on before its client gives up.
    let without_retries = format!("{ROUTE}\n    retry: {{ times: 0 }}");
    for (address, route, setting) in [
        (hung.address(), ROUTE, ""),
        (silent.address, ROUTE, "http: h2"),
        (full.address, &without_retries, "connect_timeout: 1h"),
    ] {
        let standby = format!("{{ address: '{}', priority: 1 }}", healthy.address());
        let yaml = config(
            route,
            &format!("{OUTLIER}\n{setting}"),
            &[address, healthy.address()],
        );
        let yaml = yaml.replace(&format!("\"{}\"", healthy.address()), &standby);
        let proxy = TestProxy::start(&yaml).await;
        abandon(&proxy, GET, 20, 40).await;
        assert!(
            proxy.server.ejection("default/web", address).is_some(),
            "{setting}"
        );
    }
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn abandoned_long_polls_do_not_count_even_without_other_traffic() {
    let (one, other) = (
        Application::start(false).await,
        Application::start(false).await,
    );
    let proxy = TestProxy::start(&config(ROUTE, OUTLIER, &[one.address(), other.address()])).await;
    abandon(&proxy, POLL, 2, 60).await;
    abandon(&proxy, POLL, 20, 60).await;
    assert_no_alarm(&proxy);
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn an_endpoint_that_responds_to_others_is_not_even_pinged() {
    let application = Application::start(false).await;
    let proxy = TestProxy::start(&config(ROUTE, OUTLIER, &[application.address()])).await;
    for _ in 0..20 {
        abandon(&proxy, POLL, 2, 2).await;
        assert_eq!(proxy.get("/").await.status, 200);
    }
    assert_no_alarm(&proxy);
    assert_eq!(application.pings.load(Ordering::Relaxed), 0);
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn an_unfinished_upload_raises_no_suspicion() {
    let application = Application::start(true).await;
    let proxy = TestProxy::start(&config(ROUTE, OUTLIER, &[application.address()])).await;
    let upload = "POST / HTTP/1.1\r\nhost: a\r\ncontent-length: 10\r\n\r\nabc";
    abandon(&proxy, upload, 5, 60).await;
    assert_no_alarm(&proxy);
}
