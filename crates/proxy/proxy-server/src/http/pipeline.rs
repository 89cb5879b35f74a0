//! The path of a request, from top to bottom:
//!
//! 1. Decide it ([`proxy_config::decision`]), unless it asks for a pending ACME challenge.
//! 2. Run the request filters.
//! 3. Forward it, or send its route's file, redirect or direct response.
//! 4. Substitute any error page, and run the response filters.
//! 5. Log it.
//!
//! A downstream connection first identifies the client (`request::origin`). It calls [`handle`] for
//! the first four steps, writes the local reply if there is one, and then calls [`log`].

use std::cell::Cell;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;

use http::{Method, StatusCode};
use proxy_config::compiled::{Cluster, RequestUrl, Split};
use proxy_config::decision::{Decision, Handler, Rejection};
use proxy_config::normalize_host;
use rand::RngExt as _;
use tokio::time::Instant;

use super::filter::body::FilteredBody;
use super::filter::body_prefix::read_prefix;
use super::filter::chain::FilterChain;
use super::forward::outcome::Outcome;
use super::forward::request::UpstreamRequest;
use super::forward::upload::{Upload, is_buffered};
use super::forward::{choose_cluster, forward};
use super::reply::{LocalReply, OutboundError, ReplyReason};
use super::request::client::{Client, unless_disconnected};
use super::request::connection::ConnectionInfo;
use super::request::context::{IncomingRequest, RequestContext};
use super::request::forwarded::{incoming_request_id, new_request_id};
use super::request::hops;
use super::request::record::RequestRecord;
use super::request::report::{report, track_filters};
use super::request::target::Target;
use super::request::upload_state::UploadState;
use super::{error_page, files, trace};
use crate::certificates::managed::HTTP_CHALLENGE_PATH;
use crate::cluster::Upstream;
use crate::context::{Routing, Worker};
use crate::net::timer::Timer;
use crate::protocol::grpc;
use crate::protocol::io::{RequestBody, ResponseWriter};
use crate::protocol::message::RequestHead;
use crate::stats::counters::ListenerCounters;
use crate::stats::flags::ResponseFlag;

/// Serves a request. An upstream's response is relayed here; a local reply is returned.
pub(crate) async fn handle<'l, W: ResponseWriter, B: RequestBody>(
    request: &IncomingRequest<'_, 'l>,
    client: &mut Client<'_, W>,
    body: &mut B,
    record: &mut RequestRecord<'l>,
) -> Outcome {
    let (head, worker) = (request.head, &request.connection.worker);
    let request_id = match incoming_request_id(&head.headers) {
        Some(id) => id.to_owned(),
        None => new_request_id(worker.rng().random()),
    };
    let trace = trace::start(worker, request.routing, head, record);

    if let Some(reason) = request.connection.missing_identity() {
        record.request_id = request_id;
        return Outcome::Reply(reject_unidentified(reason, worker, head, record));
    }

    // Step 1: decide. Filters belong to a route, so a request without one passes through none.
    let mut has_escaped_slash = false;
    let target = match request.target(&mut has_escaped_slash) {
        Ok(target) => target,
        Err(error) => {
            record.request_id = request_id;
            let reason = ReplyReason::InvalidHead(error);
            return Box::pin(reject_unrouted(reason, request, None, record)).await;
        }
    };
    if target.path.full().starts_with(HTTP_CHALLENGE_PATH)
        && let Some(reply) = challenge_reply(worker, head, &target, &request_id)
    {
        record.request_id = request_id;
        return Outcome::Reply(reply);
    }
    let decision = match request.decide(&target, has_escaped_slash) {
        Ok(decision) => decision,
        Err(rejection) => {
            record.request_id = request_id;
            let reason = note_rejection(rejection, request, &target, record);
            let valid = (rejection.status() != StatusCode::BAD_REQUEST).then_some(&target);
            return Box::pin(reject_unrouted(reason, request, valid, record)).await;
        }
    };
    let route = decision.matched.route;
    record.route = Some(route);
    let upload = UploadState::new(request.framing, request.started);
    let drain = Cell::new(None);
    let mut context = RequestContext::new(request, route, &target, request_id, &upload, &drain);
    let mut filters = FilterChain::new(&mut context);
    record.filters = context.filter_data.as_ref().map(|data| data.log.clone());
    if let Some(trace) = trace {
        let trace = trace::resample(request, &route.telemetry, record).unwrap_or(trace);
        trace::attach(trace, decision.matched, &mut context, record);
    }

    let mut outcome =
        filter_and_forward(&decision, &mut context, &mut filters, client, body, record).await;
    match &mut outcome {
        Outcome::Reply(reply) => {
            filter_local_reply(&context, &filters, reply, client.timer, record).await
        }
        Outcome::Relayed => record.share_flags(None),
        Outcome::Disconnected => record.share_flags(Some(ResponseFlag::DownstreamTermination)),
    }
    if !matches!(outcome, Outcome::Relayed) {
        record.ended = None;
    }
    record.request_id = context.request_id.into_owned();
    outcome
}

/// The reason to report, which is more precise for a service call. A request that matches no route
/// is logged and traced as its virtual host specifies.
#[cold]
fn note_rejection<'l>(
    rejection: Rejection,
    request: &IncomingRequest<'_, 'l>,
    target: &Target<'_>,
    record: &mut RequestRecord<'l>,
) -> ReplyReason {
    match (rejection, request.port_error()) {
        (Rejection::NoRoute, _) => {}
        (Rejection::UnknownPort, Some(error)) => return ReplyReason::Outbound(error),
        _ => return ReplyReason::Rejected(rejection),
    }
    if let Some(host) = request.virtual_host(target.host) {
        record.unrouted_log = host.telemetry.access_log.as_deref();
        trace::resample(request, &host.telemetry, record);
    }
    match &request.connection.local {
        Some(local) => local.no_route(&request.routing.config.services, target.host),
        None => ReplyReason::Rejected(rejection),
    }
}

/// [`reject`], with any error page and the listener's header edits. Callers box it, to keep the future
/// of other requests small.
async fn reject_unrouted(
    reason: ReplyReason,
    request: &IncomingRequest<'_, '_>,
    target: Option<&Target<'_>>,
    record: &mut RequestRecord<'_>,
) -> Outcome {
    let mut reply = reject(reason, &request.connection.worker, request.head, record);
    error_page::complete_unrouted(request, target, record, &mut reply).await;
    Outcome::Reply(reply)
}

/// The cluster and the name of the instance that the caller has dialled. It takes the place of the
/// route's targets.
fn named_instance<'a>(context: &RequestContext<'a>) -> Option<(&'a Arc<Cluster>, &'a str)> {
    let dialled = context.connection.dialled()?;
    let name = dialled.callee.instance.as_deref()?;
    let port = dialled.port(&context.routing.config.services).ok()?;
    Some((&port.outbound, name))
}

/// The response to a pending HTTP-01 challenge. Any other request for such a path is routed as
/// usual, because an upstream may run an ACME client of its own.
#[cold]
fn challenge_reply(
    worker: &Worker,
    head: &RequestHead,
    target: &Target<'_>,
    request_id: &str,
) -> Option<Box<LocalReply>> {
    if !matches!(head.method, Method::GET | Method::HEAD) {
        return None;
    }
    let token = target.path.full().strip_prefix(HTTP_CHALLENGE_PATH)?;
    let host = normalize_host(target.host).ok()?;
    let body = worker.managed_certificates.http_challenge(&host, token)?;
    let mut reply = LocalReply::challenge(body);
    reply.add_standard_headers(request_id, worker.clock().date());
    Some(reply)
}

async fn filter_and_forward<W: ResponseWriter, B: RequestBody>(
    decision: &Decision<'_, '_>,
    context: &mut RequestContext<'_>,
    filters: &mut FilterChain<'_>,
    client: &mut Client<'_, W>,
    body: &mut B,
    record: &mut RequestRecord<'_>,
) -> Outcome {
    if let Some(page) = decision.maintenance {
        context.was_delayed = true;
        // Boxed, to keep the future of every other request small.
        if let Some(reply) = Box::pin(files::maintenance_reply(page, context)).await {
            return Outcome::Reply(reply);
        }
    }
    let upgrade = match decision.admission {
        Ok(upgrade) => upgrade,
        Err(rejection) => return ReplyReason::Rejected(rejection).into(),
    };

    // Step 2: request filters. They run once, however many attempts follow.
    if !filters.is_empty() {
        let connection = context.connection;
        let filtering = pin!(filter_request(context, filters, client, body));
        if let Err(outcome) = track_filters(record, connection, filtering).await {
            return outcome;
        }
    }

    // Step 3: serve a file, reply, or forward.
    if let Handler::Files(action) = decision.handler {
        let files = &action.files;
        // Boxed, to keep the future of every other request small.
        let serving = Box::pin(files::serve(files, context, filters, client, body, record));
        if let Some(outcome) = serving.await {
            return outcome;
        }
        context.was_delayed = true;
    }
    let destination = match route_action(decision.handler, context) {
        Ok(split) => choose_cluster(context, split),
        Err(reply) => return Outcome::Reply(reply),
    };
    let (cluster, subset, instance_name) = match named_instance(context) {
        Some((cluster, name)) => (cluster, None, Some(name)),
        None => (&destination.cluster, destination.subset.as_ref(), None),
    };
    let mut upstream = match use_cluster(cluster, context, filters) {
        Ok(upstream) => upstream,
        Err(reason) => return reason.into(),
    };
    if upstream.is_sample.get() {
        upstream = Box::pin(context.worker().complete_sample(upstream)).await;
        context.was_delayed = true;
    }
    record.upstream = Some(upstream.clone());
    let body = FilteredBody::new(body, filters.request_body(context));
    let mut upload = Upload::new(body, context, cluster);
    let mut latest = None;
    if is_buffered(context, cluster) && upgrade.is_none() {
        if let Err(outcome) = Box::pin(upload.buffer_request(context, client)).await {
            record.bytes_received = upload.bytes_received();
            return outcome;
        }
        // The endpoints may have changed during a slow upload.
        latest = context.worker().routing().upstream(cluster);
    }
    let head = filters.upstream_head(context, &upstream.cluster);
    let Ok(mut target) = (context.target).rewrite(&context.route.rewrite, &head.headers) else {
        return ReplyReason::InvalidRewrite.into();
    };
    if let Some(data) = &context.filter_data {
        data.edit_target(context.target, &mut target);
    }
    let upstream = latest.unwrap_or(upstream);
    let mut request = UpstreamRequest::new(context, filters, &upstream, &head, &target);
    (request.subset, request.instance_name) = (subset, instance_name);
    if let Some(upgrade) = upgrade {
        request.set_upgrade(upgrade);
    }

    // Step 4, for an upstream's response: `forward` passes the one that it relays through
    // `request.filters`, and chooses the framing afterwards.
    let outcome = forward(&request, client, &mut upload, record).await;
    record.bytes_received = upload.bytes_received();
    outcome
}

/// Directs the request to `cluster`, and adds that cluster's header edits.
#[inline(always)]
fn use_cluster(
    cluster: &Arc<Cluster>,
    context: &mut RequestContext<'_>,
    filters: &mut FilterChain<'_>,
) -> Result<Rc<Upstream>, ReplyReason> {
    if hops::is_exhausted(&context.received.headers) {
        return Err(ReplyReason::Loop);
    }
    let upstream = context.routing.upstream(cluster);
    let upstream = upstream.ok_or(ReplyReason::NoCluster)?;
    context.set_upstream(&upstream);
    filters.add_for_cluster(&upstream.cluster);
    match filters.lacks_secret(context, &upstream.cluster) {
        true => Err(ReplyReason::SealedHeader),
        false => Ok(upstream),
    }
}

/// Step 2. An error ends the request.
async fn filter_request<W: ResponseWriter, B: RequestBody>(
    context: &mut RequestContext<'_>,
    filters: &FilterChain<'_>,
    client: &mut Client<'_, W>,
    body: &mut B,
) -> Result<(), Outcome> {
    let mut prefix = filters.body_prefix();
    let mut start = 0;
    loop {
        let end = prefix.map_or(filters.len(), |prefix| prefix.position);
        let filtering = filters.on_request(start..end, context, client.timer);
        let filtered = unless_disconnected(client.writer, body, filtering).await;
        let holder = filtered
            .ok_or(Outcome::Disconnected)?
            .map_err(Outcome::Reply)?;
        if holder.is_none() && prefix.is_none() {
            return Ok(());
        }
        // Boxed, to keep the future of every other request small.
        let reading = Box::pin(async {
            // First, because the prefix is the body as the client sent it.
            if let Some(prefix) = prefix.take() {
                read_prefix(context, client, body, prefix.bytes).await?;
            }
            // Tunnel data is not a body.
            match holder.filter(|_| context.received.method != Method::CONNECT) {
                Some(holder) => (filters.feed_request_body(holder, context, client, body)).await,
                None => Ok(()),
            }
        });
        reading.await?;
        start = holder.unwrap_or(end);
    }
}

/// The clusters that the handler forwards to, or the local reply that it sends instead.
fn route_action<'a>(
    handler: Handler<'a>,
    context: &RequestContext<'_>,
) -> Result<&'a Split, Box<LocalReply>> {
    let not_found = || LocalReply::error(ReplyReason::Rejected(Rejection::NoRoute));
    let redirect = match handler {
        Handler::Forward(split) => return Ok(split),
        Handler::Respond(response) => return Err(LocalReply::direct(response)),
        Handler::Files(action) => return action.to.as_ref().ok_or_else(not_found),
        Handler::NotFound => return Err(not_found()),
        Handler::Redirect(redirect) => redirect,
    };
    let target = context.target;
    let location = redirect.location(&RequestUrl {
        scheme: context.trusted_headers.first_scheme(),
        host: target.host,
        path: &target.path,
        query: target.query.strip_prefix('?').unwrap_or_default(),
    });
    let status = redirect.status_for(context.received.method.as_str());
    Err(match location {
        Ok(location) => LocalReply::redirect(status, &location),
        Err(_) => LocalReply::error(ReplyReason::InvalidRewrite),
    })
}

/// Step 4, for a local reply. A filter may replace it, and each filter runs at most once.
async fn filter_local_reply(
    context: &RequestContext<'_>,
    filters: &FilterChain<'_>,
    reply: &mut Box<LocalReply>,
    timer: &mut Timer,
    record: &mut RequestRecord<'_>,
) {
    loop {
        record.share_flags(reply.flag);
        let status = reply.status;
        if let Some(entry) = error_page::find(context, status) {
            Box::pin(error_page::replace_routed(entry, context, reply)).await;
        }
        reply.add_standard_headers(&context.request_id, context.worker().clock().date());
        record.grpc_status = (context.is_grpc).then(|| reply.convert_to_grpc(context.received));
        match filters.on_local_reply(context, reply, status, timer).await {
            Ok(()) => {
                files::keep_maintenance_uncached(reply);
                return drop(context.sample(status.as_u16(), None));
            }
            Err(replacement) => *reply = replacement,
        }
    }
}

/// The reply to a request that is rejected before it has a route.
pub(crate) fn reject(
    reason: ReplyReason,
    worker: &Worker,
    head: &RequestHead,
    record: &mut RequestRecord<'_>,
) -> Box<LocalReply> {
    worker.sampler.count_unrouted();
    if record.request_id.is_empty() {
        record.request_id = new_request_id(worker.rng().random());
    }
    if record.span.is_none() {
        trace::start(worker, &worker.routing(), head, record);
    }
    let mut reply = LocalReply::error(reason);
    record.grpc_status = complete_reply(&mut reply, worker, head, &record.request_id);
    reply
}

/// The reply to a local client that is no service, with the `reason` for that.
#[cold]
fn reject_unidentified(
    reason: &str,
    worker: &Worker,
    head: &RequestHead,
    record: &mut RequestRecord<'_>,
) -> Box<LocalReply> {
    let mut reply = LocalReply::error(ReplyReason::Outbound(OutboundError::NoIdentity));
    reply.details = format!("{}: {reason}", reply.details).into();
    reply.body = format!("{}\n", reply.details).into();
    reply.set_framing();
    record.grpc_status = complete_reply(&mut reply, worker, head, &record.request_id);
    reply
}

/// Adds the standard headers to a reply. For a gRPC call, converts it and returns its status.
fn complete_reply(
    reply: &mut LocalReply,
    worker: &Worker,
    head: &RequestHead,
    request_id: &str,
) -> Option<u16> {
    reply.add_standard_headers(request_id, worker.clock().date());
    grpc::is_call(head).then(|| reply.convert_to_grpc(head))
}

/// Step 5: adds a finished request to the metrics, the access log, the node's reports and its
/// trace. Returns when it ended.
pub(crate) fn log(
    connection: &ConnectionInfo,
    routing: &Routing,
    counters: &ListenerCounters,
    head: &RequestHead,
    record: &RequestRecord<'_>,
) -> Instant {
    let (ended, duration) = record.finish(connection, counters, head);
    report(record, connection, head, ended, duration);
    trace::finish(connection, routing, head, record, ended);
    ended
}
