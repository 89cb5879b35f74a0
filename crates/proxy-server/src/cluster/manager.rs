//! What is worked out about clusters aside from requests: which endpoints were found, who is ejected
//! as an outlier, who may be chosen, and the tables of balancers that hash.
//!
//! Owns one thread, which is no worker: a table of many endpoints takes a while, and meanwhile the
//! workers serve by the one before. What it is told replaces what it was told before, so nothing
//! queues up: however often health changes while a table is made, one more is made for all of that.

pub(crate) mod discovery;
pub(crate) mod hold;
pub(crate) mod queue;
pub(crate) mod sweeps;
pub(crate) mod updates;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::{self, Thread};
use std::time::Instant;

use imbl::OrdMap;
use mesh_health::{Health, HealthView};
use proxy_balance::{Fitness, Groups};
use proxy_config::compiled::{Cluster, CompiledConfig, Endpoint, Origin};
use rand::SeedableRng as _;
use rand::rngs::SmallRng;
use tokio::sync::{oneshot, watch as channel};

use crate::cluster::endpoint_set::{Members, eligible_since};
use crate::cluster::outlier::counters::Bell;
use crate::cluster::outlier::detector::Watch;
use crate::cluster::outlier::ejections::Ejections;
use crate::cluster::shared::ClusterShared;
use discovery::Found;
use hold::Passed;
use queue::{Agenda, Urgency};
use sweeps::Sweeps;
pub use updates::Moves;
pub(crate) use updates::News;

/// What the node shares of the clusters of a config, by their keys. Cloning shares all of it.
pub(crate) type SharedClusters = OrdMap<Arc<str>, Arc<ClusterShared>>;

/// Works out who may be chosen among these endpoints on a node of this zone.
type Work = dyn Fn(&Cluster, &Fitness, Option<&str>) -> Groups + Send;

/// The handle of the thread. Dropping it stops nothing: it ends with the last worker.
#[derive(Debug)]
pub(crate) struct Upkeep {
    orders: Arc<Mutex<Orders>>,
    thread: Thread,
}

/// What the thread was told and has not seen yet.
#[derive(Debug, Default)]
struct Orders {
    health: Option<Arc<HealthView>>,
    config: Option<(Arc<CompiledConfig>, SharedClusters)>,
    found: BTreeMap<Origin, Arc<[Endpoint]>>,
    /// Told when the clusters of the config can be served.
    waiting: Vec<oneshot::Sender<()>>,
}

impl Upkeep {
    /// Starts the thread. `moved` hears which clusters got other members; when nobody listens there
    /// any more, the thread ends.
    pub(crate) fn start(moved: channel::Sender<News>) -> io::Result<Self> {
        Self::with(moved, Box::new(Groups::new))
    }

    fn with(moved: channel::Sender<News>, work: Box<Work>) -> io::Result<Self> {
        let orders: Arc<Mutex<Orders>> = Arc::default();
        let heard = orders.clone();
        let named = thread::Builder::new().name("upkeep".to_owned());
        let thread = named.spawn(move || Keeper::new(heard, moved, work).run())?;
        let thread = thread.thread().clone();
        Ok(Self { orders, thread })
    }

    /// Puts a view of health in force, soon.
    pub(crate) fn set_health(&self, view: Arc<HealthView>) {
        self.order(|orders| orders.health = Some(view));
    }

    /// Puts other endpoints in force, soon: all that there are at each of these origins now.
    pub(crate) fn set_found(&self, found: impl IntoIterator<Item = (Origin, Arc<[Endpoint]>)>) {
        self.order(|orders| orders.found.extend(found));
    }

    /// Takes over the clusters of a config, and returns when each of them can be served.
    pub(crate) async fn adopt(&self, config: &Arc<CompiledConfig>, clusters: &SharedClusters) {
        let (ready, told) = oneshot::channel();
        self.order(|orders| {
            orders.config = Some((config.clone(), clusters.clone()));
            orders.waiting.push(ready);
        });
        let _ = told.await;
    }

    fn order(&self, change: impl FnOnce(&mut Orders)) {
        change(&mut lock(&self.orders));
        self.thread.unpark();
    }
}

impl Drop for Upkeep {
    fn drop(&mut self) {
        // It looks whether there are workers left.
        self.thread.unpark();
    }
}

/// Whoever panicked with it left whole orders: each change of them is one assignment, or a map that
/// has some more entries.
fn lock(orders: &Mutex<Orders>) -> MutexGuard<'_, Orders> {
    orders.lock().unwrap_or_else(PoisonError::into_inner)
}

/// What the thread knows.
struct Keeper {
    orders: Arc<Mutex<Orders>>,
    moved: channel::Sender<News>,
    work: Box<Work>,
    /// The clusters whose members were published, and the workers have not been told.
    untold: Vec<Arc<str>>,
    waiting: Vec<oneshot::Sender<()>>,
    health: Arc<HealthView>,
    /// Whose clusters are known.
    config: Arc<CompiledConfig>,
    known: BTreeMap<Arc<str>, Known>,
    /// The clusters where outliers are looked for.
    sweeps: Sweeps,
    found: Found,
    agenda: Agenda,
    /// Rung by workers that saw an endpoint fail too often in a row.
    bell: Arc<Bell>,
    rng: SmallRng,
}

/// A cluster of the config.
struct Known {
    /// As the config has it.
    origin: Arc<Cluster>,
    /// With the endpoints that were found.
    cluster: Arc<Cluster>,
    shared: Arc<ClusterShared>,
    /// Where outliers are looked for.
    watch: Option<Watch>,
    passed: Passed,
}

impl Keeper {
    /// On its own thread, which the bell is to wake.
    fn new(orders: Arc<Mutex<Orders>>, moved: channel::Sender<News>, work: Box<Work>) -> Self {
        Self {
            orders,
            moved,
            work,
            untold: Vec::new(),
            waiting: Vec::new(),
            health: Arc::default(),
            config: Arc::default(),
            known: BTreeMap::new(),
            sweeps: Sweeps::default(),
            found: Found::default(),
            agenda: Agenda::default(),
            bell: Bell::here(),
            rng: SmallRng::from_rng(&mut rand::rng()),
        }
    }

    fn run(mut self) {
        loop {
            self.hear();
            self.look();
            let next = self.agenda.next();
            if let Some(key) = &next {
                self.work_out(key);
            }
            // Workers are woken for all that is quickly done at once, and for each table.
            if !self.untold.is_empty() && !self.agenda.has_quick() {
                let untold = self.untold.drain(..);
                self.moved
                    .send_modify(|news| untold.for_each(|key| news.add(key)));
            }
            if !self.agenda.is_awaited() {
                for ready in self.waiting.drain(..) {
                    let _ = ready.send(());
                }
            }
            if next.is_none() {
                if self.moved.is_closed() {
                    return;
                }
                self.rest();
            }
        }
    }

    /// Takes in what was ordered, and notes what has to be done for it.
    fn hear(&mut self) {
        let orders = std::mem::take(&mut *lock(&self.orders));
        self.waiting.extend(orders.waiting);
        if let Some(view) = orders.health {
            let before = std::mem::replace(&mut self.health, view);
            for change in self.health.clusters.changed_since(&before.clusters) {
                let Some(known) = self.known.get_mut(change.cluster) else {
                    continue;
                };
                known.passed.update(&known.cluster, &self.health);
                known.release_recovered(&before, &self.health);
                if known.cluster.probe.is_some() && !known.holds(&self.health) {
                    self.agenda.add(change.cluster.clone(), known.urgency());
                }
            }
        }
        let mut moved = BTreeSet::new();
        for (origin, endpoints) in orders.found {
            if self.found.tell(&origin, endpoints) {
                moved.extend(self.found.users(&origin));
            }
        }
        // A cluster that is new takes in what was found with its first look.
        if let Some((config, clusters)) = orders.config {
            self.follow(config, &clusters);
        }
        for key in moved {
            self.complete(&key);
        }
    }

    /// Takes over what differs from the config before.
    fn follow(&mut self, config: Arc<CompiledConfig>, clusters: &SharedClusters) {
        let before = std::mem::replace(&mut self.config, config.clone());
        for change in config.clusters.changed_since(&before.clusters) {
            let left = change.before.and_then(|left| self.known.remove(&left.key));
            if let Some(left) = &left {
                self.found.leave(&left.origin);
                self.sweeps.set(&left.cluster.key, None);
            }
            if let Some(cluster) = change.now
                && let Some(shared) = clusters.get(&cluster.key)
            {
                self.enter(cluster, shared, left);
            }
        }
    }

    /// A cluster of the config is new, or compiled anew.
    fn enter(&mut self, cluster: &Arc<Cluster>, shared: &Arc<ClusterShared>, left: Option<Known>) {
        self.found.enter(cluster);
        let (watch, passed) = left
            .map(|left| (left.watch, left.passed))
            .unwrap_or_default();
        let mut known = Known {
            origin: cluster.clone(),
            cluster: self.found.complete(cluster),
            shared: shared.clone(),
            watch,
            passed,
        };
        known.passed.update(&known.cluster, &self.health);
        let urgency = known.urgency().min(Urgency::Awaited);
        self.agenda.add(cluster.key.clone(), urgency);
        self.known.insert(cluster.key.clone(), known);
        self.watch_on(&cluster.key);
    }

    /// Looks for outliers among the endpoints that a cluster has now.
    fn watch_on(&mut self, key: &Arc<str>) {
        let Some(known) = self.known.get_mut(key) else {
            return;
        };
        known.watch_on(&self.bell);
        self.sweeps
            .set(key, known.watch.as_ref().map(Watch::next_sweep));
    }

    /// Takes in what was found for a cluster of the config that is known.
    fn complete(&mut self, key: &Arc<str>) {
        let Some(known) = self.known.get_mut(key) else {
            return;
        };
        let cluster = self.found.complete(&known.origin);
        if cluster.endpoints == known.cluster.endpoints {
            return;
        }
        known.cluster = cluster;
        known.passed.update(&known.cluster, &self.health);
        self.agenda.add(key.clone(), known.urgency());
        self.watch_on(key);
    }

    /// Looks for outliers where workers rang, or it is time.
    fn look(&mut self) {
        let (now, rang) = (Instant::now(), self.bell.rang());
        let keys = if rang {
            self.sweeps.all()
        } else {
            self.sweeps.due(now)
        };
        for key in &keys {
            let Some(known) = self.known.get_mut(key) else {
                continue;
            };
            let Some(watch) = &mut known.watch else {
                continue;
            };
            let changed = watch.look(now, &mut self.rng);
            self.sweeps.set(key, Some(watch.next_sweep()));
            watch.tell(&known.cluster, &known.shared);
            if changed {
                self.agenda.add(key.clone(), known.urgency());
            }
        }
    }

    /// Waits for an order, a bell or the next sweep.
    fn rest(&self) {
        match self.sweeps.next() {
            Some(next) => thread::park_timeout(next.saturating_duration_since(Instant::now())),
            None => thread::park(),
        }
    }

    /// Works out a cluster's members and publishes them. A panic ends this work alone: the workers
    /// keep what they have.
    fn work_out(&mut self, key: &Arc<str>) {
        let Some(known) = self.known.get(key) else {
            return;
        };
        if known.is_served() && known.holds(&self.health) {
            // It is as before again.
            return;
        }
        let work = AssertUnwindSafe(|| {
            known.members(&self.work, &self.health, self.config.zone.as_deref())
        });
        match catch_unwind(work) {
            Ok(members) => {
                known.shared.members.publish(Arc::new(members));
                self.untold.push(key.clone());
            }
            Err(_) => {
                tracing::error!(cluster = %key, "choosing endpoints panicked; it goes on as before");
            }
        }
    }
}

impl Known {
    /// Looks for outliers among the endpoints that there are now; what is known of those that stay,
    /// stays.
    fn watch_on(&mut self, bell: &Arc<Bell>) {
        let before = self.watch.take();
        let watched = before.is_some();
        let workers = (self.shared.workers.len(), bell);
        self.watch = Watch::over(&self.cluster, before, workers, Instant::now());
        match &self.watch {
            Some(watch) => watch.tell(&self.cluster, &self.shared),
            None if watched => drop(self.shared.ejections.replace(Ejections::default())),
            None => {}
        }
    }

    fn urgency(&self) -> Urgency {
        if self.cluster.balance.is_hashing() {
            Urgency::Table
        } else {
            Urgency::Quick
        }
    }

    fn fitness(&self, health: &HealthView) -> Fitness {
        let ejected = |address| {
            let watch = self.watch.as_ref();
            watch.is_some_and(|watch| watch.is_ejected(address))
        };
        // What a probe saw that is no more is of no account: nobody would correct it.
        let fitness = match &self.cluster.probe {
            Some(_) => Fitness::new(&self.cluster, health, ejected),
            None => Fitness::new(&self.cluster, &HealthView::default(), ejected),
        };
        self.passed.apply(&self.cluster, fitness)
    }

    /// Ends the ejections of those that were unhealthy and are not any more, as probes say: they saw
    /// it recover.
    fn release_recovered(&mut self, before: &HealthView, after: &HealthView) {
        let Some(watch) = &mut self.watch else {
            return;
        };
        let mut released = false;
        for endpoint in &self.cluster.endpoints {
            let (key, address) = (&self.cluster.key, endpoint.address);
            let was_bad = before.health(key, address) == Health::Unhealthy;
            if was_bad && after.health(key, address) == Health::Healthy {
                released |= watch.release(address);
            }
        }
        if released {
            watch.tell(&self.cluster, &self.shared);
        }
    }

    /// Whether what is published is of this config.
    fn is_served(&self) -> bool {
        let newest = self.shared.members.newest();
        newest.is_some_and(|members| Arc::ptr_eq(&members.cluster, &self.cluster))
    }

    /// Whether what is published is still true.
    fn holds(&self, health: &HealthView) -> bool {
        let newest = self.shared.members.newest();
        newest.is_some_and(|members| members.groups.hold(&self.fitness(health)))
    }

    fn members(&self, work: &Work, health: &HealthView, zone: Option<&str>) -> Members {
        let groups = work(&self.cluster, &self.fitness(health), zone);
        let before = self.shared.members.newest();
        let since = eligible_since(&self.cluster, &groups, before.as_deref(), Instant::now());
        Members {
            origin: self.origin.clone(),
            cluster: self.cluster.clone(),
            groups,
            eligible_since: since,
            marks: self.watch.as_ref().map(Watch::marks).unwrap_or_default(),
        }
    }
}

#[cfg(test)]
pub(crate) mod tests;
