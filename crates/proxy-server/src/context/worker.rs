//! One worker: a thread with a runtime, listeners, pools and balancers of its own.
//!
//! Owns everything that requests touch, so that none of it needs a lock. Hears of new config and
//! members of clusters through channels; when whoever sends there is gone, it keeps serving what it has.

use std::cell::{Cell, RefCell, RefMut};
use std::io;
use std::ops::Deref;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::thread;
use std::time::Duration;

use rand::SeedableRng as _;
use rand::rngs::SmallRng;
use tokio::runtime::{Builder, LocalOptions, RuntimeMetrics};
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::task::spawn_local;
use tokio::time::{Instant, MissedTickBehavior, interval};

use crate::cluster::ClusterUpdates;
use crate::context::in_flight::InFlightRequests;
use crate::context::listener::WorkerListener;
use crate::context::pacing::{ADMIT_INTERVAL, RequestPacer};
use crate::context::parking::ParkingTicket;
use crate::context::routing::{Routing, Snapshot};
use crate::net::bind::{BindAddress, ListenSocket};
use crate::net::clock::WallClock;
use crate::runtime::listeners::Listeners;
use crate::stats::access_log::{AccessLog, LogQueue};

/// So many commands may wait for a worker; whoever sends more waits.
pub(crate) const COMMANDS_MAX: usize = 16;
/// A node serves so many clients' connections at a time (Envoy's practice at the edge).
pub(crate) const CONNECTIONS_MAX: usize = 50_000;
/// So many clients' connections of a worker may keep the room that a request takes between two of them.
const UNPARKED_MAX: usize = 128;
/// A worker looks so often for idle connections to close and log lines to hand over.
const TICK: Duration = Duration::from_millis(500);

/// An order to a worker.
#[derive(Debug)]
pub(crate) enum Command {
    /// Put this in force.
    Apply(Apply),
    /// Close all listeners, let what is under way end within the limit, and stop.
    Drain {
        drain_timeout: Duration,
        done: oneshot::Sender<()>,
    },
}

/// What is to be put in force.
#[derive(Debug)]
pub(crate) struct Apply {
    pub(crate) snapshot: Arc<Snapshot>,
    /// New sockets, by where they are bound.
    pub(crate) open: Vec<(BindAddress, ListenSocket)>,
    /// Where sockets are to close.
    pub(crate) close: Vec<BindAddress>,
    /// Where others are to be: what was closed there has to end.
    pub(crate) awaited: Vec<BindAddress>,
    /// Told when it is in force here.
    pub(crate) done: oneshot::Sender<()>,
}

/// What the tasks of a worker share.
#[derive(Debug)]
pub(crate) struct Worker {
    pub(crate) index: usize,
    pub(crate) log: AccessLog,
    pub(crate) routing: RefCell<Rc<Routing>>,
    rng: RefCell<SmallRng>,
    clock: RefCell<WallClock>,
    connections: Cell<usize>,
    /// Those of them that rest.
    parked: Cell<usize>,
    /// The open listeners' shares, where they do.
    pub(crate) listeners: RefCell<Vec<Rc<WorkerListener>>>,
    /// Wakes those who live long, some time after the config changed.
    pub(crate) config_changed: Notify,
    pub(crate) in_flight: InFlightRequests,
    pub(crate) pacer: RequestPacer,
    /// Copies of requests under way.
    pub(crate) mirrors: Cell<usize>,
    /// Clients that are being told that there is no room.
    pub(crate) overload_replies: Cell<usize>,
    connections_max: usize,
}

/// A connection's place among those that a worker may have.
#[derive(Debug)]
pub(crate) struct ConnectionPermit(Rc<Worker>);

impl Deref for ConnectionPermit {
    type Target = Rc<Worker>;

    fn deref(&self) -> &Rc<Worker> {
        &self.0
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        self.0.connections.set(self.0.connections.get() - 1);
    }
}

/// A connection without a request, which could make room for another.
#[derive(Debug)]
pub(crate) struct Parked<'a> {
    worker: &'a Worker,
    ticket: ParkingTicket<'a>,
}

impl Parked<'_> {
    /// Ready when the connection is to go: it has rested for as long as it may, its place is needed, or its
    /// listener closes.
    pub(crate) fn poll_evicted(&self, cx: &Context<'_>) -> Poll<()> {
        self.ticket.poll_evicted(cx)
    }
}

impl Drop for Parked<'_> {
    fn drop(&mut self) {
        self.worker.parked.set(self.worker.parked.get() - 1);
    }
}

impl Worker {
    /// What is in force.
    pub(crate) fn routing(&self) -> Rc<Routing> {
        self.routing.borrow().clone()
    }

    /// What is in force for the requests of a listener.
    pub(crate) fn routing_of(&self, listener: &WorkerListener) -> Rc<Routing> {
        listener.pinned_routing().unwrap_or_else(|| self.routing())
    }

    /// The worker's source of randomness. Not to be held while waiting.
    pub(crate) fn rng(&self) -> RefMut<'_, SmallRng> {
        self.rng.borrow_mut()
    }

    /// The worker's wall clock. Not to be held while waiting.
    pub(crate) fn clock(&self) -> RefMut<'_, WallClock> {
        self.clock.borrow_mut()
    }

    /// Whether another client's connection can be served. If need be, one that rests makes room for it.
    pub(crate) fn make_capacity(&self) -> bool {
        let connections = self.connections.get();
        if connections < self.connections_max {
            return true;
        }
        // Each that was woken counts until it is gone.
        let can_evict = connections - self.parked.get() < self.connections_max;
        if can_evict {
            let slots = self.listeners.borrow();
            let oldest = slots
                .iter()
                .filter_map(|listener| Some((listener.parked.oldest()?, listener)));
            if let Some((_, listener)) = oldest.min_by_key(|(since, _)| *since) {
                listener.parked.evict_oldest();
            }
        }
        can_evict
    }

    /// Ends the rest of those for whom it is over.
    fn expire_parked(&self, now: Instant) {
        let routing = self.routing();
        for listener in &*self.listeners.borrow() {
            listener.expire_parked(now, &routing.config.defaults);
        }
    }

    /// Whether many connections have the room that a request takes: those without one should not keep it.
    pub(crate) fn is_crowded(&self) -> bool {
        self.connections.get() - self.parked.get() > UNPARKED_MAX
    }

    /// Lets a connection of this listener rest, which has had no request since then.
    pub(crate) fn park<'a>(&'a self, listener: &'a WorkerListener, since: Instant) -> Parked<'a> {
        self.parked.set(self.parked.get() + 1);
        Parked {
            worker: self,
            ticket: listener.parked.park(since),
        }
    }

    /// Its listener closed: nobody rests there any more.
    pub(crate) fn remove_listener(&self, listener: &Rc<WorkerListener>) {
        let mut slots = self.listeners.borrow_mut();
        slots.retain(|other| !Rc::ptr_eq(other, listener));
    }

    /// Counts a client's connection.
    pub(crate) fn connection_permit(self: &Rc<Self>) -> ConnectionPermit {
        self.connections.set(self.connections.get() + 1);
        ConnectionPermit(self.clone())
    }
}

/// How a worker is started.
#[derive(Debug)]
pub(crate) struct WorkerStart {
    pub(crate) index: usize,
    /// Clients' connections that it may have.
    pub(crate) connections_max: usize,
    pub(crate) log: LogQueue,
    pub(crate) commands: mpsc::Receiver<Command>,
    /// Changes when members of clusters did.
    pub(crate) cluster_updates: ClusterUpdates,
}

impl WorkerStart {
    /// Starts the thread, which lives until it is told to drain. What its runtime measures can be
    /// read without waking it.
    pub(crate) fn spawn(self) -> io::Result<RuntimeMetrics> {
        let (started_sender, started) = std::sync::mpsc::channel();
        let thread = thread::Builder::new().name(format!("worker-{}", self.index));
        thread.spawn(move || {
            let mut builder = Builder::new_current_thread();
            match builder.enable_all().build_local(LocalOptions::default()) {
                Ok(runtime) => {
                    let _ = started_sender.send(Ok(runtime.metrics()));
                    // A task like the others: it has its turns among them, and its panic is caught.
                    let running = runtime.spawn_local(self.run());
                    // It panicked, or ended as it should; either way that was told.
                    let _ = runtime.block_on(running);
                }
                Err(error) => drop(started_sender.send(Err(error))),
            }
        })?;
        started.recv().map_err(io::Error::other)?
    }

    async fn run(self) {
        let Self {
            index,
            connections_max,
            log,
            mut commands,
            mut cluster_updates,
        } = self;
        let worker = Rc::new(Worker {
            index,
            log: AccessLog::new(log),
            routing: RefCell::default(),
            rng: RefCell::new(SmallRng::from_rng(&mut rand::rng())),
            clock: RefCell::default(),
            config_changed: Notify::new(),
            in_flight: InFlightRequests::default(),
            pacer: RequestPacer::default(),
            connections: Cell::new(0),
            parked: Cell::new(0),
            listeners: RefCell::default(),
            mirrors: Cell::new(0),
            overload_replies: Cell::new(0),
            connections_max,
        });
        let paced = worker.clone();
        spawn_local(async move { paced.pacer.run(ADMIT_INTERVAL).await });
        let mut listeners = Listeners::new(worker.clone());
        let mut tick = interval(TICK);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                // A closed channel leaves its branch out; the others go on.
                Some(command) = commands.recv() => match command {
                    Command::Apply(apply) => listeners.apply(apply).await,
                    Command::Drain { drain_timeout: limit, done } => {
                        listeners.drain(limit).await;
                        worker.log.flush();
                        let _ = done.send(());
                        return;
                    }
                },
                true = cluster_updates.changed() => worker.routing().refresh(cluster_updates.take().as_deref()),
                _ = tick.tick() => {
                    let now = Instant::now();
                    worker.routing().sweep(now);
                    worker.expire_parked(now);
                    listeners.check_client_cas().await;
                    // Not for each of many changes: there may be many to wake.
                    if std::mem::take(&mut listeners.has_unannounced_change) {
                        worker.config_changed.notify_waiters();
                        worker.in_flight.wake_all();
                    }
                    worker.log.flush();
                }
            }
        }
    }
}
