//! A listener's state on one worker: its active config, and the progress of its drain.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::time::Duration;

use proxy_config::compiled::{
    ClientSettings, ClientTimeouts, ConnectionKeepalive, Defaults, HeadSize, Protocol,
};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until};

use crate::context::active_listener::ActiveListener;
use crate::context::client_policy::ClientPolicy;
use crate::context::parking::ParkedConnections;
use crate::context::routing::Routing;
use crate::net::timer::earlier;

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

    /// Starts a drain that gives in-flight work `timeout` to finish.
    pub(crate) fn start_drain(&self, timeout: Duration) {
        self.drain_started.set(Some(Instant::now()));
        self.shorten_drain(timeout);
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

    /// Moves the drain deadline to at most `timeout` from now.
    pub(crate) fn shorten_drain(&self, timeout: Duration) {
        self.drain_deadline.set(earlier(
            self.drain_deadline.get(),
            Instant::now().checked_add(timeout),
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
        if let Some(cutoff) = now.checked_sub(self.timeouts(defaults).idle) {
            self.parked.evict_until(cutoff);
        }
    }

    /// The downstream timeouts.
    #[inline(always)]
    pub(crate) fn timeouts(&self, defaults: &Defaults) -> ClientTimeouts {
        match &self.active.borrow().config.protocol {
            Protocol::Http(http) => http.clients.timeouts(defaults),
            _ => default_timeouts(defaults),
        }
    }

    /// The limits of a request head.
    pub(crate) fn head_size(&self, defaults: &Defaults) -> HeadSize {
        match &self.active.borrow().config.protocol {
            Protocol::Http(http) => http.clients.head_size(defaults),
            _ => ClientSettings::default().head_size(defaults),
        }
    }

    /// The PING keepalive settings for HTTP/2 clients, if enabled.
    pub(crate) fn keepalive(&self) -> Option<ConnectionKeepalive> {
        match &self.active.borrow().config.protocol {
            Protocol::Http(http) => http.clients.keepalive,
            _ => None,
        }
    }

    /// Whether the listener is draining.
    pub(crate) fn is_draining(&self) -> bool {
        self.drain_started.get().is_some()
    }
}

#[cold]
fn default_timeouts(defaults: &Defaults) -> ClientTimeouts {
    ClientSettings::default().timeouts(defaults)
}
