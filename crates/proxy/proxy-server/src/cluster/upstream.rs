//! One worker's view of a cluster: its load balancers and its endpoints with their connection
//! pools.
//!
//! All of it belongs to one thread. The node-wide limits are in [`ClusterShared`].

pub(crate) mod abandon;
pub(crate) mod connect;
pub(crate) mod connect_error;
pub(crate) mod http2;
pub(crate) mod monitor;
mod named;
pub(crate) mod pick;
pub(crate) mod service;
pub(crate) mod udp;
pub(crate) mod unresponsive;

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::{HashMap, HashSet};
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::task::Waker;

use proxy_balance::{Balancer, EndpointGroups, Ewma};
use proxy_config::compiled::{Cluster, UpstreamHttp};
use tokio::sync::Notify;
use tokio::time::Instant;

use self::monitor::ConnectionMonitor;
use crate::cluster::endpoint_set::EndpointSet;
use crate::cluster::outlier::counters::OutlierCounters;
use crate::cluster::pool::{Connection, Endpoint};
use crate::cluster::shared::{ClusterShared, Permit};
use crate::net::timer::earlier;
use crate::stats::counters::ClusterCounters;

/// The cluster's limit of in-flight requests or tunnels has been reached.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Overflow;

/// A cluster on one worker.
///
/// A change of its config or endpoints creates a new `Upstream`, which takes over the endpoints
/// that remain. In-flight requests finish on the one they started with.
#[derive(Debug)]
pub(crate) struct Upstream {
    /// The cluster as configured.
    pub(crate) configured: Arc<Cluster>,
    /// The cluster with its discovered endpoints.
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) shared: Arc<ClusterShared>,
    /// In the same order as `cluster.endpoints`.
    pub(crate) endpoints: Box<[Rc<Endpoint>]>,
    /// The endpoint that each value of a sticky cookie names. Filled by its first use.
    pub(crate) sticky_tokens: OnceCell<HashMap<u64, usize>>,
    /// The instance that asks for calls, and when this worker may send it the next one.
    on_trial: Option<(usize, Cell<Instant>)>,
    worker: usize,
    /// By group index.
    balancers: RefCell<Box<[Balancer]>>,
    pub(super) groups: RefCell<EndpointGroups>,
    /// By endpoint index. Empty without outlier detection.
    outlier_counters: Arc<[Arc<OutlierCounters>]>,
    /// The version of the endpoint set in use.
    version: Cell<u64>,
    /// See [`EndpointSet::is_sample`].
    pub(crate) is_sample: Cell<bool>,
    /// When the most recently eligible endpoint became eligible, for slow start.
    youngest_since: Cell<Option<Instant>>,
    /// When in-flight requests are terminated, once the cluster has been removed from the config.
    /// Shared with this upstream's successors.
    pub(crate) drain_deadline: Rc<Cell<Option<Instant>>>,
    /// Shared by all upstreams of the worker.
    pub(crate) monitor: Rc<ConnectionMonitor>,
    /// The number of this worker's requests that are waiting at the connection limit.
    waiting: Cell<u32>,
    freed: Notify,
}

impl Upstream {
    /// Builds a worker's upstream from the latest endpoint set, or returns `None` if there is none
    /// yet. Endpoints that remain from `previous` keep their connections and statistics.
    pub(crate) fn new(
        shared: Arc<ClusterShared>,
        worker: usize,
        previous: Option<&Self>,
    ) -> Option<Self> {
        // Read the version first, so that a set published in between is picked up by the next
        // refresh.
        let version = shared.endpoint_set.version();
        let endpoint_set = shared.endpoint_set.newest()?;
        Some(Self::from_endpoint_set(
            &endpoint_set,
            version,
            shared,
            worker,
            previous,
        ))
    }

    /// A successor with another endpoint set.
    fn with_endpoint_set(&self, endpoint_set: &EndpointSet, version: u64) -> Self {
        Self::from_endpoint_set(
            endpoint_set,
            version,
            self.shared.clone(),
            self.worker,
            Some(self),
        )
    }

    pub(crate) fn from_endpoint_set(
        endpoint_set: &EndpointSet,
        version: u64,
        shared: Arc<ClusterShared>,
        worker: usize,
        previous: Option<&Self>,
    ) -> Self {
        let cluster = endpoint_set.cluster.clone();
        let now = Instant::now();
        let drain_deadline =
            previous.map_or_else(Rc::default, |previous| previous.drain_deadline.clone());
        let monitor = previous.map_or_else(Rc::default, |previous| previous.monitor.clone());
        let previous = previous.filter(|previous| keeps_connections(&previous.cluster, &cluster));
        let existing = previous.iter().flat_map(|previous| &previous.endpoints);
        let existing: HashMap<SocketAddr, &Rc<Endpoint>> = existing
            .map(|endpoint| (endpoint.address, endpoint))
            .collect();
        let measured: Vec<Ewma> = existing
            .values()
            .map(|endpoint| endpoint.ewma.get())
            .collect();
        let unmeasured = Ewma::new(&measured, now.into_std());
        let endpoints = cluster.endpoints.iter().map(|endpoint| {
            let kept = existing.get(&endpoint.address);
            // Its connections were verified for that host name or instance. The path of a local
            // instance's socket changes when its command listens again.
            let kept = kept.filter(|kept| {
                kept.hostname == endpoint.hostname
                    && kept.instance == endpoint.instance
                    && kept.socket == endpoint.socket
            });
            let kept = kept.map(|kept| Rc::clone(kept));
            let new = || Endpoint::new(endpoint, unmeasured, shared.connect_backoffs.clone());
            kept.unwrap_or_else(|| Rc::new(new()))
        });
        let endpoints = endpoints.collect();
        // Vary the seed by worker, or all workers would start at the same endpoint. Vary it by
        // version, or frequent endpoint changes would always restart at the same one.
        let seed = (worker as u64) ^ version.rotate_left(32);
        let balancer = |_| Balancer::new(&cluster, seed);
        let balancers = endpoint_set.groups.iter().map(balancer).collect();
        let upstream = Self {
            on_trial: named::on_trial(&cluster).map(|index| (index, Cell::new(now))),
            configured: endpoint_set.configured.clone(),
            cluster,
            shared,
            endpoints,
            sticky_tokens: OnceCell::new(),
            worker,
            balancers: RefCell::new(balancers),
            groups: RefCell::new(endpoint_set.groups.clone()),
            outlier_counters: endpoint_set.outlier_counters.clone(),
            version: Cell::new(version),
            is_sample: Cell::new(endpoint_set.is_sample),
            youngest_since: Cell::new(None),
            drain_deadline,
            monitor,
            waiting: Cell::new(0),
            freed: Notify::new(),
        };
        upstream.update_ages(endpoint_set);
        upstream
    }

    /// Retires the endpoints of `before` that this upstream no longer has.
    pub(crate) fn take_over_from(&self, before: &Self) {
        let kept: HashSet<_> = self.endpoints.iter().map(Rc::as_ptr).collect();
        let removed = |endpoint: &&Rc<Endpoint>| !kept.contains(&Rc::as_ptr(endpoint));
        let removed = before.endpoints.iter().filter(removed);
        removed.for_each(|endpoint| endpoint.retire());
    }

    /// Retires all endpoints, because the cluster has been removed.
    pub(crate) fn retire(&self) {
        self.endpoints.iter().for_each(|endpoint| endpoint.retire());
    }

    /// Whether `endpoint` has been removed from the cluster since this upstream was built.
    pub(crate) fn is_removed(&self, endpoint: usize) -> bool {
        let endpoint = &self.endpoints[endpoint];
        self.shared.endpoint_set.newest().is_some_and(|set| {
            let mut current = set.cluster.endpoints.iter();
            !current.any(|it| it.address == endpoint.address && it.instance == endpoint.instance)
        })
    }

    /// A permit for one in-flight request, if the cluster limits those. An overflow is counted.
    pub(crate) fn request_permit(&self, http: UpstreamHttp) -> Result<Option<Permit>, Overflow> {
        // Over HTTP/1.1 each request takes a connection, so the connection limit applies instead.
        if http == UpstreamHttp::H1 {
            return Ok(None);
        }
        let permit = self.shared.request_permit(&self.cluster.limits);
        if permit.is_none() {
            self.counters().request_overflows.increment();
        }
        permit.map(Some).ok_or(Overflow)
    }

    /// A permit for one more tunnel; an overflow is counted.
    pub(crate) fn tunnel_permit(&self) -> Result<Permit, Overflow> {
        let permit = self.shared.tunnel_permit(self.cluster.tunnels.max);
        if permit.is_none() {
            self.counters().request_overflows.increment();
        }
        permit.ok_or(Overflow)
    }

    /// Releases the permit of a connection that has become a tunnel, unless tunnels count as
    /// connections.
    pub(crate) fn tunnel_established(&self, permit: &mut Permit) {
        if !self.cluster.tunnels.count_as_connections {
            permit.release();
            self.wake_one();
        }
    }

    /// Returns when `probe.close_sessions` ends a session with `endpoint`, and counts that.
    pub(crate) async fn session_closed(&self, endpoint: &Endpoint) {
        if !self.cluster.closes_sessions() {
            return std::future::pending().await;
        }
        // Boxed, so that it does not enlarge the future of every other session.
        Box::pin(self.shared.session_closer.closed(endpoint.address)).await;
        self.counters().closed_unhealthy.increment();
    }

    /// Records whether a connect has reached `endpoint`.
    pub(crate) fn record_connect(&self, endpoint: usize, reached: bool) {
        self.endpoints[endpoint].backoff.record(reached);
        if !reached {
            (self.shared.dialer).report_failed_name(&self.cluster.endpoints[endpoint]);
        }
    }

    /// This worker's counters.
    pub(crate) fn counters(&self) -> &ClusterCounters {
        &self.shared.workers[self.worker]
    }

    /// Returns a reusable connection to the pool. Closes it instead if it has reached its lifetime,
    /// or if another worker is waiting for a connection: the limit is per node, but pools are per
    /// worker.
    pub(crate) fn release(
        &self,
        endpoint: &Endpoint,
        mut connection: Box<Connection>,
        now: Instant,
    ) {
        let is_expired = !connection.lifetime.finish_request(now);
        if is_expired || self.shared.starving() > self.waiting.get() {
            connection.close();
        } else {
            endpoint.put(connection, now);
        }
        self.wake_one();
    }

    /// Wakes one waiting request, because a connection or a permit has been freed.
    pub(crate) fn wake_one(&self) {
        if self.waiting.get() > 0 {
            self.freed.notify_one();
        }
    }

    /// Closes idle connections that have expired or were closed by the endpoint. Closes all idle
    /// ones if another worker is waiting at the connection limit.
    ///
    /// Returns when the next sweep is due, unless `waker` asks for one before or
    /// [`Self::dialer_version`] changes.
    pub(crate) fn sweep(&self, now: Instant, waker: &Waker) -> Option<Instant> {
        // First, so that a request that begins to starve now is not missed.
        self.shared.sweep_wakers[self.worker].register(waker);
        let starving = self.shared.starving();
        let starved_elsewhere = starving > self.waiting.get();
        let mut next = (starving > 0).then_some(now);
        for endpoint in &self.endpoints {
            endpoint.review_access(&self.shared.dialer);
            if starved_elsewhere {
                endpoint.clear();
            } else {
                next = earlier(next, endpoint.sweep(now, self.cluster.idle_timeout, waker));
            }
        }
        next
    }

    /// Changes when endpoints may have to be dialled differently. It is the same for all clusters.
    pub(crate) fn dialer_version(&self) -> u64 {
        self.shared.dialer.version()
    }
}

/// Existing connections cannot change their TLS, PROXY protocol or HTTP settings. They would also hide
/// stricter limits until long after the roll-out that brought them.
fn keeps_connections(old: &Cluster, new: &Cluster) -> bool {
    old.tls == new.tls
        && old.service == new.service
        && old.proxy_protocol == new.proxy_protocol
        && old.http == new.http
        && old.connections == new.connections
        && old.limits.connections <= new.limits.connections
        && old.connect_timeout <= new.connect_timeout
}
