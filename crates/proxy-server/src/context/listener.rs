//! A listener's state on one worker: its active config, and the progress of its drain.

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

/// The initial back-off after `accept` fails for lack of file descriptors or memory. It doubles
/// after each failure.
const ACCEPT_PAUSE_MIN: Duration = Duration::from_millis(10);
/// The maximum back-off after `accept` fails.
const ACCEPT_PAUSE_MAX: Duration = Duration::from_secs(1);
/// How long connections get after the drain deadline to respond, log and close by themselves.
pub(crate) const DRAIN_GRACE: Duration = Duration::from_millis(100);

/// The listener that is served at an address. The same for all workers.
#[derive(Debug, Clone)]
pub(crate) struct ActiveListener {
    pub(crate) config: Arc<Listener>,
    /// The bound address.
    pub(crate) address: SocketAddr,
    /// The listener's name.
    pub(crate) label: Arc<str>,
    /// One set per worker. They persist across config changes.
    pub(crate) counters: Arc<[ListenerCounters]>,
    /// Present if the listener terminates TLS and its certificates are loaded.
    pub(crate) acceptor: Option<Arc<ServerContext>>,
}

impl ActiveListener {
    /// The counters of the worker with this index.
    pub(crate) fn counters(&self, worker: usize) -> &ListenerCounters {
        &self.counters[worker]
    }
}

/// A listener's state on one worker.
#[derive(Debug)]
pub(crate) struct WorkerListener {
    /// The worker's index.
    pub(crate) worker: usize,
    /// An `Rc` per worker, because a shared reference count would bounce between CPU caches.
    active: RefCell<Rc<ActiveListener>>,
    /// A policy that every connected client satisfies.
    client_policy: RefCell<ClientPolicy>,
    /// The previous routing state, while the listener drains under it.
    drain_routing: RefCell<Option<Rc<Routing>>>,
    drain_started: Cell<Option<Instant>>,
    drain_deadline: Cell<Option<Instant>>,
    /// Notified when a drain starts, is shortened or is cancelled.
    pub(crate) drain_changed: Notify,
    /// The number of notifications on `drain_changed` so far.
    drain_version: Cell<u32>,
    /// The idle connections that are parked.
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

    /// The listener that is currently served.
    pub(crate) fn active(&self) -> Rc<ActiveListener> {
        self.active.borrow().clone()
    }

    /// Whether `active` would admit every connected client. If not, they must not be served under
    /// its config.
    pub(crate) fn admits_existing_clients(&self, active: &ActiveListener) -> bool {
        ClientPolicy::of(active).admits_clients_of(&self.client_policy.borrow())
    }

    /// Serves `active` from the next request on.
    pub(crate) fn replace(&self, active: &ActiveListener) {
        self.client_policy.replace(ClientPolicy::of(active));
        self.active.replace(Rc::new(active.clone()));
    }

    /// Keeps using `routing` during the coming drain, even after a new config is applied.
    pub(crate) fn pin_routing(&self, routing: &Rc<Routing>) {
        self.drain_routing.replace(Some(routing.clone()));
    }

    /// The routing state that overrides the worker's during a drain, if any.
    pub(crate) fn pinned_routing(&self) -> Option<Rc<Routing>> {
        self.drain_routing.borrow().clone()
    }

    /// Whether the CA files that client certificates are verified against were reloaded.
    pub(crate) fn has_reloaded_client_cas(&self) -> bool {
        ClientPolicy::of(&self.active()).is_reloaded_since(&self.client_policy.borrow())
    }

    /// When the drain started, if the listener is draining.
    pub(crate) fn drain_started(&self) -> Option<Instant> {
        self.drain_started.get()
    }

    /// When the drain ends, if the listener is draining. Remaining requests are then terminated and
    /// logged.
    pub(crate) fn drain_deadline(&self) -> Option<Instant> {
        self.drain_deadline.get()
    }

    /// Starts a drain that gives in-flight work `limit` to finish.
    pub(crate) fn start_drain(&self, limit: Duration) {
        self.drain_started.set(Some(Instant::now()));
        self.shorten_drain(limit);
        self.parked.evict_all();
    }

    /// Cancels the drain because the address is served again, by `active`. Returns false and does
    /// nothing if the deadline has passed or `active` would not admit every connected client.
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

    /// Moves the drain deadline to at most `limit` from now.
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

    /// Runs `work` and wakes it whenever the drain state changes, whatever it is waiting for. Costs
    /// one comparison per poll.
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

    /// Waits for `ended` or the drain deadline. Returns whether `ended` completed first.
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
                // The deadline may have been shortened or cancelled.
                () = self.drain_changed.notified() => {}
                () = deadline => return false,
            }
        }
    }

    /// Evicts the parked connections whose idle timeout has expired.
    pub(crate) fn expire_parked(&self, now: Instant, defaults: &Defaults) {
        if let Some(limit) = now.checked_sub(self.timeouts(defaults).idle) {
            self.parked.evict_until(limit);
        }
    }

    /// The downstream timeouts.
    pub(crate) fn timeouts(&self, defaults: &Defaults) -> ClientTimeouts {
        match &self.active().config.protocol {
            Protocol::Http(http) => http.clients.timeouts(defaults),
            _ => ClientSettings::default().timeouts(defaults),
        }
    }

    /// The number of proxies in front of this listener whose forwarding headers are trusted.
    pub(crate) fn trusted_hops(&self, defaults: &Defaults) -> u32 {
        match &self.active().config.protocol {
            Protocol::Http(http) => http.clients.trusted_hops(defaults),
            _ => 0,
        }
    }

    /// The PING keepalive settings for HTTP/2 clients, if enabled.
    pub(crate) fn keepalive(&self) -> Option<ConnectionKeepalive> {
        match &self.active().config.protocol {
            Protocol::Http(http) => http.clients.keepalive,
            _ => None,
        }
    }

    /// Whether the listener is draining.
    pub(crate) fn is_draining(&self) -> bool {
        self.drain_started.get().is_some()
    }
}

/// Tells a listener's task to stop accepting and to drain.
#[derive(Debug)]
pub(crate) struct CloseCommand {
    /// How long in-flight work may take.
    pub(crate) drain_timeout: Duration,
    /// Whether to return the socket instead of closing it, so that a successor can accept from it.
    pub(crate) keep_socket: bool,
    /// Signalled when accepting has stopped, with the socket if it is kept. Connections may still
    /// be draining.
    pub(crate) closed: oneshot::Sender<Option<ListenSocket>>,
}

/// Accepts and serves connections until it receives a [`CloseCommand`], then drains.
pub(crate) async fn run(
    worker: Rc<Worker>,
    listener: Rc<WorkerListener>,
    socket: TcpListener,
    close: oneshot::Receiver<CloseCommand>,
) {
    let mut connections = JoinSet::new();
    let close = accept(&worker, &listener, &socket, &mut connections, close).await;
    let kept_socket = if close.keep_socket {
        // Connections in the accept queue are admitted under the successor's policy.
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
    // Let the remaining connections send a local reply and write their access log lines.
    if timeout(DRAIN_GRACE, join_all(&mut connections))
        .await
        .is_err()
    {
        tracing::info!(
            listener = &*listener.active().label,
            connections = connections.len(),
            "drain timeout expired; closing the remaining connections"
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

/// Accepts connections until a [`CloseCommand`] arrives. Keeps accepting if its sender is dropped.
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
                    tracing::warn!(%error, listener = &*listener.active().label, "cannot accept connections; raise the open file limit (ulimit -n) if it \
                         has been reached");
                    sleep(pause).await;
                    pause = (pause * 2).min(ACCEPT_PAUSE_MAX);
                }
            },
        }
    }
}

/// Whether the error concerns only the connection being accepted, not the listening socket.
fn is_connection_error(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::ConnectionAborted
            | io::ErrorKind::ConnectionReset
            | io::ErrorKind::ConnectionRefused
            | io::ErrorKind::Interrupted
    )
}

/// Serves the connections in the kernel's accept queue, whose clients are already connected, and
/// closes the socket.
fn accept_backlog(
    worker: &Rc<Worker>,
    listener: &Rc<WorkerListener>,
    socket: TcpListener,
    connections: &mut JoinSet<()>,
) {
    // Tokio's socket accepts only after a readiness event. The standard one also sees connections
    // that arrived since the last event.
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
    // Small writes must not wait for acknowledgements. If this fails the connection is dead, which
    // the first read reports.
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
        // Tasks are aligned to 128 bytes, which costs the allocator up to that much padding. A
        // boxed future avoids this.
        connections.spawn_local(Box::pin(http::serve(room, listener, stream, peer)));
    } else {
        connections.spawn_local(tcp::serve(room, listener, stream, peer));
    }
}

/// Rejects a client because the worker is at its connection limit. A limited number of HTTP clients
/// get a local reply; all others are just closed.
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

/// Serves a connection that starts with a PROXY header or a TLS handshake.
async fn serve_prepared(
    room: ConnectionPermit,
    listener: Rc<WorkerListener>,
    stream: TcpStream,
    peer: SocketAddr,
) {
    // Boxed, so that an idle connection's task does not hold the handshake's state.
    let prepared = Box::pin(prepare(&room, &listener, stream, peer)).await;
    let Some((stream, peer)) = prepared else {
        return;
    };
    match listener.active().config.protocol {
        Protocol::Http(_) => http::serve(room, listener, stream, peer).await,
        // This is a TCP socket; the listener has changed its protocol since it was accepted.
        Protocol::Udp(_) => {}
        Protocol::Tcp(_) | Protocol::TlsPassthrough(_) => {
            Box::pin(tcp::serve(room, listener, stream, peer)).await;
        }
    }
}

/// Logs a panic in a connection's task. It is a bug, but affects only that connection.
pub(crate) fn log_panic(ended: Result<(), JoinError>) {
    if let Err(error) = ended
        && error.is_panic()
    {
        tracing::error!(%error, "a connection task panicked; its connection was closed");
    }
}
