//! Connections of HTTP/2 to one endpoint, each of which carries many requests at a time.
//!
//! Owns how many streams a connection gets before another one is opened, and when one gets no more
//! of them: told to go away, ended, or unused for too long. Never looks into a stream.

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

/// A connection gets so many streams at a time, or as many as the other side takes if that is less.
const STREAMS_MAX: usize = 100;
/// Stands for "not told yet" where the other side's number of streams is asked for: no peer can say
/// this one.
const UNKNOWN_MAX_STREAMS: usize = usize::MAX - 1;

/// This worker's connections of HTTP/2 to an endpoint.
#[derive(Debug, Default)]
pub(crate) struct Http2Pool {
    open: RefCell<Vec<Rc<Http2Connection>>>,
    pending: RefCell<Vec<Rc<PendingConnections>>>,
    /// A stream ended, or a connection came or failed.
    changed: Rc<Notify>,
}

/// What is on its way to one host. Others do not wait for it: clients can make up hosts that nobody gets through to.
#[derive(Debug)]
struct PendingConnections {
    sni: Option<Box<str>>,
    owner: Option<Owner>,
    /// Connections.
    opening: Cell<usize>,
    /// Requests that wait for them.
    waiting: Cell<usize>,
}

/// A connection. It ends when the last of these is dropped.
#[derive(Debug)]
struct Http2Connection {
    send: RefCell<SendRequest<Bytes>>,
    guard: Rc<Guard>,
    limits: ResponseLimits,
    streams: Cell<usize>,
    served: Cell<bool>,
    lifetime: Cell<Lifetime>,
    idle_since: Cell<Instant>,
    /// The host that it is for, if requests say that.
    sni: Option<Box<str>>,
    /// The client that it is private to, because it may be authenticated as that client.
    owner: Option<Owner>,
    changed: Rc<Notify>,
    /// The other side told what it takes, or never will.
    settings_received: Rc<Notify>,
}

impl Http2Connection {
    fn is_for(&self, scope: ConnectionScope<'_>) -> bool {
        self.sni.as_deref() == scope.host && self.owner.as_ref() == scope.owner
    }

    fn is_usable(&self) -> bool {
        // Neither ended nor told to go away. Nobody waits for what this may answer.
        let mut cx = Context::from_waker(Waker::noop());
        !matches!(
            self.send.borrow_mut().poll_ready(&mut cx),
            Poll::Ready(Err(_))
        )
    }

    /// Whether it may get further streams of this cluster, whose config may have changed.
    fn is_fit_for(&self, cluster: &Cluster) -> bool {
        self.is_usable()
            && !self.lifetime.get().is_expired()
            && !self.guard.should_retire()
            && self.limits == ResponseLimits::for_cluster(cluster)
            && (self.streams.get() > 0 || self.idle_since.get().elapsed() < cluster.idle_timeout)
    }

    /// Until the other side told how many streams it takes, one is tried: more could wait for it
    /// in vain.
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

/// A place for one stream on a connection.
#[derive(Debug)]
pub(crate) struct StreamSlot {
    connection: Rc<Http2Connection>,
    /// Whether the connection served a request before: if so, the other side may have just closed
    /// it.
    pub(crate) reused: bool,
}

impl StreamSlot {
    /// One more; and whether the connection may have yet another one.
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

    /// Whether other protocols can be spoken on streams (RFC 8441), once the other side told.
    pub(crate) async fn supports_extended_connect(&self) -> bool {
        while self.connection.awaits_settings() && self.connection.is_usable() {
            self.connection.settings_received.notified().await;
        }
        let send = self.connection.send.borrow();
        send.is_extended_connect_protocol_enabled()
    }

    /// What begins the stream.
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
    /// A place on a connection that is there, to this host.
    fn acquire(&self, cluster: &Cluster, scope: ConnectionScope<'_>) -> Option<StreamSlot> {
        let mut open = self.open.borrow_mut();
        open.retain(|open| open.is_fit_for(cluster));
        let is_available = |open: &Rc<Http2Connection>| open.is_for(scope) && open.has_capacity();
        let at = open.iter().position(is_available)?;
        let (place, is_reusable) = StreamSlot::new(&open[at]);
        if !is_reusable {
            // It ends when its streams have.
            open.remove(at);
        }
        Some(place)
    }

    /// Whether there is a connection to a host of which this is true.
    pub(crate) fn has_any(&self, is_it: impl Fn(Option<&str>) -> bool) -> bool {
        let open = self.open.borrow();
        open.iter().any(|open| is_it(open.sni.as_deref()))
    }

    /// What is on its way to this host.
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

    /// Whether those on their way, each for so many requests more, will have room for one.
    fn will_have_capacity(&self, pending: &PendingConnections, streams_each: usize) -> bool {
        let open = self.open.borrow();
        let awaits_settings = |open: &&Rc<Http2Connection>| {
            open.sni == pending.sni && open.owner == pending.owner && open.awaits_settings()
        };
        let unsettled = open.iter().filter(awaits_settings).count();
        pending.waiting.get() < (pending.opening.get() + unsettled) * streams_each
    }

    /// Gives no more streams to those that have had none for so long, or that ended.
    pub(crate) fn sweep(&self, now: Instant, limit: Duration) {
        let keeps = |open: &Rc<Http2Connection>| {
            let is_expired = open.streams.get() == 0 && now - open.idle_since.get() >= limit;
            let is_orphan = open.owner.as_ref().is_some_and(Owner::is_gone);
            !is_expired && !is_orphan && open.is_usable() && !open.lifetime.get().is_expired_at(now)
        };
        self.open.borrow_mut().retain(keeps);
    }

    /// Gives no more streams to any; those under way end in good order.
    pub(crate) fn clear(&self) {
        self.open.borrow_mut().clear();
    }

    /// Closes those that have no stream.
    pub(crate) fn close_all_idle(&self) {
        let mut open = self.open.borrow_mut();
        open.retain(|open| open.streams.get() > 0);
    }

    /// Closes one that has no stream; whether there was one.
    pub(crate) fn close_idle(&self) -> bool {
        let mut open = self.open.borrow_mut();
        let idle = open.iter().position(|open| open.streams.get() == 0);
        idle.map(|at| open.remove(at)).is_some()
    }
}

/// Counts up until it is dropped.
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

/// Wakes all who wait when it is dropped, even if whoever worked for them gave up.
struct NotifyOnDrop<'a>(&'a Notify);

impl Drop for NotifyOnDrop<'_> {
    fn drop(&mut self) {
        self.0.notify_waiters();
    }
}

/// What a request can be sent on.
#[derive(Debug)]
// A short-lived return value; boxing would allocate for every request.
#[allow(clippy::large_enum_variant)]
pub(crate) enum Negotiated {
    /// The endpoint does not speak HTTP/2; only where that is to be agreed on.
    Http1(Connection),
    Http2(StreamSlot),
}

/// A place for a stream to the endpoint of this number: on a connection that is there, on one that
/// is on its way, or on a new one. One that is in use right now is as good as a fresh one.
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
    // Whoever opens it takes the first place.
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
        // At the limit of connections, a stream that ends makes room as well.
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
            // Whoever waits for it has its place there, or must open one.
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
            // An idle connection to another endpoint only holds a place.
            let mut others = upstream.endpoints.iter();
            others.any(|other| other.close_oldest());
        }
        // Whoever opens one may have to wait for that, too.
        let is_full = !is_connecting || upstream.waiting.get() > 0;
        let _starving = (!is_connecting).then(|| Waiting::new(upstream));
        let changed_or_tick = async {
            tokio::select! {
                () = streams.changed.notified() => {}
                // Another worker that gives a connection up tells nobody.
                () = sleep(WAIT_TICK), if !is_connecting => {}
            }
        };
        if timer.until(due, changed_or_tick).await.is_err() {
            let is_late = limit.is_before(connect_deadline);
            return Err(match (is_late, is_full) {
                (true, _) => ConnectError::DeadlineExceeded,
                // As whoever opens it is told, who also finds out whether it is only the name's fault.
                (false, false) if host.is_some() => {
                    ConnectError::SniMismatch(ConnectError::TimedOut.into())
                }
                (false, false) => ConnectError::TimedOut,
                (false, true) => ConnectError::Overflow,
            });
        }
    }
}

/// Takes the first place on a connection, unless the endpoint agreed to HTTP/1.1.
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

/// Begins HTTP/2 on a connection, and takes its first place.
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

/// Lets a connection go on to its end.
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
            tracing::debug!(%error, "a connection of HTTP/2 to an upstream broke");
        },
        () = silent => {
            tracing::debug!("an upstream does not answer to PING; its connection is closed");
        }
    }
    // What is on it hears that it broke.
    drop(connection);
    changed.notify_waiters();
    settings_received.notify_waiters();
}
