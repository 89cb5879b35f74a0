//! One stream of a client: a request from its head to the end of its answer.
//!
//! Owns what is counted and logged of it, and the answers of our own. How it gets answered is
//! `exchange`'s.

use std::rc::Rc;

use bytes::Bytes;
use h2::Reason as Code;
use h2::server::SendResponse;
use http::header::EXPECT;
use http::{HeaderMap, Method, Request, StatusCode};
use proxy_config::compiled::{AccessLog, Protocol};
use rand::RngExt as _;
use tokio::time::Instant;

use super::{Http2Connection, LINGER_MAX, RAPID_RESET_WINDOW, StreamOutcome};
use crate::downstream::http1::{DRAIN_IDLE_TIMEOUT, LINGER};
use crate::http::filter::header_edits::make;
use crate::http::forward::attempt::Client;
use crate::http::pipeline::{Outcome, Scene, exchange, flag_of};
use crate::http::reply::reason::{ReplyReason, answer_fields};
use crate::http::request::forwarded::{Vouched, new_request_id};
use crate::http::request::record::{Record, log};
use crate::http::request::upload::{Standing, Upload};
use crate::net::timer::{Progress, Timer, earlier};
use crate::protocol::grpc;
use crate::protocol::http1::{Framing, RequestHead, ResponseHead};
use crate::protocol::http2::Body;
use crate::protocol::http2::head::request_head;
use crate::protocol::io::{BodySink as _, Http2BodyReader, Http2ResponseWriter};
use crate::stats::counters::GaugeGuard;
use crate::stats::flags::ResponseFlag;
use crate::stats::rejection::RejectReason;

/// Answers one request.
pub(super) async fn serve(
    peer: Rc<Http2Connection>,
    request: Request<Body>,
    respond: SendResponse<Bytes>,
) -> StreamOutcome {
    let started = Instant::now();
    let mut to = Http2ResponseWriter::new(respond);
    // Some clients begin streams although they were told to leave; that is not to go on for as long as a drain.
    let drain = peer.slot.drain_started();
    if drain.is_some_and(|began| began.max(peer.accepted) + DRAIN_IDLE_TIMEOUT < started) {
        to.reset(Code::REFUSED_STREAM);
        return StreamOutcome::Refused;
    }
    let mut timer = peer.take_timer(started);
    let mut unread = None;
    let fate = answer(&peer, request, to, &mut timer, &mut unread).await;
    if let Some(body) = &mut unread {
        discard(&peer, body, &mut timer).await;
    }
    peer.put_timer(timer);
    fate
}

/// When the rest of an upload that no upstream takes is read and dropped.
///
/// Otherwise the stream is reset with NO_ERROR after the response, as RFC 9113, 8.1 allows. But
/// clients that are still sending, such as curl 7.88, then report an error instead of the response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Discard {
    /// curl keeps sending after a 2xx but stops reading, so it would never see the window open.
    BeforeReply,
    /// Most clients end their upload when they see the status.
    AfterResponse,
    Never,
}

impl Discard {
    fn of(
        head: &RequestHead,
        body: &Http2BodyReader,
        outcome: Outcome,
        record: &Record<'_>,
    ) -> Self {
        // gRPC clients expect the reset when a call ends early.
        if !body.is_arriving() || grpc::is_call(head) {
            return Self::Never;
        }
        let is_success = record.own.as_ref().is_some_and(|own| own.status() < 300);
        match outcome {
            Outcome::Own if is_success && !head.headers.contains_key(EXPECT) => Self::BeforeReply,
            Outcome::Answered if record.status < 300 => Self::Never,
            Outcome::Gone => Self::Never,
            Outcome::Answered | Outcome::Answer(_) | Outcome::Own => Self::AfterResponse,
        }
    }
}

/// Drops the rest of an upload, until the client is silent for [`LINGER`] or [`LINGER_MAX`] passes.
async fn discard(peer: &Http2Connection, body: &mut Http2BodyReader, timer: &mut Timer) {
    let began = Instant::now();
    let heard = Progress::new(began);
    let limit = || {
        let own = heard.deadline(LINGER).min(began + LINGER_MAX);
        earlier(peer.slot.drain_deadline(), Some(own))
    };
    let _ = timer.until(limit, body.discard(&heard)).await;
}

/// Leaves the request's body in `unread` if the client should be allowed to finish sending it.
async fn answer(
    peer: &Http2Connection,
    request: Request<Body>,
    mut to: Http2ResponseWriter,
    timer: &mut Timer,
    unread: &mut Option<Http2BodyReader>,
) -> StreamOutcome {
    let started = Instant::now();
    // The newest config decides, whatever it was when the connection was made.
    let routing = peer.worker.routing_of(&peer.slot);
    let defaults = &routing.config.defaults;
    let serving = peer.slot.active();
    let Protocol::Http(http) = &serving.config.protocol else {
        to.reset(Code::REFUSED_STREAM);
        return StreamOutcome::Refused;
    };
    let counters = serving.counters(peer.slot.worker);
    counters.requests.increment();
    let _active = GaugeGuard::new(&counters.requests_active);
    let mut record = Record::new(started);

    let (parts, body) = request.into_parts();
    let (whole, body) = arriving(&parts.method, body);
    let (head, checked) = request_head(parts, whole, defaults.max_head_bytes);
    let framing = *checked.as_ref().unwrap_or(&Framing::Empty);
    let standing = Standing::new(framing, started).in_session(peer.session.share());
    let mut upload = Upload::new(body, &standing);
    let (outcome, is_reset) = match checked {
        // A request that was cancelled before it was accepted must cost no upstream anything.
        Ok(_) if to.is_reset() => (Outcome::Gone, upload.body.has_protocol_error()),
        Err(error) => (Outcome::Answer(ReplyReason::Head(error)), false),
        Ok(_) => {
            let scene = Scene {
                worker: &peer.worker,
                slot: &peer.slot,
                routing: &routing,
                head: &head,
                peer: &peer.text,
                ends: peer.ends,
                is_tls: peer.is_tls,
                vouched: Vouched::new(&serving.config, peer.identity.as_deref()),
                framing,
                standing: &standing,
            };
            let answer = &mut ResponseHead::default();
            let to = &mut to;
            let mut client = Client { to, timer, answer };
            let outcome = exchange(&scene, http, &mut client, &mut upload, &mut record).await;
            let ended = matches!(
                outcome,
                Outcome::Gone | Outcome::Answer(ReplyReason::Body(_))
            );
            (outcome, ended && upload.body.has_protocol_error())
        }
    };
    record.received = standing.received.get();
    if let Some(refusal) = refusal_of(outcome, is_reset) {
        counters.rejected[refusal.index()].increment();
    }
    let (outcome, by_client) = blame(&mut record, (outcome, &mut to), is_reset, peer);
    let discarding = Discard::of(&head, &upload.body, outcome, &record);
    if discarding == Discard::BeforeReply {
        discard(peer, &mut upload.body, timer).await;
    }
    conclude(peer, &head, outcome, &mut to, timer, &mut record).await;
    record.sent = to.body_bytes;
    let ended = record.ended.filter(|_| outcome == Outcome::Answered);
    let ended = ended.unwrap_or_else(Instant::now);
    record.count(counters, ended);
    if defaults.access_log == AccessLog::Json {
        let told = (&head, &record, ended);
        log(&peer.worker, &peer.slot, peer.ends.client, told);
    }
    *unread = (discarding == Discard::AfterResponse).then_some(upload.body);
    let wasted = record.status == 0 && ended - started < RAPID_RESET_WINDOW;
    match by_client {
        true => StreamOutcome::Reset { wasted },
        false => StreamOutcome::Completed,
    }
}

/// Sends the local reply or the reset that an outcome calls for.
async fn conclude(
    peer: &Http2Connection,
    head: &RequestHead,
    outcome: Outcome,
    to: &mut Http2ResponseWriter,
    timer: &mut Timer,
    record: &mut Record<'_>,
) {
    match outcome {
        Outcome::Answered => {}
        Outcome::Gone => to.reset(Code::CANCEL),
        Outcome::Answer(reason) => answer_refused(peer, head, reason, (to, timer), record).await,
        Outcome::Own => answer_own(peer, head, (to, timer), record).await,
    }
}

fn refusal_of(outcome: Outcome, is_reset: bool) -> Option<RejectReason> {
    match outcome {
        _ if is_reset => Some(RejectReason::MalformedBody),
        Outcome::Answer(reason) => reason.refusal(),
        Outcome::Answered | Outcome::Own | Outcome::Gone => None,
    }
}

/// Notes why a request ended as it did. Returns what there is to do about it, and whether the client ended it: it
/// went away, or was sent away as it had broken the rules.
fn blame(
    record: &mut Record<'_>,
    (outcome, to): (Outcome, &mut Http2ResponseWriter),
    is_reset: bool,
    peer: &Http2Connection,
) -> (Outcome, bool) {
    if is_reset {
        // Unless `h2` has done so.
        to.reset(Code::PROTOCOL_ERROR);
    }
    // There is nobody left to answer on a stream that was reset.
    let outcome = if is_reset { Outcome::Gone } else { outcome };
    if let Some((flag, details)) = flag_of(outcome) {
        record.blame(flag, details);
    }
    let by_client = record.flag == Some(ResponseFlag::DownstreamTermination);
    if by_client && (is_reset || peer.state.has_protocol_error.get()) {
        record.flag = Some(ResponseFlag::DownstreamProtocolError);
        record.details = "the client broke the rules of HTTP/2";
    } else if by_client && to.is_reset() {
        record.flag = Some(ResponseFlag::DownstreamReset);
    }
    (outcome, by_client)
}

/// Whether a request has no body, and what arrives of it. That of CONNECT is none, and waits.
fn arriving(method: &Method, body: Body) -> (bool, Http2BodyReader) {
    let whole = body.is_end_stream();
    match *method {
        Method::CONNECT => (whole, Http2BodyReader::paused(body)),
        _ => (whole, Http2BodyReader::new(body)),
    }
}

/// Sends an answer of our own to what cannot be answered otherwise.
async fn answer_refused(
    peer: &Http2Connection,
    head: &RequestHead,
    reason: ReplyReason,
    client: (&mut Http2ResponseWriter, &mut Timer),
    record: &mut Record<'_>,
) {
    if record.request_id.is_empty() {
        // What is refused this early has none of its own.
        record.request_id = new_request_id(peer.worker.rng().random());
    }
    let mut headers = HeaderMap::new();
    if grpc::is_call(head) {
        let about = &record.request_id;
        let code = {
            let mut clock = peer.worker.clock();
            grpc::answer_fields(&mut headers, reason, head, (about, clock.date()))
        };
        record.status = StatusCode::OK.as_u16();
        record.grpc_status = Some(code);
        make(&record.changes, &mut headers);
        return send(client, head, (StatusCode::OK, headers), Bytes::new()).await;
    }
    record.status = reason.status().as_u16();
    let body = {
        let mut clock = peer.worker.clock();
        answer_fields(&mut headers, reason, &record.request_id, clock.date())
    };
    make(&record.changes, &mut headers);
    send(client, head, (reason.status(), headers), body.into()).await;
}

/// Sends what the route answers by itself.
async fn answer_own(
    peer: &Http2Connection,
    head: &RequestHead,
    client: (&mut Http2ResponseWriter, &mut Timer),
    record: &mut Record<'_>,
) {
    let Some(own) = &record.own else { return };
    let mut headers = HeaderMap::new();
    own.fields(&mut headers, &record.request_id, peer.worker.clock().date());
    let mut status = StatusCode::from_u16(own.status()).unwrap_or_default();
    let mut body = Bytes::copy_from_slice(own.body());
    if grpc::is_call(head) {
        record.grpc_status = grpc::status(&headers).or_else(|| {
            // It was written for others.
            let code = grpc::translate(&mut headers, status, &body);
            (status, body) = (StatusCode::OK, Bytes::new());
            Some(code)
        });
    }
    record.status = status.as_u16();
    make(&record.changes, &mut headers);
    send(client, head, (status, headers), body).await;
}

async fn send(
    (to, timer): (&mut Http2ResponseWriter, &mut Timer),
    head: &RequestHead,
    (status, headers): (StatusCode, HeaderMap),
    body: Bytes,
) {
    let whole = body.is_empty() || head.method == Method::HEAD;
    let mut sink = to.send_head(status, headers, whole);
    if !whole {
        let limit = Instant::now() + LINGER;
        let _ = timer.until(|| Some(limit), sink.send(&body, true)).await;
    }
}
