//! A downstream HTTP/1 connection: reads requests one after another, and passes each to the
//! pipeline.
//!
//! Handles keep-alive, the timeouts for request heads, and parking. A connection is never kept open
//! if its next request could be misread. One that starts with the HTTP/2 preface moves to `http2`.

mod close;
mod forward_proxy;
mod local_reply;
mod pass_through;

use std::future::{Future, poll_fn};
use std::mem::take;
use std::net::SocketAddr;
use std::ops::ControlFlow;
use std::pin::pin;
use std::rc::Rc;
use std::task::Poll;
use std::time::Duration;

use futures_util::FutureExt as _;
use http::{HeaderValue, Version};
use http_head::Token;
use proxy_config::compiled::{Defaults, Protocol};
use tokio::time::Instant;

use super::linger::DRAIN_IDLE_TIMEOUT;
use crate::cluster::ClientSession;
use crate::context::{ConnectionPermit, Routing, Worker, WorkerListener};
use crate::http::forward::outcome::Outcome;
use crate::http::pipeline;
use crate::http::reply::ReplyReason;
use crate::http::request::client::Client;
use crate::http::request::connection::ConnectionInfo;
use crate::http::request::context::IncomingRequest;
use crate::http::request::forwarded::ClientCertPolicy;
use crate::http::request::local_client::{DialledService, LocalClient};
use crate::http::request::origin::identify_client;
use crate::http::request::record::RequestRecord;
use crate::net::io::{ReadSize, Reader, Stream, Writer, reunite};
use crate::net::timer::{Elapsed, Timer, earlier};
use crate::net::turn;
use crate::protocol::http1::io::Http1BodyReader;
use crate::protocol::http1::{
    HeadLimits, LineEnds, parse_request_within, receive_head, request_framing,
};
use crate::protocol::http2::preface::Sniffed;
use crate::protocol::lookalikes::{is_proxy_controlled, remove_lookalikes};
use crate::protocol::message::{HeadError, Origin, RequestHead, ResponseHead};
use crate::stats::counters::GaugeGuard;

pub(super) use local_reply::write_local_reply;

/// A connection that is idle for this long is parked, which frees its buffers and its future. On a
/// worker with many connections it is parked at once.
const PARK_AFTER: Duration = Duration::from_secs(1);

/// A connection that is not parked.
struct Http1Connection {
    info: ConnectionInfo,
    reader: Reader,
    writer: Writer,
    timer: Timer,
    /// The heads are reused for each request.
    head: RequestHead,
    response: ResponseHead,
    /// The service that the client has reached with `CONNECT`, which ends HTTP on this connection.
    connected_to: Option<Box<DialledService>>,
}

/// A connection to the proxy port after a successful `CONNECT` to a service.
pub(super) struct Connected {
    pub(super) stream: Stream,
    pub(super) service: DialledService,
}

/// What a connection does next.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Next {
    /// Read another request.
    Request,
    /// Continue as an HTTP/2 connection.
    Http2,
    /// Park. The connection has been idle since this time.
    Park(Instant),
    /// Close. Everything that the client sent has been read.
    Close,
    /// Close, but linger, because the client may still be sending.
    Linger,
    /// Close with a TCP reset, so that the client notices that its response is incomplete.
    Reset,
}

/// The result of waiting for a request head.
enum HeadEvent {
    /// A head was parsed at this time.
    Parsed(Instant),
    /// The HTTP/2 preface is in the buffer.
    Preface,
    /// The end of the previous response is still to be written.
    Behind,
    /// Nothing has arrived, and the connection can be parked.
    Idle,
    Rejected(ReplyReason),
    /// The connection is to be closed without a response.
    Closed,
}

/// All that a connection keeps while it is parked.
struct IdleConnection {
    stream: Stream,
    session: ClientSession,
    local: Option<Rc<LocalClient>>,
    since: Instant,
    has_served: bool,
    /// It is to be closed: it timed out, or another client needs its permit.
    is_evicted: bool,
}

/// Serves a connection to an edge listener until it closes.
pub(crate) fn serve(
    worker: ConnectionPermit,
    listener: Rc<WorkerListener>,
    stream: Stream,
    peer: SocketAddr,
) -> impl Future<Output = ()> {
    serve_client(worker, listener, stream, peer, None).map(drop)
}

/// Serves a connection until it closes or is connected to a service. Most connections are idle most
/// of the time, so the memory for serving requests is allocated only while there are any.
pub(super) fn serve_client(
    worker: ConnectionPermit,
    listener: Rc<WorkerListener>,
    stream: Stream,
    peer: SocketAddr,
    local: Option<Rc<LocalClient>>,
) -> impl Future<Output = Option<Connected>> {
    let accepted = Instant::now();
    let mut idle = IdleConnection {
        stream,
        session: ClientSession::default(),
        local,
        since: accepted,
        has_served: false,
        is_evicted: false,
    };
    // An `async fn` would store its arguments twice.
    async move {
        let active = listener.active();
        let counters = active.counters(listener.worker);
        counters.connections.increment();
        let _active = GaugeGuard::new(&counters.connections_active);
        loop {
            let serving = serve_until_idle(&worker, &listener, peer, idle, accepted);
            match Box::pin(serving).await {
                ControlFlow::Continue(parked) => idle = parked,
                ControlFlow::Break(connected) => return connected,
            }
            let _parked = GaugeGuard::new(&counters.connections_parked);
            idle.is_evicted = park(&worker, &listener, &idle).await;
        }
    }
}

/// Waits until data arrives, a drain starts, or the connection is evicted. Returns whether it was.
fn park<'a>(
    worker: &'a Worker,
    listener: &'a WorkerListener,
    idle: &'a IdleConnection,
) -> impl Future<Output = bool> + 'a {
    let parked = worker.park(listener, idle.since);
    poll_fn(move |cx| {
        if idle.stream.poll_readable(cx).is_ready() || listener.is_draining() {
            return Poll::Ready(false);
        }
        parked.poll_evicted(cx).map(|()| true)
    })
}

/// Serves requests until the connection can be parked, or has nothing more to serve.
async fn serve_until_idle(
    worker: &Rc<Worker>,
    listener: &Rc<WorkerListener>,
    peer: SocketAddr,
    idle: IdleConnection,
    accepted: Instant,
) -> ControlFlow<Option<Connected>, IdleConnection> {
    let (stream, session) = (idle.stream, idle.session);
    let mut info = ConnectionInfo::new(worker.clone(), listener.clone(), &stream, peer, session);
    info.set_local(idle.local);
    let (reader, writer) = stream.split();
    reader.mark_as_client();
    let mut connection = Http1Connection {
        info,
        reader,
        writer,
        timer: Timer::new(Instant::now()),
        head: RequestHead::default(),
        response: ResponseHead::default(),
        connected_to: None,
    };
    let next = if idle.is_evicted {
        Next::Close
    } else {
        let serving = pin!(connection.serve_requests(idle.since, idle.has_served));
        listener.wake_on_drain(serving).await
    };
    if let Next::Park(since) = next {
        return ControlFlow::Continue(IdleConnection {
            stream: reunite(connection.reader, connection.writer),
            session: connection.info.session,
            local: connection.info.local,
            since,
            has_served: true,
            is_evicted: false,
        });
    }
    if let Some(service) = connection.connected_to.take() {
        let (stream, service) = (reunite(connection.reader, connection.writer), *service);
        return ControlFlow::Break(Some(Connected { stream, service }));
    }
    let closing = pin!(connection.finish(next, accepted));
    listener.wake_on_drain(closing).await;
    ControlFlow::Break(None)
}

impl Http1Connection {
    async fn serve_requests(&mut self, mut idle_since: Instant, mut has_served: bool) -> Next {
        loop {
            let routing = self.info.worker.routing();
            let defaults = &routing.config.defaults;
            let event = self.read_head(defaults, idle_since, has_served).await;
            if !self.writer.is_settled() && !self.settle().await {
                return Next::Reset;
            }
            let started = match event {
                HeadEvent::Behind => {
                    idle_since = Instant::now();
                    continue;
                }
                HeadEvent::Parsed(started) => started,
                HeadEvent::Preface => return Next::Http2,
                HeadEvent::Idle => return Next::Park(idle_since),
                HeadEvent::Closed => return Next::Close,
                HeadEvent::Rejected(reason) => {
                    self.reject_head(reason).await;
                    return Next::Linger;
                }
            };
            self.info.worker.pacer.admit().await;
            // Each request uses the newest config, however old its connection is.
            let routing = self.info.worker.routing_of(&self.info.listener);
            let (next, ended) = match self.proxy_destination(&routing.config.services) {
                None => self.serve_request(&routing, started).await,
                Some(to) => Box::pin(self.serve_proxy_request(to, &routing, started)).await,
            };
            if next != Next::Request {
                return if next == Next::Reset || self.settle().await {
                    next
                } else {
                    Next::Reset
                };
            }
            idle_since = ended;
            has_served = true;
        }
    }

    /// Waits for the next request head, and parses it.
    async fn read_head(
        &mut self,
        defaults: &Defaults,
        since: Instant,
        has_served: bool,
    ) -> HeadEvent {
        let max = self.info.listener.head_size(defaults);
        let limits = HeadLimits {
            bytes_max: max.bytes,
            line_ends: LineEnds::Strict,
        };
        let mut scanned = 0;
        let mut first_byte = None;
        let park_at = turn::now() + PARK_AFTER;
        let timeouts = self.info.listener.timeouts(defaults);
        let idle_until = match has_served {
            true => since + timeouts.idle,
            false => since + timeouts.head,
        };
        loop {
            let sniffed = match has_served {
                true => Sniffed::Http1,
                false => Sniffed::from_prefix(&self.reader.buffer),
            };
            let parse = |bytes: &[u8], _| parse_request_within(bytes, max.fields, &mut self.head);
            let found = match sniffed {
                Sniffed::Http1 => {
                    receive_head(&mut self.reader.buffer, &mut scanned, limits, parse)
                }
                Sniffed::Incomplete => Ok(false),
                Sniffed::Http2 => return HeadEvent::Preface,
            };
            match found {
                Ok(true) => return self.accept_head(),
                Ok(false) if first_byte.is_none() && !self.reader.buffer.is_empty() => {
                    first_byte = Some(Instant::now());
                }
                Ok(false) => {}
                Err(error) => return self.refuse_head(error, max.bytes),
            }
            let listener = &self.info.listener;
            let deadline = || match first_byte {
                Some(first) => Some(first + timeouts.head),
                None => {
                    let drain = listener.drain_started();
                    let drain = drain.map(|started| started.max(since) + DRAIN_IDLE_TIMEOUT);
                    earlier(Some(idle_until), drain)
                }
            };
            // Parking does not pay off if the idle timeout is about to expire.
            let may_park = has_served && first_byte.is_none() && !listener.is_draining();
            let park_at = (may_park && park_at < idle_until).then_some(park_at);
            let fill = poll_fn(|cx| match self.writer.is_behind() {
                true => Poll::Ready(None),
                false => self.reader.poll_fill(cx, ReadSize::Small).map(Some),
            });
            let due = || earlier(deadline(), park_at);
            let filled = match park_at.is_some() && self.info.worker.is_crowded() {
                true => fill.now_or_never().ok_or(Elapsed),
                false => self.timer.until(due, fill).await,
            };
            match filled {
                Ok(None) => return HeadEvent::Behind,
                Ok(Some(Ok(0) | Err(_))) => return HeadEvent::Closed,
                Ok(Some(Ok(_))) => {}
                Err(_) if park_at.is_some_and(|at| deadline().is_none_or(|end| at < end)) => {
                    return HeadEvent::Idle;
                }
                Err(_) if first_byte.is_none() => return HeadEvent::Closed,
                Err(_) => return HeadEvent::Rejected(ReplyReason::RequestTimeout),
            }
        }
    }

    #[cold]
    fn refuse_head(&mut self, error: HeadError, bytes_max: usize) -> HeadEvent {
        self.head.headers.clear();
        let error = error.refine_for_request(&self.reader.buffer, bytes_max);
        HeadEvent::Rejected(ReplyReason::InvalidHead(error))
    }

    fn accept_head(&mut self) -> HeadEvent {
        remove_lookalikes(&mut self.head.headers, is_proxy_controlled);
        if self.head.version == Version::HTTP_10 && !self.head.headers.contains_key(Token::Host) {
            self.add_default_host();
        }
        HeadEvent::Parsed(turn::now())
    }

    /// HTTP/1.0 clients may omit `Host`, and load balancers' health checks do. The local address
    /// stands in for it.
    #[cold]
    fn add_default_host(&mut self) {
        let address = self.reader.local_address(self.info.addresses.local);
        let host = HeaderValue::from_str(&address.to_string());
        let host = host.expect("an address is visible ASCII");
        self.head.headers.insert(Token::Host, host);
    }

    /// Serves the request in `self.head`. Returns what to do next, and when the request ended.
    async fn serve_request(&mut self, routing: &Routing, started: Instant) -> (Next, Instant) {
        let active = self.info.listener.active();
        let Protocol::Http(listener) = &active.config.protocol else {
            // The listener has changed its protocol, so its clients must reconnect.
            return (Next::Close, started);
        };
        if routing.sends_proxy_protocol() || self.info.worker.log.needs_local_address() {
            self.info.addresses.local = self.reader.local_address(self.info.addresses.local);
        }
        let counters = active.counters(self.info.listener.worker);
        counters.requests.increment();
        let _active = GaugeGuard::new(&counters.requests_active);
        let mut record = RequestRecord::new(started);

        identify_client(&mut self.head, &self.info, routing);
        let (outcome, is_body_read) = match request_framing(&self.head) {
            Ok(framing) => {
                let has_certificate = self.info.certificate.is_some();
                let request = IncomingRequest {
                    connection: &self.info,
                    routing,
                    listener,
                    client_cert: ClientCertPolicy::new(&active.config, has_certificate),
                    head: &self.head,
                    framing,
                    started,
                };
                let mut client = Client {
                    writer: &mut self.writer,
                    timer: &mut self.timer,
                    response: &mut self.response,
                };
                let mut body = Http1BodyReader::new(&mut self.reader, framing);
                if self.info.local.is_some() {
                    body.allow_half_close();
                }
                let outcome = pipeline::handle(&request, &mut client, &mut body, &mut record).await;
                (outcome, body.discard_rest())
            }
            Err(error) => {
                let reason = ReplyReason::InvalidHead(error);
                let reply = pipeline::reject(reason, &self.info.worker, &self.head, &mut record);
                (Outcome::Reply(reply), false)
            }
        };
        let next = match outcome {
            Outcome::Relayed => {
                // During a drain, the client may have pipelined requests before it could know.
                let may_be_sending = !is_body_read || self.info.listener.is_draining();
                close::after_response(&record, may_be_sending)
            }
            Outcome::Reply(reply) => {
                self.send_local_reply(reply, is_body_read, &mut record)
                    .await
            }
            Outcome::Disconnected => {
                record.fail_with_disconnect();
                Next::Close
            }
        };
        record.bytes_sent = take(&mut self.writer.body_bytes);
        let ended = pipeline::log(&self.info, routing, counters, &self.head, &record);
        self.clear_heads();
        (next, ended)
    }

    /// A rejected head is logged with these, so nothing of the previous request may remain.
    fn clear_heads(&mut self) {
        self.head.headers.clear();
        self.head.target.clear();
        self.head.origin = Origin::default();
        self.response.raw = None;
        self.response.headers.clear();
    }
}
