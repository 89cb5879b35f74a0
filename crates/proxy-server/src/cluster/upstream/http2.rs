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
use super::connect::{ConnectFault, Limit, WAIT_TICK, Waiting, Wanted, Whose, connect};
use crate::cluster::pool::client_session::Owner;
use crate::cluster::pool::{Connection, Life, OpenConnection};
use crate::cluster::shared::Permit;
use crate::net::io::{Alpn, whole};
use crate::net::timer::Timer;
use crate::protocol::http2::keepalive::{Listened, Signs, silence};
use crate::protocol::http2::{Guard, Guarded, Opener, ResponseLimits, Role};

pub(crate) use settings::builder;

/// A connection gets so many streams at a time, or as many as the other side takes if that is less.
const STREAMS_MAX: usize = 100;
/// Stands for "not told yet" where the other side's number of streams is asked for: no peer can say
/// this one.
const UNTOLD: usize = usize::MAX - 1;

/// This worker's connections of HTTP/2 to an endpoint.
#[derive(Debug, Default)]
pub(crate) struct Streams {
    open: RefCell<Vec<Rc<Open>>>,
    coming: RefCell<Vec<Rc<Coming>>>,
    /// A stream ended, or a connection came or failed.
    changed: Rc<Notify>,
}

/// What is on its way to one host. Others do not wait for it: clients can make up hosts that nobody gets through to.
#[derive(Debug)]
struct Coming {
    called: Option<Box<str>>,
    owner: Option<Owner>,
    /// Connections.
    opening: Cell<usize>,
    /// Requests that wait for them.
    waiting: Cell<usize>,
}

/// A connection. It ends when the last of these is dropped.
#[derive(Debug)]
struct Open {
    send: RefCell<SendRequest<Bytes>>,
    guard: Rc<Guard>,
    limits: ResponseLimits,
    streams: Cell<usize>,
    served: Cell<bool>,
    life: Cell<Life>,
    idle_since: Cell<Instant>,
    /// The host that it is for, if requests say that.
    called: Option<Box<str>>,
    /// The client that it is private to, because it may be authenticated as that client.
    owner: Option<Owner>,
    changed: Rc<Notify>,
    /// The other side told what it takes, or never will.
    told: Rc<Notify>,
}

impl Open {
    fn is_for(&self, whose: Whose<'_>) -> bool {
        self.called.as_deref() == whose.host && self.owner.as_ref() == whose.owner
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
            && !self.life.get().is_over()
            && !self.guard.is_worn_out()
            && self.limits == ResponseLimits::of(cluster)
            && (self.streams.get() > 0 || self.idle_since.get().elapsed() < cluster.idle_timeout)
    }

    /// Until the other side told how many streams it takes, one is tried: more could wait for it
    /// in vain.
    fn has_room(&self) -> bool {
        let room = match self.send.borrow().current_max_send_streams() {
            UNTOLD => 1,
            told => told.min(STREAMS_MAX),
        };
        self.streams.get() < room
    }

    fn is_untold(&self) -> bool {
        self.send.borrow().current_max_send_streams() == UNTOLD
    }
}

/// A place for one stream on a connection.
#[derive(Debug)]
pub(crate) struct Place {
    open: Rc<Open>,
    /// Whether the connection served a request before: if so, the other side may have just closed
    /// it.
    pub(crate) reused: bool,
}

impl Place {
    /// One more; and whether the connection may have yet another one.
    fn new(open: &Rc<Open>) -> (Self, bool) {
        open.streams.set(open.streams.get() + 1);
        let mut life = open.life.get();
        let goes_on = life.begins();
        open.life.set(life);
        let place = Self {
            reused: open.served.replace(true),
            open: open.clone(),
        };
        (place, goes_on)
    }

    /// Whether other protocols can be spoken on streams (RFC 8441), once the other side told.
    pub(crate) async fn takes_protocols(&self) -> bool {
        while self.open.is_untold() && self.open.is_usable() {
            self.open.told.notified().await;
        }
        let send = self.open.send.borrow();
        send.is_extended_connect_protocol_enabled()
    }

    /// What begins the stream.
    pub(crate) fn send(&self) -> Opener {
        Opener {
            send: self.open.send.borrow().clone(),
            guard: self.open.guard.clone(),
            limits: self.open.limits,
        }
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        let left = self.open.streams.get() - 1;
        self.open.streams.set(left);
        if left == 0 {
            self.open.idle_since.set(Instant::now());
        }
        match self.open.called.is_some() || self.open.owner.is_some() {
            // The next waiter may need another host or client.
            true => self.open.changed.notify_waiters(),
            false => self.open.changed.notify_one(),
        }
    }
}

impl Streams {
    /// A place on a connection that is there, to this host.
    fn place(&self, cluster: &Cluster, whose: Whose<'_>) -> Option<Place> {
        let mut open = self.open.borrow_mut();
        open.retain(|open| open.is_fit_for(cluster));
        let is_its = |open: &Rc<Open>| open.is_for(whose) && open.has_room();
        let at = open.iter().position(is_its)?;
        let (place, goes_on) = Place::new(&open[at]);
        if !goes_on {
            // It ends when its streams have.
            open.remove(at);
        }
        Some(place)
    }

    /// Whether there is a connection to a host of which this is true.
    pub(crate) fn has_any(&self, is_it: impl Fn(Option<&str>) -> bool) -> bool {
        let open = self.open.borrow();
        open.iter().any(|open| is_it(open.called.as_deref()))
    }

    /// What is on its way to this host.
    fn coming(&self, whose: Whose<'_>) -> Rc<Coming> {
        let mut coming = self.coming.borrow_mut();
        coming.retain(|one| Rc::strong_count(one) > 1);
        let known = coming
            .iter()
            .find(|one| one.called.as_deref() == whose.host && one.owner.as_ref() == whose.owner);
        known.cloned().unwrap_or_else(|| {
            let new = Rc::new(Coming {
                called: whose.host.map(Into::into),
                owner: whose.owner.cloned(),
                opening: Cell::new(0),
                waiting: Cell::new(0),
            });
            coming.push(new.clone());
            new
        })
    }

    /// Whether those on their way, each for so many requests more, will have room for one.
    fn will_have_room(&self, coming: &Coming, each: usize) -> bool {
        let open = self.open.borrow();
        let is_untold = |open: &&Rc<Open>| {
            open.called == coming.called && open.owner == coming.owner && open.is_untold()
        };
        let untold = open.iter().filter(is_untold).count();
        coming.waiting.get() < (coming.opening.get() + untold) * each
    }

    /// Gives no more streams to those that have had none for so long, or that ended.
    pub(crate) fn sweep(&self, now: Instant, limit: Duration) {
        let keeps = |open: &Rc<Open>| {
            let rests = open.streams.get() == 0 && now - open.idle_since.get() >= limit;
            let is_orphan = open.owner.as_ref().is_some_and(Owner::is_gone);
            !rests && !is_orphan && open.is_usable() && !open.life.get().is_old(now)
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
struct Counted<'a>(&'a Cell<usize>);

impl<'a> Counted<'a> {
    fn new(number: &'a Cell<usize>) -> Self {
        number.set(number.get() + 1);
        Self(number)
    }
}

impl Drop for Counted<'_> {
    fn drop(&mut self) {
        self.0.set(self.0.get() - 1);
    }
}

/// Wakes all who wait when it is dropped, even if whoever worked for them gave up.
struct Told<'a>(&'a Notify);

impl Drop for Told<'_> {
    fn drop(&mut self) {
        self.0.notify_waiters();
    }
}

/// What a request can be sent on.
#[derive(Debug)]
// A short-lived return value; boxing would allocate for every request.
#[allow(clippy::large_enum_variant)]
pub(crate) enum Agreed {
    /// The endpoint does not speak HTTP/2; only where that is to be agreed on.
    Http1(Connection),
    Http2(Place),
}

/// A place for a stream to the endpoint of this number: on a connection that is there, on one that
/// is on its way, or on a new one. One that is in use right now is as good as a fresh one.
pub(crate) async fn place(
    upstream: &Upstream,
    (endpoint, wanted): (usize, Wanted<'_>),
    timer: &mut Timer,
    limit: Limit<'_>,
) -> Result<Agreed, ConnectFault> {
    let whose @ Whose { host, .. } = wanted.whose();
    let known = &upstream.endpoints[endpoint];
    let streams = &known.streams;
    if matches!(wanted, Wanted::Fresh(_)) {
        streams.close_all_idle();
    }
    let most = upstream.cluster.connections.max_requests;
    // Whoever opens it takes the first place.
    let each = most.map_or(STREAMS_MAX, |most| STREAMS_MAX.min(most as usize - 1));
    let patience = Instant::now() + upstream.cluster.connect_timeout;
    let due = || limit.or(patience);
    loop {
        if known.speaks_http1.get() {
            let connection = connect(upstream, endpoint, wanted, timer, limit).await?;
            return agree(upstream, endpoint, connection, timer, limit).await;
        }
        if let Some(place) = streams.place(&upstream.cluster, whose) {
            return Ok(Agreed::Http2(place));
        }
        // At the limit of connections, a stream that ends makes room as well.
        let full = || {
            upstream
                .shared
                .connection(&upstream.cluster.limits)
                .is_none()
        };
        let coming = streams.coming(whose);
        let comes = streams.will_have_room(&coming, each);
        let has_own = || streams.open.borrow().iter().any(|open| open.is_for(whose));
        let waits = comes || (has_own() && full());
        if !waits {
            // Whoever waits for it has its place there, or must open one.
            let _told = Told(&streams.changed);
            let _opening = Counted::new(&coming.opening);
            let connection =
                connect(upstream, endpoint, Wanted::Fresh(whose), timer, limit).await?;
            return agree(upstream, endpoint, connection, timer, limit).await;
        }
        let Some(_pending) = upstream.shared.pending(&upstream.cluster.limits) else {
            upstream.counters().pending_overflows.increment();
            return Err(ConnectFault::Overflow);
        };
        let _waiting = Counted::new(&coming.waiting);
        if !comes {
            // An idle connection to another endpoint only holds a place.
            let mut others = upstream.endpoints.iter();
            others.any(|other| other.close_oldest());
        }
        // Whoever opens one may have to wait for that, too.
        let is_full = !comes || upstream.waiting.get() > 0;
        let _starving = (!comes).then(|| Waiting::new(upstream));
        let news = async {
            tokio::select! {
                () = streams.changed.notified() => {}
                // Another worker that gives a connection up tells nobody.
                () = sleep(WAIT_TICK), if !comes => {}
            }
        };
        if timer.until(due, news).await.is_err() {
            let late = limit.is_before(patience);
            return Err(match (late, is_full) {
                (true, _) => ConnectFault::Late,
                // As whoever opens it is told, who also finds out whether it is only the name's fault.
                (false, false) if host.is_some() => {
                    ConnectFault::Name(ConnectFault::TimedOut.into())
                }
                (false, false) => ConnectFault::TimedOut,
                (false, true) => ConnectFault::Overflow,
            });
        }
    }
}

/// Takes the first place on a connection, unless the endpoint agreed to HTTP/1.1.
async fn agree(
    upstream: &Upstream,
    endpoint: usize,
    connection: Connection,
    timer: &mut Timer,
    limit: Limit<'_>,
) -> Result<Agreed, ConnectFault> {
    let known = &upstream.endpoints[endpoint];
    let is_old = upstream.cluster.http == UpstreamHttp::Auto
        && connection.reader.alpn() != Some(Alpn::Http2);
    known.speaks_http1.set(is_old);
    if is_old {
        return Ok(Agreed::Http1(connection));
    }
    begin(upstream, &known.streams, connection, timer, limit)
        .await
        .map(Agreed::Http2)
}

/// Begins HTTP/2 on a connection, and takes its first place.
async fn begin(
    upstream: &Upstream,
    streams: &Streams,
    connection: Connection,
    timer: &mut Timer,
    limit: Limit<'_>,
) -> Result<Place, ConnectFault> {
    let Connection {
        reader,
        writer,
        _permit,
        _active,
        life,
        called,
        owner,
        ..
    } = connection;
    let (io, signs) = Listened::new(whole(reader, writer));
    let limits = ResponseLimits::of(&upstream.cluster);
    let guard = Guard::new(Role::Client, limits.bytes);
    let handshake = builder(limits.bytes).handshake(Guarded::new(io, guard.clone()));
    let (send, driver) = match timer.until(limit.0, handshake).await {
        Ok(Ok(opened)) => opened,
        Ok(Err(error)) => {
            let error = error.into_io();
            return Err(ConnectFault::Failed(
                error.unwrap_or_else(|| std::io::ErrorKind::InvalidData.into()),
            ));
        }
        Err(_) => return Err(ConnectFault::Late),
    };
    let (changed, told) = (streams.changed.clone(), Rc::<Notify>::default());
    let news = (changed.clone(), told.clone());
    let keepalive = upstream.cluster.connections.keepalive;
    let counted = (_permit, _active);
    spawn_local(drive(
        driver,
        guard.clone(),
        (keepalive, signs),
        news,
        counted,
    ));
    let open = Rc::new(Open {
        send: RefCell::new(send),
        guard,
        limits,
        streams: Cell::new(0),
        served: Cell::new(false),
        life: Cell::new(life),
        idle_since: Cell::new(Instant::now()),
        called,
        owner,
        changed,
        told,
    });
    let (place, goes_on) = Place::new(&open);
    if goes_on {
        streams.open.borrow_mut().push(open);
    }
    Ok(place)
}

/// Lets a connection go on to its end.
async fn drive(
    mut connection: h2::client::Connection<Guarded<Listened>, Bytes>,
    guard: Rc<Guard>,
    (keepalive, signs): (Option<ConnectionKeepalive>, Rc<Signs>),
    (changed, told): (Rc<Notify>, Rc<Notify>),
    _counted: (Permit, OpenConnection),
) {
    let pings = connection.ping_pong();
    let silent = silence(pings, keepalive, signs);
    let mut untold = true;
    let ended = poll_fn(|cx| {
        guard.resume();
        let ended = Pin::new(&mut connection).poll(cx);
        if untold && connection.max_concurrent_send_streams() != UNTOLD {
            untold = false;
            changed.notify_waiters();
            told.notify_waiters();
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
    told.notify_waiters();
}
