//! The UDP proxy: each client's datagrams form a session with one endpoint, until it goes idle.
//!
//! Each worker has its own socket and sessions; the kernel delivers a client's datagrams to the
//! same worker every time. Sends never wait: a datagram that cannot be sent immediately is dropped.

mod replies;
pub(crate) mod session;

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use proxy_balance::PickContext;
use proxy_config::compiled::Protocol;
use rand::RngExt as _;
use tokio::net::UdpSocket;
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

use crate::cluster::open_udp;
use crate::context::{Worker, WorkerListener};
use crate::downstream::connection_filters::objections;
use crate::downstream::drain::{CloseCommand, DRAIN_GRACE, join_all, log_panic};
use crate::downstream::report::Opening;
use crate::downstream::verdict::log_verdict;
use crate::http::address_key;
use crate::net::bind::Transport;
use crate::net::udp::Flow;
use crate::stats::flags::ResponseFlag;
use session::Session;

/// The largest size that UDP's 16-bit length allows, so no datagram is truncated.
const DATAGRAM_BYTES_MAX: usize = 64 * 1024;
/// The number of datagrams received before yielding to other tasks.
const BATCH: usize = 64;
/// How often a draining worker without sessions checks whether the other workers still have any.
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The least time between two log lines for denied datagrams, of which there may be a flood.
const DENIAL_LOG_INTERVAL: Duration = Duration::from_millis(100);

thread_local! {
    /// The receive buffer. Datagrams are forwarded immediately, so all sessions of a thread share
    /// it.
    static RECEIVE_BUFFER: RefCell<Box<[u8]>> = RefCell::new(vec![0; DATAGRAM_BYTES_MAX].into());
}

/// A UDP listener on one worker.
#[derive(Debug)]
struct UdpListener {
    worker: Rc<Worker>,
    listener: Rc<WorkerListener>,
    socket: UdpSocket,
    sessions: RefCell<HashMap<Flow, Rc<Session>>>,
    /// The number of sessions at this address, across all workers.
    session_count: Arc<AtomicUsize>,
    denial_logged: Cell<Option<Instant>>,
}

/// Counts a session in [`UdpListener::session_count`] until it is dropped.
struct SessionGuard(Arc<AtomicUsize>);

impl SessionGuard {
    fn new(session_count: &Arc<AtomicUsize>) -> Self {
        session_count.fetch_add(1, Ordering::Relaxed);
        Self(session_count.clone())
    }
}

impl Drop for SessionGuard {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Forwards datagrams until it receives a [`CloseCommand`], then drains the sessions.
pub(crate) async fn run(
    worker: Rc<Worker>,
    listener: Rc<WorkerListener>,
    socket: UdpSocket,
    session_count: Arc<AtomicUsize>,
    mut close: oneshot::Receiver<CloseCommand>,
) {
    let udp = Rc::new(UdpListener {
        worker,
        listener,
        socket,
        sessions: RefCell::default(),
        session_count,
        denial_logged: Cell::new(None),
    });
    let mut tasks = JoinSet::new();
    let mut orphaned = false;
    let command = loop {
        tokio::select! {
            biased;
            command = &mut close, if !orphaned => match command {
                Ok(command) => break command,
                // Keep serving if the sender is dropped.
                Err(_) => orphaned = true,
            },
            () = udp.step(&mut tasks) => {}
        }
    };
    udp.listener.start_drain(command.drain_timeout);
    // The socket stays bound, because existing sessions respond from it.
    let _ = command.closed.send(None);
    // Closing one socket makes the kernel redistribute the clients, so all sockets stay open until
    // the last session on any worker ends.
    let finished = async {
        while !tasks.is_empty() || udp.session_count.load(Ordering::Relaxed) > 0 {
            let _ = timeout(DRAIN_POLL_INTERVAL, udp.step(&mut tasks)).await;
        }
    };
    if !udp.listener.wait_drained(finished).await {
        // Each session sees the drain deadline by itself.
        let _ = timeout(DRAIN_GRACE, join_all(&mut tasks)).await;
    }
}

impl UdpListener {
    /// Waits for one event and handles it.
    async fn step(self: &Rc<Self>, tasks: &mut JoinSet<()>) {
        tokio::select! {
            Some(ended) = tasks.join_next(), if !tasks.is_empty() => log_panic(ended),
            ready = self.socket.readable() => {
                if ready.is_ok() {
                    self.receive_batch(tasks);
                }
                // More datagrams may always be ready, so let other tasks run.
                tokio::task::yield_now().await;
            }
        }
    }

    fn receive_batch(self: &Rc<Self>, tasks: &mut JoinSet<()>) {
        RECEIVE_BUFFER.with_borrow_mut(|buffer| {
            for _ in 0..BATCH {
                match crate::net::udp::receive(&self.socket, buffer) {
                    Ok((count, flow)) => self.forward(flow, &buffer[..count], tasks),
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => return,
                    // Some systems report an ICMP error for an earlier send here. It cannot be
                    // attributed to a session.
                    Err(error) => {
                        tracing::debug!(%error, "failed to receive on a UDP listener");
                        return;
                    }
                }
            }
        });
    }

    /// Forwards a client's datagram to its endpoint, opening a session if necessary.
    fn forward(self: &Rc<Self>, flow: Flow, datagram: &[u8], tasks: &mut JoinSet<()>) {
        let active = self.listener.active();
        let counters = active.counters(self.listener.worker);
        counters.udp.received.increment();
        counters.bytes_received.add(datagram.len() as u64);
        let existing = self.sessions.borrow().get(&flow).cloned();
        // A session with an ineligible endpoint ends at its next datagram. So does one with a
        // removed endpoint, after the drain timeout.
        let drain = || self.worker.routing().config.defaults.drain_timeout;
        if let Some(session) = existing
            && session.is_usable(drain)
            && session.send(self, datagram)
        {
            return;
        }
        if !self.admit(flow) {
            return counters.udp.dropped.increment();
        }
        let opened = match self.listener.is_draining() {
            true => Err(ResponseFlag::DrainTimeout),
            false => self.open(flow),
        };
        match opened {
            Ok(session) => {
                session.send(self, datagram);
                let before = self.sessions.borrow_mut().insert(flow, session.clone());
                if let Some(before) = before {
                    before.end();
                }
                let permit = self.worker.connection_permit();
                let (udp, counted) = (self.clone(), SessionGuard::new(&self.session_count));
                tasks.spawn_local(async move {
                    let _guards = (permit, counted);
                    session.run(&udp).await;
                });
            }
            Err(flag) => {
                counters.udp.dropped.increment();
                counters.flags[flag.index()].increment();
                Opening::new(&self.worker, &self.listener.active(), flow.client).failed(flag);
            }
        }
    }

    /// Whether the listener's filters let a client open a session.
    fn admit(&self, flow: Flow) -> bool {
        let Some(log) = objections(&self.worker, &self.listener, flow.client) else {
            return true;
        };
        let (is_denied, now) = (log.reply.is_some(), Instant::now());
        let is_recent = |logged: Instant| now - logged < DENIAL_LOG_INTERVAL;
        if is_denied && self.denial_logged.get().is_some_and(is_recent) {
            let active = self.listener.active();
            let counters = active.counters(self.listener.worker);
            counters.flags[ResponseFlag::FilterDenied.index()].increment();
            return false;
        }
        if is_denied {
            self.denial_logged.set(Some(now));
        }
        log_verdict(&self.worker, &self.listener, flow.client, &log);
        !is_denied
    }

    /// Picks an endpoint and opens a session to it.
    fn open(&self, flow: Flow) -> Result<Rc<Session>, ResponseFlag> {
        let active = self.listener.active();
        let Protocol::Udp(listener) = &active.config.protocol else {
            return Err(ResponseFlag::NoRoute);
        };
        if !self.worker.make_capacity() {
            return Err(ResponseFlag::UpstreamOverflow);
        }
        let routing = self.worker.routing();
        let draw = self.worker.rng().random_range(0..listener.to.total.max(1));
        let target = listener.to.choose(draw);
        let upstream = routing.upstream(&target.cluster);
        let upstream = upstream.ok_or(ResponseFlag::NoCluster)?;
        let hashes = upstream.cluster.balance.is_hashing();
        let key = hashes.then(|| address_key(flow.client.ip()));
        let context = PickContext { key, avoid: &[] };
        let group = upstream.group(target.subset.as_ref());
        let picked = group.and_then(|it| upstream.pick(&mut self.worker.rng(), it, context));
        let Some(endpoint) = picked else {
            upstream.counters().none_healthy.increment();
            return Err(ResponseFlag::NoHealthyUpstream);
        };
        if routing.is_loop(&upstream, endpoint, Transport::Udp) {
            return Err(ResponseFlag::LoopDetected);
        }
        let socket = open_udp(&upstream, endpoint)?;
        Ok(Session::new(self, flow, &upstream, endpoint, socket))
    }

    /// Sends a datagram to a client. Returns whether it was sent.
    fn send_to_client(&self, flow: Flow, datagram: &[u8]) -> bool {
        let sent = crate::net::udp::send(&self.socket, datagram, flow);
        let active = self.listener.active();
        let counters = active.counters(self.listener.worker);
        match sent.is_ok() {
            true => {
                counters.udp.sent.increment();
                counters.bytes_sent.add(datagram.len() as u64);
            }
            false => counters.udp.dropped.increment(),
        }
        sent.is_ok()
    }

    /// Removes a session, unless a newer one has replaced it.
    fn remove(&self, session: &Rc<Session>) {
        let mut sessions = self.sessions.borrow_mut();
        let is_same = |current: &Rc<Session>| Rc::ptr_eq(current, session);
        if sessions.get(&session.flow).is_some_and(is_same) {
            sessions.remove(&session.flow);
        }
    }
}
