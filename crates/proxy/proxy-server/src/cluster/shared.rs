//! A cluster's node-wide state, and its circuit breakers.
//!
//! The circuit breakers limit connections, pending requests, in-flight requests, retries and
//! tunnels across all workers. An HTTP/1.1 request that finds an idle connection touches none of
//! them.
//!
//! Limits that the config leaves at their defaults are lowered to the [`ClusterCapacity`].

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use futures_util::task::AtomicWaker;
use parking_lot::Mutex;
use proxy_config::compiled::Limits;
use tls::ClientContext;

use super::absence::Absence;
use super::attempts::AttemptTable;
use super::attempts::datagrams::ReplyExpectation;
use super::connect_backoff::ConnectBackoffs;
use super::dialer::Dialer;
use super::endpoint_set::PublishedEndpointSet;
use super::outlier::ejections::SharedEjections;
use super::session_closer::SessionCloser;
use crate::cluster::UsedServices;
use crate::stats::counters::ClusterCounters;

/// The memory that a node must have for each request in flight at one cluster. A response that the
/// client does not read takes a little more than half of this.
const MEMORY_PER_REQUEST: u64 = 256 * 1024;
/// Envoy's default limit, which even the smallest node allows.
const REQUESTS_MIN: u64 = 1024;

/// The share of a node's resources that one cluster may take, unless its limits are explicit. The
/// default is unlimited.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClusterCapacity {
    /// Its connections, including those that have become tunnels.
    sockets: u32,
    /// The requests that wait for one of those. Each may hold a client connection.
    waiting: u32,
    /// Its connections, pending requests and requests in flight, each.
    requests: u32,
}

impl ClusterCapacity {
    /// The capacity on a node that has descriptors for `clients` clients with an upstream connection
    /// each, and `memory` bytes. An eighth of those clients is left for other clusters.
    pub fn new(clients: usize, memory: Option<u64>) -> Self {
        let narrow = |count: u64| u32::try_from(count).unwrap_or(u32::MAX);
        let clients = clients as u64;
        let requests = memory.map_or(u64::MAX, |bytes| bytes / MEMORY_PER_REQUEST);
        Self {
            sockets: narrow(clients - clients / 4),
            waiting: narrow(clients / 8),
            requests: narrow(requests.max(REQUESTS_MIN)),
        }
    }

    /// `limit`, lowered to fit the node's memory if it is a default.
    fn fit(self, limit: u32, is_default: bool) -> u32 {
        if is_default {
            limit.min(self.requests)
        } else {
            limit
        }
    }
}

impl Default for ClusterCapacity {
    fn default() -> Self {
        Self::new(usize::MAX, None)
    }
}

/// A cluster's state that all workers share. It persists across config changes.
#[derive(Debug)]
pub(crate) struct ClusterShared {
    /// By worker index.
    pub(crate) workers: Box<[ClusterCounters]>,
    pub(crate) endpoint_set: PublishedEndpointSet,
    pub(crate) attempts: AttemptTable,
    pub(super) reply_expectation: ReplyExpectation,
    pub(crate) ejections: SharedEjections,
    pub(crate) connect_backoffs: Arc<ConnectBackoffs>,
    pub(crate) absence: Absence,
    pub(super) session_closer: SessionCloser,
    pub(crate) dialer: Dialer,
    pub(crate) used_services: UsedServices,
    /// The TLS connector. The lock is taken only for new connections.
    connector: Mutex<Option<Arc<ClientContext>>>,
    capacity: ClusterCapacity,
    connections: AtomicU32,
    /// The connections that have become tunnels, and no longer count as `connections`.
    upgraded: AtomicU32,
    pending: AtomicU32,
    starving: AtomicU32,
    /// By worker index. They request a sweep when a request begins to starve.
    pub(super) sweep_wakers: Box<[AtomicWaker]>,
    retries: AtomicU32,
    requests: AtomicU32,
    tunnels: AtomicU32,
}

/// The resource that a [`Permit`] counts against.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Resource {
    Connection,
    Upgraded,
    Pending,
    Starving,
    Retry,
    Request,
    Tunnel,
}

/// One unit of a circuit breaker's limit, released on drop.
#[derive(Debug)]
pub(crate) struct Permit {
    shared: Arc<ClusterShared>,
    held: Resource,
}

impl ClusterShared {
    pub(crate) fn new(workers: usize) -> Self {
        Self {
            workers: (0..workers).map(|_| ClusterCounters::default()).collect(),
            endpoint_set: PublishedEndpointSet::default(),
            attempts: AttemptTable::default(),
            reply_expectation: ReplyExpectation::default(),
            ejections: SharedEjections::default(),
            connect_backoffs: Arc::default(),
            absence: Absence::default(),
            session_closer: SessionCloser::default(),
            dialer: Dialer::default(),
            used_services: UsedServices::default(),
            connector: Mutex::default(),
            capacity: ClusterCapacity::default(),
            connections: AtomicU32::new(0),
            upgraded: AtomicU32::new(0),
            pending: AtomicU32::new(0),
            starving: AtomicU32::new(0),
            sweep_wakers: (0..workers).map(|_| AtomicWaker::new()).collect(),
            retries: AtomicU32::new(0),
            requests: AtomicU32::new(0),
            tunnels: AtomicU32::new(0),
        }
    }

    pub(crate) fn with_dialer(self, dialer: Dialer) -> Self {
        Self { dialer, ..self }
    }

    pub(crate) fn with_capacity(self, capacity: ClusterCapacity) -> Self {
        Self { capacity, ..self }
    }

    pub(crate) fn with_used_services(self, used_services: UsedServices) -> Self {
        Self {
            used_services,
            ..self
        }
    }

    /// The TLS connector, if it has been loaded.
    pub(crate) fn connector(&self) -> Option<Arc<ClientContext>> {
        let connector = self.connector.lock();
        connector.clone()
    }

    /// Sets the TLS connector for new connections.
    pub(crate) fn set_connector(&self, connector: Arc<ClientContext>) {
        let mut current = self.connector.lock();
        *current = Some(connector);
    }

    /// A permit for a connection, or `None` at the limit.
    pub(crate) fn connection_permit(self: &Arc<Self>, limits: &Limits) -> Option<Permit> {
        let max = self
            .capacity
            .fit(limits.connections, limits.defaulted.connections);
        self.acquire(Resource::Connection, max.min(self.sockets_max(limits)))
    }

    /// The connections for which the cluster's share of descriptors suffices.
    fn sockets_max(&self, limits: &Limits) -> u32 {
        if !limits.defaulted.connections {
            return u32::MAX;
        }
        if !limits.defaulted.tunnels {
            return self.capacity.sockets;
        }
        let upgraded = self.upgraded.load(Ordering::Relaxed);
        self.capacity.sockets.saturating_sub(upgraded)
    }

    /// A permit for a request to wait for a connection, or `None` at the limit.
    pub(crate) fn pending_permit(self: &Arc<Self>, limits: &Limits) -> Option<Permit> {
        let mut max = self.capacity.fit(limits.pending, limits.defaulted.pending);
        if limits.defaulted.pending
            && self.connections.load(Ordering::Relaxed) >= self.sockets_max(limits)
        {
            max = max.min(self.capacity.waiting);
        }
        self.acquire(Resource::Pending, max)
    }

    /// A permit for a retry, or `None` if the retry budget is exhausted. It is held from the
    /// decision to retry until the attempt ends, so back-off counts.
    pub(crate) fn retry_permit(self: &Arc<Self>, limits: &Limits) -> Option<Permit> {
        let workers = self.workers.iter();
        let active: u64 = workers.map(|worker| worker.requests_active.read()).sum();
        let share = active.saturating_mul(u64::from(limits.retry_budget)) / 100;
        let share = u32::try_from(share).unwrap_or(u32::MAX);
        self.acquire(Resource::Retry, share.max(limits.retries))
    }

    /// A permit for an in-flight request, or `None` at the limit.
    pub(crate) fn request_permit(self: &Arc<Self>, limits: &Limits) -> Option<Permit> {
        let max = self
            .capacity
            .fit(limits.requests, limits.defaulted.requests);
        self.acquire(Resource::Request, max)
    }

    /// A permit for a tunnel, or `None` if there are already `max`.
    pub(crate) fn tunnel_permit(self: &Arc<Self>, max: u32) -> Option<Permit> {
        self.acquire(Resource::Tunnel, max)
    }

    /// Counts a request that is waiting at the connection limit.
    pub(crate) fn starve(self: &Arc<Self>) -> Option<Permit> {
        let permit = self.acquire(Resource::Starving, u32::MAX);
        self.sweep_wakers.iter().for_each(AtomicWaker::wake);
        permit
    }

    /// The number of requests on this node that are waiting at the connection limit.
    pub(crate) fn starving(&self) -> u32 {
        self.starving.load(Ordering::Relaxed)
    }

    /// The numbers of connections, pending requests and retries, for metrics.
    pub(crate) fn in_use(&self) -> [u32; 3] {
        [Resource::Connection, Resource::Pending, Resource::Retry]
            .map(|held| self.counter(held).load(Ordering::Relaxed))
    }

    fn counter(&self, resource: Resource) -> &AtomicU32 {
        match resource {
            Resource::Connection => &self.connections,
            Resource::Upgraded => &self.upgraded,
            Resource::Pending => &self.pending,
            Resource::Starving => &self.starving,
            Resource::Retry => &self.retries,
            Resource::Request => &self.requests,
            Resource::Tunnel => &self.tunnels,
        }
    }

    fn acquire(self: &Arc<Self>, resource: Resource, max: u32) -> Option<Permit> {
        let below = |now: u32| (now < max).then(|| now + 1);
        self.counter(resource)
            .try_update(Ordering::Relaxed, Ordering::Relaxed, below)
            .ok()?;
        Some(Permit {
            shared: self.clone(),
            held: resource,
        })
    }
}

impl Permit {
    /// Releases the permit of a connection that has become a tunnel. Its descriptor still counts
    /// against the cluster's capacity.
    pub(super) fn release(&mut self) {
        self.shared.upgraded.fetch_add(1, Ordering::Relaxed);
        let held = std::mem::replace(&mut self.held, Resource::Upgraded);
        self.shared.counter(held).fetch_sub(1, Ordering::Relaxed);
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.shared
            .counter(self.held)
            .fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use proxy_config::compiled::DefaultedLimits;

    use super::*;

    fn shared() -> Arc<ClusterShared> {
        Arc::new(ClusterShared::new(2))
    }

    const LIMITS: Limits = Limits {
        connections: 2,
        pending: 1,
        requests: 100,
        retries: 3,
        retry_budget: 20,
        defaulted: DefaultedLimits {
            connections: false,
            pending: false,
            requests: false,
            tunnels: false,
        },
    };

    const DEFAULTS: Limits = Limits {
        connections: 65_536,
        pending: 65_536,
        requests: 65_536,
        defaulted: DefaultedLimits {
            connections: true,
            pending: true,
            requests: true,
            tunnels: true,
        },
        ..LIMITS
    };

    fn take_all(permit: impl FnMut() -> Option<Permit>) -> Vec<Permit> {
        std::iter::from_fn(permit).collect()
    }

    #[test]
    fn default_limits_fit_the_memory_and_explicit_ones_stay() {
        let capacity = ClusterCapacity::new(usize::MAX, Some(1 << 30));
        let shared = Arc::new(ClusterShared::new(1).with_capacity(capacity));
        let explicit = Limits {
            defaulted: DefaultedLimits::default(),
            ..DEFAULTS
        };
        for (limits, max) in [(DEFAULTS, 4096), (explicit, 65_536)] {
            assert_eq!(take_all(|| shared.connection_permit(&limits)).len(), max);
            assert_eq!(take_all(|| shared.pending_permit(&limits)).len(), max);
            assert_eq!(take_all(|| shared.request_permit(&limits)).len(), max);
        }
    }

    #[test]
    fn connections_and_tunnels_share_the_descriptors() {
        let capacity = ClusterCapacity::new(80, None);
        let shared = Arc::new(ClusterShared::new(1).with_capacity(capacity));
        let mut open = take_all(|| shared.connection_permit(&DEFAULTS));
        assert_eq!(open.len(), 60);
        assert_eq!(take_all(|| shared.pending_permit(&DEFAULTS)).len(), 10);
        open.iter_mut().for_each(Permit::release);
        assert!(shared.connection_permit(&DEFAULTS).is_none());
        let mut with_tunnels = DEFAULTS;
        with_tunnels.defaulted.tunnels = false;
        assert!(shared.connection_permit(&with_tunnels).is_some());
        open.pop();
        assert_eq!(take_all(|| shared.connection_permit(&DEFAULTS)).len(), 1);
    }

    #[test]
    fn permits_run_out_at_the_limit_and_return_on_drop() {
        let shared = shared();
        let first = shared.connection_permit(&LIMITS).unwrap();
        let _second = shared.connection_permit(&LIMITS).unwrap();
        assert!(shared.connection_permit(&LIMITS).is_none());
        drop(first);
        assert!(shared.connection_permit(&LIMITS).is_some());
        let _pending = shared.pending_permit(&LIMITS).unwrap();
        assert!(shared.pending_permit(&LIMITS).is_none());
        // A pending request is not necessarily waiting at the connection limit.
        assert_eq!((shared.starving(), shared.in_use()), (0, [1, 1, 0]));
        let _starving = shared.starve();
        assert_eq!(shared.starving(), 1);
    }

    #[test]
    fn the_retry_budget_is_a_share_of_active_requests_with_a_minimum() {
        let shared = shared();
        let held = || {
            let mut held = Vec::new();
            while let Some(permit) = shared.retry_permit(&LIMITS) {
                held.push(permit);
            }
            held.len()
        };
        assert_eq!(held(), 3);
        shared.workers[0].requests_active.add(60);
        shared.workers[1].requests_active.add(40);
        assert_eq!(held(), 20);
    }
}
