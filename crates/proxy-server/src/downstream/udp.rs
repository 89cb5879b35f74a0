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

use proxy_balance::Ask;
use proxy_config::compiled::Protocol;
use rand::RngExt as _;
use tokio::net::UdpSocket;
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::cluster::open_datagrams;
use crate::context::listener::{LAST_WORDS, all_ended, note};
use crate::context::{Close, Slot, Worker};
use crate::http::address_key;
use crate::net::udp::Path;
pub(crate) use crate::net::udp::tell_destinations;
use crate::stats::flags::Flag;
use session::Session;

/// The largest datagram: what a length of 16 bits can tell. None is ever cut.
const DATAGRAM_BYTES_MAX: usize = 64 * 1024;
/// So many datagrams are taken in before others have their turn.
const BATCH: usize = 64;
/// A worker whose sessions are over looks so often whether those of others are.
const LOOK_EVERY: Duration = Duration::from_millis(100);

thread_local! {
    /// Where datagrams arrive. They are sent on at once, so all sessions of a thread share it.
    static ARRIVED: RefCell<Box<[u8]>> = RefCell::new(vec![0; DATAGRAM_BYTES_MAX].into());
}

/// A listener in one worker.
#[derive(Debug)]
struct Front {
    worker: Rc<Worker>,
    slot: Rc<Slot>,
    socket: UdpSocket,
    sessions: RefCell<HashMap<Path, Rc<Session>>>,
    /// How many sessions all workers have at this address.
    all: Arc<AtomicUsize>,
}

/// Counts a session among those of all workers.
struct Counted(Arc<AtomicUsize>);

impl Counted {
    fn new(all: &Arc<AtomicUsize>) -> Self {
        all.fetch_add(1, Ordering::Relaxed);
        Self(all.clone())
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Takes in and sends on until it is told to close, then lets the sessions end.
pub(crate) async fn run(
    worker: Rc<Worker>,
    slot: Rc<Slot>,
    (socket, all): (UdpSocket, Arc<AtomicUsize>),
    mut close: oneshot::Receiver<Close>,
) {
    let front = Rc::new(Front {
        worker,
        slot,
        socket,
        sessions: RefCell::default(),
        all,
    });
    let mut tasks = JoinSet::new();
    let mut orphaned = false;
    let order = loop {
        tokio::select! {
            biased;
            order = &mut close, if !orphaned => match order {
                Ok(order) => break order,
                // Without anybody who could give an order it goes on.
                Err(_) => orphaned = true,
            },
            () = front.turn(&mut tasks) => {}
        }
    };
    front.slot.begin_drain(order.limit);
    // The address stays taken: who has a session is answered from it.
    let _ = order.closed.send(None);
    // When a socket closes, the system shares the clients out anew: all stay until the last session is over.
    let over = async {
        while !tasks.is_empty() || front.all.load(Ordering::Relaxed) > 0 {
            let _ = timeout(LOOK_EVERY, front.turn(&mut tasks)).await;
        }
    };
    if !front.slot.drained(over).await {
        // Each session sees that by itself.
        let _ = timeout(LAST_WORDS, all_ended(&mut tasks)).await;
    }
}

impl Front {
    /// Waits for one thing and deals with it.
    async fn turn(self: &Rc<Self>, tasks: &mut JoinSet<()>) {
        tokio::select! {
            Some(ended) = tasks.join_next(), if !tasks.is_empty() => note(ended),
            ready = self.socket.readable() => {
                if ready.is_ok() {
                    self.take_in(tasks);
                }
                // There may always be more: others have their turn.
                tokio::task::yield_now().await;
            }
        }
    }

    fn take_in(self: &Rc<Self>, tasks: &mut JoinSet<()>) {
        ARRIVED.with_borrow_mut(|room| {
            for _ in 0..BATCH {
                match crate::net::udp::receive(&self.socket, room) {
                    Ok((count, path)) => self.forward(path, &room[..count], tasks),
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
    fn forward(self: &Rc<Self>, path: Path, datagram: &[u8], tasks: &mut JoinSet<()>) {
        let serving = self.slot.serving();
        let counters = serving.counters(self.slot.worker);
        counters.udp.received.increment();
        counters.bytes_received.add(datagram.len() as u64);
        let known = self.sessions.borrow().get(&path).cloned();
        // An endpoint that is not well loses its sessions with their next datagrams; one that is gone does, too,
        // after the time that drains have.
        let drain = || self.worker.routing().config.defaults.drain_timeout;
        if let Some(session) = known
            && session.is_usable(drain)
            && session.send(datagram)
        {
            return;
        }
        let opened = match self.slot.is_draining() {
            true => Err(Flag::DrainTimeout),
            false => self.open(path),
        };
        match opened {
            Ok(session) => {
                session.send(datagram);
                let before = self.sessions.borrow_mut().insert(path, session.clone());
                if let Some(before) = before {
                    before.end();
                }
                let room = self.worker.enter();
                let (front, counted) = (self.clone(), Counted::new(&self.all));
                tasks.spawn_local(async move {
                    let _places = (room, counted);
                    session.run(&front).await;
                });
            }
            Err(flag) => {
                counters.udp.dropped.increment();
                counters.flags[flag.index()].increment();
            }
        }
    }

    /// A session for this client, with an endpoint of its own.
    fn open(&self, path: Path) -> Result<Rc<Session>, Flag> {
        let serving = self.slot.serving();
        let Protocol::Udp(listener) = &serving.listener.protocol else {
            return Err(Flag::NoRoute);
        };
        if !self.worker.make_room() {
            return Err(Flag::UpstreamOverflow);
        }
        let routing = self.worker.routing();
        let draw = self.worker.rng().random_range(0..listener.to.total.max(1));
        let way = listener.to.choose(draw);
        let upstream = routing.upstream(&way.cluster);
        let upstream = upstream.ok_or(Flag::NoCluster)?;
        let hashes = upstream.cluster.balance.is_hashing();
        let key = hashes.then(|| address_key(path.client.ip()));
        let ask = Ask { key, avoid: &[] };
        let group = upstream.group(way.subset.as_ref());
        let picked = group.and_then(|it| upstream.pick(&mut self.worker.rng(), it, ask));
        let Some(endpoint) = picked else {
            upstream.counters().none_healthy.increment();
            return Err(Flag::NoHealthyUpstream);
        };
        let datagrams = open_datagrams(&upstream, endpoint)?;
        Ok(Session::new(path, (&upstream, endpoint), datagrams))
    }

    /// Sends an answer to a client; whether that could be done.
    fn answer(&self, path: Path, datagram: &[u8]) -> bool {
        let sent = crate::net::udp::send(&self.socket, datagram, path);
        let serving = self.slot.serving();
        let counters = serving.counters(self.slot.worker);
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
    fn forget(&self, session: &Rc<Session>) {
        let mut sessions = self.sessions.borrow_mut();
        let is_it = |known: &Rc<Session>| Rc::ptr_eq(known, session);
        if sessions.get(&session.path).is_some_and(is_it) {
            sessions.remove(&session.path);
        }
    }
}
