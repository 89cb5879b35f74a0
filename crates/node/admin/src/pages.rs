//! Routes an admin request to its page and builds the response. Does no I/O.

use std::pin::Pin;

use bytes::Bytes;
use dashboard::routes::{ViewError, ViewQuery};
use http::{Method, Response, StatusCode, header};
use http_body_util::Full;
use serde_json::{Value, json};
use telemetry::Exposition;

use crate::access::{Access, Denial, Grant};

/// Supplies the content of the admin pages. The methods may block, and may be called concurrently.
pub trait AdminSource: Send + Sync + 'static {
    /// All metrics in OpenMetrics text.
    fn metrics(&self) -> String;
    /// Whether this node should be sent traffic.
    fn readiness(&self) -> Readiness;
    /// The active config.
    fn config_dump(&self) -> Value;
    /// The status of every node in the mesh, as seen from this node.
    fn status(&self) -> Value;
    /// The JSON of a dashboard view. Unlike the other methods it must not block, because it runs on
    /// the admin port's thread. By default a source has no views.
    fn view(&self, query: ViewQuery) -> ViewFuture<'_> {
        let message = format!("this node has no view `{}`", query.view);
        Box::pin(std::future::ready(Err(ViewError::NotFound(message))))
    }
    /// Reports a denied request. It must not block.
    fn denied(&self, _denial: Denial<'_>) {}
}

/// The result of [`AdminSource::view`].
pub type ViewFuture<'a> = Pin<Box<dyn Future<Output = Result<Bytes, ViewError>> + Send + 'a>>;

/// Whether this node should be sent traffic, and if not, why.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Readiness {
    /// The node can serve traffic.
    Ready {
        /// A problem that does not affect readiness, such as a failed store.
        warning: Option<String>,
    },
    /// The node should not receive traffic, for this reason.
    NotReady(String),
}

const INDEX: &str = "\
skein admin (read-only)

/ui           the dashboard
/ready        200 if this node should receive traffic, otherwise 503 with the reason
/metrics      Prometheus text or OpenMetrics, selected by the Accept header
/config_dump  the active config, as JSON
/status       the status of every node in the mesh, as JSON
";

/// The parts of a request that the response depends on.
#[derive(Debug)]
pub(crate) struct Query {
    pub(crate) method: Method,
    pub(crate) path: String,
    pub(crate) exposition: Exposition,
    pub(crate) grant: Grant,
}

impl Query {
    /// Returns the message for the client if it may not read the page.
    pub(crate) fn check_access(&self) -> Result<(), &'static str> {
        self.grant.check(match self.path.as_str() {
            "/ready" => Access::Health,
            "/status" => Access::Status,
            "/config_dump" => Access::Full,
            _ => Access::Metrics,
        })
    }
}

/// Builds the response to one request.
pub(crate) fn respond(query: &Query, source: &dyn AdminSource) -> Response<Full<Bytes>> {
    let (method, path) = (&query.method, query.path.as_str());
    if let Err(error) = query.check_access() {
        let body = json!({ "error": error });
        return build_response(StatusCode::FORBIDDEN, JSON, body.to_string());
    }
    if !matches!(
        path,
        "/" | "/ready" | "/metrics" | "/config_dump" | "/status"
    ) {
        let body = json!({ "error": format!("{path} not found; see / for the list of endpoints") });
        return build_response(StatusCode::NOT_FOUND, JSON, body.to_string());
    }
    if method != Method::GET && method != Method::HEAD {
        let body = json!({ "error": "the admin port is read-only; use GET" });
        let mut response = build_response(StatusCode::METHOD_NOT_ALLOWED, JSON, body.to_string());
        response
            .headers_mut()
            .insert(header::ALLOW, header::HeaderValue::from_static("GET, HEAD"));
        return response;
    }
    match path {
        "/" => build_response(StatusCode::OK, TEXT, INDEX.to_owned()),
        "/ready" => ready(source.readiness(), query.grant),
        "/metrics" => metrics(query.exposition, source),
        "/config_dump" => build_response(StatusCode::OK, JSON, pretty(&source.config_dump())),
        _ => build_response(StatusCode::OK, JSON, pretty(&source.status())),
    }
}

const TEXT: &str = "text/plain; charset=utf-8";
const JSON: &str = "application/json";

fn ready(readiness: Readiness, grant: Grant) -> Response<Full<Bytes>> {
    let (status, body) = match readiness {
        Readiness::Ready { warning } => {
            (StatusCode::OK, json!({ "ready": true, "error": warning }))
        }
        Readiness::NotReady(reason) => (
            StatusCode::SERVICE_UNAVAILABLE,
            json!({ "ready": false, "reason": reason }),
        ),
    };
    let body = if grant.includes_details() {
        body
    } else {
        json!({ "ready": status.is_success() })
    };
    build_response(status, JSON, body.to_string())
}

fn metrics(exposition: Exposition, source: &dyn AdminSource) -> Response<Full<Bytes>> {
    let mut response = build_response(StatusCode::OK, TEXT, exposition.body(source.metrics()));
    for (name, value) in exposition.headers() {
        let value = header::HeaderValue::from_static(value);
        response.headers_mut().insert(name, value);
    }
    response
}

fn pretty(value: &Value) -> String {
    format!("{value:#}\n")
}

fn build_response(
    status: StatusCode,
    content_type: &'static str,
    body: impl Into<Bytes>,
) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::new(body.into()));
    *response.status_mut() = status;
    let headers = response.headers_mut();
    headers.insert(
        header::CONTENT_TYPE,
        header::HeaderValue::from_static(content_type),
    );
    headers.insert(
        header::CACHE_CONTROL,
        header::HeaderValue::from_static("no-store"),
    );
    response
}

#[cfg(test)]
mod tests {
    use http_body_util::BodyExt as _;

    use super::*;

    struct FixedSource(Readiness);

    impl AdminSource for FixedSource {
        fn metrics(&self) -> String {
            "skein_up 1\n# EOF\n".to_owned()
        }
        fn readiness(&self) -> Readiness {
            self.0.clone()
        }
        fn config_dump(&self) -> Value {
            json!({ "config_revision": 7 })
        }
        fn status(&self) -> Value {
            json!({ "nodes": [] })
        }
    }

    fn status_of(method: Method, path: &str, source: &FixedSource) -> StatusCode {
        respond(&query(method, path, FULL), source).status()
    }

    const FULL: Grant = Grant::ByAddress(Access::Full);

    fn query(method: Method, path: &str, grant: Grant) -> Query {
        Query {
            method,
            path: path.to_owned(),
            exposition: Exposition::default(),
            grant,
        }
    }

    #[test]
    fn untrusted_clients_get_only_readiness_and_metrics() {
        let source = FixedSource(Readiness::Ready { warning: None });
        let remote = Grant::ByAddress(Access::Metrics);
        let status = |path| respond(&query(Method::GET, path, remote), &source).status();
        assert_eq!(["/ready", "/metrics"].map(status), [200; 2]);
        assert_eq!(["/config_dump", "/status"].map(status), [403; 2]);
    }

    #[tokio::test]
    async fn anonymous_clients_of_a_secure_mesh_get_only_the_readiness_status() {
        let source = FixedSource(Readiness::NotReady("listener web cannot bind".into()));
        let get = |path, access| {
            respond(
                &query(Method::GET, path, Grant::ByIdentity(access)),
                &source,
            )
        };
        let paths = ["/", "/metrics", "/config_dump", "/status", "/ready"];
        let statuses = |access| paths.map(|path| get(path, access).status());
        assert_eq!(statuses(Access::Health), [403, 403, 403, 403, 503]);
        assert_eq!(statuses(Access::Metrics), [200, 200, 403, 403, 503]);
        assert_eq!(statuses(Access::Status), [200, 200, 403, 200, 503]);
        assert_eq!(statuses(Access::Full), [200, 200, 200, 200, 503]);
        let body = get("/ready", Access::Metrics).into_body().collect().await;
        assert_eq!(body.unwrap().to_bytes(), r#"{"ready":false}"#);
    }

    #[test]
    fn readiness_determines_the_status_code() {
        let ready = |warning: Option<&str>| {
            let warning = warning.map(str::to_owned);
            FixedSource(Readiness::Ready { warning })
        };
        assert_eq!(status_of(Method::GET, "/ready", &ready(None)), 200);
        assert_eq!(
            status_of(Method::GET, "/ready", &ready(Some("no store"))),
            200
        );
        let starting = FixedSource(Readiness::NotReady("no config yet".into()));
        assert_eq!(status_of(Method::GET, "/ready", &starting), 503);
    }

    #[tokio::test]
    async fn readiness_keeps_the_released_field_names_beside_the_standard_ones() {
        let body = async |readiness| {
            let collected = ready(readiness, FULL).into_body().collect().await.unwrap();
            serde_json::from_slice::<Value>(&collected.to_bytes()).unwrap()
        };
        let warning = Some("no store".to_owned());
        let expected = json!({ "ready": true, "error": "no store" });
        assert_eq!(body(Readiness::Ready { warning }).await, expected);
        let expected = json!({ "ready": false, "reason": "stopping" });
        assert_eq!(body(Readiness::NotReady("stopping".into())).await, expected);
    }

    #[test]
    fn rejects_writes_and_unknown_paths() {
        let source = FixedSource(Readiness::Ready { warning: None });
        for path in ["/", "/ready", "/metrics", "/config_dump", "/status"] {
            assert_eq!(status_of(Method::GET, path, &source), 200, "{path}");
            assert_eq!(status_of(Method::POST, path, &source), 405, "{path}");
        }
        assert_eq!(status_of(Method::GET, "/quitquitquit", &source), 404);
    }
}
