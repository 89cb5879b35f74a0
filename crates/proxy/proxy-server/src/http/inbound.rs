//! The path of a call that arrives at the service port:
//!
//! 1. Authorize it.
//! 2. Forward it to the instance that its connection is bound to, with the caller's identity.
//! 3. End it if its permission or the caller's identity is revoked meanwhile, or if it is a stream
//!    that delays the restart of its Service.
//!
//! This takes the place of [`pipeline::handle`](super::pipeline::handle). Routes, filters and
//! retries have already been applied by the caller's node.

mod authorize;
pub(crate) mod peer;

use std::cell::Cell;
use std::future::{Future, poll_fn};
use std::pin::{Pin, pin};

use http::Method;
use http_head::Token;
use http2_proto::Reason;
use proxy_config::RequestPath;
use proxy_config::compiled::{Endpoint, EndpointSource, SERVICE_DOMAIN, ServicePort};
use proxy_config::decision::Rejection;
use rand::RngExt as _;
use tokio::time::Instant;

use self::authorize::{Denial, InboundCall};
use self::peer::Peer;
use super::filter::body::FilteredBody;
use super::filter::chain::FilterChain;
use super::forward::outcome::Outcome;
use super::forward::request::{InstanceTarget, UpstreamRequest};
use super::forward::upload::Upload;
use super::forward::{forward, has_credentials};
use super::reply::{LocalReply, OutboundError, ReplyReason};
use super::request::client::Client;
use super::request::context::{IncomingRequest, RequestContext};
use super::request::forwarded::{incoming_request_id, new_request_id};
use super::request::record::RequestRecord;
use super::request::report::{classify, end_signal};
use super::request::target::Target;
use super::request::upload_state::UploadState;
use super::trace;
use crate::protocol::grpc;
use crate::protocol::io::{RequestBody, ResponseWriter};
use crate::protocol::message::{HeadError, RequestHead, Upgrade};
use crate::stats::flags::ResponseFlag;

/// An upgrade to one of these would carry requests that no rule has judged, with any headers.
const FORBIDDEN_UPGRADES: [&str; 4] = ["h2", "h2c", "http", "tls"];
const STOPPING: ReplyReason = ReplyReason::Outbound(OutboundError::InstanceStopping);

/// Serves a call. An instance's response is relayed here; a local reply is returned.
pub(crate) async fn handle<'l, W: ResponseWriter, B: RequestBody>(
    peer: &Peer,
    request: &IncomingRequest<'_, 'l>,
    client: &mut Client<'_, W>,
    body: &mut B,
    record: &mut RequestRecord<'l>,
) -> Outcome {
    let (head, worker) = (request.head, &request.connection.worker);
    record.request_id = match incoming_request_id(&head.headers) {
        Some(id) => id.to_owned(),
        None => new_request_id(worker.rng().random()),
    };
    let mut outcome = deliver(peer, request, client, body, record).await;
    if let Outcome::Reply(reply) = &mut outcome {
        reply.add_standard_headers(&record.request_id, worker.clock().date());
        if reset_code(reply).is_none() && grpc::is_call(head) {
            record.grpc_status = Some(reply.convert_to_grpc(head));
        }
    }
    if !matches!(outcome, Outcome::Relayed) {
        record.ended = None;
    }
    outcome
}

/// Adds a finished call to the counters of its caller and service.
pub(crate) fn count_end(
    peer: &Peer,
    head: &RequestHead,
    record: &RequestRecord<'_>,
    ended: Instant,
) {
    let (class, is_tunnel) = classify(record, head);
    let latency = (!is_tunnel).then(|| ended - record.started);
    peer.counters.count_end(class, latency);
    if let Some(signal) = end_signal(record, class) {
        peer.counters.count_signal(signal);
    }
}

async fn deliver<'l, W: ResponseWriter, B: RequestBody>(
    peer: &Peer,
    request: &IncomingRequest<'_, 'l>,
    client: &mut Client<'_, W>,
    body: &mut B,
    record: &mut RequestRecord<'l>,
) -> Outcome {
    let (head, worker) = (request.head, &request.connection.worker);
    let trace = trace::start(worker, request.routing, head, record);
    let service = request.routing.config.services.get(&peer.instance.service);
    let port = service.and_then(|service| peer.port(service));
    let (Some(port), Some(mut in_flight)) = (port, peer.instance.start_call()) else {
        return undelivered("the instance has stopped, or its Service has no such port");
    };
    let hosts = request.listener.router.virtual_hosts();
    let Some(route) = hosts.first().and_then(|host| host.route_at(0)) else {
        return ReplyReason::Rejected(Rejection::NoRoute).into();
    };
    record.route = Some(route);
    let target = match parse_target(request) {
        Ok(target) => target,
        Err(error) => return ReplyReason::InvalidHead(error).into(),
    };

    // Step 1: authorize.
    let call = InboundCall::new(peer, request.connection, head, &target);
    if let Err(denial) = call.admit(record) {
        return Outcome::Reply(call.reject(&denial, record));
    }

    // Step 2: forward. One connection carries the requests of many clients, so credentials that
    // authenticate a connection to the instance must not outlive their request.
    let private = has_credentials(&head.headers).then(|| Box::new(request.connection.detached()));
    let request = IncomingRequest {
        connection: private.as_deref().unwrap_or(request.connection),
        ..*request
    };
    let (upload, drain) = (
        UploadState::new(request.framing, request.started),
        Cell::new(None),
    );
    let mut context = RequestContext::new(&request, route, &target, String::new(), &upload, &drain);
    // The record is lent to the forwarding code, and gets its id back afterwards.
    context.request_id = std::mem::take(&mut record.request_id).into();
    context.trace = trace;
    let is_grpc = context.is_grpc;
    let has_deadline = is_grpc && grpc::timeout(&head.headers).is_some();
    let kind = || upload.call_kind(is_grpc, has_deadline);
    let ended = {
        let forwarding = pin!(forward_to_instance(
            peer,
            port,
            &mut context,
            client,
            body,
            record
        ));
        let permitted = pin!(until_revoked(&call, forwarding));
        let may_end = head.method != Method::CONNECT;
        in_flight.run(permitted, kind, may_end).await
    };
    record.request_id = context.request_id.into_owned();

    // Step 3.
    match ended {
        Some(Ok(outcome)) => outcome,
        Some(Err(denial)) => interrupt(call.reject(&denial, record), record),
        None => interrupt(LocalReply::error(STOPPING), record),
    }
}

/// Ends a call whose future was dropped. That has closed the connection to the instance, and has
/// reset the stream if the response had started.
fn interrupt(reply: Box<LocalReply>, record: &mut RequestRecord<'_>) -> Outcome {
    if let Some(upstream) = &record.upstream {
        upstream.wake_one();
    }
    if record.status == 0 {
        return Outcome::Reply(reply);
    }
    record.fail_with_reply(&reply);
    record.is_truncated = true;
    record.ended = None;
    Outcome::Relayed
}

/// The authority of a CONNECT is ignored, because the connection is bound to one instance.
fn parse_target<'a>(request: &IncomingRequest<'a, '_>) -> Result<Target<'a>, HeadError> {
    let rules = (request.listener.clients).url_rules(&request.routing.config.defaults);
    match request.head.method {
        Method::CONNECT => Ok(Target {
            host: SERVICE_DOMAIN,
            split_host: None,
            path: RequestPath::from_normalized("/".into()),
            query: "",
        }),
        _ => Target::parse(request.head, rules, true),
    }
}

/// The tunnel that a request asks for. The route on the caller's node has allowed it, and only an
/// extended CONNECT has an `Upgrade` header in HTTP/2.
fn requested_upgrade(head: &RequestHead) -> Result<Option<Upgrade<'_>>, ReplyReason> {
    if head.method == Method::CONNECT {
        return Ok(Some(Upgrade::Connect));
    }
    let Some(protocol) = head.headers.get(Token::Upgrade) else {
        return Ok(None);
    };
    let protocol = protocol.to_str().unwrap_or_default();
    // Routes send one name in lower case. Anything else could hide a forbidden one in a list.
    let is_plain =
        |byte: u8| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'_' | b'.' | b'+' | b'/');
    let name = protocol.split('/').next().unwrap_or_default();
    match protocol.bytes().all(is_plain) && !name.is_empty() && !FORBIDDEN_UPGRADES.contains(&name)
    {
        true => Ok(Some(Upgrade::Protocol(protocol))),
        false => Err(ReplyReason::Rejected(Rejection::UpgradeDisabled)),
    }
}

async fn forward_to_instance<W: ResponseWriter, B: RequestBody>(
    peer: &Peer,
    port: &ServicePort,
    context: &mut RequestContext<'_>,
    client: &mut Client<'_, W>,
    body: &mut B,
    record: &mut RequestRecord<'_>,
) -> Outcome {
    let upgrade = match requested_upgrade(context.received) {
        Ok(upgrade) => upgrade,
        Err(reason) => return reason.into(),
    };
    let Some(upstream) = context.routing.upstream(&port.local) else {
        return ReplyReason::NoCluster.into();
    };
    context.set_upstream(&upstream);
    record.upstream = Some(upstream.clone());
    let is_own = |it: &Endpoint| match &it.source {
        EndpointSource::Local(port) => port.instance == peer.instance.address,
        _ => false,
    };
    let Some(endpoint) = upstream.cluster.endpoints.iter().position(is_own) else {
        return undelivered("the instance is starting or has stopped");
    };
    let filters = FilterChain::default();
    let body = FilteredBody::new(body, filters.request_body(context));
    let head = context.head.fork();
    let mut request = UpstreamRequest::new(context, &filters, &upstream, &head, context.target);
    request.instance = Some(InstanceTarget {
        endpoint,
        caller: &peer.headers,
        counters: &peer.counters,
    });
    if let Some(upgrade) = upgrade {
        request.set_upgrade(upgrade);
    }
    let mut upload = Upload::new(body, context, &upstream.cluster);
    let outcome = forward(&request, client, &mut upload, record).await;
    record.bytes_received = upload.bytes_received();
    outcome
}

/// Awaits `work`, unless the call loses its permission first. It is judged again only when the
/// worker wakes its requests, after a config change or a revocation.
async fn until_revoked<F: Future>(
    call: &InboundCall<'_>,
    mut work: Pin<&mut F>,
) -> Result<F::Output, Denial> {
    let mut in_flight = call.worker().in_flight.enter();
    poll_fn(|cx| {
        if in_flight.was_woken() {
            call.recheck()?;
        }
        let output = work.as_mut().poll(cx);
        if output.is_pending() {
            in_flight.register(cx.waker());
        }
        output.map(Ok)
    })
    .await
}

fn undelivered(details: &'static str) -> Outcome {
    let mut reply = LocalReply::error(ReplyReason::NoHealthyUpstream);
    reply.details = details.into();
    Outcome::Reply(reply)
}

/// The reset that is sent in place of `reply` if the instance failed, so that the caller's node can
/// retry at another one. An application cannot imitate it: its own reset codes are not passed on.
pub(crate) fn reset_code(reply: &LocalReply) -> Option<Reason> {
    use ResponseFlag::*;
    match (reply.status.as_u16(), reply.flag?) {
        // Not delivered, so any request can be retried (RFC 9113, 8.7).
        (503, NoCluster | NoHealthyUpstream | UpstreamConnectFailure | UpstreamReset) => {
            Some(Reason::REFUSED_STREAM)
        }
        (502, UpstreamTermination | UpstreamReset) => Some(Reason::INTERNAL_ERROR),
        _ => None,
    }
}
