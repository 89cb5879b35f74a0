//! The state that a worker's tasks share.
//!
//! Each worker is one thread, so nothing here needs a lock. The thread's main loop is in
//! `runtime::worker`.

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

/// The capacity of a worker's command channel.
pub(crate) const COMMANDS_MAX: usize = 16;
/// A node's limit of concurrent downstream connections, as Envoy recommends for edge proxies.
pub(crate) const CONNECTIONS_MAX: usize = 50_000;
/// Above this many unparked connections on a worker, idle ones are parked immediately to free their
/// buffers.
const UNPARKED_MAX: usize = 128;
/// How often a worker closes expired idle connections and flushes its access log.
const TICK: Duration = Duration::from_millis(500);

/// A command to a worker.
#[derive(Debug)]
pub(crate) enum Command {
    /// Apply a config.
    Apply(Apply),
    /// Close all listeners, give in-flight work the timeout to finish, and stop.
    Drain {
        drain_timeout: Duration,
        done: oneshot::Sender<()>,
    },
}

/// A config and the listener changes that go with it.
#[derive(Debug)]
pub(crate) struct Apply {
    pub(crate) snapshot: Arc<Snapshot>,
    /// This worker's newly bound sockets.
    pub(crate) open: Vec<(BindAddress, ListenSocket)>,
    /// The addresses to stop listening on.
    pub(crate) close: Vec<BindAddress>,
    /// The addresses that new listeners are waiting for. UDP sessions still draining there are
    /// aborted.
    pub(crate) awaited: Vec<BindAddress>,
    /// Signalled when this worker has applied the config.
    pub(crate) done: oneshot::Sender<()>,
}

/// The state that a worker's tasks share.
#[derive(Debug)]
pub(crate) struct Worker {
    pub(crate) index: usize,
    pub(crate) log: AccessLog,
    pub(crate) routing: RefCell<Rc<Routing>>,
    rng: RefCell<SmallRng>,
    clock: RefCell<WallClock>,
    connections: Cell<usize>,
    /// How many of the connections are parked.
    parked: Cell<usize>,
    /// The open listeners, which hold the parked connections.
    pub(crate) listeners: RefCell<Vec<Rc<WorkerListener>>>,
    /// Wakes long-lived connections on the tick after a config change.
    pub(crate) config_changed: Notify,
    pub(crate) in_flight: InFlightRequests,
    pub(crate) pacer: RequestPacer,
    /// The number of mirrored requests in flight.
    pub(crate) mirrors: Cell<usize>,
    /// The number of clients that are being sent an overload reply.
    pub(crate) overload_replies: Cell<usize>,
    connections_max: usize,
}

/// Counts a downstream connection against its worker's limit. Dereferences to the worker.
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

/// An idle connection that is parked, and may be evicted to make capacity for a new one.
#[derive(Debug)]
pub(crate) struct Parked<'a> {
    worker: &'a Worker,
    ticket: ParkingTicket<'a>,
}

impl Parked<'_> {
    /// Ready when the connection must close: its idle timeout has expired, its capacity is needed,
    /// or its listener is draining.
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
    /// The active routing state.
    pub(crate) fn routing(&self) -> Rc<Routing> {
        self.routing.borrow().clone()
    }

    /// The routing state for a listener's requests. A draining listener may use an older one.
    pub(crate) fn routing_of(&self, listener: &WorkerListener) -> Rc<Routing> {
        listener.pinned_routing().unwrap_or_else(|| self.routing())
    }

    /// The worker's random number generator. Do not hold it across an `await`.
    pub(crate) fn rng(&self) -> RefMut<'_, SmallRng> {
        self.rng.borrow_mut()
    }

    /// The worker's wall clock. Do not hold it across an `await`.
    pub(crate) fn clock(&self) -> RefMut<'_, WallClock> {
        self.clock.borrow_mut()
    }

    /// Whether another downstream connection can be served. At the limit, evicts the longest-parked
    /// connection if there is one.
    pub(crate) fn make_capacity(&self) -> bool {
        let connections = self.connections.get();
        if connections < self.connections_max {
            return true;
        }
        // An evicted connection counts until its task has closed it.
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

    /// Evicts the parked connections whose idle timeout has expired.
    fn expire_parked(&self, now: Instant) {
        let routing = self.routing();
        for listener in &*self.listeners.borrow() {
            listener.expire_parked(now, &routing.config.defaults);
        }
    }

    /// Whether so many connections hold request buffers that idle ones should be parked
    /// immediately.
    pub(crate) fn is_crowded(&self) -> bool {
        self.connections.get() - self.parked.get() > UNPARKED_MAX
    }

    /// Parks a connection of this listener that has been idle since `since`.
    pub(crate) fn park<'a>(&'a self, listener: &'a WorkerListener, since: Instant) -> Parked<'a> {
        self.parked.set(self.parked.get() + 1);
        Parked {
            worker: self,
            ticket: listener.parked.park(since),
        }
    }

    /// Unregisters a listener that has closed.
    pub(crate) fn remove_listener(&self, listener: &Rc<WorkerListener>) {
        let mut slots = self.listeners.borrow_mut();
        slots.retain(|other| !Rc::ptr_eq(other, listener));
    }

    /// Counts a downstream connection until the permit is dropped.
    pub(crate) fn connection_permit(self: &Rc<Self>) -> ConnectionPermit {
        self.connections.set(self.connections.get() + 1);
        ConnectionPermit(self.clone())
    }
}

/// The parameters of a worker thread.
#[derive(Debug)]
pub(crate) struct WorkerStart {
    pub(crate) index: usize,
    /// This worker's share of the downstream connection limit.
    pub(crate) connections_max: usize,
    pub(crate) log: LogQueue,
    pub(crate) commands: mpsc::Receiver<Command>,
    /// Announces new endpoint sets.
    pub(crate) cluster_updates: ClusterUpdates,
}

impl WorkerStart {
    /// Starts the thread, which runs until it receives [`Command::Drain`]. The returned metrics can
    /// be read without waking it.
    pub(crate) fn spawn(self) -> io::Result<RuntimeMetrics> {
        let (started_sender, started) = std::sync::mpsc::channel();
        let thread = thread::Builder::new().name(format!("worker-{}", self.index));
        thread.spawn(move || {
            let mut builder = Builder::new_current_thread();
            match builder.enable_all().build_local(LocalOptions::default()) {
                Ok(runtime) => {
                    let _ = started_sender.send(Ok(runtime.metrics()));
                    // Run the loop as a task, so that it is scheduled fairly and its panic is
                    // caught.
                    let running = runtime.spawn_local(self.run());
                    // A panic has already been reported by the panic hook.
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
                // A closed channel disables its branch, and the worker keeps serving.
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
                    // Once per tick rather than per change, because there may be many tasks to
                    // wake.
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
