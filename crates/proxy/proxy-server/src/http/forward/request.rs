//! A request as it is sent to one cluster.

use std::rc::Rc;

use http::{Method, Version};
use http_head::Token;
use proxy_config::compiled::{
    Cluster, HeaderChange, HostChange, Labels, PathChange, ServiceProtocol, UpstreamHttp,
};
use proxy_trace::Trace;
use smallvec::SmallVec;

use super::affinity::{Affinity, HashInput};
use super::caller_headers::CallerHeaders;
use super::connection_auth::has_credentials;
use super::headers::OutgoingHead;
use super::upgrade::UpgradeHandshake;
use crate::cluster::{Endpoint, Upstream};
use crate::http::filter::chain::FilterChain;
use crate::http::reply::{OutboundError, ReplyReason};
use crate::http::request::context::RequestContext;
use crate::http::request::head::CowHead;
use crate::http::request::hops;
use crate::http::request::target::Target;
use crate::protocol::grpc;
use crate::protocol::message::{Framing, RequestHead, ResponseHead, Upgrade};
use crate::stats::calls::CallCounters;
use crate::stats::flows::Phase;

/// The prefixes of the content types of responses that may never end.
const STREAM_TYPES: [&[u8]; 2] = [b"text/event-stream", b"application/grpc"];

/// What all attempts at one cluster share. Each mirror has one of its own.
#[derive(Clone)]
pub(crate) struct UpstreamRequest<'a> {
    pub(super) context: &'a RequestContext<'a>,
    /// The chain that the response passes through.
    pub(super) filters: &'a FilterChain<'a>,
    pub(super) upstream: &'a Rc<Upstream>,
    /// Restricts the choice to the endpoints with these labels.
    pub(crate) subset: Option<&'a Labels>,
    /// Restricts the choice to the instances of a Service that have this name.
    pub(crate) instance_name: Option<&'a str>,
    /// Set for a call that arrived at the service port.
    pub(crate) instance: Option<InstanceTarget<'a>>,
    /// The head after all filters.
    pub(super) head: &'a RequestHead,
    /// The target after the route's rewrite.
    pub(super) target: &'a Target<'a>,
    pub(super) affinity: Affinity,
    pub(super) upgrade: Option<UpgradeHandshake<'a>>,
    pub(super) is_grpc: bool,
    pub(super) is_mirror: bool,
    /// The request has credentials that authenticate the connection that it is sent on.
    pub(super) authenticates_connection: bool,
    /// The client waits for 100 Continue before it sends the body.
    pub(super) expects_continue: bool,
    /// The upstream responds to `Expect`, instead of Skein.
    pub(super) forwards_expect: bool,
}

/// The service instance on this node that a call is for.
#[derive(Debug, Clone, Copy)]
pub(crate) struct InstanceTarget<'a> {
    /// Its index in the upstream. The caller's node has chosen it, so its health is not considered.
    pub(crate) endpoint: usize,
    pub(crate) caller: &'a CallerHeaders,
    pub(crate) counters: &'a CallCounters,
}

impl<'a> UpstreamRequest<'a> {
    #[inline(always)]
    pub(crate) fn new(
        context: &'a RequestContext<'a>,
        filters: &'a FilterChain<'a>,
        upstream: &'a Rc<Upstream>,
        head: &'a CowHead<'a>,
        target: &'a Target<'a>,
    ) -> Self {
        // The expectation of a buffered request has been met.
        let is_buffered = context.framing != Framing::Empty && context.upload.is_complete();
        Self {
            context,
            filters,
            upstream,
            subset: None,
            instance_name: None,
            instance: None,
            head,
            target,
            affinity: affinity(context, &upstream.cluster, head),
            upgrade: None,
            is_grpc: context.is_grpc || grpc::is_call(head),
            is_mirror: false,
            authenticates_connection: has_credentials(&head.headers),
            expects_continue: !is_buffered && context.expects_continue(),
            forwards_expect: !is_buffered
                && head.version != Version::HTTP_10
                && upstream.cluster.http_options.forward_expect,
        }
    }

    /// The HTTP version that the cluster uses for this request.
    #[inline]
    pub(super) fn http(&self) -> UpstreamHttp {
        self.upstream.cluster.http_for(self.context.is_grpc)
    }

    /// Records that `response` is about to be relayed.
    #[inline]
    pub(super) fn begin_response(&self, response: &ResponseHead, framing: Framing) {
        self.context.set_phase(Phase::Streaming);
        if self.instance.is_some()
            && matches!(framing, Framing::Chunked | Framing::UntilClose)
            && let Some(kind) = response.headers.get(Token::ContentType)
        {
            let is_stream = STREAM_TYPES.iter().any(|prefix| {
                let start = kind.as_bytes().get(..prefix.len());
                start.is_some_and(|it| it.eq_ignore_ascii_case(prefix))
            });
            self.context.upload.is_stream.set(is_stream);
        }
    }

    /// Names the likely cause if a gRPC call has failed at an instance that gets HTTP/1.1. Some
    /// servers do accept gRPC that way, so the version is not changed for them.
    pub(super) fn explain_failure(&self, reason: ReplyReason) -> ReplyReason {
        let is_http1_instance = match &self.upstream.cluster.service {
            Some(service) => service.protocol == ServiceProtocol::Http,
            None => self.instance.is_some() && self.http() == UpstreamHttp::H1,
        };
        match reason {
            _ if !self.is_grpc || !is_http1_instance => reason,
            ReplyReason::UpstreamReset => ReplyReason::Outbound(OutboundError::GrpcOverHttp1Reset),
            ReplyReason::InvalidResponse => {
                ReplyReason::Outbound(OutboundError::GrpcOverHttp1Invalid)
            }
            _ => reason,
        }
    }

    /// Makes the request ask the upstream for `upgrade`.
    pub(crate) fn set_upgrade(&mut self, upgrade: Upgrade<'a>) {
        // An HTTP/1.1 upgrade may be ignored, which is better than failing a route that lists none.
        if self.context.route.upgrades.is_built_in()
            && self.head.version < Version::HTTP_2
            && self.http() == UpstreamHttp::H2
            && !self.fits_extended_connect()
        {
            return;
        }
        let rng = &mut *self.context.worker().rng();
        self.upgrade = Some(UpgradeHandshake::new(upgrade, self.head.version, rng));
    }

    /// Whether an upgrade can be sent as an extended CONNECT (RFC 8441). That would turn a body
    /// into the first bytes of the tunnel, and any method into GET.
    pub(super) fn fits_extended_connect(&self) -> bool {
        self.context.framing == Framing::Empty && self.head.method == Method::GET
    }

    /// The endpoint's own host name, if the route rewrites the host to that.
    pub(super) fn endpoint_host<'e>(&self, endpoint: &'e Endpoint) -> Option<&'e str> {
        match self.context.route.rewrite.host {
            HostChange::FromEndpoint => endpoint.hostname.as_deref(),
            _ => None,
        }
    }

    /// The head to write for `endpoint`. `trace` is the span of the attempt.
    #[inline]
    pub(super) fn outgoing_head<'e>(
        &'e self,
        endpoint: &'e Endpoint,
        trace: Option<&'e Trace>,
    ) -> OutgoingHead<'e> {
        let (context, connection) = (self.context, self.context.connection);
        let is_rewritten = context.route.rewrite.path != PathChange::Keep;
        let certificate = connection.certificate.as_deref();
        let certificate = certificate.filter(|_| context.client_cert.adds_peer());
        OutgoingHead {
            head: self.head,
            host: self.endpoint_host(endpoint).unwrap_or(self.target.host),
            target: self.target,
            original_target: is_rewritten.then_some(context.target),
            framing: context.framing,
            xfcc_element: certificate.map(|certificate| &*certificate.xfcc_element),
            caller: self.instance.map(|instance| instance.caller),
            request_id: &context.request_id,
            hops: hops::outgoing(
                &context.received.headers,
                context.routing,
                self.upstream,
                endpoint.address,
            ),
            forwards_expect: self.forwards_expect,
            upgrade: self.upgrade.as_ref(),
            trace,
        }
    }

    /// Whether the request can be in flight at `endpoint` and another one at once.
    pub(super) fn can_hedge(&self, endpoint: usize) -> bool {
        // Another endpoint would not know a client that authenticates its connection, and its quick
        // 401 would win the race.
        let session = &self.context.connection.session;
        let owner = session.owner_at(&self.upstream.endpoints[endpoint]);
        let is_pinned =
            self.authenticates_connection || owner.is_some() || self.instance_name.is_some();
        !is_pinned && self.upgrade.is_none() && !self.expects_continue
    }
}

/// The hash key of a request to `cluster`, if that cluster balances by hash.
fn affinity(context: &RequestContext<'_>, cluster: &Cluster, head: &RequestHead) -> Affinity {
    if !cluster.balance.is_hashing() {
        return Affinity::default();
    }
    let edits = context.header_edits(Some(cluster));
    let overwritten: SmallVec<_, 8> = edits
        .flat_map(|level| &level.request)
        .filter(|edit| matches!(edit, HeaderChange::Set(..)))
        .map(|edit| edit.name().as_str())
        .collect();
    let input = HashInput {
        received: &context.received.headers,
        forwarded: &head.headers,
        overwritten: &overwritten,
        query: context.target.query,
        peer: &context.connection.peer_ip,
        client: context.connection.client_ip(context.received),
    };
    let rng = &mut *context.worker().rng();
    Affinity::for_cluster(cluster, &context.route.hash, &input, rng)
}
