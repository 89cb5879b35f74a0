//! One client's connection of HTTP/2: its streams, and its end.
//!
//! Owns the limits on what a client may do to a connection as a whole: streams at a time, windows,
//! resets, idling. The connection and its streams are one task: a task for each stream would have
//! to be woken and switched to, and what several of them send would not go out together. Never
//! looks into a request (that is `stream`).

#[cfg(any(test, fuzzing))]
pub(crate) mod fuzz;
mod head;
mod stream;
mod streams;

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use h2::server::{Builder, Connection};
use h2::{Reason, RecvStream, StreamId};
use http::Request;
use proxy_config::compiled::Defaults;
use tokio::time::Instant;

use self::streams::Streams;
use super::connection::{DRAIN_IDLE, LINGER};
use super::linger::linger;
use crate::deadline::{Elapsed, Timer, earlier};
use crate::keepalive::{Listened, Signs, silence};
use crate::listener::Slot;
use crate::proxy_protocol::Ends;
use crate::refusal::Refusal;
use crate::wire::Stream;
use crate::worker::{Rest, Worker};

/// What a client that speaks HTTP/2 from the start sends first, and a frame of this type behind it (RFC
/// 9113, 3.4).
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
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
/// What short messages that wait for an upstream may take besides their bytes, by `h2`'s count (up to 256 each), before the
/// connection ends: some 16,000 of them.
const SHORT_MESSAGES_MAX: usize = 4 << 20;
/// A stream may have so much waiting to be written, however large a window the client gives.
const SEND_BUFFER_BYTES: usize = 64 * 1024;
/// A header list may be that much larger than a head, as HTTP/2 counts 32 bytes more for each field. Of a
/// larger one not all is kept.
const HEAD_ROOM: u32 = 2;
/// After so many streams it matters how many of them were reset soon (Envoy's
/// `premature_reset_total_stream_count`).
const RESETS_MIN: u32 = 500;
/// A stream that is reset within this time was opened for nothing.
const SOON: Duration = Duration::from_secs(1);
/// When a connection ended here, a client that still has to read has so long (nginx's `lingering_time`).
const LINGER_MAX: Duration = Duration::from_secs(30);

/// What a client speaks, by the first bytes that it sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Speaks {
    Http1,
    Http2,
    /// Too few bytes to tell.
    Unclear,
}

impl Speaks {
    pub(super) fn of(first: &[u8]) -> Self {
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
pub(super) struct Peer {
    pub(super) worker: Rc<Worker>,
    pub(super) slot: Rc<Slot>,
    pub(super) ends: Ends,
    /// Its address as text, without the port.
    pub(super) text: String,
    /// Whether it came by TLS.
    pub(super) is_tls: bool,
    /// Who it is by its certificate, if it showed one.
    pub(super) identity: Option<String>,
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
    /// Whose head has begun to arrive and is not whole, and since when.
    arriving: Cell<Option<(StreamId, Instant)>>,
    /// Something waits to be written.
    unsent: Cell<bool>,
    /// It ends because the client broke the rules of HTTP/2.
    broken: Cell<bool>,
}

impl Peer {
    /// One whose connection was accepted then.
    pub(super) fn new(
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

    /// Takes in whose head is on its way now, if any is.
    fn await_head(&self, stream: Option<StreamId>) {
        let arriving = &self.standing.arriving;
        if stream != arriving.get().map(|(known, _)| known) {
            arriving.set(stream.map(|stream| (stream, Instant::now())));
        }
    }

    fn refuse(&self, refusal: Refusal, count: usize) {
        let serving = self.slot.serving();
        serving.counters(self.slot.worker).refused[refusal.index()].add(count as u64);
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
    /// The client reset it.
    Reset { soon: bool },
    /// The listener does not serve it any more.
    Unserved,
}

/// What a connection's streams came to.
#[derive(Debug, Default)]
struct Toll {
    streams: u32,
    /// Those that the client opened for nothing.
    wasted: u32,
    /// Requests that were no such thing.
    refused: usize,
    leaving: bool,
}

impl Toll {
    fn count(&mut self, fate: Fate) {
        self.streams += 1;
        match fate {
            Fate::Ended => {}
            Fate::Reset { soon } => self.wasted += u32::from(soon),
            Fate::Unserved => self.leaving = true,
        }
    }

    /// Whether the client opens streams only to reset them (CVE-2023-44487).
    fn is_abuse(&self) -> bool {
        self.wasted >= RESETS_MIN && self.wasted > self.streams / 2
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
type Served<'a> = Connection<&'a mut Listened, Bytes>;

/// Serves a connection whose client speaks HTTP/2, to its end.
pub(super) async fn serve(peer: Rc<Peer>, io: Stream, timer: &mut Timer) {
    let routing = peer.worker.routing();
    let (mut io, signs) = Listened::new(io);
    let opening = builder(&routing.config.defaults).handshake(&mut io);
    drop(routing);
    let Ok(Ok(mut connection)) = timer.until(|| peer.idle_limit(), opening).await else {
        return;
    };
    let silent = silence(connection.ping_pong(), peer.slot.keepalive(), signs.clone());
    let mut streams = Streams::new();
    let mut toll = Toll::default();
    let mut rest = None;
    let turns = poll_fn(|cx| {
        let start = |(request, respond)| {
            // It takes some kilobytes, so it is made where it stays.
            let place = Box::new_uninit();
            Box::into_pin(Box::write(
                place,
                stream::serve(peer.clone(), request, respond),
            ))
        };
        let wire = (&mut connection, &*signs);
        match turn(cx, &peer, wire, (&mut streams, start), &mut toll) {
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
    let lingers = finish(end, &mut connection, &peer, &toll, timer).await;
    // What still runs finds its stream broken, and is logged as that.
    drop(connection);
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

fn builder(defaults: &Defaults) -> Builder {
    let head_bytes = u32::try_from(defaults.max_head_bytes).unwrap_or(u32::MAX);
    let mut builder = Builder::new();
    builder
        .enable_connect_protocol()
        .max_concurrent_streams(STREAMS_MAX)
        .initial_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .data_frame_budget(SHORT_MESSAGES_MAX)
        .max_send_buffer_size(SEND_BUFFER_BYTES)
        .max_header_list_size(head_bytes.saturating_mul(HEAD_ROOM));
    builder
}

/// Lets the connection and its streams go on as far as they can.
fn turn<S>(
    cx: &mut Context<'_>,
    peer: &Peer,
    (connection, signs): (&mut Served<'_>, &Signs),
    (streams, start): (&mut Streams<S>, impl Fn(Arrived) -> Pin<Box<S>>),
    toll: &mut Toll,
) -> Poll<End>
where
    S: Future<Output = Fate>,
{
    loop {
        // First the streams, so that what they have to send goes out with what follows.
        streams.poll(cx, |fate| toll.count(fate));
        if toll.is_abuse() || streams.len() > STREAMS_KEPT_MAX {
            return Poll::Ready(End::Abuse);
        }
        if peer.slot.is_draining() || toll.leaving {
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
                    streams.push(start(arrived));
                }
                Some(Err(error)) => {
                    tracing::debug!(%error, peer = %peer.ends.client, "a connection of HTTP/2 broke");
                    if error.is_library() {
                        peer.refuse(Refusal::Http2, 1);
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
            peer.refuse(Refusal::Timeout, 1);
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
