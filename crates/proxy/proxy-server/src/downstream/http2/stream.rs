//! One stream of a downstream HTTP/2 or HTTP/3 connection: passes its request to the pipeline, and
//! ends the stream with a local reply or a reset if no response was relayed.

use std::future::poll_fn;

use http::{Method, Version};
use http_head::Token;
use http2_proto::{Reason, Request};
use proxy_config::compiled::Protocol;
use tokio::time::Instant;

use super::local_reply::send_local_reply;
use super::{Http2Connection, LINGER_MAX, RAPID_RESET_WINDOW, StreamOutcome};
use crate::context::Routing;
use crate::downstream::linger::{DRAIN_IDLE_TIMEOUT, LINGER};
use crate::http::forward::outcome::Outcome;
use crate::http::reply::ReplyReason;
use crate::http::request::client::Client;
use crate::http::request::context::IncomingRequest;
use crate::http::request::forwarded::ClientCertPolicy;
use crate::http::request::origin::identify_client;
use crate::http::request::record::RequestRecord;
use crate::http::{inbound, pipeline};
use crate::net::timer::{Progress, Timer, earlier};
use crate::net::turn;
use crate::protocol::grpc;
use crate::protocol::http2::head::request_head;
use crate::protocol::http2::{AnyStream, Http2BodyReader, Http2ResponseWriter};
use crate::protocol::message::{Framing, HeadError, RequestHead, ResponseHead};
use crate::stats::counters::GaugeGuard;
use crate::stats::flags::ResponseFlag;
use crate::stats::rejection::RejectReason;

/// Serves one stream.
pub(super) async fn serve(
    connection: &Http2Connection,
    request: Box<Request>,
    stream: AnyStream,
    timer: &mut Timer,
) -> StreamOutcome {
    let now = turn::now();
    if !accepts_streams(connection, now) {
        stream.reset(Reason::REFUSED_STREAM);
        return StreamOutcome::Refused;
    }
    if let Some(admitted) = connection.info.worker.pacer.queue_stream() {
        tokio::select! {
            biased;
            _ = admitted => {}
            // A reset stream must finish now, or it would count against the connection's limit.
            _ = poll_fn(|cx| stream.poll_error(cx)) => {}
        }
    }
    let mut unread = None;
    let outcome = serve_request(connection, request, stream, now, timer, &mut unread).await;
    if let Some(body) = &mut unread {
        discard(connection, body, timer).await;
    }
    outcome
}

/// Some clients keep opening streams after GOAWAY. They must not last for the whole drain, or
/// outlive a service certificate.
fn accepts_streams(connection: &Http2Connection, now: Instant) -> bool {
    let drain = connection.info.listener.drain_started();
    drain.is_none_or(|started| now <= started.max(connection.accepted) + DRAIN_IDLE_TIMEOUT)
        && (connection.service_peer.as_ref()).is_none_or(|peer| peer.accepts_requests(now))
}

/// Leaves the request's body in `unread` if the client should be allowed to finish sending it.
async fn serve_request(
    connection: &Http2Connection,
    request: Box<Request>,
    stream: AnyStream,
    started: Instant,
    timer: &mut Timer,
    unread: &mut Option<Http2BodyReader>,
) -> StreamOutcome {
    let info = &connection.info;
    // Each request uses the newest config, however old its connection is.
    let routing = info.worker.routing_of(&info.listener);
    let active = info.listener.active();
    let Protocol::Http(listener) = &active.config.protocol else {
        stream.reset(Reason::REFUSED_STREAM);
        return StreamOutcome::Refused;
    };
    let counters = active.counters(info.listener.worker);
    counters.requests.increment();
    let _active = GaugeGuard::new(&counters.requests_active);
    let mut record = RequestRecord::new(started);
    let peer = connection.service_peer.as_deref();
    peer.inspect(|peer| peer.counters.count_start());

    let end_stream = stream.ended_with_head();
    let mut body = body_reader(&request.method, stream.clone());
    let mut writer = Http2ResponseWriter::new(stream);
    let (head, framing) = read_head(connection, &routing, *request, end_stream);
    let outcome = match framing {
        // A request that was cancelled before it was accepted must not reach an upstream.
        Ok(_) if writer.is_reset() => Outcome::Disconnected,
        Ok(framing) => {
            let request = IncomingRequest {
                connection: info,
                routing: &routing,
                listener,
                client_cert: ClientCertPolicy::new(&active.config, info.certificate.is_some()),
                head: &head,
                framing,
                started,
            };
            let client = &mut Client {
                writer: &mut writer,
                timer,
                response: &mut ResponseHead::default(),
            };
            match peer {
                None => pipeline::handle(&request, client, &mut body, &mut record).await,
                Some(peer) => inbound::handle(peer, &request, client, &mut body, &mut record).await,
            }
        }
        Err(error) => {
            let reason = ReplyReason::InvalidHead(error);
            Outcome::Reply(pipeline::reject(reason, &info.worker, &head, &mut record))
        }
    };
    let (outcome, is_reset) = record_outcome(connection, outcome, &body, &writer, &mut record);
    let discarding = Discard::decide(&head, &body, &outcome, &record);
    if discarding == Discard::BeforeReply {
        discard(connection, &mut body, timer).await;
    }
    match outcome {
        Outcome::Relayed => {}
        Outcome::Reply(reply) => match peer.and_then(|_| inbound::reset_code(&reply)) {
            Some(code) => writer.reset(code),
            None => send_local_reply(&mut writer, timer, &head, reply).await,
        },
        Outcome::Disconnected => writer.reset(Reason::CANCEL),
    }
    record.bytes_sent = writer.body_bytes;
    let ended = pipeline::log(info, &routing, counters, &head, &record);
    peer.inspect(|peer| inbound::count_end(peer, &head, &record, ended));
    *unread = (discarding == Discard::AfterResponse).then_some(body);
    // A caller's node only passes on the cancellations of its many clients.
    let wasted = peer.is_none() && record.status == 0 && ended - started < RAPID_RESET_WINDOW;
    match is_reset {
        true => StreamOutcome::Reset { wasted },
        false => StreamOutcome::Completed,
    }
}

#[inline(always)]
fn read_head(
    connection: &Http2Connection,
    routing: &Routing,
    request: Request,
    end_stream: bool,
) -> (RequestHead, Result<Framing, HeadError>) {
    let max = connection.info.listener.head_size(&routing.config.defaults);
    let (mut head, framing) = request_head(request, end_stream, max);
    head.version = connection.version;
    if connection.service_peer.is_none() {
        identify_client(&mut head, &connection.info, routing);
    }
    (head, framing)
}

fn body_reader(method: &Method, stream: AnyStream) -> Http2BodyReader {
    match *method {
        Method::CONNECT => Http2BodyReader::paused(stream),
        _ => Http2BodyReader::new(stream),
    }
}

/// Whether the request failed because the client violated HTTP/2. Its stream has been reset then,
/// so no reply can be sent.
fn is_violation(outcome: &Outcome, body: &Http2BodyReader) -> bool {
    let is_suspect = match outcome {
        Outcome::Relayed => false,
        Outcome::Reply(reply) => reply.rejection == Some(RejectReason::MalformedBody),
        Outcome::Disconnected => true,
    };
    is_suspect && body.has_protocol_error()
}

/// Records how the request ended. Returns what remains to be done, and whether the client ended the
/// stream: by disconnecting, by resetting it, or by violating the protocol.
fn record_outcome(
    connection: &Http2Connection,
    mut outcome: Outcome,
    body: &Http2BodyReader,
    writer: &Http2ResponseWriter,
    record: &mut RequestRecord<'_>,
) -> (Outcome, bool) {
    let is_violated = is_violation(&outcome, body);
    if is_violated {
        connection.info.count_rejection(RejectReason::MalformedBody);
        record.grpc_status = None;
        outcome = Outcome::Disconnected;
    }
    match &outcome {
        Outcome::Relayed => {}
        Outcome::Reply(reply) => {
            if let Some(reason) = reply.rejection {
                connection.info.count_rejection(reason);
            }
            record.note_local_reply(&connection.info.worker, reply);
        }
        Outcome::Disconnected => record.fail_with_disconnect(),
    }
    let is_ended_by_client = record.flag == Some(ResponseFlag::DownstreamTermination);
    if is_ended_by_client && (is_violated || connection.state.has_protocol_error.get()) {
        record.flag = Some(ResponseFlag::DownstreamProtocolError);
        record.details = match connection.version {
            Version::HTTP_3 => "the client violated the HTTP/3 protocol".into(),
            _ => "the client violated the HTTP/2 protocol".into(),
        };
    } else if is_ended_by_client && writer.is_reset() {
        record.flag = Some(ResponseFlag::DownstreamReset);
    }
    (outcome, is_ended_by_client)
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
    fn decide(
        head: &RequestHead,
        body: &Http2BodyReader,
        outcome: &Outcome,
        record: &RequestRecord<'_>,
    ) -> Self {
        // gRPC clients expect the reset when a call ends early.
        if !body.is_arriving() || grpc::is_call(head) {
            return Self::Never;
        }
        let is_success = record.status < 300;
        match outcome {
            Outcome::Reply(_) if is_success && !head.headers.contains_key(Token::Expect) => {
                Self::BeforeReply
            }
            Outcome::Relayed if is_success => Self::Never,
            Outcome::Disconnected => Self::Never,
            Outcome::Relayed | Outcome::Reply(_) => Self::AfterResponse,
        }
    }
}

/// Drops the rest of an upload, until the client is silent for [`LINGER`] or [`LINGER_MAX`] passes.
async fn discard(connection: &Http2Connection, body: &mut Http2BodyReader, timer: &mut Timer) {
    let started = Instant::now();
    let activity = Progress::new(started);
    let deadline = || {
        let linger = activity.deadline(LINGER).min(started + LINGER_MAX);
        earlier(connection.info.listener.drain_deadline(), Some(linger))
    };
    let _ = timer.until(deadline, body.discard(&activity)).await;
}
