//! Opens, updates and drains one worker's listeners as the config changes.

mod stopping;

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use proxy_filters::WorkerContext;
use proxy_http3::Endpoint;
use tokio::net::{TcpListener, UdpSocket};
use tokio::sync::oneshot;
use tokio::task::{JoinHandle, spawn_local, yield_now};

use self::stopping::Stopping;
use crate::context::{Routing, Snapshot, Worker, WorkerListener};
use crate::downstream::drain::CloseCommand;
use crate::downstream::{accept, http3, udp};
use crate::http::forward::call::ClusterCalls;
use crate::net::bind::{BindAddress, ListenSocket, Transport};
use crate::runtime::command::Apply;

/// One worker's listeners.
pub(crate) struct Listeners {
    worker: Rc<Worker>,
    /// The active config.
    snapshot: Arc<Snapshot>,
    open: Vec<OpenListener>,
    /// Closed listeners whose connections are still draining.
    draining: Vec<DrainingListener>,
    stopping: Option<Stopping>,
    /// Whether long-lived connections have yet to be woken for a config change.
    pub(crate) has_unannounced_change: bool,
}

struct DrainingListener {
    address: BindAddress,
    listener: Rc<WorkerListener>,
    task: JoinHandle<()>,
}

struct OpenListener {
    address: BindAddress,
    listener: Rc<WorkerListener>,
    /// The socket of an HTTP/3 listener, which it shares with its successor.
    endpoint: Option<Rc<Endpoint>>,
    close: oneshot::Sender<CloseCommand>,
    task: JoinHandle<()>,
}

/// What a retired listener leaves to its successor.
enum Kept {
    Socket(ListenSocket),
    Endpoint(Rc<Endpoint>),
}

/// Whether the new listener at this address would reject some of the connected clients.
fn becomes_stricter(snapshot: &Snapshot, open: &OpenListener) -> bool {
    let active = snapshot.listeners.get(&open.address);
    active.is_some_and(|active| !open.listener.admits_existing_clients(active))
}

impl Listeners {
    pub(crate) fn new(worker: Rc<Worker>) -> Self {
        Self {
            worker,
            snapshot: Arc::default(),
            open: Vec::new(),
            draining: Vec::new(),
            stopping: None,
            has_unannounced_change: false,
        }
    }

    pub(crate) async fn apply(&mut self, apply: Apply) {
        let Apply {
            snapshot,
            filters,
            open,
            close,
            awaited,
            done,
        } = apply;
        let context = WorkerContext {
            index: self.worker.index,
            clusters: Rc::new(ClusterCalls::new(&self.worker)),
        };
        self.worker.filters.apply(&filters, &context);
        // No later process would serve the queue of a paused socket that closes.
        self.resume(|_, address| close.contains(&address));
        let previous = self.worker.routing();
        self.snapshot = snapshot;
        // Do this before the clusters change, because a listener's clusters may be removed with it.
        self.pin_routing(&previous, &close);
        let routing = Routing::new(&self.snapshot, self.worker.index, &previous);
        self.worker.set_routing(routing);
        self.replace().await;
        for (address, socket) in open {
            self.open(address, socket);
        }
        let drain_timeout = self.snapshot.config.defaults.drain_timeout;
        self.close(|address| close.contains(&address), drain_timeout)
            .await;
        self.enforce_admission().await;
        self.abort_blocking_udp(&awaited).await;
        self.has_unannounced_change = true;
        let _ = done.send(());
    }

    /// Pins the routing state `before` on the listeners that close or become stricter, for their
    /// drain.
    fn pin_routing(&self, before: &Routing, close: &[BindAddress]) {
        let is_leaving = |open: &&OpenListener| {
            close.contains(&open.address) || becomes_stricter(&self.snapshot, open)
        };
        let mut leaving = self.open.iter().filter(is_leaving).peekable();
        if leaving.peek().is_some() {
            let kept = Rc::new(before.detached(&self.snapshot));
            leaving.for_each(|open| open.listener.pin_routing(&kept));
        }
    }

    /// Switches each open listener to the active config. If it has become stricter, its connected
    /// clients drain as if it had closed.
    async fn replace(&mut self) {
        let is_stricter = |open: &mut OpenListener| becomes_stricter(&self.snapshot, open);
        let leaving: Vec<OpenListener> = self.open.extract_if(.., is_stricter).collect();
        // Switch them all before any `await`, so that no request sees old routes with new clusters.
        for open in &self.open {
            if let Some(active) = self.snapshot.listeners.get(&open.address) {
                open.listener.replace(active);
            }
        }
        let drain_timeout = self.snapshot.config.defaults.drain_timeout;
        for open in leaving {
            let address = open.address;
            if let Some(kept) = self.retire(open, drain_timeout, true).await {
                self.reopen(address, kept);
            }
        }
    }

    /// Handles reloaded client CA files, which can make a listener stricter without a config
    /// change.
    pub(crate) async fn check_client_cas(&mut self) {
        // Free the pinned routing state of finished drains.
        self.draining
            .retain(|draining| !draining.task.is_finished());
        if self
            .open
            .iter()
            .any(|open| open.listener.has_reloaded_client_cas())
        {
            self.pin_routing(&self.worker.routing(), &[]);
            self.replace().await;
        }
    }

    fn open(&mut self, address: BindAddress, socket: ListenSocket) {
        let Some(active) = self.snapshot.listeners.get(&address) else {
            return;
        };
        // TCP connections still draining at this address rejoin the listener. UDP sessions have had
        // to give up their socket.
        let drains_here = |draining: &&DrainingListener| {
            draining.address == address
                && address.transport == Transport::Tcp
                && self.stopping.is_none()
        };
        let mut before = self
            .draining
            .iter()
            .filter(drains_here)
            .map(|draining| &draining.listener);
        let listener = match before.find(|listener| listener.cancel_drain(active)) {
            Some(listener) => listener.clone(),
            None => Rc::new(WorkerListener::new(self.worker.index, active.clone())),
        };
        let (close, closing) = oneshot::channel();
        let (worker, task_listener) = (self.worker.clone(), listener.clone());
        let task = match socket {
            ListenSocket::Quic(socket, shard) => match Endpoint::start(socket, shard) {
                Ok(endpoint) => return self.open_http3(address, Rc::new(endpoint)),
                Err(error) => Err(error),
            },
            ListenSocket::Tcp(socket) => TcpListener::from_std(socket)
                .map(|socket| spawn_local(accept::run(worker, task_listener, socket, closing))),
            ListenSocket::Udp(socket, session_count) => UdpSocket::from_std(socket).map(|socket| {
                spawn_local(udp::run(
                    worker,
                    task_listener,
                    socket,
                    session_count,
                    closing,
                ))
            }),
        };
        match task {
            Ok(task) => {
                self.worker.add_listener(listener.clone());
                self.open.push(OpenListener {
                    address,
                    listener,
                    endpoint: None,
                    close,
                    task,
                });
            }
            Err(error) => {
                tracing::error!(
                    %error,
                    %address,
                    "failed to register a listener's socket with the worker"
                );
                listener.start_drain(self.snapshot.config.defaults.drain_timeout);
            }
        }
    }

    fn reopen(&mut self, address: BindAddress, kept: Kept) {
        match kept {
            Kept::Socket(socket) => self.open(address, socket),
            Kept::Endpoint(endpoint) => self.open_http3(address, endpoint),
        }
    }

    fn open_http3(&mut self, address: BindAddress, endpoint: Rc<Endpoint>) {
        let Some(active) = self.snapshot.listeners.get(&address) else {
            return;
        };
        let listener = Rc::new(WorkerListener::new(self.worker.index, active.clone()));
        let (close, closing) = oneshot::channel();
        let serving = http3::run(
            self.worker.clone(),
            listener.clone(),
            endpoint.clone(),
            closing,
        );
        self.worker.add_listener(listener.clone());
        self.open.push(OpenListener {
            address,
            listener,
            endpoint: Some(endpoint),
            close,
            task: spawn_local(serving),
        });
    }

    /// Aborts the draining UDP listeners that block these addresses.
    async fn abort_blocking_udp(&mut self, awaited: &[BindAddress]) {
        let is_awaited = |address: BindAddress| awaited.iter().any(|other| other.overlaps(address));
        for draining in &mut self.draining {
            if draining.address.transport == Transport::Udp && is_awaited(draining.address) {
                draining.task.abort();
                let _ = (&mut draining.task).await;
                // The aborted sessions also hold the socket, and are dropped when the runtime next
                // runs them.
                yield_now().await;
            }
        }
        self.draining
            .retain(|draining| !draining.task.is_finished());
    }

    /// Closes the sockets at the chosen addresses. Their connections keep draining.
    async fn close(&mut self, should_close: impl Fn(BindAddress) -> bool, drain_timeout: Duration) {
        let (closing, open) = self
            .open
            .drain(..)
            .partition(|open: &OpenListener| should_close(open.address));
        self.open = open;
        for open in closing {
            self.retire(open, drain_timeout, false).await;
        }
    }

    /// Starts draining a listener. Its socket is closed, or returned if `keep_socket` is set.
    async fn retire(
        &mut self,
        open: OpenListener,
        drain_timeout: Duration,
        keep_socket: bool,
    ) -> Option<Kept> {
        self.worker.remove_listener(&open.listener);
        let (closed, reply) = oneshot::channel();
        let command = CloseCommand {
            drain_timeout,
            keep_socket,
            closed,
        };
        let mut kept_socket = None;
        if open.close.send(command).is_ok() {
            kept_socket = reply.await.ok().flatten();
            self.worker.in_flight.wake_all();
        }
        self.draining.push(DrainingListener {
            address: open.address,
            listener: open.listener,
            task: open.task,
        });
        match open.endpoint {
            Some(endpoint) => keep_socket.then_some(Kept::Endpoint(endpoint)),
            None => kept_socket.map(Kept::Socket),
        }
    }
}
