//! The state that a worker's tasks share.
//!
//! Each worker is one thread, so nothing here needs a lock. The thread's main loop is in
//! `runtime::worker`.

use std::cell::{Cell, RefCell, RefMut};
use std::ops::Deref;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll};

use aws_lc_rs::hmac;
use proxy_filters::KeyCounts;
use proxy_filters::shares::ShareExchange;
use proxy_trace::{SpanBuffer, SpanQueue};
use rand::SeedableRng as _;
use rand::rngs::SmallRng;
use tls::service::ServiceCertificates;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::certificates::managed::ManagedCertificates;
use crate::cluster::Upstream;
use crate::context::in_flight::InFlightRequests;
use crate::context::listener::WorkerListener;
use crate::context::pacing::RequestPacer;
use crate::context::parking::ParkingTicket;
use crate::context::routing::Routing;
use crate::files::node::NodeFiles;
use crate::files::worker::WorkerFiles;
use crate::filters::WorkerFilters;
use crate::net::clock::WallClock;
use crate::sample::Sampler;
use crate::stats::NodeStats;
use crate::stats::access_log::AccessLogs;
use crate::stats::buffer_memory::BufferMemory;
use crate::stats::calls::CallStats;
use crate::stats::failures::WorkerFailures;
use crate::stats::flows::WorkerFlows;
use crate::stats::instances::HostedInstances;
use crate::stats::routes::WorkerRouteStats;

/// Above this many unparked connections on a worker, idle ones are parked immediately to free their
/// buffers.
const UNPARKED_MAX: usize = 128;

/// The state that all workers share.
#[derive(Debug, Clone)]
pub(crate) struct NodeHandles {
    pub(crate) stats: NodeStats,
    pub(crate) spans: SpanQueue,
    pub(crate) managed_certificates: ManagedCertificates,
    pub(crate) service_certificates: ServiceCertificates,
    pub(crate) files: Arc<NodeFiles>,
    pub(crate) client_connections: Arc<KeyCounts>,
    pub(crate) shares: Arc<ShareExchange>,
}

/// The state that a worker's tasks share.
#[derive(Debug)]
pub(crate) struct Worker {
    pub(crate) index: usize,
    pub(crate) log: AccessLogs,
    pub(crate) route_stats: WorkerRouteStats,
    pub(crate) flows: WorkerFlows,
    pub(crate) failures: WorkerFailures,
    pub(crate) sampler: Sampler,
    pub(crate) calls: CallStats,
    pub(crate) buffers: Arc<BufferMemory>,
    pub(crate) hosted_instances: HostedInstances,
    pub(crate) spans: SpanBuffer,
    pub(crate) filters: WorkerFilters,
    pub(crate) files: WorkerFiles,
    /// The open connections of each client on all workers, for the listeners that limit them.
    pub(crate) client_connections: Arc<KeyCounts>,
    pub(crate) managed_certificates: ManagedCertificates,
    pub(crate) service_certificates: ServiceCertificates,
    /// Makes the cookies of sticky sessions opaque. It is the same on all nodes.
    pub(crate) sticky_key: hmac::Key,
    routing: RefCell<Rc<Routing>>,
    rng: RefCell<SmallRng>,
    clock: RefCell<WallClock>,
    connections: Cell<usize>,
    /// How many of the connections are parked.
    parked: Cell<usize>,
    /// The open listeners, which hold the parked connections.
    listeners: RefCell<Vec<Rc<WorkerListener>>>,
    /// Wakes long-lived connections on the tick after a config change.
    pub(crate) config_changed: Notify,
    pub(crate) in_flight: InFlightRequests,
    pub(crate) pacer: RequestPacer,
    pub(crate) handshake_pacer: RequestPacer,
    /// The number of mirrored requests in flight.
    pub(crate) mirrors: Cell<usize>,
    /// The number of clients that are being sent an overload reply.
    pub(crate) overload_replies: Cell<usize>,
    /// Set late in a shutdown, when the service port serves only this machine.
    pub(crate) refuses_other_nodes: Cell<bool>,
    /// Lets one local caller that has already closed proceed in each turn. Short turns identify the
    /// next ones in time.
    pub(crate) closed_callers: tokio::sync::Mutex<()>,
    connections_max: usize,
}

/// Counts a downstream connection against its worker's limit. Dereferences to the worker.
#[derive(Debug)]
pub(crate) struct ConnectionPermit(Rc<Worker>);

impl Deref for ConnectionPermit {
    type Target = Rc<Worker>;

    fn deref(&self) -> &Rc<Worker> {
        &self.0
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        self.0.connections.set(self.0.connections.get() - 1);
    }
}

/// An idle connection that is parked, and may be evicted to make capacity for a new one.
#[derive(Debug)]
pub(crate) struct Parked<'a> {
    worker: &'a Worker,
    ticket: ParkingTicket<'a>,
}

impl Parked<'_> {
    /// Ready when the connection must close: its idle timeout has expired, its capacity is needed,
    /// or its listener is draining.
    pub(crate) fn poll_evicted(&self, cx: &Context<'_>) -> Poll<()> {
        self.ticket.poll_evicted(cx)
    }
}

impl Drop for Parked<'_> {
    fn drop(&mut self) {
        self.worker.parked.set(self.worker.parked.get() - 1);
    }
}

impl Worker {
    /// A worker without listeners that serves at most `connections_max` downstream connections.
    pub(crate) fn new(index: usize, connections_max: usize, node: NodeHandles) -> Self {
        let NodeHandles {
            stats,
            spans,
            managed_certificates,
            service_certificates,
            files,
            client_connections,
            shares,
        } = node;
        Self {
            index,
            log: AccessLogs::new(stats.logs),
            route_stats: WorkerRouteStats::new(stats.routes, index),
            flows: WorkerFlows::new(stats.flows, index),
            failures: WorkerFailures::new(stats.failures),
            sampler: Sampler::new(),
            calls: stats.calls,
            buffers: stats.buffers,
            hosted_instances: stats.instances,
            spans: SpanBuffer::new(spans),
            filters: WorkerFilters::default(),
            files: WorkerFiles::new(files),
            client_connections,
            managed_certificates,
            service_certificates,
            sticky_key: hmac::Key::new(hmac::HMAC_SHA256, shares.secret()),
            routing: RefCell::default(),
            rng: RefCell::new(SmallRng::from_rng(&mut rand::rng())),
            clock: RefCell::default(),
            config_changed: Notify::new(),
            in_flight: InFlightRequests::default(),
            pacer: RequestPacer::default(),
            handshake_pacer: RequestPacer::default(),
            connections: Cell::new(0),
            parked: Cell::new(0),
            listeners: RefCell::default(),
            mirrors: Cell::new(0),
            overload_replies: Cell::new(0),
            refuses_other_nodes: Cell::new(false),
            closed_callers: tokio::sync::Mutex::default(),
            connections_max,
        }
    }

    /// The active routing state.
    pub(crate) fn routing(&self) -> Rc<Routing> {
        self.routing.borrow().clone()
    }

    /// Activates the routing state of a new config.
    pub(crate) fn set_routing(&self, routing: Routing) {
        self.log.apply(&routing.config.defaults.access_logs);
        self.route_stats.reset();
        self.flows.reset();
        self.sampler.apply(routing.config.defaults.traffic_sample);
        *self.routing.borrow_mut() = Rc::new(routing);
    }

    /// The routing state for a listener's requests. A draining listener may use an older one.
    pub(crate) fn routing_of(&self, listener: &WorkerListener) -> Rc<Routing> {
        listener.pinned_routing().unwrap_or_else(|| self.routing())
    }

    /// The worker's random number generator. Do not hold it across an `await`.
    pub(crate) fn rng(&self) -> RefMut<'_, SmallRng> {
        self.rng.borrow_mut()
    }

    /// The worker's wall clock. Do not hold it across an `await`.
    pub(crate) fn clock(&self) -> RefMut<'_, WallClock> {
        self.clock.borrow_mut()
    }

    /// Whether another downstream connection can be served. At the limit, evicts the longest-parked
    /// connection if there is one.
    pub(crate) fn make_capacity(&self) -> bool {
        let connections = self.connections.get();
        if connections < self.connections_max {
            return true;
        }
        // An evicted connection counts until its task has closed it.
        let can_evict = connections - self.parked.get() < self.connections_max;
        if can_evict {
            let listeners = self.listeners.borrow();
            let oldest = listeners
                .iter()
                .filter_map(|listener| Some((listener.parked.oldest()?, listener)));
            if let Some((_, listener)) = oldest.min_by_key(|(since, _)| *since) {
                listener.parked.evict_oldest();
            }
        }
        can_evict
    }

    /// How many more connections can be served, if parked ones are evicted.
    pub(crate) fn spare_capacity(&self) -> usize {
        let unparked = self.connections.get() - self.parked.get();
        self.connections_max.saturating_sub(unparked)
    }

    /// Evicts the parked connections whose idle timeout has expired.
    pub(crate) fn expire_parked(&self, now: Instant) {
        let routing = self.routing();
        for listener in &*self.listeners.borrow() {
            listener.expire_parked(now, &routing.config.defaults);
        }
    }

    /// Whether so many connections hold request buffers that idle ones should be parked
    /// immediately.
    pub(crate) fn is_crowded(&self) -> bool {
        self.connections.get() - self.parked.get() > UNPARKED_MAX
    }

    /// Parks a connection of this listener that has been idle since `since`.
    pub(crate) fn park<'a>(&'a self, listener: &'a WorkerListener, since: Instant) -> Parked<'a> {
        self.parked.set(self.parked.get() + 1);
        Parked {
            worker: self,
            ticket: listener.parked.park(since),
        }
    }

    /// Registers a listener that has opened.
    pub(crate) fn add_listener(&self, listener: Rc<WorkerListener>) {
        self.listeners.borrow_mut().push(listener);
    }

    /// Unregisters a listener that has closed.
    pub(crate) fn remove_listener(&self, listener: &Rc<WorkerListener>) {
        let mut listeners = self.listeners.borrow_mut();
        listeners.retain(|other| !Rc::ptr_eq(other, listener));
    }

    /// Counts a downstream connection until the permit is dropped.
    pub(crate) fn connection_permit(self: &Rc<Self>) -> ConnectionPermit {
        self.connections.set(self.connections.get() + 1);
        ConnectionPermit(self.clone())
    }

    /// Waits briefly for the instances that a sample lacks, and returns the latest upstream.
    /// Callers box this, to keep the future of other requests small.
    pub(crate) async fn complete_sample(&self, upstream: Rc<Upstream>) -> Rc<Upstream> {
        let latest = || self.routing().upstream(&upstream.configured);
        if let Some(service) = &upstream.cluster.service {
            let is_sample = || latest().is_some_and(|it| it.is_sample.get());
            let used = &upstream.shared.used_services;
            used.wait(&service.name, is_sample).await;
        }
        latest().unwrap_or(upstream)
    }
}
