//! The `ext_authz` filter: an external service decides on each request.
//!
//! `attributes` selects what the service learns. Each protocol encodes that as a call, and decodes
//! the response to an `Outcome`, which this module applies.

mod attributes;
mod edits;
mod grpc_protocol;
mod http_protocol;
mod outcome;
mod query;
mod sign_in;
#[cfg(test)]
mod tests;

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use http::{HeaderName, HeaderValue, Method, StatusCode, Uri};
use http_head::Name;
use parking_lot::Mutex;
use proxy_client::{Client, ClientOptions, Error, Limits};
use proxy_config::filter::FilterId;
use proxy_config::filter::ext_authz::{ExtAuthz, Protocol, Service};

use self::attributes::{Attributes, BodyTooLarge};
use self::edits::HeaderEdit;
#[cfg(any(test, fuzzing))]
pub(crate) use self::grpc_protocol::fuzz_response;
use self::outcome::{Approval, Failure, Outcome};
use crate::api::factory::{ClusterClient, FilterFactory, StartError, WorkerContext};
use crate::api::filter::{Decision, Filter, Response};
use crate::api::log::Verdict;
use crate::api::metrics::{MetricSink, Results};
use crate::api::provider::ProviderError;
use crate::api::reply::{Flag, Reply};
use crate::api::request::Request;
use crate::node::NodeContext;
use crate::testing::TestRequest;

/// Maximum size of the body of a service's response, which may be a login page.
const RESPONSE_BYTES_MAX: usize = 1 << 20;
/// What [`check`] adds to the timeout.
const CONNECT_TIME: Duration = Duration::from_secs(2);
/// A filter logs at most one failed check in this time.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);
/// Marks a request that was allowed without a decision, under Envoy's name.
const FAILED_OPEN: HeaderName = HeaderName::from_static("x-envoy-auth-failure-mode-allowed");
const SUCCESS_AS_DENIAL: &str = "the service responded with 202 or 204, but only 200 allows a \
    request; if it is made for nginx, Traefik or Caddy, set `protocol: forward_auth`";
const RESULTS: [&str; 5] = ["allowed", "denied", "error", "failed_open", "too_large"];

pub(crate) fn start(
    id: &Arc<FilterId>,
    settings: &Arc<ExtAuthz>,
    node: &NodeContext,
) -> Result<Arc<dyn FilterFactory>, StartError> {
    let client = Client::new(ClientOptions {
        http2: matches!(settings.protocol, Protocol::Grpc(_)),
        ..ClientOptions::default()
    });
    let client = client.map_err(|error| StartError(error.to_string()))?;
    Ok(Arc::new(Factory {
        id: id.clone(),
        settings: settings.clone(),
        client: client.restricted(node.permits_of(&id.resource.name.namespace)),
        results: Results::new(RESULTS, node.workers),
        last_warning: Mutex::default(),
    }))
}

struct Factory {
    id: Arc<FilterId>,
    settings: Arc<ExtAuthz>,
    /// The template for each worker's client.
    client: Client,
    results: Results<5>,
    last_warning: Mutex<Option<Instant>>,
}

impl Factory {
    fn warn(&self, cause: &str) {
        let mut last = self.last_warning.lock();
        if last.is_none_or(|last| last.elapsed() >= WARNING_INTERVAL) {
            *last = Some(Instant::now());
            tracing::warn!(filter = %self.id, error = cause, "an authorization check failed");
        }
    }
}

impl FilterFactory for Factory {
    fn for_worker(self: Arc<Self>, worker: &WorkerContext) -> Rc<dyn Filter> {
        ExtAuthzFilter::new(Rc::new(Checker {
            worker: worker.index,
            clusters: worker.clusters.clone(),
            client: self.client.with_own_connections(),
            factory: self,
        }))
    }

    fn metrics(&self, sink: &mut dyn MetricSink) {
        self.results.report(sink);
    }
}

/// Makes the checks of one worker.
struct Checker {
    factory: Arc<Factory>,
    worker: usize,
    clusters: Rc<dyn ClusterClient>,
    /// For a service that has a URL.
    client: Client,
}

impl Checker {
    fn settings(&self) -> &ExtAuthz {
        &self.factory.settings
    }

    fn count(&self, result: &'static str) {
        self.factory.results.count(self.worker, result);
    }

    async fn check(&self, attributes: Attributes<'_>) -> Result<Outcome, Failure> {
        let (settings, request) = (self.settings(), attributes.request);
        let (call, limits) = (encode(attributes, settings)?, limits(settings));
        let result = match &settings.service {
            Service::Cluster(name) => self.clusters.send(name, call, limits).await,
            Service::Url(_) => self.client.send(call, limits).await,
        };
        let response = result.map_err(|error| match error {
            // The service did respond, and this may be a denial.
            Error::BodyTooLarge | Error::InvalidResponse(_) => Failure::invalid(error.to_string()),
            Error::Timeout | Error::Failed(_) => Failure::unavailable(error.to_string()),
        })?;
        decode(response, request, settings)
    }
}

fn encode(
    attributes: Attributes<'_>,
    settings: &ExtAuthz,
) -> Result<http::Request<Bytes>, Failure> {
    let mut call = match &settings.protocol {
        Protocol::Http(http) => http_protocol::encode(attributes, settings, http)?,
        Protocol::Grpc(grpc) => grpc_protocol::encode(attributes, settings, grpc),
    };
    for (name, value) in &settings.service_headers {
        call.headers_mut().insert(name.to_http(), value.to_http());
    }
    if let Service::Url(url) = &settings.service {
        let mut parts = url.uri().clone().into_parts();
        parts.path_and_query = call.uri().path_and_query().cloned();
        let uri = Uri::from_parts(parts);
        *call.uri_mut() = uri.map_err(|_| Failure::invalid("the check has no path"))?;
    }
    Ok(call)
}

fn limits(settings: &ExtAuthz) -> Limits {
    Limits {
        timeout: settings.timeout,
        body_bytes_max: RESPONSE_BYTES_MAX,
    }
}

fn decode(
    response: proxy_client::Response,
    request: &dyn Request,
    settings: &ExtAuthz,
) -> Result<Outcome, Failure> {
    match &settings.protocol {
        Protocol::Http(http) => http_protocol::decode(response, request, settings, http),
        Protocol::Grpc(_) => grpc_protocol::decode(&response, settings.status_on_error),
    }
}

/// Asks the service about a `GET /` without credentials. Any web server may respond to that with
/// a 200 or a 404, so only a denial shows an authorization service.
pub(crate) async fn check(
    settings: &ExtAuthz,
    host: &str,
    client: &Client,
) -> Result<(), ProviderError> {
    let unclear = |text: &str| ProviderError::Unclear(text.to_owned());
    if matches!(settings.service, Service::Cluster(_)) {
        return Err(unclear("only a request can show how its cluster decides"));
    }
    let request = || TestRequest {
        host: host.to_owned(),
        ..TestRequest::new(Method::GET, "/", &[])
    };
    let call = Attributes::of(&request(), settings)
        .ok()
        .and_then(|it| encode(it, settings).ok());
    let call = call.ok_or_else(|| unclear("the check cannot be built"))?;
    // Unlike most requests, this one has to connect first.
    let limits = Limits {
        timeout: settings.timeout + CONNECT_TIME,
        ..limits(settings)
    };
    let response = client.send(call, limits).await;
    let response = response.map_err(|error| ProviderError::Failed(error.to_string()))?;
    match decode(response, &request(), settings).map_err(|it| unclear(&it.cause))? {
        Outcome::Denied(it) if matches!(it.status.as_u16(), 302 | 303 | 307 | 401 | 403) => Ok(()),
        Outcome::Denied(it) => Err(unclear(&format!("it responded with {}", it.status))),
        Outcome::Allowed(_) => Err(unclear("it allows a request without credentials")),
    }
}

/// The filter of one worker, or of one request.
struct ExtAuthzFilter {
    checker: Rc<Checker>,
    /// What the service's approval adds to this request's response.
    response_edits: RefCell<Vec<HeaderEdit>>,
}

impl ExtAuthzFilter {
    fn new(checker: Rc<Checker>) -> Rc<Self> {
        Rc::new(Self {
            checker,
            response_edits: RefCell::default(),
        })
    }

    async fn authorize(&self, request: &mut dyn Request) -> Result<(), Box<Reply>> {
        let checker = &*self.checker;
        let attributes = Attributes::of(request, checker.settings()).map_err(|BodyTooLarge| {
            checker.count("too_large");
            let (status, rule) = (StatusCode::PAYLOAD_TOO_LARGE, "body.max_size");
            let message = "the request body is too large for authorization";
            Reply::reject(status, Flag::Denied, rule, message)
        })?;
        let result = match checker.check(attributes).await {
            Ok(Outcome::Allowed(approval)) => self.allow(request, approval),
            Ok(Outcome::Denied(reply)) => {
                checker.count("denied");
                // A service may respond to CORS preflights itself.
                if matches!(reply.status.as_u16(), 202 | 204)
                    && matches!(checker.settings().protocol, Protocol::Http(_))
                    && request.method() != Method::OPTIONS
                {
                    checker.factory.warn(SUCCESS_AS_DENIAL);
                }
                return Err(reply);
            }
            Err(failure) => Err(failure),
        };
        result.or_else(|failure| self.fail(request, failure))
    }

    fn allow(&self, request: &mut dyn Request, approval: Approval) -> Result<(), Failure> {
        self.remove_forgeries(request);
        edits::edit_request(request, approval.request)
            .map_err(|_| Failure::invalid("the service set an invalid method, host or path"))?;
        self.response_edits.replace(approval.response);
        self.checker.count("allowed");
        Ok(())
    }

    fn fail(&self, request: &mut dyn Request, failure: Failure) -> Result<(), Box<Reply>> {
        let (checker, settings) = (&*self.checker, self.checker.settings());
        checker.factory.warn(&failure.cause);
        if !(settings.fail_open && failure.may_fail_open) {
            checker.count("error");
            return Err(failure.into_reply(settings.status_on_error));
        }
        checker.count("failed_open");
        self.remove_forgeries(request);
        let headers = request.headers_mut();
        headers.insert(FAILED_OPEN, HeaderValue::from_static("true"));
        request.log().would_reject.get_or_insert_with(|| Verdict {
            filter: checker.factory.id.clone(),
            rule: failure.cause,
        });
        Ok(())
    }

    /// Removes the headers that the upstream takes for the service's, or for this filter's.
    fn remove_forgeries(&self, request: &mut dyn Request) {
        let settings = self.checker.settings();
        let names = request.headers().iter().map(|(name, _)| name);
        let trusted =
            names.filter(|name| settings.upstream_headers.matches_lookalike(name.as_str()));
        let forged: Vec<_> = trusted
            .map(Name::to_http)
            .filter(edits::is_removable)
            .collect();
        for name in &forged {
            request.remove_header(name);
        }
        if settings.fail_open {
            request.remove_header(&FAILED_OPEN);
        }
    }
}

impl Filter for ExtAuthzFilter {
    fn for_request(&self) -> Option<Rc<dyn Filter>> {
        Some(Self::new(self.checker.clone()))
    }

    fn body_prefix_bytes(&self) -> usize {
        let body = self.checker.settings().body;
        body.map_or(0, |body| body.bytes_max)
    }

    fn on_request<'a>(&'a self, request: &'a mut dyn Request) -> Decision<'a> {
        Decision::Wait(Box::pin(async move {
            match self.authorize(request).await {
                Ok(()) => Decision::Continue,
                Err(reply) => Decision::Reply(reply),
            }
        }))
    }

    fn on_response<'a>(
        &'a self,
        _request: &'a dyn Request,
        response: &'a mut Response<'_>,
    ) -> Decision<'a> {
        for edit in self.response_edits.take() {
            edit.apply(response.headers);
        }
        Decision::Continue
    }
}
