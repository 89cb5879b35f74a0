//! What a worker looks things up in: the config in force and its clusters.
//!
//! Owns the way from a route's cluster to the worker's state for it. That is made when the first request
//! asks for it, so clusters without traffic cost a worker nothing, and a new config costs what differs.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, HashMap};
use std::hash::{BuildHasherDefault, Hasher};
use std::rc::Rc;
use std::sync::Arc;

use proxy_config::compiled::{Cluster, CompiledConfig};
use tokio::time::Instant;

use crate::cluster::{SharedClusters, Upstream};
use crate::context::listener::ActiveListener;
use crate::net::bind::BindAddress;

/// What all workers are given.
#[derive(Debug, Default)]
pub(crate) struct Snapshot {
    pub(crate) config: Arc<CompiledConfig>,
    pub(crate) clusters: SharedClusters,
    /// By where it is bound.
    pub(crate) listeners: BTreeMap<BindAddress, ActiveListener>,
}

/// The config as a worker sees it.
#[derive(Debug, Default)]
pub(crate) struct Routing {
    pub(crate) config: Arc<CompiledConfig>,
    clusters: SharedClusters,
    worker: usize,
    /// The same for all configs of a worker.
    upstreams: Rc<RefCell<Upstreams>>,
    drain_deadlines: Rc<DrainDeadlines>,
    /// How many clusters are told who their clients are.
    proxy_protocol_clusters: usize,
}

/// The clusters of the newest config that a worker has had requests for.
#[derive(Debug, Default, Clone)]
struct Upstreams {
    config: Arc<CompiledConfig>,
    by_key: HashMap<Arc<str>, Rc<Upstream>>,
    /// By the address of the compiled cluster, which the upstream keeps alive: a route is one
    /// cheap look-up away from its cluster's state.
    by_pointer: HashMap<usize, Rc<Upstream>, BuildHasherDefault<PointerHasher>>,
}

/// When what is under way to each cluster is cut, by its key: no time while the config has it. One for all configs of a
/// worker, so that a cluster that comes back calls its drain off, whichever of them a request began with.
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

    /// Forgets those that nobody goes by, nor may yet.
    fn sweep(&self, now: Instant) {
        let mut deadlines = self.0.borrow_mut();
        deadlines
            .retain(|_, end| Rc::strong_count(end) > 1 || end.get().is_some_and(|at| now < at));
    }
}

impl Upstreams {
    fn put(&mut self, upstream: Upstream) -> Rc<Upstream> {
        let upstream = Rc::new(upstream);
        let (key, pointer) = (upstream.cluster.key.clone(), address(&upstream.configured));
        if let Some(before) = self.by_key.insert(key, upstream.clone()) {
            self.by_pointer.remove(&address(&before.configured));
            upstream.take_over_from(&before);
        }
        self.by_pointer.insert(pointer, upstream.clone());
        upstream
    }

    fn remove(&mut self, key: &str) {
        if let Some(gone) = self.by_key.remove(key) {
            self.by_pointer.remove(&address(&gone.configured));
            gone.retire();
        }
    }

    /// Takes other members of a cluster over, if there are any.
    fn refresh(&mut self, key: &str) {
        let next = self.by_key.get(key).and_then(|upstream| upstream.refresh());
        if let Some(next) = next {
            self.put(next);
        }
    }
}

fn address(cluster: &Arc<Cluster>) -> usize {
    Arc::as_ptr(cluster).addr()
}

impl Routing {
    /// That of another config. Clusters that were used and are still there keep their connections.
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
            if change.after.is_none() {
                let end = Instant::now().checked_add(snapshot.config.defaults.drain_timeout);
                previous.drain_deadlines.get(&before.key).set(end);
            }
            let Some(known) = used.by_key.get(&before.key).cloned() else {
                continue;
            };
            let shared = change.after.and_then(|now| snapshot.clusters.get(&now.key));
            match shared.and_then(|shared| Upstream::new(shared.clone(), worker, Some(&known))) {
                Some(next) => drop(used.put(next)),
                None => used.remove(&before.key),
            }
        }
        Self {
            config: snapshot.config.clone(),
            clusters: snapshot.clusters.clone(),
            worker,
            upstreams: previous.upstreams.clone(),
            drain_deadlines: previous.drain_deadlines.clone(),
            proxy_protocol_clusters,
        }
    }

    /// The same for those who go on by it when another config is in force: their clusters stay as they are now.
    pub(crate) fn detached(&self) -> Self {
        let used = self.upstreams.borrow().clone();
        Self {
            config: self.config.clone(),
            clusters: self.clusters.clone(),
            worker: self.worker,
            upstreams: Rc::new(RefCell::new(used)),
            drain_deadlines: self.drain_deadlines.clone(),
            proxy_protocol_clusters: self.proxy_protocol_clusters,
        }
    }

    /// Whether there is a cluster that is told who its clients are.
    pub(crate) fn sends_proxy_protocol(&self) -> bool {
        self.proxy_protocol_clusters > 0
    }

    /// This worker's state of a route's cluster.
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
        let mut upstream = Upstream::new(shared, self.worker, None)?;
        upstream.drain_deadline = self.drain_deadlines.get(&cluster.key);
        let mut used = self.upstreams.borrow_mut();
        if Arc::ptr_eq(&used.config, &self.config) {
            Some(used.put(upstream))
        } else {
            // A request that began with a config before; its cluster may be gone from the newest.
            Some(Rc::new(upstream))
        }
    }

    /// Other endpoints of these clusters may be chosen now; of any, if it is not known of which.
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

    /// Closes idle connections that are too old, and forgets drains that are over.
    pub(crate) fn sweep(&self, now: Instant) {
        for upstream in self.upstreams.borrow().by_key.values() {
            upstream.sweep(now);
        }
        self.drain_deadlines.sweep(now);
    }
}

/// Spreads addresses (Fibonacci hashing; Knuth, The Art of Computer Programming, 6.4). They are
/// ours, so nobody can make them collide.
#[derive(Debug, Default)]
struct PointerHasher(u64);

impl Hasher for PointerHasher {
    fn write(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.write_usize(usize::from(*byte));
        }
    }

    fn write_usize(&mut self, address: usize) {
        self.0 = (self.0 ^ address as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        self.0 ^= self.0 >> 32;
    }

    fn finish(&self) -> u64 {
        self.0
    }
}
