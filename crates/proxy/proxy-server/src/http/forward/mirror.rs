//! Request mirroring: sends copies of a request to other clusters, and discards their responses.
//!
//! Each copy is a detached task. It never delays, changes or fails the original request, and it is
//! not written to the access log.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use proxy_config::RequestPath;
use proxy_config::compiled::{Labels, Mirror, Percent, Protocol, RetryOn, RetryPolicy, Route};
use proxy_trace::Trace;
use rand::RngExt as _;
use tokio::task::spawn_local;
use tokio::time::Instant;

use super::discard::Discard;
use super::dispatch::dispatch;
use super::replay::{BufferedBody, ReplayBody};
use super::request::UpstreamRequest;
use super::retry_state::RetryState;
use super::upload::Upload;
use crate::cluster::Upstream;
use crate::context::{ActiveListener, Routing};
use crate::http::filter::chain::FilterChain;
use crate::http::request::client::Client;
use crate::http::request::connection::ConnectionInfo;
use crate::http::request::context::{IncomingRequest, RequestContext};
use crate::http::request::forwarded::ClientCertPolicy;
use crate::http::request::head::CowHead;
use crate::http::request::record::RequestRecord;
use crate::http::request::target::Target;
use crate::http::request::upload_state::UploadState;
use crate::net::timer::Timer;
use crate::protocol::message::{Framing, RequestHead, ResponseHead};

/// The limit of mirrored requests in flight per worker. Further ones are dropped and counted.
const IN_FLIGHT_MAX: usize = 128;
/// The timeout of a mirrored request whose route sets none.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(15);
/// A mirrored request is never retried.
const NO_RETRIES: RetryPolicy = RetryPolicy {
    when: RetryOn::NONE,
    times: 0,
    ..RetryPolicy::BUILT_IN
};

/// Starts the mirrors of the request's route. `body` is `None` if it was too large to buffer or
/// never completed; the mirrors are then counted as overflows.
pub(super) fn spawn(request: &UpstreamRequest<'_>, body: Option<&BufferedBody>) {
    let (context, worker) = (request.context, request.context.worker());
    for mirror in &context.route.mirror {
        let draw = worker.rng().random_range(0..Percent::WHOLE);
        let Some(upstream) = context.routing.upstream(&mirror.cluster) else {
            continue;
        };
        if !mirror.is_sampled(draw) || request.filters.lacks_secret(context, &mirror.cluster) {
            continue;
        }
        let Some(body) = body.filter(|_| worker.mirrors.get() < IN_FLIGHT_MAX) else {
            upstream.counters().mirror_overflows.increment();
            continue;
        };
        upstream.counters().mirrors.increment();
        let mirrored = MirroredRequest::new(request, mirror, upstream, body.clone());
        spawn_local(async move { mirrored.send().await });
    }
}

/// A [`Target`] that owns its parts.
struct OwnedTarget {
    host: String,
    path: String,
    query: String,
}

impl OwnedTarget {
    fn new(host: &str, target: &Target<'_>) -> Self {
        Self {
            host: host.to_owned(),
            path: target.path.full().to_owned(),
            query: target.query.to_owned(),
        }
    }

    fn borrow(&self) -> Target<'_> {
        Target {
            host: &self.host,
            split_host: None,
            path: RequestPath::from_normalized(self.path.as_str().into()),
            query: &self.query,
        }
    }
}

/// A copy of a request that outlives the original. It counts against [`IN_FLIGHT_MAX`].
struct MirroredRequest {
    connection: ConnectionInfo,
    routing: Rc<Routing>,
    listener: Rc<ActiveListener>,
    route: Arc<Route>,
    upstream: Rc<Upstream>,
    subset: Option<Labels>,
    /// The head after all filters, with the header edits of the mirror's cluster.
    head: RequestHead,
    client_cert: ClientCertPolicy,
    original_target: OwnedTarget,
    target: OwnedTarget,
    framing: Framing,
    request_id: String,
    /// The span of the original request.
    trace: Option<Trace>,
    body: BufferedBody,
}

impl MirroredRequest {
    fn new(
        request: &UpstreamRequest<'_>,
        mirror: &Mirror,
        upstream: Rc<Upstream>,
        body: BufferedBody,
    ) -> Self {
        let context = request.context;
        let head = request.filters.upstream_head(context, &mirror.cluster);
        context.worker().mirrors.update(|count| count + 1);
        Self {
            connection: context.connection.detached(),
            routing: context.worker().routing(),
            listener: context.connection.listener.active(),
            route: context.route.clone(),
            upstream,
            subset: mirror.subset.clone(),
            head: head.into_owned(),
            client_cert: context.client_cert,
            original_target: OwnedTarget::new(context.target.host, context.target),
            target: OwnedTarget::new(&mirror.host(request.target.host), request.target),
            framing: context.framing,
            request_id: context.request_id.to_string(),
            trace: context.trace,
            body,
        }
    }

    async fn send(&self) {
        let Protocol::Http(listener) = &self.listener.config.protocol else {
            return;
        };
        let now = Instant::now();
        let incoming = IncomingRequest {
            connection: &self.connection,
            routing: &self.routing,
            listener,
            client_cert: self.client_cert,
            head: &self.head,
            framing: self.framing,
            started: now,
        };
        let (original, target) = (self.original_target.borrow(), self.target.borrow());
        let (state, drain) = (UploadState::new(self.framing, now), Cell::new(None));
        let id = self.request_id.clone();
        let mut context =
            RequestContext::new(&incoming, &self.route, &original, id, &state, &drain);
        context.trace = self.trace;
        // There is no client that could end a streaming response.
        let limits = &self.route.limits;
        let timeout = limits.timeout.filter(|_| !limits.timeout_ends_at_head);
        let timeout = timeout.unwrap_or(DEFAULT_TIMEOUT);
        context.deadlines.set_total_timeout(timeout);
        // The head and the body have passed through the filters, and the response is discarded.
        let filters = FilterChain::default();
        let head = CowHead::new(&self.head);
        let mut request = UpstreamRequest::new(&context, &filters, &self.upstream, &head, &target);
        request.expects_continue = false;
        request.is_mirror = true;
        request.subset = self.subset.as_ref();

        let client = &mut Client {
            writer: &mut Discard,
            timer: &mut Timer::new(now),
            response: &mut ResponseHead::default(),
        };
        let body = &mut ReplayBody::new(|_| Poll::Pending);
        let upload = &mut Upload::replay(body, self.body.clone(), &context);
        let policy = NO_RETRIES;
        let retries = &mut RetryState::new(&policy, &request);
        dispatch(
            &request,
            client,
            upload,
            retries,
            &mut RequestRecord::new(now),
        )
        .await;
    }
}

impl Drop for MirroredRequest {
    fn drop(&mut self) {
        self.connection.worker.mirrors.update(|count| count - 1);
    }
}
