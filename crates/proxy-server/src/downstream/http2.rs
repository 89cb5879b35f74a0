//! One client's connection of HTTP/2: its streams, and its end.
//!
//! Owns the limits on what a client may do to a connection as a whole: streams at a time, windows,
//! resets, idling. The connection and its streams are one task: a task for each stream would have
//! to be woken and switched to, and what several of them send would not go out together. Never
//! looks into a request (that is `stream`).

#[cfg(any(test, fuzzing))]
pub(crate) mod fuzz;
pub(crate) mod stream;
pub(crate) mod stream_set;

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use h2::server::{Builder, Connection};
use h2::{Reason, RecvStream};
use http::Request;
use tokio::time::Instant;

use self::stream_set::Streams;
use super::http1::{DRAIN_IDLE, LINGER};
use super::linger::linger;
use crate::cluster::ClientSession;
use crate::context::{Rest, Slot, Worker};
use crate::net::io::Stream;
use crate::net::proxy_protocol::Ends;
use crate::net::timer::{Elapsed, Timer, earlier};
use crate::protocol::http2::keepalive::{Listened, Signs, silence};
use crate::protocol::http2::{
    Allowance, Body, DATA_FRAME_BUDGET, ERROR_RESETS_MAX, Guard, Guarded, PREFACE, Rejection, Role,
    decoder_limit,
};
use crate::stats::rejection::Refusal;

/// The type of the frame that follows the preface (RFC 9113, 3.4).
const SETTINGS: u8 = 4;
/// What is ahead of a frame's type: its length.
const LENGTH_BYTES: usize = 3;

/// A client may have so many streams at a time (Envoy's practice at the edge).
const STREAMS_MAX: u32 = 100;
/// Streams that a client gave up may still be on their way out. With so many in all it opens and
/// resets them faster than they end, and the connection is closed.
const STREAMS_KEPT_MAX: usize = 4 * STREAMS_MAX as usize;
/// A stream's body may be ahead of its upstream by so much. It bounds what one upload holds here.
const STREAM_WINDOW_BYTES: u32 = 256 * 1024;
/// All bodies of a connection together. Smaller than all streams' windows, so a client that sends
/// many bodies to a slow upstream waits with all of them (Envoy's practice at the edge).
const CONNECTION_WINDOW_BYTES: u32 = 1024 * 1024;
/// A stream may have so much waiting to be written, however large a window the client gives.
const SEND_BUFFER_BYTES: usize = 64 * 1024;
/// A stream that the client resets within this time, before its response has begun, was wasted work.
const SOON: Duration = Duration::from_secs(1);
/// When a connection ended here, a client that still has to read has so long (nginx's `lingering_time`).
const LINGER_MAX: Duration = Duration::from_secs(30);

/// What a client speaks, by the first bytes that it sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Speaks {
    Http1,
    Http2,
    /// Too few bytes to tell.
    Unclear,
}

impl Speaks {
    pub(crate) fn of(first: &[u8]) -> Self {
        let count = first.len().min(PREFACE.len());
        if first[..count] != PREFACE[..count] {
            return Self::Http1;
        }
        match first.get(PREFACE.len() + LENGTH_BYTES) {
            None => Self::Unclear,
            Some(&SETTINGS) => Self::Http2,
            Some(_) => Self::Http1,
        }
    }
}

/// A client's connection, as its streams know it.
#[derive(Debug)]
pub(crate) struct Peer {
    pub(crate) worker: Rc<Worker>,
    pub(crate) slot: Rc<Slot>,
    pub(crate) ends: Ends,
    /// Its address as text, without the port.
    pub(crate) text: String,
    /// Whether it came by TLS.
    pub(crate) is_tls: bool,
    /// Who it is by its certificate, if it showed one.
    pub(crate) identity: Option<String>,
    pub(crate) session: ClientSession,
    /// When it could send its first request.
    accepted: Instant,
    standing: Standing,
    /// Those of streams that ended, for the next ones.
    timers: RefCell<Vec<Timer>>,
}

/// Where a connection stands.
#[derive(Debug)]
struct Standing {
    /// Since when there has been no stream, if there is none.
    idle_since: Cell<Option<Instant>>,
    served: Cell<bool>,
    /// The header block that has begun to arrive and is not complete, and since when.
    arriving: Cell<Option<(u64, Instant)>>,
    /// Something waits to be written.
    unsent: Cell<bool>,
    /// It ends because the client broke the rules of HTTP/2.
    broken: Cell<bool>,
}

impl Peer {
    /// One whose connection was accepted then.
    pub(crate) fn new(
        (worker, slot): (Rc<Worker>, Rc<Slot>),
        (ends, text, is_tls, identity): (Ends, String, bool, Option<String>),
        accepted: Instant,
    ) -> Self {
        Self {
            worker,
            slot,
            ends,
            text,
            is_tls,
            identity,
            session: ClientSession::default(),
            accepted,
            standing: Standing {
                idle_since: Cell::new(Some(accepted)),
                served: Cell::new(false),
                arriving: Cell::new(None),
                unsent: Cell::new(false),
                broken: Cell::new(false),
            },
            timers: RefCell::default(),
        }
    }

    /// When it will have been idle for too long.
    fn idle_limit(&self) -> Option<Instant> {
        let since = self.standing.idle_since.get()?;
        let routing = self.worker.routing();
        let times = self.slot.times(&routing.config.defaults);
        let is_unsent = self.standing.unsent.get();
        let idle = if is_unsent {
            times.stream_idle
        } else if self.standing.served.get() {
            times.idle
        } else {
            times.head
        };
        // One that still has to read has nothing to do but that: only the drain's own end may cut it short.
        let drained = self.slot.drain_began().filter(|_| !is_unsent);
        let drained = drained.map(|began| began.max(since) + DRAIN_IDLE);
        earlier(Some(since + idle), drained)
    }

    /// When the head that is on its way will be late.
    fn head_limit(&self) -> Option<Instant> {
        let (_, since) = self.standing.arriving.get()?;
        Some(since + self.slot.times(&self.worker.routing().config.defaults).head)
    }

    /// Notes which header block is in transit, if any is.
    fn await_head(&self, block: Option<u64>) {
        let arriving = &self.standing.arriving;
        if block != arriving.get().map(|(known, _)| known) {
            arriving.set(block.map(|block| (block, Instant::now())));
        }
    }

    fn refuse(&self, refusal: Refusal) {
        let serving = self.slot.serving();
        serving.counters(self.slot.worker).refused[refusal.index()].increment();
    }

    /// Counts the requests that `h2` rejected without handing them over.
    fn count_rejections(&self, guard: &Guard) {
        guard.take_rejections(|rejection| {
            tracing::debug!(peer = %self.ends.client, ?rejection, "rejected an HTTP/2 request head");
            self.refuse(match rejection {
                Rejection::Malformed => Refusal::MalformedHead,
                Rejection::TooLarge => Refusal::HeadTooLarge,
            });
        });
    }

    fn take_timer(&self, now: Instant) -> Timer {
        let spare = self.timers.borrow_mut().pop();
        spare.unwrap_or_else(|| Timer::new(now))
    }

    fn put_timer(&self, timer: Timer) {
        let mut timers = self.timers.borrow_mut();
        if timers.len() < STREAMS_MAX as usize {
            timers.push(timer);
        }
    }
}

/// What became of a stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fate {
    /// It was answered, or it was not the client that broke it off.
    Ended,
    /// The client reset it; `wasted` as [`SOON`] defines it.
    Reset { wasted: bool },
    /// The listener does not serve it any more.
    Unserved,
}

/// What a connection's streams came to.
#[derive(Debug, Default)]
struct Toll {
    streams: u64,
    /// Those that the client opened for nothing.
    wasted: u64,
    /// Limits the rate of those.
    resets: Allowance,
    /// The client exceeded that rate: a rapid reset attack (CVE-2023-44487).
    is_abuse: bool,
    leaving: bool,
}

impl Toll {
    fn count(&mut self, fate: Fate) {
        self.streams += 1;
        match fate {
            Fate::Ended | Fate::Reset { wasted: false } => self.resets.earn(),
            Fate::Reset { wasted: true } => {
                self.wasted += 1;
                self.is_abuse |= !self.resets.spend(Instant::now());
            }
            Fate::Unserved => self.leaving = true,
        }
    }
}

/// Why a connection ends.
#[derive(Debug)]
enum End {
    /// The other side ended it, or it broke.
    Closed,
    /// The client does not answer any more.
    Silent,
    /// The client does what only an attack does.
    Abuse,
    /// It had nothing to do, and its place is needed.
    Needless,
}

/// A connection that leaves its socket behind, for [`linger`].
type Served<'a> = Connection<Guarded<&'a mut Listened>, Bytes>;

/// A connection, and what is observed of its socket.
struct Link<'a> {
    connection: Served<'a>,
    signs: Rc<Signs>,
    guard: Rc<Guard>,
}

/// Serves a connection whose client speaks HTTP/2, to its end.
pub(crate) async fn serve(peer: Rc<Peer>, io: Stream, timer: &mut Timer) {
    let head_bytes_max = peer.worker.routing().config.defaults.max_head_bytes;
    let (mut io, signs) = Listened::new(io);
    let guard = Guard::new(Role::Server, head_bytes_max);
    let opening = builder(head_bytes_max).handshake(Guarded::new(&mut io, guard.clone()));
    let Ok(Ok(mut connection)) = timer.until(|| peer.idle_limit(), opening).await else {
        return;
    };
    let silent = silence(connection.ping_pong(), peer.slot.keepalive(), signs.clone());
    let mut link = Link {
        connection,
        signs,
        guard: guard.clone(),
    };
    let mut streams = Streams::new();
    let mut toll = Toll::default();
    let mut rest = None;
    let turns = poll_fn(|cx| {
        let start = |(request, respond): Arrived| {
            let request = request.map(|stream| Body::new(guard.clone(), stream));
            // It takes some kilobytes, so it is made where it stays.
            let place = Box::new_uninit();
            Box::into_pin(Box::write(
                place,
                stream::serve(peer.clone(), request, respond),
            ))
        };
        match turn(cx, &peer, &mut link, &mut streams, start, &mut toll) {
            Poll::Pending => poll_needless(cx, &peer, &mut rest),
            end => end,
        }
    });
    let ends = async {
        tokio::select! {
            biased;
            end = turns => end,
            () = silent => End::Silent,
        }
    };
    let limit = || earlier(peer.idle_limit(), peer.head_limit());
    let end = timer.until(limit, ends).await;
    let lingers = finish(end, &mut link.connection, &peer, &toll, timer).await;
    peer.count_rejections(&guard);
    // What still runs finds its stream broken, and is logged as that.
    drop(link);
    let limit = Instant::now() + LINGER;
    let rest = poll_fn(|cx| {
        streams.poll(cx, |_| ());
        if streams.is_empty() {
            Poll::Ready(())
        } else {
            Poll::Pending
        }
    });
    let _ = timer.until(|| Some(limit), rest).await;
    if lingers {
        linger(io.into_stream().split(), LINGER_MAX, &peer.slot, timer).await;
    }
}

fn builder(head_bytes_max: usize) -> Builder {
    let mut builder = Builder::new();
    builder
        .enable_connect_protocol()
        .max_concurrent_streams(STREAMS_MAX)
        .initial_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .data_frame_budget(DATA_FRAME_BUDGET)
        // The guard's pause bounds these streams, and `Toll` limits their rate.
        .max_pending_accept_reset_streams(usize::MAX)
        .max_local_error_reset_streams(Some(ERROR_RESETS_MAX))
        .max_send_buffer_size(SEND_BUFFER_BYTES)
        .max_header_list_size(decoder_limit(head_bytes_max));
    builder
}

/// Lets the connection and its streams go on as far as they can.
fn turn<S>(
    cx: &mut Context<'_>,
    peer: &Peer,
    link: &mut Link<'_>,
    streams: &mut Streams<S>,
    start: impl Fn(Arrived) -> Pin<Box<S>>,
    toll: &mut Toll,
) -> Poll<End>
where
    S: Future<Output = Fate>,
{
    let Link {
        connection,
        signs,
        guard,
    } = link;
    guard.resume();
    loop {
        // First the streams, so that what they have to send goes out with what follows.
        streams.poll(cx, |fate| toll.count(fate));
        if toll.is_abuse || streams.len() > STREAMS_KEPT_MAX {
            return Poll::Ready(End::Abuse);
        }
        if peer.slot.is_draining() || toll.leaving || guard.is_worn_out() {
            // Twice is as good as once.
            connection.graceful_shutdown();
        }
        let before = streams.len();
        while let Poll::Ready(arrived) = connection.poll_accept(cx) {
            match arrived {
                Some(Ok(arrived)) => {
                    // It may be over before this turn is.
                    peer.standing.served.set(true);
                    peer.standing.idle_since.set(None);
                    guard.accepted(arrived.1.stream_id());
                    streams.push(start(arrived));
                }
                Some(Err(error)) => {
                    tracing::debug!(%error, peer = %peer.ends.client, "a connection of HTTP/2 broke");
                    if error.is_library() {
                        peer.refuse(Refusal::Http2);
                        peer.standing.broken.set(true);
                    }
                    return Poll::Ready(End::Closed);
                }
                None => return Poll::Ready(End::Closed),
            }
        }
        if streams.len() == before {
            break;
        }
    }
    peer.count_rejections(guard);
    // While writes are blocked `h2` may stop reading, so the head timeout must not run.
    peer.await_head(guard.unfinished_block().filter(|_| !signs.is_held_back()));
    let standing = &peer.standing;
    let is_unsent = connection.has_streams() || signs.is_held_back();
    standing.unsent.set(is_unsent);
    if streams.is_empty() {
        let since = standing.idle_since.get().unwrap_or_else(Instant::now);
        standing.idle_since.set(Some(since));
    }
    Poll::Pending
}

/// Lets the connection rest while it has nothing to do. Ready when it is to go.
fn poll_needless<'a>(
    cx: &Context<'_>,
    peer: &'a Peer,
    rest: &mut Option<(Instant, Rest<'a>)>,
) -> Poll<End> {
    let standing = &peer.standing;
    let rests = standing.served.get() && !standing.unsent.get() && !peer.slot.is_draining();
    let Some(since) = standing.idle_since.get().filter(|_| rests) else {
        *rest = None;
        return Poll::Pending;
    };
    // It may have been at work since the last time, and have nothing to do again.
    if rest.as_ref().is_some_and(|(from, _)| *from != since) {
        *rest = None;
    }
    let (_, rest) = rest.get_or_insert_with(|| (since, peer.worker.rest(&peer.slot, since)));
    rest.poll_called(cx).map(|()| End::Needless)
}

/// A request, and where its answer goes.
type Arrived = (Request<RecvStream>, h2::server::SendResponse<Bytes>);

/// Says why the connection ends, unless that is known; whether the client may still have to read what was
/// sent last.
async fn finish(
    end: Result<End, Elapsed>,
    connection: &mut Served<'_>,
    peer: &Peer,
    toll: &Toll,
    timer: &mut Timer,
) -> bool {
    let is_late = peer
        .head_limit()
        .is_some_and(|limit| limit <= Instant::now());
    let why = match end {
        Ok(End::Closed) => return !peer.standing.broken.get(),
        Ok(End::Silent) => {
            tracing::debug!(peer = %peer.ends.client, "a client does not answer to PING; its connection is closed");
            return false;
        }
        Ok(End::Abuse) => {
            tracing::info!(peer = %peer.ends.client, streams = toll.streams, resets = toll.wasted,
                "a client opens streams only to reset them; its connection is closed");
            Reason::ENHANCE_YOUR_CALM
        }
        Err(_) if is_late => {
            tracing::debug!(peer = %peer.ends.client, "a head did not arrive in time; its connection is closed");
            peer.refuse(Refusal::Timeout);
            Reason::ENHANCE_YOUR_CALM
        }
        Ok(End::Needless) | Err(_) => Reason::NO_ERROR,
    };
    connection.abrupt_shutdown(why);
    let limit = Instant::now() + LINGER;
    let closed = poll_fn(|cx| connection.poll_closed(cx));
    let _ = timer.until(|| Some(limit), closed).await;
    // Otherwise its place is needed, or it deserves no patience.
    end.is_err() && !is_late
}
