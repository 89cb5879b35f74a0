//! A cluster's node-wide state, and its circuit breakers.
//!
//! The circuit breakers limit connections, pending requests, in-flight requests, retries and
//! tunnels across all workers. An HTTP/1.1 request that finds an idle connection touches none of
//! them.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use parking_lot::Mutex;
use proxy_config::compiled::Limits;
use tls::ClientContext;

use super::absence::Absence;
use super::attempts::AttemptTable;
use super::connect_backoff::ConnectBackoffs;
use super::dialer::Dialer;
use super::endpoint_set::PublishedEndpointSet;
use super::outlier::ejections::SharedEjections;
use super::session_closer::SessionCloser;
use crate::cluster::UsedServices;
use crate::stats::counters::ClusterCounters;

/// A cluster's state that all workers share. It persists across config changes.
#[derive(Debug)]
pub(crate) struct ClusterShared {
    /// By worker index.
    pub(crate) workers: Box<[ClusterCounters]>,
    pub(crate) endpoint_set: PublishedEndpointSet,
    pub(crate) attempts: AttemptTable,
    pub(crate) ejections: SharedEjections,
    pub(crate) connect_backoffs: Arc<ConnectBackoffs>,
    pub(crate) absence: Absence,
    pub(super) session_closer: SessionCloser,
    pub(super) dialer: Dialer,
    pub(crate) used_services: UsedServices,
    /// The TLS connector. The lock is taken only for new connections.
    connector: Mutex<Option<Arc<ClientContext>>>,
    connections: AtomicU32,
    pending: AtomicU32,
    starving: AtomicU32,
    retries: AtomicU32,
    requests: AtomicU32,
    tunnels: AtomicU32,
}

/// The resource that a [`Permit`] counts against.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Resource {
    Connection,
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
    /// `None` once it is released.
    held: Option<Resource>,
}

impl ClusterShared {
    pub(crate) fn new(workers: usize) -> Self {
        Self {
            workers: (0..workers).map(|_| ClusterCounters::default()).collect(),
            endpoint_set: PublishedEndpointSet::default(),
            attempts: AttemptTable::default(),
            ejections: SharedEjections::default(),
            connect_backoffs: Arc::default(),
            absence: Absence::default(),
            session_closer: SessionCloser::default(),
            dialer: Dialer::default(),
            used_services: UsedServices::default(),
            connector: Mutex::default(),
            connections: AtomicU32::new(0),
            pending: AtomicU32::new(0),
            starving: AtomicU32::new(0),
            retries: AtomicU32::new(0),
            requests: AtomicU32::new(0),
            tunnels: AtomicU32::new(0),
        }
    }

    pub(crate) fn with_dialer(self, dialer: Dialer) -> Self {
        Self { dialer, ..self }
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
        self.acquire(Resource::Connection, limits.connections)
    }

    /// A permit for a request to wait for a connection, or `None` at the limit.
    pub(crate) fn pending_permit(self: &Arc<Self>, limits: &Limits) -> Option<Permit> {
        self.acquire(Resource::Pending, limits.pending)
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
        self.acquire(Resource::Request, limits.requests)
    }

    /// A permit for a tunnel, or `None` if there are already `max`.
    pub(crate) fn tunnel_permit(self: &Arc<Self>, max: u32) -> Option<Permit> {
        self.acquire(Resource::Tunnel, max)
    }

    /// Counts a request that is waiting at the connection limit.
    pub(crate) fn starve(self: &Arc<Self>) -> Option<Permit> {
        self.acquire(Resource::Starving, u32::MAX)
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
            .fetch_update(Ordering::Relaxed, Ordering::Relaxed, below)
            .ok()?;
        Some(Permit {
            shared: self.clone(),
            held: Some(resource),
        })
    }
}

impl Permit {
    /// Releases the permit early.
    pub(super) fn release(&mut self) {
        if let Some(held) = self.held.take() {
            self.shared.counter(held).fetch_sub(1, Ordering::Relaxed);
        }
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.release();
    }
}

#[cfg(test)]
mod tests {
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
    };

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
