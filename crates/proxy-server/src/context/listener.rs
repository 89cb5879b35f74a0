//! One worker's share of a listener: it accepts, serves, and drains when the listener closes.
//!
//! Owns the accept loop and the tasks of the connections that it accepted. Never binds a socket
//! (that is `bind`) and never speaks a protocol.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use proxy_config::compiled::{
    ClientTimes, Clients, ConnectionKeepalive, Defaults, Listener, Protocol,
};
use tls::Listening;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Notify, oneshot};
use tokio::task::{JoinError, JoinSet};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::context::client_policy::Terms;
use crate::context::parking::Resting;
use crate::context::routing::Routing;
use crate::context::worker::{Room, Worker};
use crate::downstream::handshake::prepare;
use crate::downstream::tcp;
use crate::http;
use crate::http::Told;
use crate::net::bind::Bound;
use crate::net::io::Stream;
use crate::net::timer::earlier;
use crate::stats::counters::ListenerCounters;
use crate::stats::flags::Flag;

/// The first pause after the system refused a connection (out of files or memory); it doubles.
const ACCEPT_PAUSE_MIN: Duration = Duration::from_millis(10);
/// The longest such pause.
const ACCEPT_PAUSE_MAX: Duration = Duration::from_secs(1);
/// After the drain time a connection gets so long to end by itself.
pub(crate) const LAST_WORDS: Duration = Duration::from_millis(100);

/// What is served at an address right now, the same for all workers.
#[derive(Debug, Clone)]
pub(crate) struct Serving {
    pub(crate) listener: Arc<Listener>,
    /// Where it is bound.
    pub(crate) address: SocketAddr,
    /// The listener's name.
    pub(crate) label: Arc<str>,
    /// Kept over config changes.
    pub(crate) counters: Arc<[ListenerCounters]>,
    /// Its certificates, if it speaks TLS.
    pub(crate) tls: Option<Arc<Listening>>,
}

impl Serving {
    /// The counters of the worker of this number.
    pub(crate) fn counters(&self, worker: usize) -> &ListenerCounters {
        &self.counters[worker]
    }
}

/// A listener in one worker.
#[derive(Debug)]
pub(crate) struct Slot {
    /// The worker's number.
    pub(crate) worker: usize,
    /// Counted by this worker alone: the shared count would travel between the cores' caches.
    serving: RefCell<Rc<Serving>>,
    /// Those that everybody who is connected came in on, or stricter ones.
    terms: RefCell<Terms>,
    /// Where its drain goes by what was in force before: that.
    routing: RefCell<Option<Rc<Routing>>>,
    drain_began: Cell<Option<Instant>>,
    cut_at: Cell<Option<Instant>>,
    /// Wakes the connections when a drain begins, its end comes nearer, or it is called off.
    pub(crate) drain: Notify,
    /// How often it did.
    told: Cell<u32>,
    /// Those without a request for a while.
    pub(crate) resting: Resting,
}

impl Slot {
    pub(crate) fn new(worker: usize, serving: Serving) -> Self {
        Self {
            worker,
            terms: RefCell::new(Terms::of(&serving)),
            serving: RefCell::new(Rc::new(serving)),
            routing: RefCell::default(),
            drain_began: Cell::new(None),
            cut_at: Cell::new(None),
            drain: Notify::new(),
            told: Cell::new(0),
            resting: Resting::default(),
        }
    }

    /// What is served right now.
    pub(crate) fn serving(&self) -> Rc<Serving> {
        self.serving.borrow().clone()
    }

    /// Whether all who are connected would be let in by this. Else they may not see what only others are meant to.
    pub(crate) fn may_serve(&self, serving: &Serving) -> bool {
        Terms::of(serving).cover(&self.terms.borrow())
    }

    /// From the next request on, serve this.
    pub(crate) fn replace(&self, serving: &Serving) {
        self.terms.replace(Terms::of(serving));
        self.serving.replace(Rc::new(serving.clone()));
    }

    /// It is about to close, and goes on by this.
    pub(crate) fn keep(&self, routing: &Rc<Routing>) {
        self.routing.replace(Some(routing.clone()));
    }

    /// What it goes by in the place of what is in force, if it does.
    pub(crate) fn kept(&self) -> Option<Rc<Routing>> {
        self.routing.borrow().clone()
    }

    /// Whether files changed by which clients are let in.
    pub(crate) fn has_newer_terms(&self) -> bool {
        Terms::of(&self.serving()).are_newer(&self.terms.borrow())
    }

    /// When the listener closed, if it did.
    pub(crate) fn drain_began(&self) -> Option<Instant> {
        self.drain_began.get()
    }

    /// When the time of its drain is over, if it closed: requests end then, and are logged.
    pub(crate) fn cut_at(&self) -> Option<Instant> {
        self.cut_at.get()
    }

    /// It closed now, and what is under way has so long.
    pub(crate) fn begin_drain(&self, limit: Duration) {
        self.drain_began.set(Some(Instant::now()));
        self.hasten(limit);
        self.resting.call_all();
    }

    /// Its address is served again, by this. Calls the drain off if there is time left, and all who are still
    /// connected would be let in; whether it did.
    pub(crate) fn resume(&self, serving: &Serving) -> bool {
        let is_in_time = self.cut_at().is_none_or(|at| Instant::now() < at);
        let resumes = is_in_time && self.may_serve(serving);
        if resumes {
            self.drain_began.set(None);
            self.cut_at.set(None);
            self.routing.replace(None);
            self.replace(serving);
            self.tell();
        }
        resumes
    }

    /// What is under way has no longer than this from now on.
    pub(crate) fn hasten(&self, limit: Duration) {
        self.cut_at.set(earlier(
            self.cut_at.get(),
            Instant::now().checked_add(limit),
        ));
        self.tell();
    }

    fn tell(&self) {
        self.told.set(self.told.get().wrapping_add(1));
        self.drain.notify_waiters();
    }

    /// Runs `work`, which any news of a drain wakes, wherever it waits. That costs a poll one comparison.
    pub(crate) async fn heeded<F: Future>(&self, mut work: Pin<&mut F>) -> F::Output {
        let mut news = pin!(self.drain.notified());
        let mut heard = None;
        poll_fn(|cx| {
            let told = self.told.get();
            if heard.replace(told) != Some(told) {
                news.set(self.drain.notified());
                let _ = news.as_mut().poll(cx);
            }
            work.as_mut().poll(cx)
        })
        .await
    }

    /// Waits until all has ended, or the time of the drain is over; whether all has ended.
    pub(crate) async fn drained(&self, ended: impl Future<Output = ()>) -> bool {
        let mut ended = pin!(ended);
        loop {
            let is_cut = async {
                match self.cut_at.get() {
                    Some(at) => sleep_until(at).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                biased;
                () = &mut ended => return true,
                // It may have come nearer, or be called off.
                () = self.drain.notified() => {}
                () = is_cut => return false,
            }
        }
    }

    /// Calls those who have rested for as long as they may.
    pub(crate) fn end_rests(&self, now: Instant, defaults: &Defaults) {
        if let Some(limit) = now.checked_sub(self.times(defaults).idle) {
            self.resting.call_until(limit);
        }
    }

    /// How long its clients may take.
    pub(crate) fn times(&self, defaults: &Defaults) -> ClientTimes {
        match &self.serving().listener.protocol {
            Protocol::Http(http) => http.clients.times(defaults),
            _ => Clients::default().times(defaults),
        }
    }

    /// How many proxies in front of it are believed.
    pub(crate) fn trusted_hops(&self, defaults: &Defaults) -> u32 {
        match &self.serving().listener.protocol {
            Protocol::Http(http) => http.clients.trusted_hops(defaults),
            _ => 0,
        }
    }

    /// When its clients of HTTP/2 are asked whether they are still there, if ever.
    pub(crate) fn keepalive(&self) -> Option<ConnectionKeepalive> {
        match &self.serving().listener.protocol {
            Protocol::Http(http) => http.clients.keepalive,
            _ => None,
        }
    }

    /// Whether the listener closed.
    pub(crate) fn is_draining(&self) -> bool {
        self.drain_began.get().is_some()
    }
}

/// An order to close.
#[derive(Debug)]
pub(crate) struct Close {
    /// The time for what is under way.
    pub(crate) limit: Duration,
    /// Whether the socket is to stay open, for others to accept from.
    pub(crate) hands_over: bool,
    /// Told when the socket is closed, or given it; connections may still be draining.
    pub(crate) closed: oneshot::Sender<Option<Bound>>,
}

/// Accepts and serves until it is told to close, then drains.
pub(crate) async fn run(
    worker: Rc<Worker>,
    slot: Rc<Slot>,
    socket: TcpListener,
    close: oneshot::Receiver<Close>,
) {
    let mut connections = JoinSet::new();
    let close = accept(&worker, &slot, &socket, &mut connections, close).await;
    let left = if close.hands_over {
        // Who waits in its queue comes in on the terms of those others.
        socket.into_std().ok().map(Bound::Tcp)
    } else {
        take_queue(&worker, &slot, socket, &mut connections);
        None
    };
    slot.begin_drain(close.limit);
    let _ = close.closed.send(left);
    if slot.drained(all_ended(&mut connections)).await {
        return;
    }
    // Who has a story to tell tells it.
    if timeout(LAST_WORDS, all_ended(&mut connections))
        .await
        .is_err()
    {
        tracing::info!(
            listener = &*slot.serving().label,
            connections = connections.len(),
            "the drain time is over; closing what is left"
        );
        let counters = &slot.serving().counters[slot.worker];
        counters.flags[Flag::DrainTimeout.index()].add(connections.len() as u64);
        connections.shutdown().await;
    }
}

pub(crate) async fn all_ended(connections: &mut JoinSet<()>) {
    while let Some(ended) = connections.join_next().await {
        note(ended);
    }
}

/// Accepts until there is an order to close. Without anybody who could give one it goes on.
async fn accept(
    worker: &Rc<Worker>,
    slot: &Rc<Slot>,
    socket: &TcpListener,
    connections: &mut JoinSet<()>,
    mut close: oneshot::Receiver<Close>,
) -> Close {
    let mut pause = ACCEPT_PAUSE_MIN;
    let mut orphaned = false;
    loop {
        tokio::select! {
            biased;
            order = &mut close, if !orphaned => match order {
                Ok(order) => return order,
                Err(_) => orphaned = true,
            },
            Some(ended) = connections.join_next(), if !connections.is_empty() => note(ended),
            accepted = socket.accept() => match accepted {
                Ok((stream, peer)) => {
                    pause = ACCEPT_PAUSE_MIN;
                    if worker.make_room() {
                        serve(worker, slot, stream, peer, connections);
                    } else {
                        turn_away(worker, slot, stream, peer, connections);
                    }
                }
                Err(error) if is_of_connection(&error) => {}
                Err(error) => {
                    tracing::warn!(%error, listener = &*slot.serving().label, "cannot accept; \
                        raise the limit of open files (ulimit -n) if it is reached");
                    sleep(pause).await;
                    pause = (pause * 2).min(ACCEPT_PAUSE_MAX);
                }
            },
        }
    }
}

/// Errors of the one connection that was being accepted, not of accepting.
fn is_of_connection(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::ConnectionAborted
            | io::ErrorKind::ConnectionReset
            | io::ErrorKind::ConnectionRefused
            | io::ErrorKind::Interrupted
    )
}

/// Closes the socket, but takes what the kernel accepted before: those clients are connected.
fn take_queue(
    worker: &Rc<Worker>,
    slot: &Rc<Slot>,
    socket: TcpListener,
    connections: &mut JoinSet<()>,
) {
    // The runtime's socket only looks where it was told that something is; the plain one sees what
    // came since.
    let Ok(socket) = socket.into_std() else {
        return;
    };
    while let Ok((stream, peer)) = socket.accept() {
        let stream = stream
            .set_nonblocking(true)
            .and_then(|()| TcpStream::from_std(stream));
        if let Ok(stream) = stream {
            serve(worker, slot, stream, peer, connections);
        }
    }
}

fn serve(
    worker: &Rc<Worker>,
    slot: &Rc<Slot>,
    stream: TcpStream,
    peer: SocketAddr,
    connections: &mut JoinSet<()>,
) {
    // Small pieces of an answer must not wait for acknowledgements. If it fails, the connection is
    // gone, and the first read will tell.
    let _ = stream.set_nodelay(true);
    let (room, slot) = (worker.enter(), slot.clone());
    let serving = slot.serving();
    if serving.listener.tls.is_some() || serving.listener.proxy_protocol.is_some() {
        connections.spawn_local(serve_prepared(room, slot, stream, peer));
        return;
    }
    let stream = Stream::from(stream);
    let is_http = matches!(serving.listener.protocol, Protocol::Http(_));
    if is_http {
        // A task lies at a multiple of 128 bytes, for which the allocator takes up to so many more; a box in
        // it does not.
        connections.spawn_local(Box::pin(http::serve(room, slot, stream, peer)));
    } else {
        connections.spawn_local(tcp::serve(room, slot, stream, peer));
    }
}

/// Sends a client away. Only one of HTTP can be told why, and not too many at a time.
fn turn_away(
    worker: &Rc<Worker>,
    slot: &Rc<Slot>,
    stream: TcpStream,
    peer: SocketAddr,
    connections: &mut JoinSet<()>,
) {
    let serving = slot.serving();
    serving.counters(slot.worker).flags[Flag::Overload.index()].increment();
    if matches!(serving.listener.protocol, Protocol::Http(_))
        && let Some(told) = Told::new(worker)
    {
        connections.spawn_local(told.tell(slot.clone(), stream, peer));
    }
}

/// Serves a connection that begins with something else than its protocol.
async fn serve_prepared(room: Room, slot: Rc<Slot>, stream: TcpStream, peer: SocketAddr) {
    // Only what an idle connection needs has its place in here.
    let prepared = Box::pin(prepare(&room, &slot, stream, peer)).await;
    let Some((stream, peer)) = prepared else {
        return;
    };
    match slot.serving().listener.protocol {
        Protocol::Http(_) => http::serve(room, slot, stream, peer).await,
        // The socket is one of TCP; the listener became another one.
        Protocol::Udp(_) => {}
        Protocol::Tcp(_) | Protocol::TlsPassthrough(_) => {
            Box::pin(tcp::serve(room, slot, stream, peer)).await;
        }
    }
}

/// A connection ended. A panic there is a fault of ours and has cost that connection only.
pub(crate) fn note(ended: Result<(), JoinError>) {
    if let Err(error) = ended
        && error.is_panic()
    {
        tracing::error!(%error, "a connection's task panicked; that connection is lost");
    }
}
