//! Memory budgets for responses that clients have not read yet, per connection, client and port.
//!
//! A large response is encoded only once capacity is reserved for it. Until then it consists of
//! key-values that the store holds anyway, so a client that requests much and never reads cannot
//! exhaust memory, and on its own blocks only itself.
//!
//! Clients are evicted in three cases:
//!
//! - Other clients are waiting for the port's capacity: stalled clients that hold some are evicted.
//! - The port's backlog ([`super::backlog`]) is too large: clients are evicted, largest backlog
//!   first.
//! - The port has too many open calls, or [holds](held) too much for its clients: the client
//!   with the most is evicted.

pub(crate) mod held;
mod limits;
pub(crate) mod reservation;
mod share;
pub(crate) mod tenant;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep};

use self::limits::MemoryLimits;
use self::share::{Share, Shares};
use crate::clients::{ClientConnection, ClientKey};
use crate::greedy::{self, Resource};

/// Smaller responses need no reservation; they count towards the backlog instead.
pub const RESERVED_BYTES_MIN: usize = 16 << 10;

/// The interval between sweeps for stalled clients while the port is short of memory.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);
/// A client is stalled if it read or sent fewer bytes than this since the last sweep.
const PROGRESS_BYTES_MIN: u64 = 16 << 10;
/// A client is also stalled if it read less than its pending bytes divided by this.
const PROGRESS_DIVISOR: u64 = 256;
/// A client can be evicted once it was stalled in this many consecutive sweeps.
const STALLED_SWEEPS_MAX: u32 = 3;

tokio::task_local! {
    /// The budget of the connection whose call is being polled. A connection and its calls share
    /// one task.
    pub(crate) static CONNECTION: ConnectionBudget;
}

/// The memory budget of one connection. Clones share it.
#[derive(Debug, Clone)]
pub(crate) struct ConnectionBudget(Arc<ConnectionState>);

/// Whose calls a budget is for.
#[derive(Debug)]
enum Owner {
    Client(Arc<ClientConnection>),
    Tenant(String),
}

#[derive(Debug)]
struct ConnectionState {
    id: u64,
    owner: Owner,
    share: Arc<Share>,
    /// The client's share for large responses, once this connection has used it.
    client_share: Mutex<Weak<Share>>,
    port: Arc<PortBudget>,
    /// Bytes of responses that are unread, or waiting for the port's capacity.
    claimed: AtomicUsize,
    /// Notified when `claimed` decreases.
    freed: Notify,
    /// Bytes of responses that are encoded and unread.
    unread: AtomicUsize,
    /// Bytes that count towards the backlog.
    backlog: AtomicUsize,
    held: AtomicUsize,
    /// Bytes that the client read, or sent of an incomplete request, since the last sweep.
    progress: AtomicU64,
    /// Consecutive sweeps without progress.
    stalled_sweeps: AtomicU32,
    /// Open calls.
    calls: AtomicUsize,
    /// The connection is about to close, so its memory is treated as free.
    is_evicted: AtomicBool,
    eviction: Notify,
    tenants: Mutex<BTreeMap<String, Weak<Self>>>,
}

/// The memory budget that all connections of a port share.
#[derive(Debug)]
pub(crate) struct PortBudget {
    limits: MemoryLimits,
    capacity: Arc<Semaphore>,
    shares: Shares,
    registry: Mutex<Registry>,
    calls: AtomicUsize,
    backlog: AtomicUsize,
    /// A task runs [`Self::sweep_backlog`].
    is_sweeping: AtomicBool,
    held: AtomicUsize,
    /// Evicts one client at a time, because one may be enough.
    eviction_lock: Mutex<()>,
}

#[derive(Debug, Default)]
struct Registry {
    last_sweep: Option<Instant>,
    sweeps: u64,
    /// A response has waited for the port's capacity since the last sweep.
    is_contended: bool,
    /// The clients that have waited for their own share since the last sweep.
    full_shares: BTreeSet<ClientKey>,
    /// When an eviction was last logged.
    last_logged: Option<Instant>,
    last_id: u64,
    connections: BTreeMap<u64, Weak<ConnectionState>>,
}

impl Default for PortBudget {
    fn default() -> Self {
        Self::new(u64::MAX)
    }
}

impl PortBudget {
    /// For a process that may use `memory` bytes.
    pub(crate) fn new(memory: u64) -> Self {
        let limits = MemoryLimits::new(memory);
        Self {
            capacity: Arc::new(Semaphore::new(limits.port_unread as usize)),
            limits,
            shares: Shares::default(),
            registry: Mutex::default(),
            calls: AtomicUsize::default(),
            backlog: AtomicUsize::default(),
            is_sweeping: AtomicBool::default(),
            held: AtomicUsize::default(),
            eviction_lock: Mutex::default(),
        }
    }

    fn registry(&self) -> MutexGuard<'_, Registry> {
        self.registry.lock()
    }

    /// Acquires capacity, and evicts stalled clients while it has to wait.
    async fn acquire(&self, bytes: u32) -> Option<OwnedSemaphorePermit> {
        if let Ok(permit) = Arc::clone(&self.capacity).try_acquire_many_owned(bytes) {
            return Some(permit);
        }
        let mut acquiring = pin!(Arc::clone(&self.capacity).acquire_many_owned(bytes));
        loop {
            tokio::select! {
                biased;
                permit = &mut acquiring => return permit.ok(),
                () = sleep(SWEEP_INTERVAL) => { self.sweep(true); }
            }
        }
    }

    /// Sweeps while the backlog is above its soft limit. Stalled clients cause no further events.
    async fn sweep_backlog(self: Arc<Self>) {
        let is_over = || self.backlog.load(Ordering::Relaxed) > self.limits.backlog_soft;
        loop {
            self.sweep(false);
            sleep(SWEEP_INTERVAL).await;
            self.is_sweeping.store(false, Ordering::Relaxed);
            if !is_over() || self.is_sweeping.swap(true, Ordering::Relaxed) {
                return;
            }
        }
    }

    /// Evicts clients that have been stalled for several sweeps and hold memory that others need.
    /// Runs at most about once per interval, however many tasks call it. Returns the number of sweeps.
    fn sweep(&self, is_contended: bool) -> u64 {
        let mut registry = self.registry();
        registry.is_contended |= is_contended;
        let now = Instant::now();
        if registry
            .last_sweep
            .is_some_and(|last| now - last < SWEEP_INTERVAL * 9 / 10)
        {
            return registry.sweeps;
        }
        registry.last_sweep = Some(now);
        registry.sweeps += 1;
        let sweeps = registry.sweeps;
        let is_contended = std::mem::take(&mut registry.is_contended);
        let full_shares = std::mem::take(&mut registry.full_shares);
        drop(registry);
        let mut stalled = self.live_connections();
        stalled.retain(|state| state.check_stalled());
        stalled.sort_by_key(|state| Reverse(state.backlog.load(Ordering::Relaxed)));
        let mut excess = self
            .backlog
            .load(Ordering::Relaxed)
            .saturating_sub(self.limits.backlog_soft);
        for state in stalled {
            let backlog = state.backlog.load(Ordering::Relaxed);
            let is_in_full_share =
                (state.client()).is_some_and(|it| full_shares.contains(&it.key()));
            let blocks_others =
                (is_contended || is_in_full_share) && state.unread.load(Ordering::Relaxed) > 0;
            if blocks_others || (excess > 0 && backlog > 0) {
                state.evict();
                excess = excess.saturating_sub(backlog);
            }
        }
        sweeps
    }

    /// The connections that are not evicted. Dropping a connection's last handle takes the registry
    /// lock, so no handle may be dropped while that lock is held.
    fn live_connections(&self) -> Vec<Arc<ConnectionState>> {
        let upgraded = |registry: &Registry| {
            let connections = registry.connections.values();
            connections.filter_map(Weak::upgrade).collect()
        };
        let mut live: Vec<Arc<ConnectionState>> = upgraded(&self.registry());
        live.retain(|state| !state.is_evicted.load(Ordering::Relaxed));
        live
    }

    /// If the sum of `count` exceeds `limit`, evicts a connection of the client with the highest
    /// `rank` in total: the highest, and of those the oldest.
    fn evict_largest(
        &self,
        limit: usize,
        count: impl Fn(&ConnectionState) -> usize,
        rank: impl Fn(&ConnectionState) -> usize,
    ) {
        let _guard = self.eviction_lock.lock();
        let live = self.live_connections();
        if live.iter().map(|state| count(state)).sum::<usize>() <= limit {
            return;
        }
        let mut totals = BTreeMap::<_, usize>::new();
        for state in &live {
            if let Some(client) = state.client() {
                let total = totals.entry(client.key()).or_default();
                *total = total.saturating_add(rank(state));
            }
        }
        let order = |state: &&Arc<ConnectionState>| {
            let total = state.client().and_then(|it| totals.get(&it.key()).copied());
            (total.unwrap_or_else(|| rank(state)), rank(state))
        };
        if let Some(largest) = live.iter().rev().max_by_key(order) {
            largest.evict();
        }
    }
}

impl ConnectionState {
    fn client(&self) -> Option<&ClientConnection> {
        match &self.owner {
            Owner::Client(client) => Some(client),
            Owner::Tenant(_) => None,
        }
    }

    /// Waits while this connection has claimed more than the port has left. A slow reader that
    /// keeps requesting thus leaves capacity to others. A client that has read everything never
    /// waits here.
    async fn wait_for_fair_share(&self) {
        while self.claimed.load(Ordering::Relaxed) > self.port.capacity.available_permits() {
            tokio::select! {
                () = self.freed.notified() => {}
                () = sleep(SWEEP_INTERVAL) => { self.port.sweep(true); }
            }
        }
    }

    /// Adds `bytes` to one of the counters of pending bytes.
    fn add_pending(&self, counter: impl Fn(&Self) -> &AtomicUsize, bytes: usize) {
        let pending = self.unread.load(Ordering::Relaxed) + self.backlog.load(Ordering::Relaxed);
        if pending == 0 {
            self.stalled_sweeps.store(0, Ordering::Relaxed);
        }
        counter(self).fetch_add(bytes, Ordering::Relaxed);
    }

    /// Records one sweep. Returns whether the client has pending bytes and has been stalled for
    /// [`STALLED_SWEEPS_MAX`] sweeps.
    fn check_stalled(&self) -> bool {
        let pending = self.unread.load(Ordering::Relaxed) + self.backlog.load(Ordering::Relaxed);
        let progress = self.progress.swap(0, Ordering::Relaxed);
        if pending == 0 || progress >= PROGRESS_BYTES_MIN.max(pending as u64 / PROGRESS_DIVISOR) {
            self.stalled_sweeps.store(0, Ordering::Relaxed);
            return false;
        }
        self.stalled_sweeps.fetch_add(1, Ordering::Relaxed) + 1 >= STALLED_SWEEPS_MAX
    }

    fn record_greedy(&self) {
        match &self.owner {
            Owner::Client(client) => client.record_greedy(Resource::Memory),
            Owner::Tenant(name) => greedy::record(Resource::Memory, Some(name), None),
        }
    }

    fn evict(&self) {
        self.record_greedy();
        if let Some(share) = self.client_share.lock().upgrade() {
            share.record_move();
        }
        self.is_evicted.store(true, Ordering::Relaxed);
        self.eviction.notify_waiters();
    }

    /// Returns the new number of open calls on the whole port.
    fn set_open_calls(&self, count: usize) -> usize {
        let before = self.calls.swap(count, Ordering::Relaxed);
        let change = count.wrapping_sub(before);
        let total = self.port.calls.fetch_add(change, Ordering::Relaxed);
        total.wrapping_add(change)
    }
}

impl Drop for ConnectionState {
    fn drop(&mut self) {
        self.set_open_calls(0);
        self.port.registry().connections.remove(&self.id);
    }
}

impl ConnectionBudget {
    /// Registers a new connection with its port.
    pub(crate) fn of_client(port: &Arc<PortBudget>, client: Arc<ClientConnection>) -> Self {
        Self::register(port, Owner::Client(client))
    }

    /// A connection that shares nothing with others but the port.
    #[cfg(test)]
    pub(crate) fn new(port: &Arc<PortBudget>) -> Self {
        Self::register(port, Owner::Tenant("test".to_owned()))
    }

    fn register(port: &Arc<PortBudget>, owner: Owner) -> Self {
        let mut registry = port.registry();
        registry.last_id += 1;
        let state = Arc::new(ConnectionState {
            id: registry.last_id,
            owner,
            share: Share::new(port.limits.connection_unread as usize),
            client_share: Mutex::default(),
            port: Arc::clone(port),
            claimed: AtomicUsize::default(),
            freed: Notify::new(),
            unread: AtomicUsize::default(),
            backlog: AtomicUsize::default(),
            held: AtomicUsize::default(),
            progress: AtomicU64::default(),
            stalled_sweeps: AtomicU32::default(),
            calls: AtomicUsize::default(),
            is_evicted: AtomicBool::default(),
            eviction: Notify::new(),
            tenants: Mutex::default(),
        });
        registry
            .connections
            .insert(state.id, Arc::downgrade(&state));
        Self(state)
    }

    /// `None` for a tenant.
    pub(crate) fn client(&self) -> Option<&ClientConnection> {
        self.0.client()
    }

    pub(crate) fn open_calls(&self) -> usize {
        self.0.calls.load(Ordering::Relaxed)
    }

    /// Runs `poll` as if it were a call of this connection.
    pub(crate) fn polling<T>(&self, poll: impl FnOnce() -> T) -> T {
        CONNECTION.sync_scope(self.clone(), poll)
    }

    /// Records bytes that the client read, or sent of an incomplete request.
    pub(crate) fn record_progress(&self, bytes: usize) {
        self.0.progress.fetch_add(bytes as u64, Ordering::Relaxed);
        if self.0.unread.load(Ordering::Relaxed) > 0 {
            self.0.share.record_read(bytes);
            if let Some(share) = self.0.client_share.lock().upgrade() {
                share.record_read(bytes);
            }
        }
    }

    /// Adds to the backlog, and evicts clients if the port is over a limit.
    pub(crate) fn add_backlog(&self, bytes: usize) {
        self.0.add_pending(|state| &state.backlog, bytes);
        let port = &self.0.port;
        let backlog = port.backlog.fetch_add(bytes, Ordering::Relaxed) + bytes;
        if backlog > port.limits.backlog_soft && !port.is_sweeping.swap(true, Ordering::Relaxed) {
            tokio::spawn(Arc::clone(port).sweep_backlog());
        }
        if backlog > port.limits.backlog_hard {
            let backlog_of = |state: &ConnectionState| state.backlog.load(Ordering::Relaxed);
            let rank = |state: &ConnectionState| {
                let sweeps = state.stalled_sweeps.load(Ordering::Relaxed) as usize;
                backlog_of(state).saturating_mul(1 + sweeps)
            };
            port.evict_largest(port.limits.backlog_hard, backlog_of, rank);
        }
    }

    pub(crate) fn remove_backlog(&self, bytes: usize) {
        self.0.backlog.fetch_sub(bytes, Ordering::Relaxed);
        self.0.port.backlog.fetch_sub(bytes, Ordering::Relaxed);
    }

    fn add_held(&self, bytes: usize) {
        self.0.held.fetch_add(bytes, Ordering::Relaxed);
        let limit = self.0.port.limits.held;
        if self.0.port.held.fetch_add(bytes, Ordering::Relaxed) + bytes > limit {
            let held = |state: &ConnectionState| state.held.load(Ordering::Relaxed);
            self.0.port.evict_largest(limit, held, held);
        }
    }

    fn remove_held(&self, bytes: usize) {
        self.0.held.fetch_sub(bytes, Ordering::Relaxed);
        self.0.port.held.fetch_sub(bytes, Ordering::Relaxed);
    }

    #[cfg(test)]
    pub(crate) fn backlog(&self) -> usize {
        self.0.backlog.load(Ordering::Relaxed)
    }

    #[cfg(test)]
    pub(crate) fn check_stalled(&self) -> bool {
        self.0.check_stalled()
    }

    /// Updates the number of open calls, and evicts a client if the port has too many.
    pub(crate) fn set_open_calls(&self, count: usize) {
        let (before, limit) = (self.open_calls(), self.0.port.limits.calls);
        if count != before && self.0.set_open_calls(count) > limit && count > before {
            let calls = |state: &ConnectionState| state.calls.load(Ordering::Relaxed);
            self.0.port.evict_largest(limit, calls, calls);
        }
    }

    /// Whether this disconnect may be logged. A port logs at most one per second, because thousands
    /// of clients may reconnect at once.
    pub(crate) fn may_log(&self) -> bool {
        let now = Instant::now();
        let mut registry = self.0.port.registry();
        let is_due = registry
            .last_logged
            .is_none_or(|last| now - last >= SWEEP_INTERVAL);
        if is_due {
            registry.last_logged = Some(now);
        }
        is_due
    }

    /// Completes when this connection is evicted.
    pub(crate) async fn evicted(&self) {
        let notified = self.0.eviction.notified();
        if !self.0.is_evicted.load(Ordering::Relaxed) {
            notified.await;
        }
    }
}

#[cfg(test)]
mod tests;
