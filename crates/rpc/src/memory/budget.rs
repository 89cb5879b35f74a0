//! What clients were answered and did not read yet.
//!
//! Owns how much of that one connection may have, and how much all of a port together. An answer is encoded
//! when there is room for it: until then it is rows that the store has anyway. So clients that ask for much
//! and never read fill no memory. One alone holds up nobody but itself; where several take all the room,
//! those that do not read on are ended. So are they where too much waits for clients that nothing holds back
//! (`backlog`), those with the most first. Owns the number of calls that a port has open, too: past the limit the
//! client with the most is ended.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep};

/// Bytes of answers that may wait for the client of one connection. At the limit further ones wait until
/// it has read; one that is larger than this goes alone.
const UNREAD_BYTES_MAX: u32 = 64 << 20;

/// The same for all clients of a port together.
const PORT_UNREAD_BYTES_MAX: u32 = 8 * UNREAD_BYTES_MAX;

/// Smaller answers than this do not count here.
const RESERVED_BYTES_MIN: usize = 16 << 10;

/// Bytes that may wait for all clients of a port where nothing holds them back. From then on those that do not go on
/// are ended, …
const BACKLOG_SOFT_LIMIT: usize = 256 << 20;
/// … and from here on the client with the most, at once: one value may be on its way to many hundreds that watch it.
const BACKLOG_HARD_LIMIT: usize = 3 * BACKLOG_SOFT_LIMIT;

/// Calls that all clients of a port may have open together. An idle watch takes 9 KiB.
const PORT_CALLS_MAX: usize = 1 << 17;

/// Between two looks at who goes on, while others need room.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);
/// Who has read or sent less than this since the last look did not go on, …
const PROGRESS_BYTES_MIN: u64 = 16 << 10;
/// … nor who has read less than such a part of what waits for it.
const PROGRESS_DIVISOR: u64 = 256;
/// After so many looks at which it did not, it is ended.
const STALLED_SWEEPS_MAX: u32 = 3;

tokio::task_local! {
    /// Of the connection whose call is polled: a connection and its calls are one task.
    pub(crate) static CONNECTION: ConnectionBudget;
}

/// The room of one connection. A clone is the same.
#[derive(Debug, Clone)]
pub(crate) struct ConnectionBudget(Arc<ConnectionState>);

#[derive(Debug)]
struct ConnectionState {
    id: u64,
    capacity: Arc<Semaphore>,
    port: Arc<PortBudget>,
    /// Bytes of answers that were made for the client and are not read, or wait for the room of all.
    claimed: AtomicUsize,
    /// Some of them were read.
    freed: Notify,
    /// Bytes of answers that were made for the client and are not read, without those that wait.
    unread: AtomicUsize,
    /// Bytes that wait for it where nothing holds them back.
    backlog: AtomicUsize,
    /// Bytes that the client took, or sent though it was late, since the last look.
    progress: AtomicU64,
    /// How many looks ago it went on.
    stalled_sweeps: AtomicU32,
    /// Calls that it has open.
    calls: AtomicUsize,
    /// It is to end, and what waits for it is as good as free.
    is_evicted: AtomicBool,
    eviction: Notify,
}

/// The room of all connections of a port.
#[derive(Debug)]
pub(crate) struct PortBudget {
    capacity: Arc<Semaphore>,
    registry: Mutex<Registry>,
    calls: AtomicUsize,
    backlog: AtomicUsize,
    /// One client is ended at a time: that may be enough.
    eviction_lock: Mutex<()>,
}

#[derive(Debug, Default)]
struct Registry {
    last_sweep: Option<Instant>,
    /// Somebody waits for the room of all.
    is_contended: bool,
    /// When the log was told of a client that was ended.
    last_logged: Option<Instant>,
    /// How many connections there were.
    last_id: u64,
    connections: BTreeMap<u64, Weak<ConnectionState>>,
}

/// Room that an answer takes until it was read. It is given back with the last clone, and is among the
/// extensions of the response for whoever gives the answer another form.
#[derive(Debug, Clone)]
pub struct Reservation(Arc<Permits>);

#[derive(Debug)]
struct Permits {
    _permits: [OwnedSemaphorePermit; 2],
    claim: Claim,
}

/// What a client has of the room of all, or waits for.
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

/// Bytes with the room that they take, which wait for their client.
struct ReservedBytes<T> {
    bytes: T,
    reservation: Reservation,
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
    /// The same bytes, which take this room while they exist: HTTP/2 has them in its buffers, long after
    /// it asked a body for them, until they are written or nobody wants them.
    pub fn attach(self, bytes: impl AsRef<[u8]> + Send + 'static) -> Bytes {
        let claim = &self.0.claim;
        claim
            .connection
            .0
            .add_pending(|state| &state.unread, claim.bytes);
        Bytes::from_owner(ReservedBytes {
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
            eviction_lock: Mutex::default(),
        }
    }
}

impl PortBudget {
    fn registry(&self) -> MutexGuard<'_, Registry> {
        self.registry.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Takes room, and meanwhile ends those who keep it from others.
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

    /// Ends those who did not go on for several looks, and keep from others what these need. However many do, one
    /// of them looks at a time.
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

    /// All connections that go on. The last handle of one takes the lock, so none is dropped under it.
    fn live_connections(&self) -> Vec<Arc<ConnectionState>> {
        let upgraded = |registry: &Registry| {
            let connections = registry.connections.values();
            connections.filter_map(Weak::upgrade).collect()
        };
        let mut live: Vec<Arc<ConnectionState>> = upgraded(&self.registry());
        live.retain(|state| !state.is_evicted.load(Ordering::Relaxed));
        live
    }

    /// Ends the client that ranks highest, if all together have more than that: of equals the one that came first.
    fn evict_largest(
        &self,
        limit: usize,
        count: impl Fn(&ConnectionState) -> usize,
        rank: impl Fn(&ConnectionState) -> usize,
    ) {
        let _guard = self
            .eviction_lock
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        let live = self.live_connections();
        if live.iter().map(|state| count(state)).sum::<usize>() > limit
            && let Some(largest) = live.iter().rev().max_by_key(|state| rank(state))
        {
            largest.evict();
        }
    }
}

impl ConnectionState {
    /// Waits while this client has more than is left for all. So those who read slowly, and ask for ever more, leave
    /// room to others; who has read everything never waits here.
    async fn wait_for_fair_share(&self) {
        while self.claimed.load(Ordering::Relaxed) > self.port.capacity.available_permits() {
            tokio::select! {
                () = self.freed.notified() => {}
                () = sleep(SWEEP_INTERVAL) => self.port.sweep(true),
            }
        }
    }

    /// So many bytes more are there for it.
    fn add_pending(&self, counter: impl Fn(&Self) -> &AtomicUsize, bytes: usize) {
        let pending = self.unread.load(Ordering::Relaxed) + self.backlog.load(Ordering::Relaxed);
        if pending == 0 {
            self.stalled_sweeps.store(0, Ordering::Relaxed);
        }
        counter(self).fetch_add(bytes, Ordering::Relaxed);
    }

    /// Whether something waits for it, and it did not go on for several looks.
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
        self.eviction.notify_one();
    }

    /// Answers with how many calls there are now on the whole port.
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
    /// Of a new connection.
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
            progress: AtomicU64::default(),
            stalled_sweeps: AtomicU32::default(),
            calls: AtomicUsize::default(),
            is_evicted: AtomicBool::default(),
            eviction: Notify::new(),
        });
        registry
            .connections
            .insert(state.id, Arc::downgrade(&state));
        Self(state)
    }

    /// Polls calls of this connection.
    #[cfg(test)]
    pub(crate) fn polling<T>(&self, poll: impl FnOnce() -> T) -> T {
        CONNECTION.sync_scope(self.clone(), poll)
    }

    /// The client took so many bytes, or sent them though it was late.
    pub(crate) fn record_progress(&self, bytes: usize) {
        self.0.progress.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    /// So many bytes more wait for the client, whatever becomes of them.
    pub(crate) fn add_backlog(&self, bytes: usize) {
        self.0.add_pending(|state| &state.backlog, bytes);
        let port = &self.0.port;
        let backlog = port.backlog.fetch_add(bytes, Ordering::Relaxed) + bytes;
        if backlog > BACKLOG_SOFT_LIMIT {
            port.sweep(false);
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

    /// They do not wait any more.
    pub(crate) fn remove_backlog(&self, bytes: usize) {
        self.0.backlog.fetch_sub(bytes, Ordering::Relaxed);
        self.0.port.backlog.fetch_sub(bytes, Ordering::Relaxed);
    }

    #[cfg(test)]
    pub(crate) fn backlog(&self) -> usize {
        self.0.backlog.load(Ordering::Relaxed)
    }

    /// Looks whether the client goes on.
    #[cfg(test)]
    pub(crate) fn check_stalled(&self) -> bool {
        self.0.check_stalled()
    }

    /// So many calls are open.
    pub(crate) fn set_open_calls(&self, count: usize) {
        let before = self.0.calls.load(Ordering::Relaxed);
        if count != before && self.0.set_open_calls(count) > PORT_CALLS_MAX && count > before {
            let calls = |state: &ConnectionState| state.calls.load(Ordering::Relaxed);
            self.0.port.evict_largest(PORT_CALLS_MAX, calls, calls);
        }
    }

    /// Whether the end of this connection may be logged. The port logs one a second: thousands of
    /// clients may come back at once.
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

    /// Returns when this connection is to end, for the sake of others.
    pub(crate) async fn evicted(&self) {
        self.0.eviction.notified().await;
    }
}

/// Waits until there is room for an answer of so many bytes. `None`: it needs none.
pub(crate) async fn reserve(bytes: usize) -> Option<Reservation> {
    if bytes < RESERVED_BYTES_MIN {
        return None;
    }
    // What this process asks of itself has no connection.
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
