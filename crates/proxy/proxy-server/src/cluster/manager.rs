//! The cluster manager: merges discovered endpoints, ejects outliers, and builds each cluster's
//! `EndpointSet`, including the tables of hashing load balancers.
//!
//! It runs on a dedicated thread, because a large table takes a while to build. In the meantime the
//! workers use the previous endpoint set. Each input replaces the previous one instead of queueing,
//! so any number of health changes during a build cause only one more build.

pub(crate) mod discovery;
pub(crate) mod hold;
pub(crate) mod managed;
mod queue;
pub(crate) mod sweeps;
pub(crate) mod updates;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::thread::{self, Thread};

use discovery::Discovery;
use imbl::OrdMap;
use managed::ManagedCluster;
use mesh_health::HealthView;
use parking_lot::Mutex;
use proxy_balance::{Availability, EndpointGroups};
use proxy_config::compiled::{Cluster, CompiledConfig, DiscoveryTarget, Endpoint, ResourceName};
use queue::{Priority, RebuildQueue};
use rand::SeedableRng as _;
use rand::rngs::SmallRng;
use sweeps::SweepSchedule;
use tokio::sync::{oneshot, watch as channel};
use tokio::time::Instant;

use crate::cluster::outlier::counters::ManagerWaker;
use crate::cluster::outlier::detector::{OutlierDetector, is_healthy};
use crate::cluster::reachability::{Addresses, Reachability};
use crate::cluster::shared::ClusterShared;
use crate::executor::{Executor, spawn_polling};
pub use updates::ClusterUpdates;
pub(crate) use updates::UpdateLog;

/// The node-wide state of a config's clusters, by cluster key. Clones share their structure.
pub(crate) type SharedClusters = OrdMap<Arc<str>, Arc<ClusterShared>>;

/// Computes the eligible endpoints of a cluster for a node in the given zone. Tests replace it.
type BuildGroups = dyn Fn(&Cluster, &Availability, Option<&str>) -> EndpointGroups + Send;

/// The handle to the cluster manager's thread. The thread exits with the last worker, not when this
/// is dropped.
#[derive(Debug)]
pub(crate) struct ClusterManager {
    inbox: Arc<Mutex<Inbox>>,
    thread: Thread,
}

/// The latest inputs that the thread has not processed yet.
#[derive(Debug, Default)]
struct Inbox {
    health: Option<Arc<HealthView>>,
    unreachable: Option<Addresses>,
    config: Option<(Arc<CompiledConfig>, SharedClusters)>,
    discovered: BTreeMap<DiscoveryTarget, Arc<[Endpoint]>>,
    /// Whether each Service's discovered endpoints are only a sample.
    sampled: BTreeMap<ResourceName, bool>,
    /// Signalled when the config's clusters are ready to serve.
    waiting: Vec<oneshot::Sender<()>>,
}

impl ClusterManager {
    /// Starts the thread. It announces changed endpoint sets on `updates`, and exits when that
    /// channel has no receivers left.
    pub(crate) fn start(
        updates: channel::Sender<UpdateLog>,
        executor: Executor,
    ) -> io::Result<Self> {
        let build_groups = Box::new(EndpointGroups::new);
        if executor == Executor::Threads {
            return Self::start_with(updates, build_groups);
        }
        let inbox: Arc<Mutex<Inbox>> = Arc::default();
        let mut manager = ManagerThread::new(inbox.clone(), updates, build_groups);
        spawn_polling(move || while manager.step() {});
        let thread = thread::current();
        Ok(Self { inbox, thread })
    }

    fn start_with(
        updates: channel::Sender<UpdateLog>,
        build_groups: Box<BuildGroups>,
    ) -> io::Result<Self> {
        let inbox: Arc<Mutex<Inbox>> = Arc::default();
        let thread_inbox = inbox.clone();
        let builder = thread::Builder::new().name("cluster-manager".to_owned());
        let thread =
            builder.spawn(move || ManagerThread::new(thread_inbox, updates, build_groups).run())?;
        let thread = thread.thread().clone();
        Ok(Self { inbox, thread })
    }

    /// Starts a manager that keeps the endpoints which `reachability` cannot reach out of service.
    pub(crate) fn follow(
        reachability: &Reachability,
        executor: Executor,
    ) -> io::Result<(Self, ClusterUpdates)> {
        let (sender, receiver) = channel::channel(UpdateLog::default());
        let manager = Self::start(sender, executor)?;
        let (inbox, thread) = (Arc::downgrade(&manager.inbox), manager.thread.clone());
        reachability.observe(move |unreachable| {
            if let Some(inbox) = inbox.upgrade() {
                inbox.lock().unreachable = Some(unreachable);
                thread.unpark();
            }
        });
        Ok((manager, ClusterUpdates::new(receiver)))
    }

    /// Updates endpoint health asynchronously.
    pub(crate) fn set_health(&self, view: Arc<HealthView>) {
        self.submit(|inbox| inbox.health = Some(view));
    }

    /// Replaces the discovered endpoints of each of these origins asynchronously.
    pub(crate) fn set_discovered(
        &self,
        discovered: impl IntoIterator<Item = (DiscoveryTarget, Arc<[Endpoint]>)>,
    ) {
        self.submit(|inbox| inbox.discovered.extend(discovered));
    }

    /// Sets, asynchronously, whether each of these Services has only a sample of its endpoints.
    pub(crate) fn set_sampled(&self, sampled: impl IntoIterator<Item = (ResourceName, bool)>) {
        self.submit(|inbox| inbox.sampled.extend(sampled));
    }

    /// Applies a config's clusters, and returns when each of them has an endpoint set.
    pub(crate) async fn apply(&self, config: &Arc<CompiledConfig>, clusters: &SharedClusters) {
        let (ready, done) = oneshot::channel();
        self.submit(|inbox| {
            inbox.config = Some((config.clone(), clusters.clone()));
            inbox.waiting.push(ready);
        });
        let _ = done.await;
    }

    fn submit(&self, change: impl FnOnce(&mut Inbox)) {
        change(&mut self.inbox.lock());
        self.thread.unpark();
    }
}

impl Drop for ClusterManager {
    fn drop(&mut self) {
        // Make the thread check whether any workers are left.
        self.thread.unpark();
    }
}

/// The state of the cluster manager's thread.
struct ManagerThread {
    inbox: Arc<Mutex<Inbox>>,
    updates: channel::Sender<UpdateLog>,
    build_groups: Box<BuildGroups>,
    /// The clusters whose new endpoint sets have not been announced to the workers yet.
    unannounced: Vec<Arc<str>>,
    waiting: Vec<oneshot::Sender<()>>,
    health: Arc<HealthView>,
    unreachable: Addresses,
    /// The config that `clusters` reflects.
    config: Arc<CompiledConfig>,
    clusters: BTreeMap<Arc<str>, ManagedCluster>,
    /// The clusters that have outlier detection.
    sweeps: SweepSchedule,
    discovery: Discovery,
    queue: RebuildQueue,
    /// Signalled by a worker when an endpoint reaches a consecutive-failure threshold.
    waker: Arc<ManagerWaker>,
    rng: SmallRng,
}

impl ManagerThread {
    /// Must be called on the manager's thread, which the waker captures.
    fn new(
        inbox: Arc<Mutex<Inbox>>,
        updates: channel::Sender<UpdateLog>,
        build_groups: Box<BuildGroups>,
    ) -> Self {
        Self {
            inbox,
            updates,
            build_groups,
            unannounced: Vec::new(),
            waiting: Vec::new(),
            health: Arc::default(),
            unreachable: Arc::default(),
            config: Arc::default(),
            clusters: BTreeMap::new(),
            sweeps: SweepSchedule::default(),
            discovery: Discovery::default(),
            queue: RebuildQueue::default(),
            waker: ManagerWaker::for_current_thread(),
            rng: SmallRng::from_rng(&mut rand::rng()),
        }
    }

    fn run(mut self) {
        loop {
            while self.step() {}
            if self.updates.is_closed() {
                return;
            }
            self.park();
        }
    }

    /// Processes the inputs and rebuilds one cluster. Returns false if none was queued.
    fn step(&mut self) -> bool {
        self.process_inbox();
        self.detect_outliers();
        let next = self.queue.pop();
        if let Some(key) = &next {
            self.rebuild(key);
            self.close_sessions(key);
        }
        // Wake the workers once per batch of cheap rebuilds, and once per hash table.
        if !self.unannounced.is_empty() && !self.queue.has_cheap() {
            let keys = self.unannounced.drain(..);
            self.updates
                .send_modify(|log| keys.for_each(|key| log.add(key)));
        }
        if !self.queue.blocks_apply() {
            for ready in self.waiting.drain(..) {
                let _ = ready.send(());
            }
        }
        next.is_some()
    }

    /// Applies the pending inputs and queues the rebuilds that they require.
    fn process_inbox(&mut self) {
        let inbox = std::mem::take(&mut *self.inbox.lock());
        self.waiting.extend(inbox.waiting);
        if let Some(view) = inbox.health {
            let before = std::mem::replace(&mut self.health, view);
            for change in self.health.clusters.changed_since(&before.clusters) {
                let Some(managed) = self.clusters.get_mut(change.cluster) else {
                    continue;
                };
                managed.hold.update(&managed.cluster, &self.health);
                managed.release_recovered(&before, &self.health);
                let is_stale = managed.is_health_checked() && !managed.is_up_to_date(&self.health);
                // An ejected endpoint turns unhealthy without a change of the endpoint set.
                if is_stale || managed.cluster.closes_sessions() {
                    self.queue.push(change.cluster.clone(), managed.priority());
                }
            }
        }
        if let Some(unreachable) = inbox.unreachable {
            self.unreachable = unreachable;
            for (key, managed) in &mut self.clusters {
                if managed.update_unreachable(&self.unreachable) {
                    self.queue.push(key.clone(), managed.priority());
                }
            }
        }
        let mut changed = BTreeSet::new();
        for (origin, endpoints) in inbox.discovered {
            if self.discovery.set(&origin, endpoints) {
                changed.extend(self.discovery.subscribers(&origin));
            }
        }
        for (service, is_sample) in inbox.sampled {
            for key in self.discovery.set_sampled(service, is_sample) {
                if let Some(managed) = self.clusters.get(&key) {
                    self.queue.push(key, managed.priority());
                }
            }
        }
        // A new cluster picks up its discovered endpoints when it is added.
        if let Some((config, clusters)) = inbox.config {
            self.apply_config(config, &clusters);
        }
        for key in changed {
            self.merge_discovered(&key);
        }
    }

    /// Applies the clusters that differ from the previous config.
    fn apply_config(&mut self, config: Arc<CompiledConfig>, shared_clusters: &SharedClusters) {
        let before = std::mem::replace(&mut self.config, config.clone());
        for change in config.clusters.changed_since(&before.clusters) {
            let previous = change
                .before
                .and_then(|removed| self.clusters.remove(&removed.key));
            if let Some(previous) = &previous {
                self.discovery.unsubscribe(&previous.configured);
                self.sweeps.set(&previous.cluster.key, None);
            }
            if let Some(cluster) = change.after
                && let Some(shared) = shared_clusters.get(&cluster.key)
            {
                self.add_cluster(cluster, shared, previous);
            }
        }
    }

    /// Adds a new or recompiled cluster, keeping the outlier and hold state of `previous`.
    fn add_cluster(
        &mut self,
        cluster: &Arc<Cluster>,
        shared: &Arc<ClusterShared>,
        previous: Option<ManagedCluster>,
    ) {
        self.discovery.subscribe(cluster);
        let (detector, passed) = previous
            .map(|removed| (removed.detector, removed.hold))
            .unwrap_or_default();
        let mut managed = ManagedCluster {
            configured: cluster.clone(),
            cluster: self.discovery.merge(cluster),
            shared: shared.clone(),
            detector,
            hold: passed,
            unreachable: Vec::new(),
        };
        managed.update_unreachable(&self.unreachable);
        managed.hold.update(&managed.cluster, &self.health);
        let priority = managed.priority().min(Priority::BlocksApply);
        self.queue.push(cluster.key.clone(), priority);
        self.clusters.insert(cluster.key.clone(), managed);
        self.update_detector(&cluster.key);
    }

    /// Updates a cluster's outlier detector for its current endpoints, and schedules its next
    /// sweep.
    fn update_detector(&mut self, key: &Arc<str>) {
        let Some(managed) = self.clusters.get_mut(key) else {
            return;
        };
        managed.update_detector(&self.waker);
        self.sweeps.set(
            key,
            managed.detector.as_ref().map(OutlierDetector::next_sweep),
        );
    }

    /// Merges the latest discovered endpoints into a cluster.
    fn merge_discovered(&mut self, key: &Arc<str>) {
        let Some(managed) = self.clusters.get_mut(key) else {
            return;
        };
        let cluster = self.discovery.merge(&managed.configured);
        if cluster.endpoints == managed.cluster.endpoints
            && cluster.overprovisioning_factor == managed.cluster.overprovisioning_factor
        {
            return;
        }
        managed.cluster = cluster;
        managed.update_unreachable(&self.unreachable);
        managed.hold.update(&managed.cluster, &self.health);
        self.queue.push(key.clone(), managed.priority());
        self.update_detector(key);
    }

    /// Runs outlier detection: for all clusters if a worker signalled, otherwise for those whose
    /// sweep is due.
    fn detect_outliers(&mut self) {
        let (now, was_woken) = (Instant::now().into_std(), self.waker.take_woken());
        let keys = if was_woken {
            self.sweeps.all()
        } else {
            self.sweeps.due(now)
        };
        for key in &keys {
            let Some(managed) = self.clusters.get_mut(key) else {
                continue;
            };
            let Some(detector) = &mut managed.detector else {
                continue;
            };
            let (cluster, unreachable) = (&managed.cluster, managed.unreachable.iter());
            let unreachable =
                BTreeSet::from_iter(unreachable.map(|at| cluster.endpoints[*at].address));
            let is_usable = |address| {
                !unreachable.contains(&address) && is_healthy(cluster, &self.health, address)
            };
            let changed = detector.detect(is_usable, now, &mut self.rng);
            self.sweeps.set(key, Some(detector.next_sweep()));
            detector.publish(&managed.cluster, &managed.shared.ejections);
            if changed {
                self.queue.push(key.clone(), managed.priority());
            }
        }
    }

    /// Waits for an input, a worker's signal or the next sweep.
    fn park(&self) {
        match self.sweeps.next() {
            Some(next) => thread::park_timeout(Instant::from_std(next) - Instant::now()),
            None => thread::park(),
        }
    }

    /// Follows the rebuild, so that a client that reconnects gets another endpoint.
    fn close_sessions(&self, key: &str) {
        if let Some(ManagedCluster { shared, .. }) = self.clusters.get(key)
            && let Some(endpoint_set) = shared.endpoint_set.newest()
        {
            shared.session_closer.update(&endpoint_set, &self.health);
        }
    }

    /// Builds and publishes a cluster's endpoint set. After a panic the workers keep the previous
    /// set, and other clusters are unaffected.
    fn rebuild(&mut self, key: &Arc<str>) {
        let Some(managed) = self.clusters.get(key) else {
            return;
        };
        let is_sample = self.discovery.is_sample(&managed.configured);
        if managed.is_published(is_sample) && managed.is_up_to_date(&self.health) {
            // The change was reverted before it was processed.
            return;
        }
        let build = AssertUnwindSafe(|| {
            managed.build_endpoint_set(
                &self.build_groups,
                &self.health,
                self.config.zone.as_deref(),
                is_sample,
            )
        });
        match catch_unwind(build) {
            Ok(endpoint_set) => {
                let before = managed.shared.endpoint_set.newest();
                managed
                    .shared
                    .absence
                    .note_change(before.as_deref(), &endpoint_set);
                managed.shared.endpoint_set.publish(Arc::new(endpoint_set));
                self.unannounced.push(key.clone());
            }
            Err(_) => {
                tracing::error!(
                    cluster = %key,
                    "building the endpoint set panicked; the previous one stays active"
                );
            }
        }
    }
}

#[cfg(test)]
pub(crate) mod tests;
