//! etcd's HTTP pages: `/version`, `/metrics`, `/health`, `/livez` and `/readyz`.
//!
//! The health checks are read-only and use the same code paths as client requests.

use std::sync::Arc;

use serde_json::json;
use store_api::errors;
use store_api::etcdserverpb::maintenance_server::Maintenance;
use store_api::etcdserverpb::{AlarmRequest, AlarmType};
use store_raft::{Role, Store};
use telemetry::Exposition;
use tokio::sync::Semaphore;
use tonic::Request;
use tonic::body::Body;
use tonic::codegen::http::{self, Method, Response, StatusCode};

use super::error;
use crate::limits::{CONCURRENT_SCRAPES_MAX, Limits};
use crate::read::Reader;
use crate::request::deadline::LeaderDeadline;
use crate::services::maintenance::{API_VERSION, MaintenanceService};

/// Renders all metrics of the node as OpenMetrics text. Called on a thread that may block.
pub type MetricsText = Arc<dyn Fn() -> String + Send + Sync>;

const JSON: &str = "application/json";
const TEXT: &str = "text/plain; charset=utf-8";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Page {
    Version,
    Metrics,
    Health,
    /// `/livez`, `/readyz`, or a single check below them.
    Checks(&'static [Check]),
}

/// A check of `/livez` or `/readyz`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Check {
    DataCorruption,
    SerializableRead,
    LinearizableRead,
    NonLearner,
}

const PAGES: &[(&str, Page)] = &[
    ("/version", Page::Version),
    ("/metrics", Page::Metrics),
    ("/health", Page::Health),
    ("/livez", Page::Checks(&[Check::SerializableRead])),
    (
        "/livez/serializable_read",
        Page::Checks(&[Check::SerializableRead]),
    ),
    (
        "/readyz",
        Page::Checks(&[
            Check::DataCorruption,
            Check::SerializableRead,
            Check::LinearizableRead,
            Check::NonLearner,
        ]),
    ),
    (
        "/readyz/data_corruption",
        Page::Checks(&[Check::DataCorruption]),
    ),
    (
        "/readyz/serializable_read",
        Page::Checks(&[Check::SerializableRead]),
    ),
    (
        "/readyz/linearizable_read",
        Page::Checks(&[Check::LinearizableRead]),
    ),
    ("/readyz/non_learner", Page::Checks(&[Check::NonLearner])),
];

impl Page {
    /// The page at `path`.
    pub(super) fn at(path: &str) -> Option<Self> {
        let found = PAGES.iter().find(|(at, _)| *at == path);
        found.map(|(_, page)| *page)
    }
}

impl Check {
    fn name(self) -> &'static str {
        match self {
            Self::DataCorruption => "data_corruption",
            Self::SerializableRead => "serializable_read",
            Self::LinearizableRead => "linearizable_read",
            Self::NonLearner => "non_learner",
        }
    }
}

/// The pages of one node.
pub(crate) struct Pages {
    store: Store,
    reader: Reader,
    maintenance: MaintenanceService,
    limits: Limits,
    metrics: MetricsText,
    metrics_permits: Arc<Semaphore>,
}

impl Pages {
    pub(crate) fn new(
        store: Store,
        reader: Reader,
        maintenance: MaintenanceService,
        limits: Limits,
        metrics: MetricsText,
    ) -> Self {
        Self {
            store,
            reader,
            maintenance,
            limits,
            metrics,
            metrics_permits: Arc::new(Semaphore::new(CONCURRENT_SCRAPES_MAX)),
        }
    }

    pub(super) async fn serve(&self, page: Page, request: http::Request<Body>) -> Response<Body> {
        if !matches!(*request.method(), Method::GET | Method::HEAD) {
            return error::method_not_allowed("GET, HEAD");
        }
        let query = Query(request.uri().query().unwrap_or_default());
        match page {
            Page::Version => {
                let versions = json!({
                    "etcdserver": API_VERSION, "etcdcluster": API_VERSION, "storage": API_VERSION,
                });
                text(StatusCode::OK, JSON, format!("{versions}\n"))
            }
            Page::Metrics => {
                let headers = request.headers();
                let exposition = Exposition::negotiate(|name| headers.get(name)?.to_str().ok());
                self.metrics(exposition).await
            }
            Page::Health => self.health(query).await,
            Page::Checks(checks) => self.checks(checks, query).await,
        }
    }

    async fn metrics(&self, exposition: Exposition) -> Response<Body> {
        let Ok(permit) = self.metrics_permits.clone().acquire_owned().await else {
            // The semaphore is never closed.
            return text(StatusCode::SERVICE_UNAVAILABLE, TEXT, String::new());
        };
        let metrics = self.metrics.clone();
        // The permit is held until the work finishes, even if the client has disconnected.
        let work = move || {
            let _permit = permit;
            exposition.body(metrics())
        };
        match host::spawn_blocking(work).await {
            Ok(body) => {
                let mut response = error::full_response(StatusCode::OK, TEXT, body.into());
                for (name, value) in exposition.headers() {
                    let value = http::HeaderValue::from_static(value);
                    response.headers_mut().insert(name, value);
                }
                response
            }
            Err(error) => text(
                StatusCode::INTERNAL_SERVER_ERROR,
                TEXT,
                format!("failed to render the metrics: {error}\n"),
            ),
        }
    }

    async fn health(&self, query: Query<'_>) -> Response<Body> {
        let (status, health, reason) = match self.unhealthy_reason(query).await {
            None => (StatusCode::OK, "true", String::new()),
            Some(reason) => (StatusCode::SERVICE_UNAVAILABLE, "false", reason),
        };
        let body = json!({ "health": health, "reason": reason });
        text(status, JSON, format!("{body}\n"))
    }

    /// Why this node or the cluster is unhealthy; `None` if it is healthy.
    async fn unhealthy_reason(&self, query: Query<'_>) -> Option<String> {
        let serializable = query.values("serializable").next() == Some("true");
        for alarm in self.alarms().await {
            let name = alarm.as_str_name();
            if !query.values("exclude").any(|excluded| excluded == name) {
                return Some(format!("ALARM {name}"));
            }
        }
        if !serializable && self.store.status().leader.is_none() {
            return Some("RAFT NO LEADER".to_owned());
        }
        let check = match serializable {
            true => Check::SerializableRead,
            false => Check::LinearizableRead,
        };
        let error = self.check(check).await.err()?;
        Some(format!("RANGE ERROR:{error}"))
    }

    async fn checks(&self, checks: &[Check], query: Query<'_>) -> Response<Body> {
        let (mut report, mut all_ok) = (String::new(), true);
        for &check in checks {
            let name = check.name();
            if query.values("exclude").any(|excluded| excluded == name) {
                continue;
            }
            match self.check(check).await {
                Ok(()) => report.push_str(&format!("[+]{name} ok\n")),
                Err(error) => {
                    report.push_str(&format!("[-]{name} failed: {error}\n"));
                    all_ok = false;
                }
            }
        }
        if !all_ok {
            return text(StatusCode::SERVICE_UNAVAILABLE, TEXT, report);
        }
        if query.values("verbose").next().is_none() {
            report.clear();
        }
        text(StatusCode::OK, TEXT, report + "ok\n")
    }

    async fn check(&self, check: Check) -> Result<(), String> {
        match check {
            Check::DataCorruption if self.alarms().await.contains(&AlarmType::Corrupt) => {
                Err("alarm activated: CORRUPT".to_owned())
            }
            Check::SerializableRead if self.store.status().role == Role::Stopped => {
                Err(errors::stopped().message().to_owned())
            }
            Check::NonLearner if self.store.status().role == Role::Learner => {
                Err("not supported for learner".to_owned())
            }
            Check::LinearizableRead => {
                // A read needs no disk.
                if let Some(stall) = self.store.status().write_stall() {
                    return Err(stall.to_string());
                }
                let read = self
                    .reader
                    .linearizable(LeaderDeadline::internal(&self.limits))
                    .await;
                read.map(drop).map_err(|status| status.message().to_owned())
            }
            Check::DataCorruption | Check::SerializableRead | Check::NonLearner => Ok(()),
        }
    }

    async fn alarms(&self) -> Vec<AlarmType> {
        // The default request lists all alarms.
        let listed = self
            .maintenance
            .alarm(Request::new(AlarmRequest::default()))
            .await;
        let listed = listed.map(|listed| listed.into_inner().alarms);
        listed
            .unwrap_or_default()
            .iter()
            .map(|member| member.alarm())
            .collect()
    }
}

/// The query string of a request.
#[derive(Debug, Clone, Copy)]
struct Query<'a>(&'a str);

impl<'a> Query<'a> {
    /// All values of a parameter. A parameter without `=` has an empty value.
    fn values(self, name: &str) -> impl Iterator<Item = &'a str> {
        let pairs = self.0.split('&');
        let pairs = pairs.map(|pair| pair.split_once('=').unwrap_or((pair, "")));
        pairs
            .filter(move |(key, _)| *key == name)
            .map(|(_, value)| value)
    }
}

fn text(status: StatusCode, kind: &'static str, body: String) -> Response<Body> {
    error::full_response(status, kind, body.into())
}
