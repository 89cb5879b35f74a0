//! The context of a routed request: what filters and the forwarding code know about it.

use std::borrow::Cow;
use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;

use http::Version;
use http_head::Token;
use proxy_config::compiled::{Cluster, HeaderChanges, HttpListener, Listener, Protocol, Route};
use proxy_filters::is_grpc_web_call;
use proxy_trace::Trace;
use tls::PeerIdentity;
use tokio::time::Instant;

use super::connection::ConnectionInfo;
use super::deadlines::Deadlines;
use super::filter_data::FilterData;
use super::forwarded::ClientCertPolicy;
use super::head::CowHead;
use super::target::Target;
use super::trusted_headers::TrustedHeaders;
use super::upload_state::UploadState;
use crate::cluster::Upstream;
use crate::context::{Routing, Worker};
use crate::protocol::grpc;
use crate::protocol::hop_by_hop::ConnectionOption;
use crate::protocol::message::{Framing, RequestHead};
use crate::stats::flows::{Phase, RequestKey};

/// A request with a valid head, as a downstream connection hands it to the pipeline.
///
/// The listener has a lifetime of its own because the request's record borrows the route from it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct IncomingRequest<'a, 'l> {
    pub(crate) connection: &'a ConnectionInfo,
    /// The config that was active when the request arrived.
    pub(crate) routing: &'a Routing,
    pub(crate) listener: &'l HttpListener,
    pub(crate) client_cert: ClientCertPolicy,
    pub(crate) head: &'a RequestHead,
    pub(crate) framing: Framing,
    pub(crate) started: Instant,
}

impl<'a> IncomingRequest<'a, '_> {
    /// The headers as routing sees them.
    #[inline(always)]
    pub(crate) fn trusted_headers(&self, target: &Target<'a>) -> TrustedHeaders<'a> {
        TrustedHeaders {
            head: Some(self.head),
            headers: &self.head.headers,
            host: target.host,
            dialled_host: self.connection.dialled_host(),
            client: Some(self.connection.client_ip(self.head)),
        }
    }
}

/// Everything about a request that has been routed.
#[derive(Debug)]
pub(crate) struct RequestContext<'a> {
    pub(crate) connection: &'a ConnectionInfo,
    /// The config that was active when the request arrived.
    pub(crate) routing: &'a Routing,
    pub(crate) listener: &'a HttpListener,
    pub(crate) route: &'a Arc<Route>,
    /// The head before any filter.
    pub(crate) received: &'a RequestHead,
    /// The headers of `received`, as routing sees them.
    pub(crate) trusted_headers: TrustedHeaders<'a>,
    /// The normalised host, path and query of `received`, before any rewrite.
    pub(crate) target: &'a Target<'a>,
    /// The head to forward, which request filters may edit.
    pub(crate) head: CowHead<'a>,
    /// A gRPC call, or a gRPC-Web call that a filter translates.
    pub(crate) is_grpc: bool,
    /// The framing of the body to forward.
    pub(crate) framing: Framing,
    pub(crate) client_cert: ClientCertPolicy,
    pub(crate) request_id: Cow<'a, str>,
    pub(crate) started: Instant,
    /// A request filter has waited, so the first attempt starts later than the request did.
    pub(crate) was_delayed: bool,
    /// The cluster, once it has been chosen.
    pub(crate) upstream: Option<Rc<Upstream>>,
    pub(crate) upload: &'a UploadState,
    pub(crate) deadlines: Deadlines<'a>,
    pub(crate) filter_data: Option<Box<FilterData>>,
    /// The request's span, if tracing is enabled.
    pub(crate) trace: Option<Trace>,
    /// Set while a client's request is being forwarded.
    pub(crate) tracked: Cell<Option<RequestKey>>,
}

impl<'a> RequestContext<'a> {
    /// `route_drain` holds the request's drain deadline once its route is removed.
    #[inline(always)]
    pub(crate) fn new(
        request: &IncomingRequest<'a, 'a>,
        route: &'a Arc<Route>,
        target: &'a Target<'a>,
        request_id: String,
        upload: &'a UploadState,
        route_drain: &'a Cell<Option<Instant>>,
    ) -> Self {
        let listener = &request.connection.listener;
        let timeouts = listener.timeouts(&request.routing.config.defaults);
        let mut deadlines = Deadlines::new(listener, timeouts, route, upload, route_drain);
        let is_grpc = grpc::is_call(request.head)
            || (route.filters.grpc_web(&request.listener.filters).is_some()
                && is_grpc_web_call(&request.head.method, &request.head.headers));
        if is_grpc {
            deadlines.apply_grpc_timeout(request.head, route);
        }
        Self {
            connection: request.connection,
            routing: request.routing,
            listener: request.listener,
            route,
            received: request.head,
            trusted_headers: request.trusted_headers(target),
            target,
            head: CowHead::new(request.head),
            is_grpc,
            framing: request.framing,
            client_cert: request.client_cert,
            request_id: request_id.into(),
            started: request.started,
            was_delayed: false,
            upstream: None,
            upload,
            deadlines,
            filter_data: None,
            trace: None,
            tracked: Cell::new(None),
        }
    }

    /// The context for one of several concurrent attempts, each of which uploads the body itself.
    pub(crate) fn for_hedged_attempt<'b>(&'b self, upload: &'b UploadState) -> RequestContext<'b> {
        RequestContext {
            head: self.head.fork(),
            request_id: Cow::Borrowed(&self.request_id),
            upstream: self.upstream.clone(),
            upload,
            deadlines: self.deadlines.for_hedged_attempt(upload),
            filter_data: self.filter_data.clone(),
            tracked: self.tracked.clone(),
            ..*self
        }
    }

    pub(crate) fn worker(&self) -> &'a Worker {
        &self.connection.worker
    }

    /// Records how far the response has come, for the ages of the requests in flight.
    #[inline]
    pub(crate) fn set_phase(&self, phase: Phase) {
        if let Some(key) = self.tracked.get() {
            self.worker().flows.in_flight.set_phase(key, phase);
        }
    }

    /// The identity in the client's verified certificate, if it presented one.
    pub(crate) fn peer_identity(&self) -> Option<&'a PeerIdentity> {
        let certificate = self.connection.certificate.as_deref()?;
        let is_verified = self.client_cert.is_verified();
        is_verified.then_some(&certificate.identity)
    }

    /// Whether the client waits for 100 Continue before it sends the body.
    pub(crate) fn expects_continue(&self) -> bool {
        // An HTTP/1.0 request's expectation must be ignored (RFC 9110, 10.1.1).
        self.framing != Framing::Empty && self.received.version != Version::HTTP_10 && {
            let value = self.received.headers.get(Token::Expect);
            value.is_some_and(|value| value.as_bytes().eq_ignore_ascii_case(b"100-continue"))
        }
    }

    /// What a response with this framing announces about the client's connection.
    #[inline]
    pub(crate) fn connection_after(&self, framing: Framing) -> ConnectionOption {
        let must_close = framing == Framing::UntilClose
            || !self.upload.is_complete()
            || self.connection.listener.is_draining();
        match must_close {
            true => ConnectionOption::Close,
            false => ConnectionOption::requested_by(self.received),
        }
    }

    /// The first call prepares the request for configured filters.
    pub(crate) fn filter_data_mut(&mut self) -> &mut FilterData {
        self.filter_data.get_or_insert_default()
    }

    /// Records the cluster that the request is forwarded to.
    pub(crate) fn set_upstream(&mut self, upstream: &Rc<Upstream>) {
        self.deadlines.set_cluster(upstream);
        self.upstream = Some(upstream.clone());
    }

    /// The header edits of the listener, the virtual host, the route and `cluster`, in the order
    /// in which they apply.
    pub(crate) fn header_edits<'b>(
        &'b self,
        cluster: Option<&'b Cluster>,
    ) -> impl Iterator<Item = &'b HeaderChanges> {
        let [virtual_host, route] = &self.route.headers;
        let levels: [&HeaderChanges; 3] = [&self.listener.headers, virtual_host, route];
        let cluster = cluster.map(|cluster| &cluster.headers);
        levels.into_iter().chain(cluster)
    }

    /// The route that this request would take at another version of its listener.
    pub(crate) fn route_in<'l>(&self, listener: &'l Listener) -> Option<&'l Route> {
        let Protocol::Http(http) = &listener.protocol else {
            return None;
        };
        let method = &self.received.method;
        let view = self.trusted_headers.view(method, self.target);
        Some(http.router.route(&http.filters, &view)?.route)
    }

    /// Starts to drain the request if no active route matches it any more, and cancels that drain
    /// if one does. Any route will do: shifting traffic must not cut off a download.
    #[cold]
    pub(crate) fn recheck_route(&self) {
        let active = self.connection.listener.active();
        match self.route_in(&active.config) {
            Some(_) => self.deadlines.cancel_route_drain(),
            None => {
                let timeout = self.worker().routing().config.defaults.drain_timeout;
                self.deadlines.start_route_drain(timeout);
            }
        }
    }
}
