//! One client's connection: its requests, one after the other, and its end.
//!
//! Owns keep-alive, the limits on waiting for a request, and lingering at the end, so that the last
//! answer arrives. Never lets a connection go on whose next request could be misread.

mod close;
mod local_reply;

use std::future::{Future, poll_fn};
use std::mem::take;
use std::net::SocketAddr;
use std::pin::pin;
use std::rc::Rc;
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt as _;
use http::{HeaderValue, Version, header};
use proxy_config::compiled::{AccessLog, Defaults, Protocol};
use tls::Session;
use tokio::time::Instant;

use super::http2::Sniffed;
use crate::cluster::ClientSession;
use crate::context::{ConnectionPermit, Routing, Worker, WorkerListener};
use crate::http::forward::attempt::Client;
use crate::http::pipeline::{Outcome, Scene, exchange, flag_of};
use crate::http::reply::reason::ReplyReason;
use crate::http::request::forwarded::Vouched;
use crate::http::request::record::{Record, log};
use crate::http::request::upload::{Standing, Upload};
use crate::net::io::{ReadSize, Reader, Stream, Writer, reunite};
use crate::net::proxy_protocol::AddressPair;
use crate::net::timer::{Elapsed, Timer, earlier};
use crate::protocol::http1::{
    Framing, HeadLimits, LineEnds, RequestHead, ResponseHead, is_proxy_controlled, parse_request,
    remove_lookalikes, request_framing, take_head,
};
use crate::protocol::io::Http1BodyReader;
use crate::stats::counters::GaugeGuard;

/// While a listener drains, a connection that is idle for so long is closed; one with requests ends
/// with its next answer.
pub(crate) const DRAIN_IDLE_TIMEOUT: Duration = Duration::from_secs(1);
/// After the last answer the client gets so long to stop sending and read it.
pub(crate) const LINGER: Duration = Duration::from_secs(2);
/// A connection without a request for so long gives back the room that a request takes; at once where
/// many have it.
const PARK_AFTER: Duration = Duration::from_secs(1);

/// A client's connection.
struct Downstream {
    worker: Rc<Worker>,
    slot: Rc<WorkerListener>,
    reader: Reader,
    writer: Writer,
    is_tls: bool,
    timer: Timer,
    peer: SocketAddr,
    peer_text: String,
    /// Who the client is by its certificate, if it showed one.
    identity: Option<String>,
    session: ClientSession,
    /// Room for heads, used again for each request.
    head: RequestHead,
    answer: ResponseHead,
}

/// What comes after a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Next {
    Request,
    /// Streams: the client speaks HTTP/2.
    Streams,
    /// Nothing, for a while; the last one ended then.
    Rest(Instant),
    /// The connection ends; everything that the client sent was read.
    Close,
    /// The connection ends, and the client may still be sending.
    Linger,
    /// The connection ends so that the client notices that its answer is not whole.
    Reset,
}

/// What arrived.
enum Arrival {
    Head(Instant),
    /// The preface of HTTP/2, which is still to be read.
    Preface,
    /// Nothing, for a while.
    Nothing,
    Refused(ReplyReason),
    /// The connection ends without a word.
    End,
}

/// A connection, and since when it waits for what comes next.
struct Waiting {
    stream: Stream,
    session: ClientSession,
    since: Instant,
    /// Whether there was a request before.
    served: bool,
    /// Whether it ends, for another client needs its place.
    leaves: bool,
}

/// Serves a connection to its end. Only while there are requests does it take the room that they
/// need: most connections are idle most of the time.
pub(crate) fn serve(
    worker: ConnectionPermit,
    slot: Rc<WorkerListener>,
    stream: Stream,
    peer: SocketAddr,
) -> impl Future<Output = ()> {
    let accepted = Instant::now();
    let mut waiting = Waiting {
        stream,
        session: ClientSession::default(),
        since: accepted,
        served: false,
        leaves: false,
    };
    // What an `async fn` is given has its place twice: as that, and as a variable.
    async move {
        let serving = slot.active();
        let counters = serving.counters(slot.worker);
        counters.connections.increment();
        let _active = GaugeGuard::new(&counters.connections_active);
        loop {
            let from = (worker.clone(), slot.clone(), peer);
            match Box::pin(attend(from, waiting, accepted)).await {
                Some(idle) => waiting = idle,
                None => return,
            }
            let _resting = GaugeGuard::new(&counters.connections_parked);
            waiting.leaves = rest(&worker, &slot, &waiting).await;
        }
    }
}

/// Waits until something comes, a drain begins, or the connection is to go: true.
fn rest<'a>(
    worker: &'a Worker,
    slot: &'a WorkerListener,
    idle: &'a Waiting,
) -> impl Future<Output = bool> + 'a {
    let rest = worker.park(slot, idle.since);
    poll_fn(move |cx| {
        if idle.stream.poll_readable(cx).is_ready() || slot.is_draining() {
            return Poll::Ready(false);
        }
        rest.poll_evicted(cx).map(|()| true)
    })
}

/// Serves a connection until it ends, or waits for long: then what is left of it.
async fn attend(
    (worker, slot, peer): (Rc<Worker>, Rc<WorkerListener>, SocketAddr),
    Waiting {
        stream,
        session,
        since,
        served,
        leaves,
    }: Waiting,
    accepted: Instant,
) -> Option<Waiting> {
    let is_tls = stream.is_tls();
    let identity = stream.session().and_then(Session::peer_identity);
    let (reader, writer) = stream.split();
    let mut downstream = Downstream {
        worker,
        slot: slot.clone(),
        reader,
        writer,
        is_tls,
        timer: Timer::new(Instant::now()),
        peer,
        peer_text: peer.ip().to_canonical().to_string(),
        identity,
        session,
        head: RequestHead::default(),
        answer: ResponseHead::default(),
    };
    let last = match leaves {
        true => Next::Close,
        false => {
            slot.wake_on_drain(pin!(downstream.serve(since, served)))
                .await
        }
    };
    match last {
        Next::Rest(since) => Some(Waiting {
            stream: reunite(downstream.reader, downstream.writer),
            session: downstream.session,
            since,
            served: true,
            leaves: false,
        }),
        last => {
            slot.wake_on_drain(pin!(downstream.end(last, accepted)))
                .await;
            None
        }
    }
}

impl Downstream {
    async fn serve(&mut self, mut idle_since: Instant, mut served: bool) -> Next {
        loop {
            let routing = self.worker.routing();
            let started = match self
                .arrival(&routing.config.defaults, idle_since, served)
                .await
            {
                Arrival::Head(started) => started,
                Arrival::Preface => return Next::Streams,
                Arrival::Nothing => return Next::Rest(idle_since),
                Arrival::End => return Next::Close,
                Arrival::Refused(reason) => {
                    self.refuse(reason).await;
                    return Next::Linger;
                }
            };
            self.worker.pacer.admit().await;
            // The newest config decides, whatever it was when the connection was made.
            let routing = self.worker.routing_of(&self.slot);
            let (next, ended) = self.request(&routing, started).await;
            if next != Next::Request {
                return next;
            }
            idle_since = ended;
            served = true;
        }
    }

    /// Waits for the next request head, and parses it.
    async fn arrival(&mut self, defaults: &Defaults, since: Instant, served: bool) -> Arrival {
        let limits = HeadLimits {
            bytes_max: defaults.max_head_bytes,
            line_ends: LineEnds::Strict,
        };
        let mut scanned = 0;
        let mut first_byte = None;
        let rests_from = Instant::now() + PARK_AFTER;
        let times = self.slot.timeouts(defaults);
        loop {
            let speaks = if served {
                Sniffed::Http1
            } else {
                Sniffed::from_prefix(&self.reader.buffer)
            };
            let taken = match speaks {
                Sniffed::Http1 => take_head(&mut self.reader.buffer, &mut scanned, limits),
                Sniffed::Incomplete => Ok(None),
                Sniffed::Http2 => return Arrival::Preface,
            };
            match taken {
                Ok(Some(bytes)) => return self.parsed(bytes),
                Ok(None) if first_byte.is_none() && !self.reader.buffer.is_empty() => {
                    first_byte = Some(Instant::now());
                }
                Ok(None) => {}
                Err(error) => {
                    let error = error.refine_for_request(&self.reader.buffer, limits);
                    return Arrival::Refused(ReplyReason::Head(error));
                }
            }
            let slot = &self.slot;
            let idle = if served { times.idle } else { times.head };
            let limit = || match first_byte {
                Some(first) => Some(first + times.head),
                None => {
                    let drained = slot
                        .drain_started()
                        .map(|began| began.max(since) + DRAIN_IDLE_TIMEOUT);
                    earlier(Some(since + idle), drained)
                }
            };
            // Where little is left to wait for, it is waited for here.
            let may_rest = served && first_byte.is_none() && !slot.is_draining();
            let rest = (may_rest && rests_from < since + idle).then_some(rests_from);
            let fill = self.reader.fill(ReadSize::Small);
            let filled = match rest.is_some() && self.worker.is_crowded() {
                true => fill.now_or_never().ok_or(Elapsed),
                false => self.timer.until(|| earlier(limit(), rest), fill).await,
            };
            match filled {
                Ok(Ok(0) | Err(_)) => return Arrival::End,
                Ok(Ok(_)) => {}
                Err(_) if rest.is_some_and(|rest| limit().is_none_or(|limit| rest < limit)) => {
                    return Arrival::Nothing;
                }
                Err(_) if first_byte.is_none() => return Arrival::End,
                Err(_) => return Arrival::Refused(ReplyReason::RequestTimeout),
            }
        }
    }

    fn parsed(&mut self, bytes: Bytes) -> Arrival {
        match parse_request(&bytes, &mut self.head) {
            Ok(()) => {
                self.head.raw = bytes;
                remove_lookalikes(&mut self.head.headers, is_proxy_controlled);
                let is_old = self.head.version == Version::HTTP_10;
                if is_old && !self.head.headers.contains_key(header::HOST) {
                    self.name_host();
                }
                Arrival::Head(Instant::now())
            }
            Err(error) => {
                self.head.headers.clear();
                Arrival::Refused(ReplyReason::Head(error))
            }
        }
    }

    /// A client of HTTP/1.0 need not say whom it asks, and probes of load balancers do not: it is who has
    /// this address.
    #[cold]
    fn name_host(&mut self) {
        let address = self.reader.local_address(self.slot.active().address);
        let host = HeaderValue::from_str(&address.to_string());
        let host = host.expect("an address is visible ASCII");
        self.head.headers.insert(header::HOST, host);
    }

    /// The ends of the connection; the one here is only asked for where somebody is told.
    fn ends(&self, is_told: bool, bound: SocketAddr) -> AddressPair {
        let local = match is_told {
            true => self.reader.local_address(bound),
            false => bound,
        };
        AddressPair {
            client: self.peer,
            local,
        }
    }

    /// Handles the request whose head was parsed; what comes next, and when it ended.
    async fn request(&mut self, routing: &Routing, started: Instant) -> (Next, Instant) {
        let slot = self.slot.clone();
        let serving = slot.active();
        let Protocol::Http(http) = &serving.config.protocol else {
            // The listener became another one; its old clients come again.
            return (Next::Close, started);
        };
        let ends = self.ends(routing.sends_proxy_protocol(), serving.address);
        let counters = serving.counters(slot.worker);
        counters.requests.increment();
        let _active = GaugeGuard::new(&counters.requests_active);
        let mut record = Record::new(started);

        let checked = request_framing(&self.head);
        let framing = *checked.as_ref().unwrap_or(&Framing::Empty);
        let standing = Standing::new(framing, started).in_session(take(&mut self.session));
        let mut upload = Upload::new(Http1BodyReader::new(&mut self.reader, framing), &standing);
        let mut client = Client {
            to: &mut self.writer,
            timer: &mut self.timer,
            answer: &mut self.answer,
        };
        let outcome = match checked {
            Err(error) => Outcome::Answer(ReplyReason::Head(error)),
            Ok(_) => {
                let scene = Scene {
                    worker: &self.worker,
                    slot: &slot,
                    routing,
                    head: &self.head,
                    peer: &self.peer_text,
                    ends,
                    is_tls: self.is_tls,
                    vouched: Vouched::new(&serving.config, self.identity.as_deref()),
                    framing,
                    standing: &standing,
                };
                exchange(&scene, http, &mut client, &mut upload, &mut record).await
            }
        };
        let received = checked.is_ok() && upload.body.discard_rest();
        record.received = standing.received.get();
        self.session = standing.session;
        if let Some((flag, details)) = flag_of(outcome) {
            record.blame(flag, details);
        }
        let next = match outcome {
            // Of a drain the client knew nothing when it sent further requests.
            Outcome::Answered => close::after(&record, !received || slot.is_draining()),
            Outcome::Gone => Next::Close,
            Outcome::Answer(reason) => self.answer(reason, received, &mut record).await,
            Outcome::Own => self.answer_own(received, &mut record).await,
        };
        record.sent = take(&mut self.writer.body_bytes);
        let ended = match (outcome, record.ended) {
            (Outcome::Answered, Some(ended)) => ended,
            _ => Instant::now(),
        };
        record.count(counters, ended);
        if routing.config.defaults.access_log == AccessLog::Json {
            log(
                &self.worker,
                &self.slot,
                self.peer,
                (&self.head, &record, ended),
            );
        }
        self.release_heads();
        (next, ended)
    }

    /// The heads share the bytes of the buffers that they came in; those can be used again now.
    fn release_heads(&mut self) {
        self.head.headers.clear();
        self.head.target = Bytes::new();
        self.head.raw = Bytes::new();
        self.answer.raw = None;
        self.answer.headers.clear();
        self.answer.reason = Bytes::new();
    }
}
