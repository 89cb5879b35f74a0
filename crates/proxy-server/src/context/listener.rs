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
    ClientSettings, ClientTimeouts, ConnectionKeepalive, Defaults, Listener, Protocol,
};
use tls::ServerContext;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Notify, oneshot};
use tokio::task::{JoinError, JoinSet};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::context::client_policy::ClientPolicy;
use crate::context::parking::ParkedConnections;
use crate::context::routing::Routing;
use crate::context::worker::{ConnectionPermit, Worker};
use crate::downstream::handshake::prepare;
use crate::downstream::tcp;
use crate::http;
use crate::http::OverloadPermit;
use crate::net::bind::ListenSocket;
use crate::net::io::Stream;
use crate::net::timer::earlier;
use crate::stats::counters::ListenerCounters;
use crate::stats::flags::ResponseFlag;

/// The first pause after the system refused a connection (out of files or memory); it doubles.
const ACCEPT_PAUSE_MIN: Duration = Duration::from_millis(10);
/// The longest such pause.
const ACCEPT_PAUSE_MAX: Duration = Duration::from_secs(1);
/// After the drain time a connection gets so long to end by itself.
pub(crate) const DRAIN_GRACE: Duration = Duration::from_millis(100);

/// What is served at an address right now, the same for all workers.
#[derive(Debug, Clone)]
pub(crate) struct ActiveListener {
    pub(crate) config: Arc<Listener>,
    /// Where it is bound.
    pub(crate) address: SocketAddr,
    /// The listener's name.
    pub(crate) label: Arc<str>,
    /// Kept over config changes.
    pub(crate) counters: Arc<[ListenerCounters]>,
    /// Its certificates, if it speaks TLS.
    pub(crate) acceptor: Option<Arc<ServerContext>>,
}

impl ActiveListener {
    /// The counters of the worker of this number.
    pub(crate) fn counters(&self, worker: usize) -> &ListenerCounters {
        &self.counters[worker]
    }
}

/// A listener in one worker.
#[derive(Debug)]
pub(crate) struct WorkerListener {
    /// The worker's number.
    pub(crate) worker: usize,
    /// Counted by this worker alone: the shared count would travel between the cores' caches.
    active: RefCell<Rc<ActiveListener>>,
    /// Those that everybody who is connected came in on, or stricter ones.
    client_policy: RefCell<ClientPolicy>,
    /// Where its drain goes by what was in force before: that.
    drain_routing: RefCell<Option<Rc<Routing>>>,
    drain_started: Cell<Option<Instant>>,
    drain_deadline: Cell<Option<Instant>>,
    /// Wakes the connections when a drain begins, its end comes nearer, or it is called off.
    pub(crate) drain_changed: Notify,
    /// How often it did.
    drain_version: Cell<u32>,
    /// Those without a request for a while.
    pub(crate) parked: ParkedConnections,
}

impl WorkerListener {
    pub(crate) fn new(worker: usize, active: ActiveListener) -> Self {
        Self {
            worker,
            client_policy: RefCell::new(ClientPolicy::of(&active)),
            active: RefCell::new(Rc::new(active)),
            drain_routing: RefCell::default(),
            drain_started: Cell::new(None),
            drain_deadline: Cell::new(None),
            drain_changed: Notify::new(),
            drain_version: Cell::new(0),
            parked: ParkedConnections::default(),
        }
    }

    /// What is served right now.
    pub(crate) fn active(&self) -> Rc<ActiveListener> {
        self.active.borrow().clone()
    }

    /// Whether all who are connected would be let in by this. Else they may not see what only others are meant to.
    pub(crate) fn admits_existing_clients(&self, active: &ActiveListener) -> bool {
        ClientPolicy::of(active).admits_clients_of(&self.client_policy.borrow())
    }

    /// From the next request on, serve this.
    pub(crate) fn replace(&self, active: &ActiveListener) {
        self.client_policy.replace(ClientPolicy::of(active));
        self.active.replace(Rc::new(active.clone()));
    }

    /// It is about to close, and goes on by this.
    pub(crate) fn pin_routing(&self, routing: &Rc<Routing>) {
        self.drain_routing.replace(Some(routing.clone()));
    }

    /// What it goes by in the place of what is in force, if it does.
    pub(crate) fn pinned_routing(&self) -> Option<Rc<Routing>> {
        self.drain_routing.borrow().clone()
    }

    /// Whether files changed by which clients are let in.
    pub(crate) fn has_reloaded_client_cas(&self) -> bool {
        ClientPolicy::of(&self.active()).is_reloaded_since(&self.client_policy.borrow())
    }

    /// When the listener closed, if it did.
    pub(crate) fn drain_started(&self) -> Option<Instant> {
        self.drain_started.get()
    }

    /// When the time of its drain is over, if it closed: requests end then, and are logged.
    pub(crate) fn drain_deadline(&self) -> Option<Instant> {
        self.drain_deadline.get()
    }

    /// It closed now, and what is under way has so long.
    pub(crate) fn start_drain(&self, limit: Duration) {
        self.drain_started.set(Some(Instant::now()));
        self.shorten_drain(limit);
        self.parked.evict_all();
    }

    /// Its address is served again, by this. Calls the drain off if there is time left, and all who are still
    /// connected would be let in; whether it did.
    pub(crate) fn cancel_drain(&self, active: &ActiveListener) -> bool {
        let is_in_time = self.drain_deadline().is_none_or(|at| Instant::now() < at);
        let is_cancelled = is_in_time && self.admits_existing_clients(active);
        if is_cancelled {
            self.drain_started.set(None);
            self.drain_deadline.set(None);
            self.drain_routing.replace(None);
            self.replace(active);
            self.notify_drain_changed();
        }
        is_cancelled
    }

    /// What is under way has no longer than this from now on.
    pub(crate) fn shorten_drain(&self, limit: Duration) {
        self.drain_deadline.set(earlier(
            self.drain_deadline.get(),
            Instant::now().checked_add(limit),
        ));
        self.notify_drain_changed();
    }

    fn notify_drain_changed(&self) {
        self.drain_version
            .set(self.drain_version.get().wrapping_add(1));
        self.drain_changed.notify_waiters();
    }

    /// Runs `work`, which any news of a drain wakes, wherever it waits. That costs a poll one comparison.
    pub(crate) async fn wake_on_drain<F: Future>(&self, mut work: Pin<&mut F>) -> F::Output {
        let mut changed = pin!(self.drain_changed.notified());
        let mut seen_version = None;
        poll_fn(|cx| {
            let version = self.drain_version.get();
            if seen_version.replace(version) != Some(version) {
                changed.set(self.drain_changed.notified());
                let _ = changed.as_mut().poll(cx);
            }
            work.as_mut().poll(cx)
        })
        .await
    }

    /// Waits until all has ended, or the time of the drain is over; whether all has ended.
    pub(crate) async fn wait_drained(&self, ended: impl Future<Output = ()>) -> bool {
        let mut ended = pin!(ended);
        loop {
            let deadline = async {
                match self.drain_deadline.get() {
                    Some(at) => sleep_until(at).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                biased;
                () = &mut ended => return true,
                // It may have come nearer, or be called off.
                () = self.drain_changed.notified() => {}
                () = deadline => return false,
            }
        }
    }

    /// Calls those who have rested for as long as they may.
    pub(crate) fn expire_parked(&self, now: Instant, defaults: &Defaults) {
        if let Some(limit) = now.checked_sub(self.timeouts(defaults).idle) {
            self.parked.evict_until(limit);
        }
    }

    /// How long its clients may take.
    pub(crate) fn timeouts(&self, defaults: &Defaults) -> ClientTimeouts {
        match &self.active().config.protocol {
            Protocol::Http(http) => http.clients.timeouts(defaults),
            _ => ClientSettings::default().timeouts(defaults),
        }
    }

    /// How many proxies in front of it are believed.
    pub(crate) fn trusted_hops(&self, defaults: &Defaults) -> u32 {
        match &self.active().config.protocol {
            Protocol::Http(http) => http.clients.trusted_hops(defaults),
            _ => 0,
        }
    }

    /// When its clients of HTTP/2 are asked whether they are still there, if ever.
    pub(crate) fn keepalive(&self) -> Option<ConnectionKeepalive> {
        match &self.active().config.protocol {
            Protocol::Http(http) => http.clients.keepalive,
            _ => None,
        }
    }

    /// Whether the listener closed.
    pub(crate) fn is_draining(&self) -> bool {
        self.drain_started.get().is_some()
    }
}

/// An order to close.
#[derive(Debug)]
pub(crate) struct CloseCommand {
    /// The time for what is under way.
    pub(crate) drain_timeout: Duration,
    /// Whether the socket is to stay open, for others to accept from.
    pub(crate) keep_socket: bool,
    /// Told when the socket is closed, or given it; connections may still be draining.
    pub(crate) closed: oneshot::Sender<Option<ListenSocket>>,
}

/// Accepts and serves until it is told to close, then drains.
pub(crate) async fn run(
    worker: Rc<Worker>,
    listener: Rc<WorkerListener>,
    socket: TcpListener,
    close: oneshot::Receiver<CloseCommand>,
) {
    let mut connections = JoinSet::new();
    let close = accept(&worker, &listener, &socket, &mut connections, close).await;
    let kept_socket = if close.keep_socket {
        // Who waits in its queue comes in on the terms of those others.
        socket.into_std().ok().map(ListenSocket::Tcp)
    } else {
        accept_backlog(&worker, &listener, socket, &mut connections);
        None
    };
    listener.start_drain(close.drain_timeout);
    let _ = close.closed.send(kept_socket);
    if listener.wait_drained(join_all(&mut connections)).await {
        return;
    }
    // Who has a story to tell tells it.
    if timeout(DRAIN_GRACE, join_all(&mut connections))
        .await
        .is_err()
    {
        tracing::info!(
            listener = &*listener.active().label,
            connections = connections.len(),
            "the drain time is over; closing what is left"
        );
        let counters = &listener.active().counters[listener.worker];
        counters.flags[ResponseFlag::DrainTimeout.index()].add(connections.len() as u64);
        connections.shutdown().await;
    }
}

pub(crate) async fn join_all(connections: &mut JoinSet<()>) {
    while let Some(ended) = connections.join_next().await {
        log_panic(ended);
    }
}

/// Accepts until there is an order to close. Without anybody who could give one it goes on.
async fn accept(
    worker: &Rc<Worker>,
    listener: &Rc<WorkerListener>,
    socket: &TcpListener,
    connections: &mut JoinSet<()>,
    mut close: oneshot::Receiver<CloseCommand>,
) -> CloseCommand {
    let mut pause = ACCEPT_PAUSE_MIN;
    let mut orphaned = false;
    loop {
        tokio::select! {
            biased;
            command = &mut close, if !orphaned => match command {
                Ok(command) => return command,
                Err(_) => orphaned = true,
            },
            Some(ended) = connections.join_next(), if !connections.is_empty() => log_panic(ended),
            accepted = socket.accept() => match accepted {
                Ok((stream, peer)) => {
                    pause = ACCEPT_PAUSE_MIN;
                    if worker.make_capacity() {
                        serve(worker, listener, stream, peer, connections);
                    } else {
                        reject_overloaded(worker, listener, stream, peer, connections);
                    }
                }
                Err(error) if is_connection_error(&error) => {}
                Err(error) => {
                    tracing::warn!(%error, listener = &*listener.active().label, "cannot accept; \
                        raise the limit of open files (ulimit -n) if it is reached");
                    sleep(pause).await;
                    pause = (pause * 2).min(ACCEPT_PAUSE_MAX);
                }
            },
        }
    }
}

/// Errors of the one connection that was being accepted, not of accepting.
fn is_connection_error(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::ConnectionAborted
            | io::ErrorKind::ConnectionReset
            | io::ErrorKind::ConnectionRefused
            | io::ErrorKind::Interrupted
    )
}

/// Closes the socket, but takes what the kernel accepted before: those clients are connected.
fn accept_backlog(
    worker: &Rc<Worker>,
    listener: &Rc<WorkerListener>,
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
            serve(worker, listener, stream, peer, connections);
        }
    }
}

fn serve(
    worker: &Rc<Worker>,
    listener: &Rc<WorkerListener>,
    stream: TcpStream,
    peer: SocketAddr,
    connections: &mut JoinSet<()>,
) {
    // Small pieces of an answer must not wait for acknowledgements. If it fails, the connection is
    // gone, and the first read will tell.
    let _ = stream.set_nodelay(true);
    let (room, listener) = (worker.connection_permit(), listener.clone());
    let active = listener.active();
    if active.config.tls.is_some() || active.config.proxy_protocol.is_some() {
        connections.spawn_local(serve_prepared(room, listener, stream, peer));
        return;
    }
    let stream = Stream::from(stream);
    let is_http = matches!(active.config.protocol, Protocol::Http(_));
    if is_http {
        // A task lies at a multiple of 128 bytes, for which the allocator takes up to so many more; a box in
        // it does not.
        connections.spawn_local(Box::pin(http::serve(room, listener, stream, peer)));
    } else {
        connections.spawn_local(tcp::serve(room, listener, stream, peer));
    }
}

/// Sends a client away. Only one of HTTP can be told why, and not too many at a time.
fn reject_overloaded(
    worker: &Rc<Worker>,
    listener: &Rc<WorkerListener>,
    stream: TcpStream,
    peer: SocketAddr,
    connections: &mut JoinSet<()>,
) {
    let active = listener.active();
    active.counters(listener.worker).flags[ResponseFlag::Overload.index()].increment();
    if matches!(active.config.protocol, Protocol::Http(_))
        && let Some(rejection) = OverloadPermit::new(worker)
    {
        connections.spawn_local(rejection.reject(listener.clone(), stream, peer));
    }
}

/// Serves a connection that begins with something else than its protocol.
async fn serve_prepared(
    room: ConnectionPermit,
    listener: Rc<WorkerListener>,
    stream: TcpStream,
    peer: SocketAddr,
) {
    // Only what an idle connection needs has its place in here.
    let prepared = Box::pin(prepare(&room, &listener, stream, peer)).await;
    let Some((stream, peer)) = prepared else {
        return;
    };
    match listener.active().config.protocol {
        Protocol::Http(_) => http::serve(room, listener, stream, peer).await,
        // The socket is one of TCP; the listener became another one.
        Protocol::Udp(_) => {}
        Protocol::Tcp(_) | Protocol::TlsPassthrough(_) => {
            Box::pin(tcp::serve(room, listener, stream, peer)).await;
        }
    }
}

/// A connection ended. A panic there is a fault of ours and has cost that connection only.
pub(crate) fn log_panic(ended: Result<(), JoinError>) {
    if let Err(error) = ended
        && error.is_panic()
    {
        tracing::error!(%error, "a connection's task panicked; that connection is lost");
    }
}
