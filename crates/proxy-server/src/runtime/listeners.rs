//! The listeners of one worker, and how they follow the config.
//!
//! Owns which are open and which drain. Never binds an address, and never serves a client.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use tokio::net::{TcpListener, UdpSocket};
use tokio::sync::oneshot;
use tokio::task::{JoinHandle, spawn_local, yield_now};

use crate::context::listener;
use crate::context::{Apply, Close, Routing, Slot, Snapshot, Worker};
use crate::downstream::udp;
use crate::net::bind::{Bound, Place, Transport};

/// The listeners of a worker.
pub(crate) struct Listeners {
    worker: Rc<Worker>,
    /// What is in force.
    snapshot: Arc<Snapshot>,
    open: Vec<Open>,
    /// Closed ones whose connections are still draining.
    draining: Vec<Draining>,
    /// Whether there was a change that not everybody has heard of.
    pub(crate) are_changed: bool,
}

struct Draining {
    place: Place,
    slot: Rc<Slot>,
    task: JoinHandle<()>,
}

struct Open {
    place: Place,
    slot: Rc<Slot>,
    close: oneshot::Sender<Close>,
    task: JoinHandle<()>,
}

/// Whether clients of this listener would not all be let in by what is to be served at its place.
fn asks_for_more(snapshot: &Snapshot, known: &Open) -> bool {
    let serving = snapshot.serving.get(&known.place);
    serving.is_some_and(|serving| !known.slot.may_serve(serving))
}

impl Listeners {
    pub(crate) fn new(worker: Rc<Worker>) -> Self {
        Self {
            worker,
            snapshot: Arc::default(),
            open: Vec::new(),
            draining: Vec::new(),
            are_changed: false,
        }
    }

    pub(crate) async fn apply(&mut self, apply: Apply) {
        let Apply {
            snapshot,
            open,
            close,
            wanted,
            done,
        } = apply;
        let previous = self.worker.routing();
        self.snapshot = snapshot;
        // Before the clusters change, which may go along with a listener.
        self.part(&previous, &close);
        let routing = Routing::new(&self.snapshot, self.worker.index, &previous);
        *self.worker.routing.borrow_mut() = Rc::new(routing);
        self.replace().await;
        for (place, socket) in open {
            self.open(place, socket);
        }
        let limit = self.snapshot.config.defaults.drain_timeout;
        self.close(|place| close.contains(&place), limit).await;
        self.vacate(&wanted).await;
        self.are_changed = true;
        let _ = done.send(());
    }

    /// Lets the listeners that close, or ask more of their clients than before, go on by what was in force.
    fn part(&self, before: &Routing, close: &[Place]) {
        let leaves =
            |known: &&Open| close.contains(&known.place) || asks_for_more(&self.snapshot, known);
        let mut leaving = self.open.iter().filter(leaves).peekable();
        if leaving.peek().is_some() {
            let kept = Rc::new(before.apart());
            leaving.for_each(|known| known.slot.keep(&kept));
        }
    }

    /// Serves at each place what is in force. Where more is asked of clients than before, those who are connected
    /// drain as if their listener had closed.
    async fn replace(&mut self) {
        let refuses = |known: &mut Open| asks_for_more(&self.snapshot, known);
        let leaving: Vec<Open> = self.open.extract_if(.., refuses).collect();
        // All of them at once: nobody is served by old routes and new clusters.
        for known in &self.open {
            if let Some(serving) = self.snapshot.serving.get(&known.place) {
                known.slot.replace(serving);
            }
        }
        let limit = self.snapshot.config.defaults.drain_timeout;
        for known in leaving {
            let place = known.place;
            if let Some(socket) = self.retire(known, limit, true).await {
                self.open(place, socket);
            }
        }
    }

    /// Sees to files by which clients are let in, which change without a config.
    pub(crate) async fn review(&mut self) {
        // What they went by is not to be kept for longer than they take.
        self.draining.retain(|one| !one.task.is_finished());
        if self.open.iter().any(|known| known.slot.has_newer_terms()) {
            self.part(&self.worker.routing(), &[]);
            self.replace().await;
        }
    }

    fn open(&mut self, place: Place, socket: Bound) {
        let Some(serving) = self.snapshot.serving.get(&place) else {
            return;
        };
        // Those who still drain here belong to it again. (Sessions of UDP had to give their socket up.)
        let drains_here = |one: &&Draining| one.place == place && place.transport == Transport::Tcp;
        let mut before = self
            .draining
            .iter()
            .filter(drains_here)
            .map(|one| &one.slot);
        let slot = match before.find(|slot| slot.resume(serving)) {
            Some(slot) => slot.clone(),
            None => Rc::new(Slot::new(self.worker.index, serving.clone())),
        };
        let (close, closing) = oneshot::channel();
        let (worker, share) = (self.worker.clone(), slot.clone());
        let task = match socket {
            Bound::Tcp(socket) => TcpListener::from_std(socket)
                .map(|socket| spawn_local(listener::run(worker, share, socket, closing))),
            Bound::Udp(socket, all) => UdpSocket::from_std(socket)
                .map(|socket| spawn_local(udp::run(worker, share, (socket, all), closing))),
        };
        match task {
            Ok(task) => {
                self.worker.slots.borrow_mut().push(slot.clone());
                self.open.push(Open {
                    place,
                    slot,
                    close,
                    task,
                });
            }
            Err(error) => {
                tracing::error!(%error, %place, "a worker cannot watch its socket");
                slot.begin_drain(self.snapshot.config.defaults.drain_timeout);
            }
        }
    }

    /// Ends the sessions of closed listeners that keep others from these places.
    async fn vacate(&mut self, wanted: &[Place]) {
        let is_wanted = |place: Place| wanted.iter().any(|other| other.overlaps(place));
        for one in &mut self.draining {
            if one.place.transport == Transport::Udp && is_wanted(one.place) {
                one.task.abort();
                let _ = (&mut one.task).await;
                // Its sessions have the socket, too, and end when they have their turn.
                yield_now().await;
            }
        }
        self.draining.retain(|one| !one.task.is_finished());
    }

    /// Closes the sockets at these places; their connections drain on.
    async fn close(&mut self, chosen: impl Fn(Place) -> bool, limit: Duration) {
        let (closing, open) = self
            .open
            .drain(..)
            .partition(|known: &Open| chosen(known.place));
        self.open = open;
        for known in closing {
            self.retire(known, limit, false).await;
        }
    }

    /// Lets the connections of a listener drain. Its socket is closed, or left for others.
    async fn retire(&mut self, known: Open, limit: Duration, hands_over: bool) -> Option<Bound> {
        self.worker.forget(&known.slot);
        let (closed, told) = oneshot::channel();
        let order = Close {
            limit,
            hands_over,
            closed,
        };
        let mut left = None;
        if known.close.send(order).is_ok() {
            left = told.await.ok().flatten();
            self.worker.under_way.wake_all();
        }
        self.draining.push(Draining {
            place: known.place,
            slot: known.slot,
            task: known.task,
        });
        left
    }

    pub(crate) async fn drain(mut self, limit: Duration) {
        // What was closed before may have had more time.
        self.draining.iter().for_each(|one| one.slot.hasten(limit));
        self.worker.under_way.wake_all();
        self.close(|_| true, limit).await;
        for one in self.draining {
            let _ = one.task.await;
        }
    }
}
