//! One cluster as one worker sees it: its endpoints, their connections, and the choice among them.
//!
//! Owns balancer state and pools, all of one thread. Never parses HTTP and never decides about
//! retries. Limits that hold for the whole node are in `limits`.

pub(crate) mod connect;
pub(crate) mod http2;
pub(crate) mod pick;
pub(crate) mod udp;

use std::cell::{Cell, RefCell};
use std::collections::{HashMap, HashSet};
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;

use proxy_balance::{Balancer, EndpointGroups, Ewma};
use proxy_config::compiled::{Cluster, UpstreamHttp};
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::cluster::endpoint_set::EndpointSet;
use crate::cluster::outlier::counters::OutlierCounters;
use crate::cluster::pool::{Connection, Endpoint};
use crate::cluster::shared::{ClusterShared, Permit};
use crate::stats::counters::ClusterCounters;

/// A cluster has as many requests under way as it may have.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Overflow;

/// A cluster in one worker. A change of its config or endpoints makes a new one that takes over the
/// endpoints which stay; requests under way finish with the one that they started with.
#[derive(Debug)]
pub(crate) struct Upstream {
    /// As the config has it.
    pub(crate) configured: Arc<Cluster>,
    /// With the endpoints that were found.
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) shared: Arc<ClusterShared>,
    /// In the order of the cluster's.
    pub(crate) endpoints: Box<[Rc<Endpoint>]>,
    worker: usize,
    /// By the number of the group.
    balancers: RefCell<Box<[Balancer]>>,
    pub(super) groups: RefCell<EndpointGroups>,
    /// By endpoint, where outliers are looked for.
    outlier_counters: Arc<[Arc<OutlierCounters>]>,
    /// The version of the members that it serves by.
    version: Cell<u64>,
    /// Since when the youngest of the eligible endpoints is eligible.
    youngest_since: Cell<Option<Instant>>,
    /// When what is under way to it is cut, once the config has it no more. The same for all that take each other's
    /// place.
    pub(crate) drain_deadline: Rc<Cell<Option<Instant>>>,
    /// Requests of this worker that wait for a connection.
    waiting: Cell<u32>,
    freed: Notify,
}

impl Upstream {
    /// The cluster for the worker of this number, by its newest members; `None` while there are
    /// none. Endpoints of `previous` that stay keep their connections and what is known of them.
    pub(crate) fn new(
        shared: Arc<ClusterShared>,
        worker: usize,
        previous: Option<&Self>,
    ) -> Option<Self> {
        // In this order: if they change in between, they are taken again.
        let version = shared.endpoint_set.version();
        let endpoint_set = shared.endpoint_set.newest()?;
        Some(Self::from_endpoint_set(
            &endpoint_set,
            version,
            (shared, worker),
            previous,
        ))
    }

    /// The same cluster with other members.
    fn with_endpoint_set(&self, endpoint_set: &EndpointSet, version: u64) -> Self {
        Self::from_endpoint_set(
            endpoint_set,
            version,
            (self.shared.clone(), self.worker),
            Some(self),
        )
    }

    fn from_endpoint_set(
        endpoint_set: &EndpointSet,
        version: u64,
        (shared, worker): (Arc<ClusterShared>, usize),
        previous: Option<&Self>,
    ) -> Self {
        let cluster = endpoint_set.cluster.clone();
        let now = Instant::now();
        let drain_deadline =
            previous.map_or_else(Rc::default, |previous| previous.drain_deadline.clone());
        // What is spoken to an endpoint does not change within a connection.
        let previous = previous.filter(|previous| {
            let known = &previous.cluster;
            known.tls == cluster.tls
                && known.proxy_protocol == cluster.proxy_protocol
                && known.http == cluster.http
        });
        let known = previous.iter().flat_map(|previous| &previous.endpoints);
        let known: HashMap<SocketAddr, &Rc<Endpoint>> =
            known.map(|known| (known.address, known)).collect();
        let measured: Vec<Ewma> = known.values().map(|known| known.ewma.get()).collect();
        let unmeasured = Ewma::new(&measured, now.into_std());
        let endpoints = cluster.endpoints.iter().map(|endpoint| {
            let kept = known.get(&endpoint.address);
            // Its connections were made to who has that name.
            let kept = kept.filter(|kept| kept.hostname == endpoint.hostname);
            let kept = kept.map(|kept| Rc::clone(kept));
            let new = || Endpoint::new(endpoint, unmeasured, shared.connect_backoffs.clone());
            kept.unwrap_or_else(|| Rc::new(new()))
        });
        let endpoints = endpoints.collect();
        // Workers must not march in step, or all of them would start at the same endpoint; nor may
        // all turns begin with the same one where endpoints change often.
        let seed = (worker as u64) ^ version.rotate_left(32);
        let balancer = |_| Balancer::new(&cluster, seed);
        let balancers = endpoint_set.groups.iter().map(balancer).collect();
        let upstream = Self {
            configured: endpoint_set.configured.clone(),
            cluster,
            shared,
            endpoints,
            worker,
            balancers: RefCell::new(balancers),
            groups: RefCell::new(endpoint_set.groups.clone()),
            outlier_counters: endpoint_set.outlier_counters.clone(),
            version: Cell::new(version),
            youngest_since: Cell::new(None),
            drain_deadline,
            waiting: Cell::new(0),
            freed: Notify::new(),
        };
        upstream.update_ages(endpoint_set);
        upstream
    }

    /// This one takes the place of `before`, whose other endpoints are no more.
    pub(crate) fn take_over_from(&self, before: &Self) {
        let kept: HashSet<_> = self.endpoints.iter().map(Rc::as_ptr).collect();
        let gone = |endpoint: &&Rc<Endpoint>| !kept.contains(&Rc::as_ptr(endpoint));
        let gone = before.endpoints.iter().filter(gone);
        gone.for_each(|endpoint| endpoint.retire());
    }

    /// The cluster is no more.
    pub(crate) fn retire(&self) {
        self.endpoints.iter().for_each(|endpoint| endpoint.retire());
    }

    /// A place among the requests under way, where they have a limit; none is left: that is counted.
    pub(crate) fn request_permit(&self) -> Result<Option<Permit>, Overflow> {
        // Over HTTP/1.1 each takes a connection, and those have a limit of their own.
        if self.cluster.http == UpstreamHttp::H1 {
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

    /// The connection with this permit has become a tunnel, and may no longer count as a connection.
    pub(crate) fn tunnel_established(&self, permit: &mut Permit) {
        if !self.cluster.tunnels.count_as_connections {
            permit.release();
            self.wake_one();
        }
    }

    /// This worker's counters.
    pub(crate) fn counters(&self) -> &ClusterCounters {
        &self.shared.workers[self.worker]
    }

    /// Takes a connection back that can serve another request. Closes it instead when another
    /// worker is waiting for one (the limit is the node's, the pool is ours), or when it has served
    /// its time.
    pub(crate) fn release(&self, endpoint: &Endpoint, mut connection: Connection, now: Instant) {
        let is_expired = !connection.lifetime.finish_request(now);
        if is_expired || self.shared.starving() > self.waiting.get() {
            connection.close();
        } else {
            endpoint.put(connection, now);
        }
        self.wake_one();
    }

    /// A connection or its permit is free again.
    pub(crate) fn wake_one(&self) {
        if self.waiting.get() > 0 {
            self.freed.notify_one();
        }
    }

    /// Closes what has been idle for too long or was closed by the other side, and all of it when
    /// another worker starves.
    pub(crate) fn sweep(&self, now: Instant) {
        let starved_elsewhere = self.shared.starving() > self.waiting.get();
        for endpoint in &self.endpoints {
            if starved_elsewhere {
                endpoint.clear();
            } else {
                endpoint.sweep(now, self.cluster.idle_timeout);
            }
        }
    }
}
