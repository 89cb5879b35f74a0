//! Tests of requests that wait at an endpoint whose probe times out, while its kernel acknowledges.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::Full;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto::Builder;
use mesh_health::{EndpointKey, Health, HealthView};
use parking_lot::Mutex;
use proxy_config::compiled::HealthCheck;
use proxy_server::health_check::HealthChecker;
use testkit::eventually;
use tokio::sync::watch;
use tokio::time::sleep;

use super::waiting::listed;
use super::{late_response, with_standby};
use crate::harness::{Backend, Client, TestProxy};

/// Long enough for many probes to time out.
const MANY_PROBES: Duration = Duration::from_secs(20);

/// An upstream for HTTP/1.1 and HTTP/2 that responds with its name, unless it is frozen.
struct Application {
    backend: Backend,
    is_frozen: watch::Sender<bool>,
    /// The methods of its requests, without the probes.
    methods: Arc<Mutex<Vec<String>>>,
}

impl Application {
    /// It responds to `/draining` with 503, even while it is frozen.
    async fn start(name: &'static str, is_frozen: bool) -> Self {
        let (is_frozen, state) = watch::channel(is_frozen);
        let methods = Arc::<Mutex<Vec<String>>>::default();
        let seen = methods.clone();
        let service = hyper::service::service_fn(move |request: http::Request<_>| {
            if request.uri().path() == "/" {
                seen.lock().push(request.method().to_string());
            }
            let mut state = state.clone();
            async move {
                let mut response = http::Response::new(Full::new(Bytes::from(name)));
                if request.uri().path() == "/draining" {
                    *response.status_mut() = http::StatusCode::SERVICE_UNAVAILABLE;
                } else {
                    let _ = state.wait_for(|is_frozen| !is_frozen).await;
                }
                Ok::<_, Infallible>(response)
            }
        });
        let backend = Backend::raw(move |stream, _| {
            let service = service.clone();
            async move {
                let builder = Builder::new(TokioExecutor::new());
                let _ = builder
                    .serve_connection(TokioIo::new(stream), service)
                    .await;
            }
        });
        Self {
            backend: backend.await,
            is_frozen,
            methods,
        }
    }

    fn methods(&self) -> Vec<String> {
        self.methods.lock().clone()
    }
}

/// A proxy that sends everything to the frozen `first`, and has `second` as a standby.
struct Site {
    proxy: TestProxy,
    first: Application,
    second: Application,
    checker: HealthChecker,
}

impl Site {
    async fn start(route: &str, cluster: &str) -> Self {
        let first = Application::start("first", true).await;
        let second = Application::start("second", false).await;
        let limits = "limits: { retries: 0, retry_budget: 0 }";
        let cluster = format!("probe: {{ http: /healthz }}\n{limits}\n{cluster}");
        let yaml = with_standby(first.backend.address, second.backend.address, &cluster);
        let route = format!("timeout: 5m\n    {route}");
        Self::with_config(&yaml.replace("timeout: 5m", &route), first, second).await
    }

    async fn with_config(yaml: &str, first: Application, second: Application) -> Self {
        let proxy = TestProxy::start(yaml).await;
        let checker = HealthChecker::new().with_dialer(proxy.server.local_dialer());
        Self {
            proxy,
            first,
            second,
            checker,
        }
    }

    /// Sends a request, and waits until `first` has it. `rest` follows the `Host` field.
    async fn hold(&self, method: &str, rest: &str) -> Client {
        let (mut client, before) = (self.proxy.connect().await, self.first.methods().len());
        let request = format!("{method} / HTTP/1.1\r\nhost: a\r\n{rest}");
        client.send(&request).await;
        eventually("the request to arrive", || {
            self.first.methods().len() > before
        })
        .await;
        client
    }

    fn probe_of_first(&self) -> (EndpointKey, HealthCheck) {
        let cluster = self.proxy.server.cluster("default/web").unwrap();
        let key = EndpointKey {
            cluster: cluster.key.clone(),
            address: self.first.backend.address,
        };
        (key, cluster.probe.clone().unwrap())
    }

    fn start_probing(&mut self) {
        let probe = self.probe_of_first();
        self.checker.assign([probe].into());
    }

    fn set_unhealthy(&self, version: u64, unhealthy: &[&Application]) {
        let verdicts = unhealthy
            .iter()
            .map(|it| (it.backend.address, Health::Unhealthy));
        let mut view = HealthView {
            version,
            ..HealthView::default()
        };
        view.clusters
            .insert("default/web".into(), verdicts.collect());
        self.proxy.server.set_health(Arc::new(view));
    }

    /// Checks that the probes send nothing to `second`, and that `first` can still respond.
    async fn assert_stay(&self, clients: &mut [Client]) {
        sleep(MANY_PROBES).await;
        assert_eq!(self.second.methods(), [""; 0]);
        self.first.is_frozen.send_replace(false);
        for client in clients {
            assert_eq!(late_response(client).await.text(), "first");
        }
    }
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn waiting_gets_and_heads_are_sent_once_more_without_the_budget() {
    for http in ["http: h1", "http: h2"] {
        let mut site = Site::start("", http).await;
        let mut gets = Vec::new();
        for _ in 0..5 {
            gets.push(site.hold("GET", "\r\n").await);
        }
        let mut head = site.hold("HEAD", "\r\n").await;
        site.start_probing();
        for get in &mut gets {
            assert_eq!(late_response(get).await.text(), "second", "{http}");
        }
        assert!(head.head().await.unwrap().starts_with("HTTP/1.1 200"));
        sleep(MANY_PROBES).await;
        assert_eq!(site.first.methods().len(), 6);
        assert_eq!(site.second.methods().len(), 6);
        let address = site.first.backend.address;
        let reason = format!("sent again, because the probe of {address} timed out");
        let reasons = Vec::from_iter(listed(&site.proxy).into_iter().map(|it| it.details));
        assert_eq!(reasons, vec![reason; 6]);
        assert_eq!(site.proxy.metric("cluster_upstream_rq_total", ""), 12.0);
    }
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn the_first_attempt_can_still_win() {
    for http in ["http: h1", "http: h2"] {
        let mut site = Site::start("", http).await;
        site.second.is_frozen.send_replace(true);
        let mut client = site.hold("GET", "\r\n").await;
        site.start_probing();
        sleep(MANY_PROBES).await;
        assert_eq!(site.second.methods(), ["GET"]);
        site.first.is_frozen.send_replace(false);
        assert_eq!(late_response(&mut client).await.text(), "first", "{http}");
        assert_eq!(site.first.methods(), ["GET"]);
    }
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn no_other_request_is_sent_twice() {
    let mut site = Site::start(
        "retry: { when: [reset], times: 2, non_idempotent: true }",
        "",
    )
    .await;
    let mut clients = Vec::new();
    for method in ["PUT", "DELETE", "POST", "OPTIONS"] {
        clients.push(site.hold(method, "content-length: 0\r\n\r\n").await);
    }
    clients.push(site.hold("GET", "content-length: 1\r\n\r\nx").await);
    let upgrade = "connection: upgrade\r\nupgrade: websocket\r\nsec-websocket-version: 13\r\n\
                   sec-websocket-key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\r\n";
    clients.push(site.hold("GET", upgrade).await);
    site.start_probing();
    site.assert_stay(&mut clients).await;
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_get_stays_if_retries_are_off() {
    let mut site = Site::start("retry: { times: 0 }", "").await;
    let client = site.hold("GET", "\r\n").await;
    site.start_probing();
    site.assert_stay(&mut [client]).await;
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_get_stays_if_no_other_endpoint_is_healthy() {
    let mut site = Site::start("", "").await;
    let client = site.hold("GET", "\r\n").await;
    site.set_unhealthy(1, &[&site.first, &site.second]);
    site.start_probing();
    site.assert_stay(&mut [client]).await;
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_get_stays_if_the_probe_fails_with_a_response() {
    let first = Application::start("first", true).await;
    let second = Application::start("second", false).await;
    let probe = "probe: { http: /draining }";
    let yaml = with_standby(first.backend.address, second.backend.address, probe);
    let mut site = Site::with_config(&yaml, first, second).await;
    let client = site.hold("GET", "\r\n").await;
    site.start_probing();
    site.set_unhealthy(1, &[&site.first]);
    site.assert_stay(&mut [client]).await;
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_session_moves_only_once_its_endpoint_is_unhealthy() {
    let mut site = Site::start("hash: [{ source_ip: true }]", "balance: maglev").await;
    let mut client = site.hold("GET", "\r\n").await;
    site.start_probing();
    sleep(MANY_PROBES).await;
    assert_eq!(site.second.methods(), [""; 0]);
    site.set_unhealthy(1, &[&site.first]);
    assert_eq!(late_response(&mut client).await.text(), "second");
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn both_attempts_keep_their_per_try_timeout() {
    let retry = "retry: { when: [connect-failure], times: 1, per_try_timeout: 10s }";
    let mut site = Site::start(retry, "").await;
    site.second.is_frozen.send_replace(true);
    let mut client = site.hold("GET", "\r\n").await;
    site.start_probing();
    assert_eq!(late_response(&mut client).await.status, 504);
    assert_eq!(site.second.methods(), ["GET"]);
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_node_that_is_no_prober_finds_the_timeout_with_one_check() {
    let mut site = Site::start("", "").await;
    assert!(!site.proxy.server.has_active_requests("default/web"));
    let mut client = site.hold("GET", "\r\n").await;
    assert!(site.proxy.server.has_active_requests("default/web"));
    let (endpoint, probe) = site.probe_of_first();
    site.checker.check_for_timeout(endpoint, probe);
    assert_eq!(late_response(&mut client).await.text(), "second");
    assert!(site.checker.reports().borrow().get("default/web").is_none());
}
