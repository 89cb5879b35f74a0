//! UDP proxying: datagrams of one client are a session with one upstream, until it falls silent.
//!
//! Owns one worker's share of a listener: its socket, and the sessions by the addresses of clients.
//! The system gives the datagrams of a client to the same worker each time. Never looks at the bytes,
//! and never waits for room: what cannot be sent at once is lost, as on any way that is full.

pub(crate) mod session;

use std::cell::RefCell;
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
use tokio::time::timeout;

use crate::cluster::open_udp;
use crate::context::listener::{DRAIN_GRACE, join_all, log_panic};
use crate::context::{CloseCommand, Worker, WorkerListener};
use crate::http::address_key;
use crate::net::udp::Flow;
pub(crate) use crate::net::udp::enable_packet_info;
use crate::stats::flags::ResponseFlag;
use session::Session;

/// The largest datagram: what a length of 16 bits can tell. None is ever cut.
const DATAGRAM_BYTES_MAX: usize = 64 * 1024;
/// So many datagrams are taken in before others have their turn.
const BATCH: usize = 64;
/// A worker whose sessions are over looks so often whether those of others are.
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(100);

thread_local! {
    /// Where datagrams arrive. They are sent on at once, so all sessions of a thread share it.
    static RECEIVE_BUFFER: RefCell<Box<[u8]>> = RefCell::new(vec![0; DATAGRAM_BYTES_MAX].into());
}

/// A listener in one worker.
#[derive(Debug)]
struct UdpListener {
    worker: Rc<Worker>,
    listener: Rc<WorkerListener>,
    socket: UdpSocket,
    sessions: RefCell<HashMap<Flow, Rc<Session>>>,
    /// How many sessions all workers have at this address.
    session_count: Arc<AtomicUsize>,
}

/// Counts a session among those of all workers.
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

/// Takes in and sends on until it is told to close, then lets the sessions end.
pub(crate) async fn run(
    worker: Rc<Worker>,
    listener: Rc<WorkerListener>,
    (socket, all): (UdpSocket, Arc<AtomicUsize>),
    mut close: oneshot::Receiver<CloseCommand>,
) {
    let udp = Rc::new(UdpListener {
        worker,
        listener,
        socket,
        sessions: RefCell::default(),
        session_count: all,
    });
    let mut tasks = JoinSet::new();
    let mut orphaned = false;
    let command = loop {
        tokio::select! {
            biased;
            command = &mut close, if !orphaned => match command {
                Ok(command) => break command,
                // Without anybody who could give an order it goes on.
                Err(_) => orphaned = true,
            },
            () = udp.step(&mut tasks) => {}
        }
    };
    udp.listener.start_drain(command.drain_timeout);
    // The address stays taken: who has a session is answered from it.
    let _ = command.closed.send(None);
    // When a socket closes, the system shares the clients out anew: all stay until the last session is over.
    let finished = async {
        while !tasks.is_empty() || udp.session_count.load(Ordering::Relaxed) > 0 {
            let _ = timeout(DRAIN_POLL_INTERVAL, udp.step(&mut tasks)).await;
        }
    };
    if !udp.listener.wait_drained(finished).await {
        // Each session sees that by itself.
        let _ = timeout(DRAIN_GRACE, join_all(&mut tasks)).await;
    }
}

impl UdpListener {
    /// Waits for one thing and deals with it.
    async fn step(self: &Rc<Self>, tasks: &mut JoinSet<()>) {
        tokio::select! {
            Some(ended) = tasks.join_next(), if !tasks.is_empty() => log_panic(ended),
            ready = self.socket.readable() => {
                if ready.is_ok() {
                    self.receive_batch(tasks);
                }
                // There may always be more: others have their turn.
                tokio::task::yield_now().await;
            }
        }
    }

    fn receive_batch(self: &Rc<Self>, tasks: &mut JoinSet<()>) {
        RECEIVE_BUFFER.with_borrow_mut(|buffer| {
            for _ in 0..BATCH {
                match crate::net::udp::receive(&self.socket, buffer) {
                    Ok((count, path)) => self.forward(path, &buffer[..count], tasks),
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => return,
                    // What became of an earlier answer, as some systems tell; there is no session
                    // that it could be known by.
                    Err(error) => {
                        tracing::debug!(%error, "a UDP listener cannot receive");
                        return;
                    }
                }
            }
        });
    }

    /// Sends a client's datagram to its upstream; one without a session gets one.
    fn forward(self: &Rc<Self>, path: Flow, datagram: &[u8], tasks: &mut JoinSet<()>) {
        let active = self.listener.active();
        let counters = active.counters(self.listener.worker);
        counters.udp.received.increment();
        counters.bytes_received.add(datagram.len() as u64);
        let existing = self.sessions.borrow().get(&path).cloned();
        // An endpoint that is not well loses its sessions with their next datagrams; one that is gone does, too,
        // after the time that drains have.
        let drain = || self.worker.routing().config.defaults.drain_timeout;
        if let Some(session) = existing
            && session.is_usable(drain)
            && session.send(datagram)
        {
            return;
        }
        let opened = match self.listener.is_draining() {
            true => Err(ResponseFlag::DrainTimeout),
            false => self.open(path),
        };
        match opened {
            Ok(session) => {
                session.send(datagram);
                let before = self.sessions.borrow_mut().insert(path, session.clone());
                if let Some(before) = before {
                    before.end();
                }
                let room = self.worker.connection_permit();
                let (udp, counted) = (self.clone(), SessionGuard::new(&self.session_count));
                tasks.spawn_local(async move {
                    let _guards = (room, counted);
                    session.run(&udp).await;
                });
            }
            Err(flag) => {
                counters.udp.dropped.increment();
                counters.flags[flag.index()].increment();
            }
        }
    }

    /// A session for this client, with an endpoint of its own.
    fn open(&self, path: Flow) -> Result<Rc<Session>, ResponseFlag> {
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
        let key = hashes.then(|| address_key(path.client.ip()));
        let context = PickContext { key, avoid: &[] };
        let group = upstream.group(target.subset.as_ref());
        let picked = group.and_then(|it| upstream.pick(&mut self.worker.rng(), it, context));
        let Some(endpoint) = picked else {
            upstream.counters().none_healthy.increment();
            return Err(ResponseFlag::NoHealthyUpstream);
        };
        let socket = open_udp(&upstream, endpoint)?;
        Ok(Session::new(path, (&upstream, endpoint), socket))
    }

    /// Sends an answer to a client; whether that could be done.
    fn send_to_client(&self, path: Flow, datagram: &[u8]) -> bool {
        let sent = crate::net::udp::send(&self.socket, datagram, path);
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

    /// Forgets a session, unless its client has a newer one.
    fn remove(&self, session: &Rc<Session>) {
        let mut sessions = self.sessions.borrow_mut();
        let is_same = |known: &Rc<Session>| Rc::ptr_eq(known, session);
        if sessions.get(&session.path).is_some_and(is_same) {
            sessions.remove(&session.path);
        }
    }
}
