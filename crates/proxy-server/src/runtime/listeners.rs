//! Opens, updates and drains one worker's listeners as the config changes.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use tokio::net::{TcpListener, UdpSocket};
use tokio::sync::oneshot;
use tokio::task::{JoinHandle, spawn_local, yield_now};

use crate::context::listener;
use crate::context::{Apply, CloseCommand, Routing, Snapshot, Worker, WorkerListener};
use crate::downstream::udp;
use crate::net::bind::{BindAddress, ListenSocket, Transport};

/// One worker's listeners.
pub(crate) struct Listeners {
    worker: Rc<Worker>,
    /// The active config.
    snapshot: Arc<Snapshot>,
    open: Vec<OpenListener>,
    /// Closed listeners whose connections are still draining.
    draining: Vec<DrainingListener>,
    /// Whether long-lived connections have yet to be woken for a config change.
    pub(crate) has_unannounced_change: bool,
}

struct DrainingListener {
    place: BindAddress,
    listener: Rc<WorkerListener>,
    task: JoinHandle<()>,
}

struct OpenListener {
    place: BindAddress,
    listener: Rc<WorkerListener>,
    close: oneshot::Sender<CloseCommand>,
    task: JoinHandle<()>,
}

/// Whether the new listener at this address would reject some of the connected clients.
fn becomes_stricter(snapshot: &Snapshot, open: &OpenListener) -> bool {
    let active = snapshot.listeners.get(&open.place);
    active.is_some_and(|active| !open.listener.admits_existing_clients(active))
}

impl Listeners {
    pub(crate) fn new(worker: Rc<Worker>) -> Self {
        Self {
            worker,
            snapshot: Arc::default(),
            open: Vec::new(),
            draining: Vec::new(),
            has_unannounced_change: false,
        }
    }

    pub(crate) async fn apply(&mut self, apply: Apply) {
        let Apply {
            snapshot,
            open,
            close,
            awaited,
            done,
        } = apply;
        let previous = self.worker.routing();
        self.snapshot = snapshot;
        // Do this before the clusters change, because a listener's clusters may be removed with it.
        self.pin_routing(&previous, &close);
        let routing = Routing::new(&self.snapshot, self.worker.index, &previous);
        *self.worker.routing.borrow_mut() = Rc::new(routing);
        self.replace().await;
        for (place, socket) in open {
            self.open(place, socket);
        }
        let limit = self.snapshot.config.defaults.drain_timeout;
        self.close(|place| close.contains(&place), limit).await;
        self.vacate(&awaited).await;
        self.has_unannounced_change = true;
        let _ = done.send(());
    }

    /// Pins the routing state `before` on the listeners that close or become stricter, for their
    /// drain.
    fn pin_routing(&self, before: &Routing, close: &[BindAddress]) {
        let leaves = |known: &&OpenListener| {
            close.contains(&known.place) || becomes_stricter(&self.snapshot, known)
        };
        let mut leaving = self.open.iter().filter(leaves).peekable();
        if leaving.peek().is_some() {
            let kept = Rc::new(before.detached());
            leaving.for_each(|known| known.listener.pin_routing(&kept));
        }
    }

    /// Switches each open listener to the active config. If it has become stricter, its connected
    /// clients drain as if it had closed.
    async fn replace(&mut self) {
        let is_stricter = |known: &mut OpenListener| becomes_stricter(&self.snapshot, known);
        let leaving: Vec<OpenListener> = self.open.extract_if(.., is_stricter).collect();
        // Switch them all before any `await`, so that no request sees old routes with new clusters.
        for known in &self.open {
            if let Some(active) = self.snapshot.listeners.get(&known.place) {
                known.listener.replace(active);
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

    /// Handles reloaded client CA files, which can make a listener stricter without a config
    /// change.
    pub(crate) async fn check_client_cas(&mut self) {
        // Free the pinned routing state of finished drains.
        self.draining.retain(|one| !one.task.is_finished());
        if self
            .open
            .iter()
            .any(|known| known.listener.has_reloaded_client_cas())
        {
            self.pin_routing(&self.worker.routing(), &[]);
            self.replace().await;
        }
    }

    fn open(&mut self, place: BindAddress, socket: ListenSocket) {
        let Some(active) = self.snapshot.listeners.get(&place) else {
            return;
        };
        // TCP connections still draining at this address rejoin the listener. UDP sessions have had
        // to give up their socket.
        let drains_here =
            |one: &&DrainingListener| one.place == place && place.transport == Transport::Tcp;
        let mut before = self
            .draining
            .iter()
            .filter(drains_here)
            .map(|one| &one.listener);
        let listener = match before.find(|listener| listener.cancel_drain(active)) {
            Some(listener) => listener.clone(),
            None => Rc::new(WorkerListener::new(self.worker.index, active.clone())),
        };
        let (close, closing) = oneshot::channel();
        let (worker, task_listener) = (self.worker.clone(), listener.clone());
        let task = match socket {
            ListenSocket::Tcp(socket) => TcpListener::from_std(socket)
                .map(|socket| spawn_local(listener::run(worker, task_listener, socket, closing))),
            ListenSocket::Udp(socket, all) => UdpSocket::from_std(socket)
                .map(|socket| spawn_local(udp::run(worker, task_listener, (socket, all), closing))),
        };
        match task {
            Ok(task) => {
                self.worker.listeners.borrow_mut().push(listener.clone());
                self.open.push(OpenListener {
                    place,
                    listener,
                    close,
                    task,
                });
            }
            Err(error) => {
                tracing::error!(%error, %place, "failed to register a listener's socket with the worker");
                listener.start_drain(self.snapshot.config.defaults.drain_timeout);
            }
        }
    }

    /// Aborts the draining UDP listeners that block these addresses.
    async fn vacate(&mut self, awaited: &[BindAddress]) {
        let is_awaited = |place: BindAddress| awaited.iter().any(|other| other.overlaps(place));
        for one in &mut self.draining {
            if one.place.transport == Transport::Udp && is_awaited(one.place) {
                one.task.abort();
                let _ = (&mut one.task).await;
                // The aborted sessions also hold the socket, and are dropped when the runtime next
                // runs them.
                yield_now().await;
            }
        }
        self.draining.retain(|one| !one.task.is_finished());
    }

    /// Closes the sockets at the chosen addresses. Their connections keep draining.
    async fn close(&mut self, chosen: impl Fn(BindAddress) -> bool, limit: Duration) {
        let (closing, open) = self
            .open
            .drain(..)
            .partition(|known: &OpenListener| chosen(known.place));
        self.open = open;
        for known in closing {
            self.retire(known, limit, false).await;
        }
    }

    /// Starts draining a listener. Its socket is closed, or returned if `keep_socket` is set.
    async fn retire(
        &mut self,
        known: OpenListener,
        drain_timeout: Duration,
        keep_socket: bool,
    ) -> Option<ListenSocket> {
        self.worker.remove_listener(&known.listener);
        let (closed, reply) = oneshot::channel();
        let command = CloseCommand {
            drain_timeout,
            keep_socket,
            closed,
        };
        let mut kept_socket = None;
        if known.close.send(command).is_ok() {
            kept_socket = reply.await.ok().flatten();
            self.worker.in_flight.wake_all();
        }
        self.draining.push(DrainingListener {
            place: known.place,
            listener: known.listener,
            task: known.task,
        });
        kept_socket
    }

    pub(crate) async fn drain(mut self, limit: Duration) {
        // Listeners that closed earlier may have a later deadline.
        self.draining
            .iter()
            .for_each(|one| one.listener.shorten_drain(limit));
        self.worker.in_flight.wake_all();
        self.close(|_| true, limit).await;
        for one in self.draining {
            let _ = one.task.await;
        }
    }
}
