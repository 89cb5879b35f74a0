//! A downstream HTTP/2 connection.
//!
//! Enforces the connection-wide limits: concurrent streams, windows, reset rate and idle time. The
//! connection and all its streams run in one task. A task per stream would cost a wake-up and a
//! switch each, and the frames of several streams would not be written together.

#[cfg(any(test, fuzzing))]
pub(crate) mod fuzz;
mod local_reply;
mod slot;
mod stream;
pub(super) mod stream_set;

use std::cell::Cell;
use std::future::poll_fn;
use std::net::SocketAddr;
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::Duration;

use http::Version;
use http2_proto::{Config, Connection, Incoming, Reason, Request, TokenBucket};
use proxy_config::compiled::{ClientTimeouts, Http2Options, Protocol};
use tokio::time::Instant;

use self::stream_set::StreamSet;
use super::linger::{DRAIN_IDLE_TIMEOUT, LINGER, LINGER_MAX, linger};
use crate::context::Parked;
use crate::http::inbound::peer::Peer;
use crate::http::request::connection::ConnectionInfo;
use crate::net::io::Stream;
use crate::net::timer::{Elapsed, Timer, earlier};
use crate::net::turn::Turn;
use crate::protocol::http2::keepalive::ping_timeout;
use crate::protocol::http2::{AnyStream, Transport, settings};
use crate::stats::rejection::RejectReason;

/// How many new streams are started before the others run.
const ACCEPT_BATCH: usize = 100;
/// A stream that the client resets within this time, before its response starts, is wasted work.
const RAPID_RESET_WINDOW: Duration = Duration::from_secs(1);

/// The connection state that all streams share, also in HTTP/3.
#[derive(Debug)]
pub(super) struct Http2Connection {
    pub(super) info: ConnectionInfo,
    version: Version,
    /// The listener's settings when the connection was accepted.
    options: Http2Options,
    /// The caller, on the service port.
    service_peer: Option<Rc<Peer>>,
    /// When the connection was ready for its first request.
    accepted: Instant,
    state: ConnectionState,
}

/// The state that determines a connection's timeouts.
#[derive(Debug)]
struct ConnectionState {
    /// When the last stream ended; `None` while there are streams.
    idle_since: Cell<Option<Instant>>,
    has_served: Cell<bool>,
    /// The number of the header block that is partly received, and when it began to arrive.
    partial_block: Cell<Option<(u64, Instant)>>,
    /// Data is waiting to be written.
    has_unsent: Cell<bool>,
    /// The connection is closing because the client violated HTTP/2.
    has_protocol_error: Cell<bool>,
}

impl Http2Connection {
    pub(super) fn new(info: ConnectionInfo, accepted: Instant) -> Self {
        let options = match &info.listener.active().config.protocol {
            Protocol::Http(http) => http.http2,
            _ => Http2Options::default(),
        };
        Self {
            info,
            version: Version::HTTP_2,
            options,
            service_peer: None,
            accepted,
            state: ConnectionState {
                idle_since: Cell::new(Some(accepted)),
                has_served: Cell::new(false),
                partial_block: Cell::new(None),
                has_unsent: Cell::new(false),
                has_protocol_error: Cell::new(false),
            },
        }
    }

    /// A connection to the service port.
    pub(super) fn for_peer(info: ConnectionInfo, accepted: Instant, peer: Rc<Peer>) -> Self {
        Self {
            service_peer: Some(peer),
            ..Self::new(info, accepted)
        }
    }

    /// An HTTP/3 connection whose handshake has just completed.
    pub(super) fn over_quic(info: ConnectionInfo) -> Self {
        Self {
            version: Version::HTTP_3,
            ..Self::new(info, Instant::now())
        }
    }

    fn config(&self) -> Config {
        let routing = self.info.worker.routing();
        let head_bytes_max = self.info.listener.head_size(&routing.config.defaults).bytes;
        match self.service_peer {
            Some(_) => settings::shared(self.options, head_bytes_max),
            None => settings::for_client(self.options, head_bytes_max),
        }
    }

    /// Streams that the client has reset may still be winding down. Above this total it opens and
    /// resets them faster than they finish, and the connection is closed.
    pub(super) fn stream_tasks_max(&self) -> usize {
        2 * (self.options.max_concurrent_streams as usize + ACCEPT_BATCH)
    }

    /// Whether the client should send its next requests on another connection.
    pub(super) fn is_retiring(&self) -> bool {
        self.info.listener.is_draining()
            || self.service_peer.as_deref().is_some_and(Peer::is_retired)
    }

    pub(super) fn timeouts(&self) -> ClientTimeouts {
        let routing = self.info.worker.routing();
        self.info.listener.timeouts(&routing.config.defaults)
    }

    fn peer(&self) -> SocketAddr {
        self.info.addresses.client
    }

    /// When the idle timeout expires; `None` while there are streams.
    pub(super) fn idle_deadline(&self) -> Option<Instant> {
        let since = self.state.idle_since.get()?;
        let timeouts = self.timeouts();
        let has_unsent = self.state.has_unsent.get();
        let idle = if has_unsent && !timeouts.stream_idle.is_zero() {
            timeouts.stream_idle
        } else if self.state.has_served.get() {
            timeouts.idle
        } else {
            timeouts.head
        };
        // A client that still has data to read is not idle: only the drain deadline may cut it off.
        let drained = self.info.listener.drain_started().filter(|_| !has_unsent);
        let drained = drained.map(|started| started.max(since) + DRAIN_IDLE_TIMEOUT);
        earlier(Some(since + idle), drained)
    }

    /// When the head timeout expires for the partly received header block.
    fn head_deadline(&self) -> Option<Instant> {
        let (_, since) = self.state.partial_block.get()?;
        Some(since + self.timeouts().head)
    }

    /// Starts or stops the head timeout as header blocks begin and complete.
    fn track_partial_block(&self, block: Option<u64>) {
        let partial = &self.state.partial_block;
        if block != partial.get().map(|(known, _)| known) {
            partial.set(block.map(|block| (block, Instant::now())));
        }
    }

    /// Counts the violation that is closing the connection, once.
    pub(super) fn note_protocol_error(&self, error: Option<&str>) {
        if let Some(error) = error
            && !self.state.has_protocol_error.replace(true)
        {
            tracing::debug!(%error, peer = %self.peer(), version = ?self.version, "downstream connection failed");
            self.info.count_rejection(match self.version {
                Version::HTTP_3 => RejectReason::Http3,
                _ => RejectReason::Http2,
            });
        }
    }

    /// Starts the idle timeout after the last stream.
    pub(super) fn track_activity(&self, has_streams: bool, has_unsent: bool) {
        self.state.has_unsent.set(has_unsent);
        if !has_streams && self.state.idle_since.get().is_none() {
            self.state.idle_since.set(Some(Instant::now()));
        }
    }
}

/// How a stream ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum StreamOutcome {
    /// It was served, or it failed through no action of the client.
    Completed,
    /// The client reset it; `wasted` as [`RAPID_RESET_WINDOW`] defines it.
    Reset { wasted: bool },
    /// The listener no longer accepts requests on this connection.
    Refused,
}

/// Statistics of a connection's finished streams.
#[derive(Debug)]
pub(super) struct StreamStats {
    streams: u64,
    /// Streams that the client reset before they could be served.
    wasted: u64,
    /// Limits the rate of wasted streams.
    resets: TokenBucket,
    /// The client exceeded that rate: a rapid reset attack (CVE-2023-44487).
    pub(super) is_abuse: bool,
    pub(super) wants_shutdown: bool,
}

impl StreamStats {
    pub(super) fn new(client: &Http2Connection) -> Self {
        Self {
            // A client may cancel all its streams at once.
            resets: TokenBucket::with_burst(
                TokenBucket::BURST.max(client.options.max_concurrent_streams * 5 / 4),
            ),
            streams: 0,
            wasted: 0,
            is_abuse: false,
            wants_shutdown: false,
        }
    }

    pub(super) fn log_abuse(&self, client: &Http2Connection) {
        tracing::info!(peer = %client.peer(), streams = self.streams, resets = self.wasted,
                "closing a downstream connection: too many rapid stream resets");
    }

    pub(super) fn record(&mut self, outcome: StreamOutcome) {
        self.streams += 1;
        match outcome {
            StreamOutcome::Completed | StreamOutcome::Reset { wasted: false } => {
                self.resets.refund()
            }
            StreamOutcome::Reset { wasted: true } => {
                self.wasted += 1;
                self.is_abuse |= !self.resets.try_take(Instant::now().into_std());
            }
            StreamOutcome::Refused => self.wants_shutdown = true,
        }
    }
}

/// Why a connection is closed.
#[derive(Debug)]
enum CloseReason {
    /// The client closed it, or it failed.
    PeerClosed,
    /// The client did not acknowledge a PING.
    PingTimeout,
    /// The client's behaviour only makes sense as an attack.
    Abuse,
    /// It was parked, and timed out or had to make way for a new connection.
    Evicted,
}

/// Serves an HTTP/2 connection until it closes.
pub(super) async fn serve(client: Rc<Http2Connection>, io: Stream, timer: &mut Timer) {
    let mut transport = Transport::new(Connection::server(client.config()), io);
    let keepalive = ping_timeout(
        transport.connection.pinger(),
        client.info.listener.keepalive(),
        transport.activity.clone(),
    );
    let mut streams = StreamSet::new();
    let mut stats = StreamStats::new(&client);
    let mut parked = None;
    let driving = poll_fn(|cx| {
        let start =
            |request, stream| start_stream(client.clone(), request, AnyStream::Http2(stream));
        match poll_connection(cx, &client, &mut transport, &mut streams, start, &mut stats) {
            Poll::Pending => poll_eviction(cx, &client, &mut parked).map(|()| CloseReason::Evicted),
            closed => closed,
        }
    });
    let closing = async {
        tokio::select! {
            biased;
            reason = driving => reason,
            () = keepalive => CloseReason::PingTimeout,
        }
    };
    let deadline = || earlier(client.idle_deadline(), client.head_deadline());
    let reason = timer.until(deadline, closing).await;
    let lingers = close(reason, &mut transport, &client, &stats, timer).await;
    let socket = transport.into_socket();
    finish_streams(&mut streams, timer).await;
    if lingers {
        let (reader, writer) = socket.split();
        let listener = &client.info.listener;
        linger(reader, writer, LINGER_MAX, LINGER_MAX, listener, timer).await;
    }
}

/// The future that serves a stream.
pub(super) fn start_stream(
    client: Rc<Http2Connection>,
    request: Box<Request>,
    stream: AnyStream,
) -> impl Future<Output = StreamOutcome> + Unpin {
    client.state.has_served.set(true);
    client.state.idle_since.set(None);
    slot::ServedStream::new(client, request, stream)
}

/// Lets the streams of a closed connection fail, and log that.
pub(super) async fn finish_streams<S: Future + Unpin>(
    streams: &mut StreamSet<S>,
    timer: &mut Timer,
) {
    let deadline = Instant::now() + LINGER;
    let remaining = poll_fn(|cx| {
        streams.poll(cx, |_| ());
        if streams.is_empty() {
            Poll::Ready(())
        } else {
            Poll::Pending
        }
    });
    let _ = timer.until(|| Some(deadline), remaining).await;
}

/// Reads the client's frames, runs the streams that can make progress, and writes their frames.
fn poll_connection<S>(
    cx: &mut Context<'_>,
    client: &Http2Connection,
    transport: &mut Transport,
    streams: &mut StreamSet<S>,
    start: impl Fn(Box<Request>, http2_proto::Stream) -> S,
    stats: &mut StreamStats,
) -> Poll<CloseReason>
where
    S: Future<Output = StreamOutcome> + Unpin,
{
    streams.cancel_wakeup();
    transport.read(cx);
    let _turn = Turn::start();
    let connection = &transport.connection;
    client.note_protocol_error(connection.error().map(|error| error.cause));
    let mut has_more = true;
    while has_more {
        has_more = accept(client, connection, streams, &start);
        streams.poll(cx, |outcome| stats.record(outcome));
        if stats.is_abuse || streams.len() > client.stream_tasks_max() {
            return Poll::Ready(CloseReason::Abuse);
        }
    }
    if client.is_retiring() || stats.wants_shutdown || connection.should_retire() {
        connection.shut_down_gracefully();
    }
    if transport.poll_write(cx).is_ready() {
        return Poll::Ready(CloseReason::PeerClosed);
    }
    let connection = &transport.connection;
    // The head timeout must not run while reading is paused.
    let block = connection.unfinished_block();
    client.track_partial_block(block.filter(|_| connection.wants_input()));
    let has_unsent = connection.has_streams() || transport.is_write_blocked();
    client.track_activity(!streams.is_empty(), has_unsent);
    if streams.is_empty() {
        connection.shrink();
    }
    Poll::Pending
}

/// Starts new streams, and returns whether there may be more. It takes a limited number, so that
/// those that the client has already reset finish before they can exceed the limit of tasks.
fn accept<S: Future + Unpin>(
    client: &Http2Connection,
    connection: &Connection,
    streams: &mut StreamSet<S>,
    start: impl Fn(Box<Request>, http2_proto::Stream) -> S,
) -> bool {
    for _ in 0..ACCEPT_BATCH {
        match connection.accept() {
            Some(Incoming::Request(request, stream)) => streams.push(start(request, stream)),
            Some(Incoming::Malformed) => {
                tracing::debug!(peer = %client.peer(), "rejected an HTTP/2 request head");
                client.info.count_rejection(RejectReason::MalformedHead);
            }
            None => return false,
        }
    }
    true
}

/// Parks the connection while it is idle. Ready when it is evicted.
pub(super) fn poll_eviction<'a>(
    cx: &Context<'_>,
    client: &'a Http2Connection,
    parked: &mut Option<(Instant, Parked<'a>)>,
) -> Poll<()> {
    let state = &client.state;
    let can_park =
        state.has_served.get() && !state.has_unsent.get() && !client.info.listener.is_draining();
    let Some(since) = state.idle_since.get().filter(|_| can_park) else {
        *parked = None;
        return Poll::Pending;
    };
    // It may have served a stream and become idle again since the last poll.
    if parked.as_ref().is_some_and(|(from, _)| *from != since) {
        *parked = None;
    }
    let (_, parked) = parked
        .get_or_insert_with(|| (since, client.info.worker.park(&client.info.listener, since)));
    parked.poll_evicted(cx)
}

/// Sends GOAWAY unless the connection is already closed. Returns whether to linger, because the
/// client may still be reading.
async fn close(
    reason: Result<CloseReason, Elapsed>,
    transport: &mut Transport,
    client: &Http2Connection,
    stats: &StreamStats,
    timer: &mut Timer,
) -> bool {
    let is_head_late = client
        .head_deadline()
        .is_some_and(|deadline| deadline <= Instant::now());
    let code = match reason {
        Ok(CloseReason::PeerClosed) => return !client.state.has_protocol_error.get(),
        Ok(CloseReason::PingTimeout) => {
            tracing::debug!(peer = %client.peer(), "closing a downstream connection: PING timed out");
            return false;
        }
        Ok(CloseReason::Abuse) => {
            stats.log_abuse(client);
            Reason::ENHANCE_YOUR_CALM
        }
        Err(_) if is_head_late => {
            tracing::debug!(peer = %client.peer(), "closing a downstream connection: request head timed out");
            client.info.count_rejection(RejectReason::Timeout);
            Reason::ENHANCE_YOUR_CALM
        }
        Ok(CloseReason::Evicted) | Err(_) => Reason::NO_ERROR,
    };
    transport.connection.close(code);
    let deadline = Instant::now() + LINGER;
    let closed = poll_fn(|cx| transport.poll_write(cx));
    let _ = timer.until(|| Some(deadline), closed).await;
    // An evicted connection must free its permit now, and a misbehaving client is not waited for.
    reason.is_err() && !is_head_late
}
