//! Acquires a stream on an HTTP/2 connection to an endpoint, opening a connection if necessary.

mod settings;

use std::cell::{Cell, RefCell};
use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use h2::client::SendRequest;
use proxy_config::compiled::{Cluster, ConnectionKeepalive, UpstreamHttp};
use tokio::sync::Notify;
use tokio::task::spawn_local;
use tokio::time::{Instant, sleep};

use super::Upstream;
use super::connect::{
    ConnectDeadline, ConnectError, ConnectionScope, Reuse, WAIT_TICK, Waiting, connect,
};
use crate::cluster::pool::client_session::Owner;
use crate::cluster::pool::{Connection, Lifetime, OpenConnection};
use crate::cluster::shared::Permit;
use crate::net::io::{Alpn, reunite};
use crate::net::timer::Timer;
use crate::protocol::http2::keepalive::{IoActivity, MonitoredStream, ping_timeout};
use crate::protocol::http2::{Guard, Guarded, ResponseLimits, Role, StreamOpener};

pub(crate) use settings::builder;

/// The limit of concurrent streams per connection. The endpoint may advertise a lower one.
const STREAMS_MAX: usize = 100;
/// The stream limit that `h2` reports until the endpoint's SETTINGS arrive. No peer can advertise
/// this value.
const UNKNOWN_MAX_STREAMS: usize = usize::MAX - 1;

/// One worker's HTTP/2 connections to an endpoint.
#[derive(Debug, Default)]
pub(crate) struct Http2Pool {
    open: RefCell<Vec<Rc<Http2Connection>>>,
    pending: RefCell<Vec<Rc<PendingConnections>>>,
    /// Notified when a stream ends, or a connection is established or fails.
    changed: Rc<Notify>,
}

/// The connections being established for one SNI and owner. Other requests do not wait for them,
/// because a client can invent a host whose handshake never completes.
#[derive(Debug)]
struct PendingConnections {
    sni: Option<Box<str>>,
    owner: Option<Owner>,
    /// The number of connections being established.
    opening: Cell<usize>,
    /// The number of requests waiting for them.
    waiting: Cell<usize>,
}

/// A pooled HTTP/2 connection. It closes when the last reference is dropped.
#[derive(Debug)]
struct Http2Connection {
    send: RefCell<SendRequest<Bytes>>,
    guard: Rc<Guard>,
    limits: ResponseLimits,
    streams: Cell<usize>,
    served: Cell<bool>,
    lifetime: Cell<Lifetime>,
    idle_since: Cell<Instant>,
    /// Its server name, if the cluster has `auto_sni`.
    sni: Option<Box<str>>,
    /// The client that it is private to, because it may be authenticated as that client.
    owner: Option<Owner>,
    changed: Rc<Notify>,
    /// Notified when the endpoint's SETTINGS arrive or the connection ends.
    settings_received: Rc<Notify>,
}

impl Http2Connection {
    fn is_for(&self, scope: ConnectionScope<'_>) -> bool {
        self.sni.as_deref() == scope.host && self.owner.as_ref() == scope.owner
    }

    fn is_usable(&self) -> bool {
        // This fails after a close or a GOAWAY. The result is needed now, so no waker is
        // registered.
        let mut cx = Context::from_waker(Waker::noop());
        !matches!(
            self.send.borrow_mut().poll_ready(&mut cx),
            Poll::Ready(Err(_))
        )
    }

    /// Whether it may take new streams under the cluster's current config.
    fn is_fit_for(&self, cluster: &Cluster) -> bool {
        self.is_usable()
            && !self.lifetime.get().is_expired()
            && !self.guard.should_retire()
            && self.limits == ResponseLimits::for_cluster(cluster)
            && (self.streams.get() > 0 || self.idle_since.get().elapsed() < cluster.idle_timeout)
    }

    /// Only one stream is allowed until the endpoint advertises its limit. Further ones could be
    /// stuck behind a lower limit.
    fn has_capacity(&self) -> bool {
        let capacity = match self.send.borrow().current_max_send_streams() {
            UNKNOWN_MAX_STREAMS => 1,
            advertised => advertised.min(STREAMS_MAX),
        };
        self.streams.get() < capacity
    }

    fn awaits_settings(&self) -> bool {
        self.send.borrow().current_max_send_streams() == UNKNOWN_MAX_STREAMS
    }
}

/// A reservation for one stream on a connection.
#[derive(Debug)]
pub(crate) struct StreamSlot {
    connection: Rc<Http2Connection>,
    /// Whether the connection has served a request before. If so, the endpoint may have just closed
    /// it.
    pub(crate) reused: bool,
}

impl StreamSlot {
    /// Reserves a stream. Also returns whether the connection's request limit allows another.
    fn new(connection: &Rc<Http2Connection>) -> (Self, bool) {
        connection.streams.set(connection.streams.get() + 1);
        let mut lifetime = connection.lifetime.get();
        let is_reusable = lifetime.start_request();
        connection.lifetime.set(lifetime);
        let place = Self {
            reused: connection.served.replace(true),
            connection: connection.clone(),
        };
        (place, is_reusable)
    }

    /// Waits for the endpoint's SETTINGS, and returns whether it supports extended CONNECT (RFC
    /// 8441).
    pub(crate) async fn supports_extended_connect(&self) -> bool {
        while self.connection.awaits_settings() && self.connection.is_usable() {
            self.connection.settings_received.notified().await;
        }
        let send = self.connection.send.borrow();
        send.is_extended_connect_protocol_enabled()
    }

    /// The handle that opens the stream.
    pub(crate) fn opener(&self) -> StreamOpener {
        StreamOpener {
            send: self.connection.send.borrow().clone(),
            guard: self.connection.guard.clone(),
            limits: self.connection.limits,
        }
    }
}

impl Drop for StreamSlot {
    fn drop(&mut self) {
        let remaining = self.connection.streams.get() - 1;
        self.connection.streams.set(remaining);
        if remaining == 0 {
            self.connection.idle_since.set(Instant::now());
        }
        match self.connection.sni.is_some() || self.connection.owner.is_some() {
            // The next waiter may need another host or client.
            true => self.connection.changed.notify_waiters(),
            false => self.connection.changed.notify_one(),
        }
    }
}

impl Http2Pool {
    /// Reserves a stream on an existing connection with this scope.
    fn acquire(&self, cluster: &Cluster, scope: ConnectionScope<'_>) -> Option<StreamSlot> {
        let mut open = self.open.borrow_mut();
        open.retain(|open| open.is_fit_for(cluster));
        let is_available = |open: &Rc<Http2Connection>| open.is_for(scope) && open.has_capacity();
        let at = open.iter().position(is_available)?;
        let (place, is_reusable) = StreamSlot::new(&open[at]);
        if !is_reusable {
            // The connection closes when its streams have ended.
            open.remove(at);
        }
        Some(place)
    }

    /// Whether any connection's server name satisfies the predicate.
    pub(crate) fn has_any(&self, is_it: impl Fn(Option<&str>) -> bool) -> bool {
        let open = self.open.borrow();
        open.iter().any(|open| is_it(open.sni.as_deref()))
    }

    /// The connections being established for this scope.
    fn pending_for(&self, scope: ConnectionScope<'_>) -> Rc<PendingConnections> {
        let mut pending = self.pending.borrow_mut();
        pending.retain(|one| Rc::strong_count(one) > 1);
        let known = pending
            .iter()
            .find(|one| one.sni.as_deref() == scope.host && one.owner.as_ref() == scope.owner);
        known.cloned().unwrap_or_else(|| {
            let new = Rc::new(PendingConnections {
                sni: scope.host.map(Into::into),
                owner: scope.owner.cloned(),
                opening: Cell::new(0),
                waiting: Cell::new(0),
            });
            pending.push(new.clone());
            new
        })
    }

    /// Whether the connections being established, at `streams_each` further streams each, can take
    /// one more request.
    fn will_have_capacity(&self, pending: &PendingConnections, streams_each: usize) -> bool {
        let open = self.open.borrow();
        let awaits_settings = |open: &&Rc<Http2Connection>| {
            open.sni == pending.sni && open.owner == pending.owner && open.awaits_settings()
        };
        let unsettled = open.iter().filter(awaits_settings).count();
        pending.waiting.get() < (pending.opening.get() + unsettled) * streams_each
    }

    /// Removes the connections that are closed, expired, orphaned, or idle for longer than `limit`.
    pub(crate) fn sweep(&self, now: Instant, limit: Duration) {
        let keeps = |open: &Rc<Http2Connection>| {
            let is_expired = open.streams.get() == 0 && now - open.idle_since.get() >= limit;
            let is_orphan = open.owner.as_ref().is_some_and(Owner::is_gone);
            !is_expired && !is_orphan && open.is_usable() && !open.lifetime.get().is_expired_at(now)
        };
        self.open.borrow_mut().retain(keeps);
    }

    /// Removes all connections. Their in-flight streams finish normally.
    pub(crate) fn clear(&self) {
        self.open.borrow_mut().clear();
    }

    /// Closes the connections that have no streams.
    pub(crate) fn close_all_idle(&self) {
        let mut open = self.open.borrow_mut();
        open.retain(|open| open.streams.get() > 0);
    }

    /// Closes one connection that has no streams. Returns whether there was one.
    pub(crate) fn close_idle(&self) -> bool {
        let mut open = self.open.borrow_mut();
        let idle = open.iter().position(|open| open.streams.get() == 0);
        idle.map(|at| open.remove(at)).is_some()
    }
}

/// Increments a count until it is dropped.
struct CountGuard<'a>(&'a Cell<usize>);

impl<'a> CountGuard<'a> {
    fn new(number: &'a Cell<usize>) -> Self {
        number.set(number.get() + 1);
        Self(number)
    }
}

impl Drop for CountGuard<'_> {
    fn drop(&mut self) {
        self.0.set(self.0.get() - 1);
    }
}

/// Wakes all waiters when dropped, even if the request that was connecting for them is cancelled.
struct NotifyOnDrop<'a>(&'a Notify);

impl Drop for NotifyOnDrop<'_> {
    fn drop(&mut self) {
        self.0.notify_waiters();
    }
}

/// The transport for a request, after protocol negotiation.
#[derive(Debug)]
// A short-lived return value; boxing would allocate for every request.
#[allow(clippy::large_enum_variant)]
pub(crate) enum Negotiated {
    /// The endpoint chose HTTP/1.1. Only possible with `http: auto`.
    Http1(Connection),
    Http2(StreamSlot),
}

/// Acquires a stream to the endpoint at this index: on an existing connection, on one being
/// established, or on a new one. A connection with active streams counts as fresh.
pub(crate) async fn acquire_stream(
    upstream: &Upstream,
    (endpoint, wanted): (usize, Reuse<'_>),
    timer: &mut Timer,
    limit: ConnectDeadline<'_>,
) -> Result<Negotiated, ConnectError> {
    let scope @ ConnectionScope { host, .. } = wanted.scope();
    let target = &upstream.endpoints[endpoint];
    let streams = &target.http2;
    if matches!(wanted, Reuse::Never(_)) {
        streams.close_all_idle();
    }
    let max_requests = upstream.cluster.connections.max_requests;
    // The request that opens a connection takes its first stream.
    let streams_each = max_requests.map_or(STREAMS_MAX, |max| STREAMS_MAX.min(max as usize - 1));
    let connect_deadline = Instant::now() + upstream.cluster.connect_timeout;
    let due = || limit.or(connect_deadline);
    loop {
        if target.speaks_http1.get() {
            let connection = connect(upstream, endpoint, wanted, timer, limit).await?;
            return negotiate(upstream, endpoint, connection, timer, limit).await;
        }
        if let Some(place) = streams.acquire(&upstream.cluster, scope) {
            return Ok(Negotiated::Http2(place));
        }
        // At the connection limit, a stream that ends also frees capacity.
        let full = || {
            upstream
                .shared
                .connection_permit(&upstream.cluster.limits)
                .is_none()
        };
        let pending = streams.pending_for(scope);
        let is_connecting = streams.will_have_capacity(&pending, streams_each);
        let has_connection = || streams.open.borrow().iter().any(|open| open.is_for(scope));
        let waits = is_connecting || (has_connection() && full());
        if !waits {
            // Requests waiting for this connection then get a stream on it, or open another.
            let _notify = NotifyOnDrop(&streams.changed);
            let _opening = CountGuard::new(&pending.opening);
            let connection = connect(upstream, endpoint, Reuse::Never(scope), timer, limit).await?;
            return negotiate(upstream, endpoint, connection, timer, limit).await;
        }
        let Some(_pending) = upstream.shared.pending_permit(&upstream.cluster.limits) else {
            upstream.counters().pending_overflows.increment();
            return Err(ConnectError::Overflow);
        };
        let _waiting = CountGuard::new(&pending.waiting);
        if !is_connecting {
            // Close an idle connection to another endpoint to free its permit.
            let mut others = upstream.endpoints.iter();
            others.any(|other| other.close_oldest());
        }
        // The request that is opening a connection may itself be waiting at the limit.
        let is_full = !is_connecting || upstream.waiting.get() > 0;
        let _starving = (!is_connecting).then(|| Waiting::new(upstream));
        let changed_or_tick = async {
            tokio::select! {
                () = streams.changed.notified() => {}
                // Another worker does not notify this one when it closes a connection.
                () = sleep(WAIT_TICK), if !is_connecting => {}
            }
        };
        if timer.until(due, changed_or_tick).await.is_err() {
            let is_late = limit.is_before(connect_deadline);
            return Err(match (is_late, is_full) {
                (true, _) => ConnectError::DeadlineExceeded,
                // The request that is opening the connection determines whether the endpoint is to
                // blame.
                (false, false) if host.is_some() => {
                    ConnectError::SniMismatch(ConnectError::TimedOut.into())
                }
                (false, false) => ConnectError::TimedOut,
                (false, true) => ConnectError::Overflow,
            });
        }
    }
}

/// Starts HTTP/2 on a connection and reserves its first stream, unless the endpoint chose HTTP/1.1.
async fn negotiate(
    upstream: &Upstream,
    endpoint: usize,
    connection: Connection,
    timer: &mut Timer,
    limit: ConnectDeadline<'_>,
) -> Result<Negotiated, ConnectError> {
    let target = &upstream.endpoints[endpoint];
    let is_http1 = upstream.cluster.http == UpstreamHttp::Auto
        && connection.reader.alpn() != Some(Alpn::Http2);
    target.speaks_http1.set(is_http1);
    if is_http1 {
        return Ok(Negotiated::Http1(connection));
    }
    handshake(upstream, &target.http2, connection, timer, limit)
        .await
        .map(Negotiated::Http2)
}

/// Runs the HTTP/2 handshake, pools the connection and reserves its first stream.
async fn handshake(
    upstream: &Upstream,
    streams: &Http2Pool,
    connection: Connection,
    timer: &mut Timer,
    limit: ConnectDeadline<'_>,
) -> Result<StreamSlot, ConnectError> {
    let Connection {
        reader,
        writer,
        _permit,
        _active,
        lifetime,
        sni,
        owner,
        ..
    } = connection;
    let (io, signs) = MonitoredStream::new(reunite(reader, writer));
    let limits = ResponseLimits::for_cluster(&upstream.cluster);
    let guard = Guard::new(Role::Client, limits.bytes);
    let handshake = builder(limits.bytes).handshake(Guarded::new(io, guard.clone()));
    let (send, driver) = match timer.until(limit.0, handshake).await {
        Ok(Ok(opened)) => opened,
        Ok(Err(error)) => {
            let error = error.into_io();
            return Err(ConnectError::Failed(
                error.unwrap_or_else(|| std::io::ErrorKind::InvalidData.into()),
            ));
        }
        Err(_) => return Err(ConnectError::DeadlineExceeded),
    };
    let (changed, settings_received) = (streams.changed.clone(), Rc::<Notify>::default());
    let news = (changed.clone(), settings_received.clone());
    let keepalive = upstream.cluster.connections.keepalive;
    let counted = (_permit, _active);
    spawn_local(drive(
        driver,
        guard.clone(),
        (keepalive, signs),
        news,
        counted,
    ));
    let open = Rc::new(Http2Connection {
        send: RefCell::new(send),
        guard,
        limits,
        streams: Cell::new(0),
        served: Cell::new(false),
        lifetime: Cell::new(lifetime),
        idle_since: Cell::new(Instant::now()),
        sni,
        owner,
        changed,
        settings_received,
    });
    let (place, is_reusable) = StreamSlot::new(&open);
    if is_reusable {
        streams.open.borrow_mut().push(open);
    }
    Ok(place)
}

/// Drives a connection until it closes or its keepalive fails.
async fn drive(
    mut connection: h2::client::Connection<Guarded<MonitoredStream>, Bytes>,
    guard: Rc<Guard>,
    (keepalive, signs): (Option<ConnectionKeepalive>, Rc<IoActivity>),
    (changed, settings_received): (Rc<Notify>, Rc<Notify>),
    _counted: (Permit, OpenConnection),
) {
    let pings = connection.ping_pong();
    let silent = ping_timeout(pings, keepalive, signs);
    let mut awaits_settings = true;
    let ended = poll_fn(|cx| {
        guard.resume();
        let ended = Pin::new(&mut connection).poll(cx);
        if awaits_settings && connection.max_concurrent_send_streams() != UNKNOWN_MAX_STREAMS {
            awaits_settings = false;
            changed.notify_waiters();
            settings_received.notify_waiters();
        }
        ended
    });
    tokio::select! {
        biased;
        ended = ended => if let Err(error) = ended {
            tracing::debug!(%error, "upstream HTTP/2 connection failed");
        },
        () = silent => {
            tracing::debug!("closing an upstream HTTP/2 connection after a PING timeout");
        }
    }
    // Dropping the connection fails its remaining streams.
    drop(connection);
    changed.notify_waiters();
    settings_received.notify_waiters();
}
