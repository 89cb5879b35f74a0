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

use crate::cluster::Moves;
use crate::context::in_flight::UnderWay;
use crate::context::listener::Slot;
use crate::context::pacing::{TURN_EVERY, Turns};
use crate::context::parking::Seat;
use crate::context::routing::{Routing, Snapshot};
use crate::net::bind::{Bound, Place};
use crate::net::clock::WallClock;
use crate::runtime::listeners::Listeners;
use crate::stats::access_log::{AccessLog, LogQueue};

/// So many commands may wait for a worker; whoever sends more waits.
pub(crate) const COMMANDS_MAX: usize = 16;
/// A node serves so many clients' connections at a time (Envoy's practice at the edge).
pub(crate) const CONNECTIONS_MAX: usize = 50_000;
/// So many clients' connections of a worker may keep the room that a request takes between two of them.
const ROOMY_MAX: usize = 128;
/// A worker looks so often for idle connections to close and log lines to hand over.
const TICK: Duration = Duration::from_millis(500);

/// An order to a worker.
#[derive(Debug)]
pub(crate) enum Command {
    /// Put this in force.
    Apply(Apply),
    /// Close all listeners, let what is under way end within the limit, and stop.
    Drain {
        limit: Duration,
        done: oneshot::Sender<()>,
    },
}

/// What is to be put in force.
#[derive(Debug)]
pub(crate) struct Apply {
    pub(crate) snapshot: Arc<Snapshot>,
    /// New sockets, by where they are bound.
    pub(crate) open: Vec<(Place, Bound)>,
    /// Where sockets are to close.
    pub(crate) close: Vec<Place>,
    /// Where others are to be: what was closed there has to end.
    pub(crate) wanted: Vec<Place>,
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
    resting: Cell<usize>,
    /// The open listeners' shares, where they do.
    pub(crate) slots: RefCell<Vec<Rc<Slot>>>,
    /// Wakes those who live long, some time after the config changed.
    pub(crate) changed: Notify,
    pub(crate) under_way: UnderWay,
    pub(crate) turns: Turns,
    /// Copies of requests under way.
    pub(crate) mirrors: Cell<usize>,
    /// Clients that are being told that there is no room.
    pub(crate) turned_away: Cell<usize>,
    connections_max: usize,
}

/// A connection's place among those that a worker may have.
#[derive(Debug)]
pub(crate) struct Room(Rc<Worker>);

impl Deref for Room {
    type Target = Rc<Worker>;

    fn deref(&self) -> &Rc<Worker> {
        &self.0
    }
}

impl Drop for Room {
    fn drop(&mut self) {
        self.0.connections.set(self.0.connections.get() - 1);
    }
}

/// A connection without a request, which could make room for another.
#[derive(Debug)]
pub(crate) struct Rest<'a> {
    worker: &'a Worker,
    seat: Seat<'a>,
}

impl Rest<'_> {
    /// Ready when the connection is to go: it has rested for as long as it may, its place is needed, or its
    /// listener closes.
    pub(crate) fn poll_called(&self, cx: &Context<'_>) -> Poll<()> {
        self.seat.poll_called(cx)
    }
}

impl Drop for Rest<'_> {
    fn drop(&mut self) {
        self.worker.resting.set(self.worker.resting.get() - 1);
    }
}

impl Worker {
    /// What is in force.
    pub(crate) fn routing(&self) -> Rc<Routing> {
        self.routing.borrow().clone()
    }

    /// What is in force for the requests of a listener.
    pub(crate) fn routing_of(&self, slot: &Slot) -> Rc<Routing> {
        slot.kept().unwrap_or_else(|| self.routing())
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
    pub(crate) fn make_room(&self) -> bool {
        let connections = self.connections.get();
        if connections < self.connections_max {
            return true;
        }
        // Each that was woken counts until it is gone.
        let can_leave = connections - self.resting.get() < self.connections_max;
        if can_leave {
            let slots = self.slots.borrow();
            let longest = slots
                .iter()
                .filter_map(|slot| Some((slot.resting.longest()?, slot)));
            if let Some((_, slot)) = longest.min_by_key(|(since, _)| *since) {
                slot.resting.call_one();
            }
        }
        can_leave
    }

    /// Ends the rest of those for whom it is over.
    fn end_rests(&self, now: Instant) {
        let routing = self.routing();
        for slot in &*self.slots.borrow() {
            slot.end_rests(now, &routing.config.defaults);
        }
    }

    /// Whether many connections have the room that a request takes: those without one should not keep it.
    pub(crate) fn is_crowded(&self) -> bool {
        self.connections.get() - self.resting.get() > ROOMY_MAX
    }

    /// Lets a connection of this listener rest, which has had no request since then.
    pub(crate) fn rest<'a>(&'a self, slot: &'a Slot, since: Instant) -> Rest<'a> {
        self.resting.set(self.resting.get() + 1);
        Rest {
            worker: self,
            seat: slot.resting.sit_down(since),
        }
    }

    /// Its listener closed: nobody rests there any more.
    pub(crate) fn forget(&self, slot: &Rc<Slot>) {
        let mut slots = self.slots.borrow_mut();
        slots.retain(|other| !Rc::ptr_eq(other, slot));
    }

    /// Counts a client's connection.
    pub(crate) fn enter(self: &Rc<Self>) -> Room {
        self.connections.set(self.connections.get() + 1);
        Room(self.clone())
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
    pub(crate) moved: Moves,
}

impl WorkerStart {
    /// Starts the thread, which lives until it is told to drain. What its runtime measures can be
    /// read without waking it.
    pub(crate) fn spawn(self) -> io::Result<RuntimeMetrics> {
        let (tell, told) = std::sync::mpsc::channel();
        let thread = thread::Builder::new().name(format!("worker-{}", self.index));
        thread.spawn(move || {
            let mut builder = Builder::new_current_thread();
            match builder.enable_all().build_local(LocalOptions::default()) {
                Ok(runtime) => {
                    let _ = tell.send(Ok(runtime.metrics()));
                    // A task like the others: it has its turns among them, and its panic is caught.
                    let running = runtime.spawn_local(self.run());
                    // It panicked, or ended as it should; either way that was told.
                    let _ = runtime.block_on(running);
                }
                Err(error) => drop(tell.send(Err(error))),
            }
        })?;
        told.recv().map_err(io::Error::other)?
    }

    async fn run(self) {
        let Self {
            index,
            connections_max,
            log,
            mut commands,
            mut moved,
        } = self;
        let worker = Rc::new(Worker {
            index,
            log: AccessLog::new(log),
            routing: RefCell::default(),
            rng: RefCell::new(SmallRng::from_rng(&mut rand::rng())),
            clock: RefCell::default(),
            changed: Notify::new(),
            under_way: UnderWay::default(),
            turns: Turns::default(),
            connections: Cell::new(0),
            resting: Cell::new(0),
            slots: RefCell::default(),
            mirrors: Cell::new(0),
            turned_away: Cell::new(0),
            connections_max,
        });
        let dealer = worker.clone();
        spawn_local(async move { dealer.turns.deal(TURN_EVERY).await });
        let mut listeners = Listeners::new(worker.clone());
        let mut tick = interval(TICK);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                // A closed channel leaves its branch out; the others go on.
                Some(command) = commands.recv() => match command {
                    Command::Apply(apply) => listeners.apply(apply).await,
                    Command::Drain { limit, done } => {
                        listeners.drain(limit).await;
                        worker.log.flush();
                        let _ = done.send(());
                        return;
                    }
                },
                true = moved.changed() => worker.routing().follow(moved.take().as_deref()),
                _ = tick.tick() => {
                    let now = Instant::now();
                    worker.routing().sweep(now);
                    worker.end_rests(now);
                    listeners.review().await;
                    // Not for each of many changes: there may be many to wake.
                    if std::mem::take(&mut listeners.are_changed) {
                        worker.changed.notify_waiters();
                        worker.under_way.wake_all();
                    }
                    worker.log.flush();
                }
            }
        }
    }
}
