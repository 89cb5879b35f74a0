//! Memory budgets for responses that clients have not read yet, per connection and per port.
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
pub(crate) mod tenant;

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep};

use self::held::{HeldMemory, PORT_HELD_BYTES_MAX};

/// Unread response bytes per connection. At the limit, further responses wait for the client to
/// read. A response larger than this is sent on its own.
const UNREAD_BYTES_MAX: u32 = 64 << 20;

/// Unread response bytes of all connections of a port.
const PORT_UNREAD_BYTES_MAX: u32 = 8 * UNREAD_BYTES_MAX;

/// Smaller responses need no reservation; they count towards the backlog instead.
pub(crate) const RESERVED_BYTES_MIN: usize = 16 << 10;

/// Above this backlog on a port, stalled clients are evicted.
const BACKLOG_SOFT_LIMIT: usize = 256 << 20;
/// Above this backlog, the client with the largest share is evicted immediately. The gap to the
/// soft limit allows for one value on its way to many hundreds of watchers.
const BACKLOG_HARD_LIMIT: usize = 3 * BACKLOG_SOFT_LIMIT;

/// Open calls of all connections of a port. An idle watch takes 9 KiB.
const PORT_CALLS_MAX: usize = 1 << 17;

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

#[derive(Debug)]
struct ConnectionState {
    id: u64,
    capacity: Arc<Semaphore>,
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
    capacity: Arc<Semaphore>,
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
    /// A response has waited for the port's capacity since the last sweep.
    is_contended: bool,
    /// When an eviction was last logged.
    last_logged: Option<Instant>,
    last_id: u64,
    connections: BTreeMap<u64, Weak<ConnectionState>>,
}

/// The capacity that a response holds until it has been read; released when the last clone is
/// dropped. It is in the response's extensions, so that the JSON gateway can keep it while it
/// transcodes.
#[derive(Debug, Clone)]
pub struct Reservation(Arc<Permits>);

#[derive(Debug)]
struct Permits {
    _permits: [OwnedSemaphorePermit; 2],
    claim: Claim,
}

/// The part of the port's capacity that a response holds or waits for.
#[derive(Debug)]
struct Claim {
    bytes: usize,
    connection: ConnectionBudget,
}

impl Claim {
    fn new(bytes: u32, connection: ConnectionBudget) -> Self {
        let bytes = bytes as usize;
        connection.0.claimed.fetch_add(bytes, Ordering::Relaxed);
        Self { bytes, connection }
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        let connection = &self.connection.0;
        connection.claimed.fetch_sub(self.bytes, Ordering::Relaxed);
        connection.freed.notify_one();
    }
}

/// Response bytes together with their reservation.
struct ReservedBytes<T> {
    bytes: T,
    reservation: Reservation,
    /// What exceeds the reservation: the extra size of JSON, and the rest of a huge response.
    _excess: HeldMemory,
}

impl<T> Drop for ReservedBytes<T> {
    fn drop(&mut self) {
        let claim = &self.reservation.0.claim;
        let connection = &claim.connection.0;
        connection.unread.fetch_sub(claim.bytes, Ordering::Relaxed);
    }
}

impl<T: AsRef<[u8]>> AsRef<[u8]> for ReservedBytes<T> {
    fn as_ref(&self) -> &[u8] {
        self.bytes.as_ref()
    }
}

impl Reservation {
    /// Ties the reservation to `bytes`. They outlive the body for as long as the client does not
    /// read, so the capacity is released only when they are written or dropped.
    pub fn attach(self, bytes: impl AsRef<[u8]> + Send + 'static) -> Bytes {
        let claim = &self.0.claim;
        claim
            .connection
            .0
            .add_pending(|state| &state.unread, claim.bytes);
        Bytes::from_owner(ReservedBytes {
            _excess: HeldMemory::charge(bytes.as_ref().len().saturating_sub(claim.bytes)),
            bytes,
            reservation: self,
        })
    }
}

impl Default for PortBudget {
    fn default() -> Self {
        Self {
            capacity: Arc::new(Semaphore::new(PORT_UNREAD_BYTES_MAX as usize)),
            registry: Mutex::default(),
            calls: AtomicUsize::default(),
            backlog: AtomicUsize::default(),
            is_sweeping: AtomicBool::default(),
            held: AtomicUsize::default(),
            eviction_lock: Mutex::default(),
        }
    }
}

impl PortBudget {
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
                () = sleep(SWEEP_INTERVAL) => self.sweep(true),
            }
        }
    }

    /// Sweeps while the backlog is above its soft limit. Stalled clients cause no further events.
    async fn sweep_backlog(self: Arc<Self>) {
        let is_over = || self.backlog.load(Ordering::Relaxed) > BACKLOG_SOFT_LIMIT;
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
    /// Runs at most about once per interval, however many tasks call it.
    fn sweep(&self, is_contended: bool) {
        let mut registry = self.registry();
        registry.is_contended |= is_contended;
        let now = Instant::now();
        if registry
            .last_sweep
            .is_some_and(|last| now - last < SWEEP_INTERVAL * 9 / 10)
        {
            return;
        }
        registry.last_sweep = Some(now);
        let is_contended = std::mem::take(&mut registry.is_contended);
        drop(registry);
        let mut stalled = self.live_connections();
        stalled.retain(|state| state.check_stalled());
        stalled.sort_by_key(|state| Reverse(state.backlog.load(Ordering::Relaxed)));
        let mut excess = self
            .backlog
            .load(Ordering::Relaxed)
            .saturating_sub(BACKLOG_SOFT_LIMIT);
        for state in stalled {
            let backlog = state.backlog.load(Ordering::Relaxed);
            let blocks_others = is_contended && state.unread.load(Ordering::Relaxed) > 0;
            if blocks_others || (excess > 0 && backlog > 0) {
                state.evict();
                excess = excess.saturating_sub(backlog);
            }
        }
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

    /// If the sum of `count` exceeds `limit`, evicts the connection with the highest `rank`; the
    /// oldest wins a tie.
    fn evict_largest(
        &self,
        limit: usize,
        count: impl Fn(&ConnectionState) -> usize,
        rank: impl Fn(&ConnectionState) -> usize,
    ) {
        let _guard = self.eviction_lock.lock();
        let live = self.live_connections();
        if live.iter().map(|state| count(state)).sum::<usize>() > limit
            && let Some(largest) = live.iter().rev().max_by_key(|state| rank(state))
        {
            largest.evict();
        }
    }
}

impl ConnectionState {
    /// Waits while this connection has claimed more than the port has left. A slow reader that
    /// keeps requesting thus leaves capacity to others. A client that has read everything never
    /// waits here.
    async fn wait_for_fair_share(&self) {
        while self.claimed.load(Ordering::Relaxed) > self.port.capacity.available_permits() {
            tokio::select! {
                () = self.freed.notified() => {}
                () = sleep(SWEEP_INTERVAL) => self.port.sweep(true),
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

    fn evict(&self) {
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
    pub(crate) fn new(port: &Arc<PortBudget>) -> Self {
        let mut registry = port.registry();
        registry.last_id += 1;
        let state = Arc::new(ConnectionState {
            id: registry.last_id,
            capacity: Arc::new(Semaphore::new(UNREAD_BYTES_MAX as usize)),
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

    /// Runs `poll` as if it were a call of this connection.
    pub(crate) fn polling<T>(&self, poll: impl FnOnce() -> T) -> T {
        CONNECTION.sync_scope(self.clone(), poll)
    }

    /// Records bytes that the client read, or sent of an incomplete request.
    pub(crate) fn record_progress(&self, bytes: usize) {
        self.0.progress.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    /// Adds to the backlog, and evicts clients if the port is over a limit.
    pub(crate) fn add_backlog(&self, bytes: usize) {
        self.0.add_pending(|state| &state.backlog, bytes);
        let port = &self.0.port;
        let backlog = port.backlog.fetch_add(bytes, Ordering::Relaxed) + bytes;
        if backlog > BACKLOG_SOFT_LIMIT && !port.is_sweeping.swap(true, Ordering::Relaxed) {
            tokio::spawn(Arc::clone(port).sweep_backlog());
        }
        if backlog > BACKLOG_HARD_LIMIT {
            let backlog_of = |state: &ConnectionState| state.backlog.load(Ordering::Relaxed);
            let rank = |state: &ConnectionState| {
                let sweeps = state.stalled_sweeps.load(Ordering::Relaxed) as usize;
                backlog_of(state).saturating_mul(1 + sweeps)
            };
            port.evict_largest(BACKLOG_HARD_LIMIT, backlog_of, rank);
        }
    }

    pub(crate) fn remove_backlog(&self, bytes: usize) {
        self.0.backlog.fetch_sub(bytes, Ordering::Relaxed);
        self.0.port.backlog.fetch_sub(bytes, Ordering::Relaxed);
    }

    fn add_held(&self, bytes: usize) {
        self.0.held.fetch_add(bytes, Ordering::Relaxed);
        if self.0.port.held.fetch_add(bytes, Ordering::Relaxed) + bytes > PORT_HELD_BYTES_MAX {
            let held = |state: &ConnectionState| state.held.load(Ordering::Relaxed);
            self.0.port.evict_largest(PORT_HELD_BYTES_MAX, held, held);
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
        let before = self.0.calls.load(Ordering::Relaxed);
        if count != before && self.0.set_open_calls(count) > PORT_CALLS_MAX && count > before {
            let calls = |state: &ConnectionState| state.calls.load(Ordering::Relaxed);
            self.0.port.evict_largest(PORT_CALLS_MAX, calls, calls);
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

/// Waits for capacity for a response of `bytes`. Returns `None` if it needs no reservation.
pub async fn reserve(bytes: usize) -> Option<Reservation> {
    if bytes < RESERVED_BYTES_MIN {
        return None;
    }
    // In-process calls have no connection.
    let connection = CONNECTION.try_with(ConnectionBudget::clone).ok()?;
    let bytes = u32::try_from(bytes).unwrap_or(u32::MAX);
    let bytes = bytes.min(UNREAD_BYTES_MAX);
    let connection_permit = Arc::clone(&connection.0.capacity).acquire_many_owned(bytes);
    let connection_permit = connection_permit.await.ok()?;
    connection.0.wait_for_fair_share().await;
    let claim = Claim::new(bytes, connection);
    let port_permit = claim.connection.0.port.acquire(bytes).await?;
    Some(Reservation(Arc::new(Permits {
        _permits: [connection_permit, port_permit],
        claim,
    })))
}

#[cfg(test)]
mod tests;
