//! A worker's routing state: the active config and its [`Upstream`] for each cluster.
//!
//! An upstream is created by the first request that needs it, so clusters without traffic cost a
//! worker nothing. Applying a config costs time only for the clusters that changed.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, HashMap};
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;

use proxy_config::compiled::{Cluster, CompiledConfig};
use tokio::time::Instant;

use crate::by_address::ByAddress;
use crate::cluster::{
    ConnectionMonitor, EndpointSet, PoolSweeps, SharedClusters, Upstream, note_probe_timeouts,
};
use crate::context::active_listener::ActiveListener;
use crate::context::own_listeners::{OwnEndpoints, OwnListeners};
use crate::net::bind::{BindAddress, Transport};

/// The applied config, as sent to all workers.
#[derive(Debug, Default)]
pub(crate) struct Snapshot {
    pub(crate) config: Arc<CompiledConfig>,
    pub(crate) clusters: SharedClusters,
    /// The last endpoints under the previous config, for the clusters that have changed.
    pub(crate) replaced: EndpointSets,
    /// By bound address.
    pub(crate) listeners: BTreeMap<BindAddress, ActiveListener>,
}

/// By cluster key.
type EndpointSets = BTreeMap<Arc<str>, Arc<EndpointSet>>;

/// One worker's view of a config.
#[derive(Debug, Default)]
pub(crate) struct Routing {
    pub(crate) config: Arc<CompiledConfig>,
    clusters: SharedClusters,
    /// For a draining listener, the endpoints when its drain started.
    pinned: EndpointSets,
    worker: usize,
    /// Shared by the worker's successive configs.
    upstreams: Rc<RefCell<Upstreams>>,
    drain_deadlines: Rc<DrainDeadlines>,
    monitor: Rc<ConnectionMonitor>,
    /// The number of clusters that send a PROXY header.
    proxy_protocol_clusters: usize,
    own_listeners: OwnListeners,
}

/// The upstreams of the latest config that this worker has used.
#[derive(Debug, Default)]
struct Upstreams {
    config: Arc<CompiledConfig>,
    by_key: HashMap<Arc<str>, Rc<Upstream>>,
    /// Keyed by the address of the compiled cluster, which the upstream keeps alive.
    by_pointer: ByAddress<Rc<Upstream>>,
    sweeps: PoolSweeps,
    /// As of the last sweep.
    dialer_version: Option<u64>,
    probe_timeouts_seen: u64,
}

/// The drain deadline of each cluster, by key. It is unset while the cluster is in the config.
///
/// All of a worker's configs share this, so re-adding a cluster cancels its drain whichever config
/// a request started under.
#[derive(Debug, Default)]
struct DrainDeadlines(RefCell<HashMap<Arc<str>, DrainDeadline>>);

type DrainDeadline = Rc<Cell<Option<Instant>>>;

impl DrainDeadlines {
    fn get(&self, key: &Arc<str>) -> DrainDeadline {
        self.0.borrow_mut().entry(key.clone()).or_default().clone()
    }

    fn cancel(&self, key: &str) {
        if let Some(end) = self.0.borrow().get(key) {
            end.set(None);
        }
    }

    /// Removes the deadlines that no upstream holds and that are unset or have passed.
    /// Each of the `used` clusters holds one.
    fn sweep(&self, now: Instant, used: usize) {
        let mut deadlines = self.0.borrow_mut();
        if deadlines.len() > used {
            deadlines
                .retain(|_, end| Rc::strong_count(end) > 1 || end.get().is_some_and(|at| now < at));
        }
    }
}

impl Upstreams {
    fn put(&mut self, upstream: Upstream) -> Rc<Upstream> {
        let upstream = Rc::new(upstream);
        let (key, pointer) = (upstream.cluster.key.clone(), address(&upstream.configured));
        self.sweeps.request(key.clone());
        if let Some(before) = self.by_key.insert(key, upstream.clone()) {
            self.by_pointer.remove(&address(&before.configured));
            upstream.take_over_from(&before);
        }
        self.by_pointer.insert(pointer, upstream.clone());
        upstream
    }

    fn remove(&mut self, key: &str) {
        if let Some(removed) = self.by_key.remove(key) {
            self.by_pointer.remove(&address(&removed.configured));
            removed.retire();
            // That takes it off the schedule.
            self.sweeps.request(removed.cluster.key.clone());
        }
    }

    /// Picks up a cluster's latest endpoint set.
    fn refresh(&mut self, key: &str) {
        let next = self.by_key.get(key).and_then(|upstream| upstream.refresh());
        if let Some(next) = next {
            self.put(next);
        }
    }

    fn sweep(&mut self, now: Instant) {
        let version = self.by_key.values().next().map(|it| it.dialer_version());
        if std::mem::replace(&mut self.dialer_version, version) != version {
            let keys = self.by_key.keys().cloned();
            keys.for_each(|key| self.sweeps.request(key));
        }
        self.sweeps
            .run(now, |key, waker| self.by_key.get(key)?.sweep(now, waker));
    }
}

fn address(cluster: &Arc<Cluster>) -> usize {
    Arc::as_ptr(cluster).addr()
}

impl Routing {
    /// The routing state for a new config. Clusters that remain keep their connections.
    pub(crate) fn new(snapshot: &Snapshot, worker: usize, previous: &Self) -> Self {
        let mut used = previous.upstreams.borrow_mut();
        used.config = snapshot.config.clone();
        let mut proxy_protocol_clusters = previous.proxy_protocol_clusters;
        let sends_header = |cluster: &&Arc<Cluster>| cluster.proxy_protocol.is_some();
        for change in snapshot
            .config
            .clusters
            .changed_since(&previous.config.clusters)
        {
            proxy_protocol_clusters += usize::from(change.after.as_ref().is_some_and(sends_header));
            proxy_protocol_clusters -=
                usize::from(change.before.as_ref().is_some_and(sends_header));
            if let Some(now) = change.after {
                previous.drain_deadlines.cancel(&now.key);
            }
            let Some(before) = change.before else {
                continue;
            };
            // Nothing deletes an implicit cluster: its routes have only switched to another.
            if change.after.is_none() && !before.is_implicit() {
                let end = Instant::now().checked_add(snapshot.config.defaults.drain_timeout);
                previous.drain_deadlines.get(&before.key).set(end);
            }
            let Some(existing) = used.by_key.get(&before.key).cloned() else {
                continue;
            };
            let shared = change.after.and_then(|now| snapshot.clusters.get(&now.key));
            match shared.and_then(|shared| Upstream::new(shared.clone(), worker, Some(&existing))) {
                Some(next) => drop(used.put(next)),
                None => used.remove(&before.key),
            }
        }
        Self {
            config: snapshot.config.clone(),
            clusters: snapshot.clusters.clone(),
            pinned: EndpointSets::new(),
            worker,
            upstreams: previous.upstreams.clone(),
            drain_deadlines: previous.drain_deadlines.clone(),
            monitor: previous.monitor.clone(),
            proxy_protocol_clusters,
            own_listeners: OwnListeners::new(&snapshot.listeners),
        }
    }

    /// A copy for a draining listener, whose upstreams are not affected by later configs.
    pub(crate) fn detached(&self, next: &Snapshot) -> Self {
        let pinned = self.clusters.iter().filter_map(|(key, shared)| {
            let replaced = next.replaced.get(key).cloned();
            let endpoints = replaced.or_else(|| shared.endpoint_set.newest())?;
            Some((key.clone(), endpoints))
        });
        let used = self.upstreams.borrow();
        let used = Upstreams {
            config: used.config.clone(),
            by_key: used.by_key.clone(),
            by_pointer: used.by_pointer.clone(),
            ..Upstreams::default()
        };
        Self {
            config: self.config.clone(),
            clusters: self.clusters.clone(),
            pinned: pinned.collect(),
            worker: self.worker,
            upstreams: Rc::new(RefCell::new(used)),
            drain_deadlines: self.drain_deadlines.clone(),
            monitor: self.monitor.clone(),
            proxy_protocol_clusters: self.proxy_protocol_clusters,
            own_listeners: OwnListeners::new(&next.listeners),
        }
    }

    /// Whether any cluster sends a PROXY header.
    pub(crate) fn sends_proxy_protocol(&self) -> bool {
        self.proxy_protocol_clusters > 0
    }

    /// Whether a request to this endpoint of `upstream` arrives at one of the proxy's listeners.
    #[inline]
    pub(crate) fn is_own_listener(&self, upstream: &Upstream, address: SocketAddr) -> bool {
        let port = address.port();
        self.own_listeners.has_port(port) && self.own_endpoints(upstream).http_ports.contains(&port)
    }

    /// Whether this node would relay a connection or datagram to this endpoint in a loop.
    pub(crate) fn is_loop(
        &self,
        upstream: &Upstream,
        endpoint: usize,
        transport: Transport,
    ) -> bool {
        let address = upstream.endpoints[endpoint].address;
        self.own_listeners.has_port(address.port())
            && (self.own_endpoints(upstream).looping).contains(&BindAddress { transport, address })
    }

    fn own_endpoints(&self, upstream: &Upstream) -> Rc<OwnEndpoints> {
        let discover = |cluster: &Arc<Cluster>| Some(self.upstream(cluster)?.cluster.clone());
        self.own_listeners.endpoints(&upstream.cluster, &discover)
    }

    /// This worker's upstream for a route's cluster.
    pub(crate) fn upstream(&self, cluster: &Arc<Cluster>) -> Option<Rc<Upstream>> {
        let used = self.upstreams.borrow();
        let found = used.by_pointer.get(&address(cluster));
        let found = found.or_else(|| used.by_key.get(&cluster.key)).cloned();
        drop(used);
        found.or_else(|| self.first_use(cluster))
    }

    #[cold]
    fn first_use(&self, cluster: &Arc<Cluster>) -> Option<Rc<Upstream>> {
        let shared = self.clusters.get(&cluster.key)?.clone();
        let mut upstream = match self.pinned.get(&cluster.key) {
            Some(endpoints) => Upstream::from_endpoint_set(endpoints, 0, shared, self.worker, None),
            None => Upstream::new(shared, self.worker, None)?,
        };
        if let Some(service) = &cluster.service {
            upstream.shared.used_services.insert(&service.name);
        }
        upstream.drain_deadline = self.drain_deadlines.get(&cluster.key);
        upstream.monitor = self.monitor.clone();
        let mut used = self.upstreams.borrow_mut();
        if Arc::ptr_eq(&used.config, &self.config) {
            Some(used.put(upstream))
        } else {
            // The request started under an older config, and the latest may not have this cluster.
            Some(Rc::new(upstream))
        }
    }

    /// Picks up the latest endpoint sets of the `updated` clusters, or of all clusters if it is
    /// `None`.
    pub(crate) fn refresh(&self, updated: Option<&[Arc<str>]>) {
        let mut used = self.upstreams.borrow_mut();
        match updated {
            Some(keys) => keys.iter().for_each(|key| used.refresh(key)),
            None => {
                let all: Vec<_> = used.by_key.keys().cloned().collect();
                all.iter().for_each(|key| used.refresh(key));
            }
        }
    }

    /// Looks for silent upstream connections, and for endpoints whose probe has timed out. Returns
    /// whether a request waits on one.
    pub(crate) fn monitor_connections(&self) -> bool {
        let used = &mut *self.upstreams.borrow_mut();
        let has_timeouts = note_probe_timeouts(&used.by_key, &mut used.probe_timeouts_seen);
        self.monitor.tick(|key| used.by_key.get(key).cloned()) || has_timeouts
    }

    /// Closes expired idle connections, and forgets finished drains.
    pub(crate) fn sweep(&self, now: Instant) {
        let mut used = self.upstreams.borrow_mut();
        used.sweep(now);
        self.drain_deadlines.sweep(now, used.by_key.len());
        self.own_listeners.sweep(now);
    }
}
