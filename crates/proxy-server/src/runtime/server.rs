//! The proxy's handle: starts the workers and gives them config, health and the end.
//!
//! Owns what is bound and by whom. Lives on the control runtime; nothing of it is on the path of a
//! request. Dropping it stops nothing: traffic goes on until [`ProxyServer::drain`].

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use mesh_health::HealthView;
use proxy_balance::{Ask, Balancer, Eligible, slow_start_share};
use proxy_config::Hashable;
use proxy_config::compiled::{
    Cluster, CompiledConfig, Endpoint, Labels, Listener, Origin, ResourceName,
};
use tls::Listening;
use tokio::sync::{Mutex, mpsc, oneshot, watch};
use tokio::task::spawn_blocking;

use crate::certificates::{Certificates, ClusterError, ListenersTls};
use crate::cluster::{ClusterShared, Moves, News, Upkeep};
use crate::context::{
    Apply, COMMANDS_MAX, CONNECTIONS_MAX, Command, Serving, Snapshot, WorkerStart,
};
use crate::http::foreseen_key;
use crate::net::bind::{BindError, Bound, Place};
use crate::runtime::listener_plan::Plan;
use crate::runtime::metrics::ProxyMetrics;
use crate::runtime::options::{ProxyOptions, StartError};
use crate::stats::access_log::LogQueue;

/// What became of one listener of a config.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ListenerOutcome {
    /// The listener.
    pub name: ResourceName,
    /// The address it asks for.
    pub bind: SocketAddr,
    /// The address that serves it: the same, with the real port if it asks for port 0. If the new
    /// address could not be bound, the listener goes on at its old one, if it had one.
    pub result: Result<SocketAddr, BindError>,
}

/// The proxy of this node.
#[derive(Debug)]
pub struct ProxyServer {
    workers: Vec<mpsc::Sender<Command>>,
    upkeep: Upkeep,
    certificates: Arc<Certificates>,
    metrics: ProxyMetrics,
    moves: Moves,
    /// What is bound right now.
    bound: Mutex<Vec<Active>>,
    outcomes: watch::Sender<Vec<ListenerOutcome>>,
}

/// A listener that is served.
#[derive(Debug, Clone)]
pub(super) struct Active {
    pub(super) name: ResourceName,
    /// As the config has it.
    pub(super) asked: Place,
    /// As the sockets have it.
    pub(super) place: Place,
    pub(super) listener: Arc<Listener>,
    pub(super) tls: Option<Arc<Listening>>,
    /// Its address was given up for this one, which could not be had: that is not to happen again and again.
    pub(super) in_vain: Option<Place>,
}

/// Sockets to hand to the workers.
pub(super) type Opened = Vec<(Place, Vec<Bound>)>;

impl ProxyServer {
    /// Starts the workers. Nothing is served before the first [`ProxyServer::apply`].
    pub fn start(options: ProxyOptions) -> Result<Self, StartError> {
        let count = match options.workers {
            0 => std::thread::available_parallelism().map_or(1, usize::from),
            count => count,
        };
        let log = LogQueue::start(options.access_log)?;
        let (moved, news) = watch::channel(News::default());
        let moves = Moves::new(news);
        let mut workers = Vec::with_capacity(count);
        let mut measured = Vec::with_capacity(count);
        for index in 0..count {
            let (commands, inbox) = mpsc::channel(COMMANDS_MAX);
            let start = WorkerStart {
                index,
                connections_max: options.connections.min(CONNECTIONS_MAX).div_ceil(count),
                log: log.clone(),
                commands: inbox,
                moved: moves.clone(),
            };
            measured.push(start.spawn()?);
            workers.push(commands);
        }
        let certificates = Arc::new(Certificates::start(
            options.look_every,
            options.private_keys,
        )?);
        Ok(Self {
            workers,
            upkeep: Upkeep::start(moved)?,
            moves,
            metrics: ProxyMetrics::new(log, measured.into(), certificates.clone()),
            certificates,
            bound: Mutex::default(),
            outcomes: watch::Sender::default(),
        })
    }

    /// Puts a config in force and returns when all workers serve it. Listeners that stay keep their
    /// sockets and connections; new ones are opened; those that are gone are closed and drained for
    /// the config's `drain_timeout`. One that cannot be bound is told and hinders no other; the
    /// next call tries again.
    pub async fn apply(&self, config: Arc<CompiledConfig>) -> Vec<ListenerOutcome> {
        let mut bound = self.bound.lock().await;
        let tls = self.listeners_tls(&config).await;
        let mut plan = Plan::new(&bound, (&config, tls), self.workers.len());
        let mut opened = std::mem::take(&mut plan.opened);
        loop {
            let before = self.metrics.sources().config.clone();
            let snapshot = Arc::new(self.snapshot(&config, &plan.active));
            self.certificates.serve(plan.listening());
            self.load_clusters(before, &snapshot).await;
            self.upkeep.adopt(&config, &snapshot.clusters).await;
            let close = plan.closing(&bound);
            self.command_apply(&snapshot, opened, (&close, &plan.wanted()))
                .await;
            bound.clone_from(&plan.active);
            // An address may have been in the way of one that is wanted (`0.0.0.0` and `127.0.0.1`
            // with one port); now that it is closed, those can be bound.
            opened = plan.open_blocked(self.workers.len());
            if opened.is_empty() && plan.blocked.is_empty() {
                break;
            }
        }
        let outcomes = plan.outcomes();
        self.outcomes.send_replace(outcomes.clone());
        outcomes
    }

    /// Puts a merged view of health in force: as soon as it is worked out who may be chosen by it,
    /// with the workers' next turn.
    pub fn set_health(&self, view: Arc<HealthView>) {
        self.metrics.sources().health = view.clone();
        self.upkeep.set_health(view);
    }

    /// Puts endpoints in force that were found: all that there are at each of these origins now. It
    /// costs what the clusters cost that look there, and is done with the workers' next turn.
    pub fn set_found(&self, found: impl IntoIterator<Item = (Origin, Arc<[Endpoint]>)>) {
        self.upkeep.set_found(found);
    }

    /// The cluster of this key (`namespace/name`) as it is served: with the endpoints that were found.
    pub fn cluster(&self, key: &str) -> Option<Arc<Cluster>> {
        let shared = self.shared(key)?;
        Some(shared.members.newest()?.cluster.clone())
    }

    /// Whether so few endpoints of the cluster of this key (`namespace/name`), or of its subset, are healthy that all
    /// are used.
    pub fn panics(&self, key: &str, subset: Option<&Labels>) -> bool {
        let shared = self.shared(key);
        let members = shared.and_then(|shared| shared.members.newest());
        members.is_some_and(|members| {
            let number = members.groups.number(subset);
            let group = number.and_then(|number| members.groups.group(number));
            group.is_some_and(Eligible::is_panic)
        })
    }

    /// The endpoint that the hash of a request, or else of a connection, leads to in the cluster of this key
    /// (`namespace/name`), or why none can be named. It is looked up in the table that the workers use, as for a
    /// first try while nothing is in flight.
    pub fn hashed_to(
        &self,
        cluster: &str,
        subset: Option<&Labels>,
        request: Option<&Hashable<'_>>,
    ) -> Result<String, &'static str> {
        let shared = self.shared(cluster);
        let members = shared.and_then(|shared| shared.members.newest());
        let members = members.ok_or("the cluster is not served yet")?;
        let ask = Ask {
            key: Some(foreseen_key(&members.cluster, request)?),
            avoid: &[],
        };
        let number = members.groups.number(subset);
        let group = number.and_then(|number| members.groups.group(number));
        let mut balancer = Balancer::new(&members.cluster, 0);
        let idle = |_: usize| 0_u32;
        let place = group.and_then(|group| balancer.pick(group, &idle, &mut rand::rng(), ask));
        let endpoint = place.and_then(|place| members.cluster.endpoints.get(place));
        endpoint.map(Endpoint::label).ok_or("none can be used")
    }

    /// What an endpoint of the cluster of this key (`namespace/name`) gets of its weight right now, in percent;
    /// `None`: all of it, or it may not be chosen.
    pub fn starting(&self, cluster: &str, address: SocketAddr) -> Option<u8> {
        let shared = self.shared(cluster)?;
        let members = shared.members.newest()?;
        let slow_start = members.cluster.slow_start?;
        let mut endpoints = members.cluster.endpoints.iter();
        let place = endpoints.position(|endpoint| endpoint.address == address)?;
        let since = members.eligible_since.get(place).copied().flatten()?;
        Some(slow_start_share(&slow_start, since.elapsed())).filter(|share| *share < 100)
    }

    /// Hears from now on which clusters have other endpoints.
    pub fn moves(&self) -> Moves {
        self.moves.clone()
    }

    /// Why an endpoint of the cluster of this key (`namespace/name`) is taken out by outlier
    /// detection right now, and for how long yet; `None`: it is not.
    pub fn ejection(&self, cluster: &str, address: SocketAddr) -> Option<(&'static str, Duration)> {
        let shared = self.shared(cluster)?;
        let ejections = shared.ejections.read();
        let mut active = ejections.active.iter();
        let (_, ejection) = active.find(|(ejected, _)| *ejected == address)?;
        let left = ejection.until.saturating_duration_since(Instant::now());
        Some((ejection.kind.as_str(), left))
    }

    /// For how long yet a worker prefers others to an endpoint of the cluster of this key (`namespace/name`), because it
    /// could not be reached; `None`: none does.
    pub fn passed_by(&self, cluster: &str, address: SocketAddr) -> Option<Duration> {
        self.shared(cluster)?
            .passed_by
            .left(address, Instant::now().into())
    }

    fn shared(&self, cluster: &str) -> Option<Arc<ClusterShared>> {
        self.metrics.sources().clusters.get(cluster).cloned()
    }

    /// The proxy's metrics.
    pub fn metrics(&self) -> ProxyMetrics {
        self.metrics.clone()
    }

    /// For how long each worker has been at work since it started: not waiting for anything to do,
    /// whether or not the system gave it a core.
    pub fn busy(&self) -> Vec<Duration> {
        self.metrics.busy().collect()
    }

    /// What became of each listener of the config in force.
    pub fn listeners(&self) -> Vec<ListenerOutcome> {
        self.outcomes.borrow().clone()
    }

    /// The clusters whose TLS files or Secrets cannot be used; their probes use the same ones. It is up to
    /// date when [`ProxyServer::apply`] returns. They are retried by every `apply` and in the background.
    pub fn cluster_errors(&self) -> watch::Receiver<Vec<ClusterError>> {
        self.certificates.cluster_errors()
    }

    /// Closes all listeners, lets what is under way end within `limit`, and stops the workers.
    pub async fn drain(&self, limit: Duration) {
        let mut waits = Vec::new();
        for worker in &self.workers {
            let (done, told) = oneshot::channel();
            if worker.send(Command::Drain { limit, done }).await.is_ok() {
                waits.push(told);
            }
        }
        for wait in waits {
            let _ = wait.await;
        }
    }

    /// Loads the certificates of the listeners, where files may take as long as they like.
    async fn listeners_tls(&self, config: &Arc<CompiledConfig>) -> ListenersTls {
        if config.listeners.values().all(|one| one.tls.is_none()) {
            return ListenersTls::new();
        }
        let (certificates, config) = (self.certificates.clone(), config.clone());
        let loading = spawn_blocking(move || certificates.listeners(&config));
        loading.await.unwrap_or_default()
    }

    /// Loads the TLS of the clusters before anybody may call one.
    async fn load_clusters(&self, before: Arc<CompiledConfig>, snapshot: &Arc<Snapshot>) {
        let concerned = (snapshot.config.clusters.changed_since(&before.clusters))
            .any(|change| change.either(|cluster| cluster.tls.is_some()));
        if !concerned && self.cluster_errors().borrow().is_empty() {
            return;
        }
        let (certificates, snapshot) = (self.certificates.clone(), snapshot.clone());
        // It ends with an error only if it panicked; what was in force stays so.
        let _ = spawn_blocking(move || certificates.call(&before, &snapshot)).await;
    }

    /// What the workers shall see, and the sources of the metrics with it.
    fn snapshot(&self, config: &Arc<CompiledConfig>, active: &[Active]) -> Snapshot {
        let workers = self.workers.len();
        let mut sources = self.metrics.sources();
        let before = sources.config.clone();
        for change in config.clusters.changed_since(&before.clusters) {
            match (change.before, change.now) {
                (None, Some(new)) => {
                    let shared = Arc::new(ClusterShared::new(workers));
                    sources.clusters.insert(new.key.clone(), shared);
                }
                (Some(gone), None) => drop(sources.clusters.remove(&gone.key)),
                _ => {}
            }
        }
        let mut listeners = BTreeMap::new();
        let mut serving = BTreeMap::new();
        for active in active {
            let label = active.name.to_string();
            let kept = sources.listeners.get(&label).cloned();
            let counters =
                kept.unwrap_or_else(|| (0..workers).map(|_| Default::default()).collect());
            listeners.insert(label.clone(), counters.clone());
            let entry = Serving {
                listener: active.listener.clone(),
                address: active.place.address,
                label: label.into(),
                counters,
                tls: active.tls.clone(),
            };
            serving.insert(active.place, entry);
        }
        sources.listeners = listeners;
        sources.config = config.clone();
        Snapshot {
            config: config.clone(),
            clusters: sources.clusters.clone(),
            serving,
        }
    }

    /// Gives every worker its share and waits until all are done.
    async fn command_apply(
        &self,
        snapshot: &Arc<Snapshot>,
        mut opened: Opened,
        (close, wanted): (&[Place], &[Place]),
    ) {
        let mut waits = Vec::new();
        for (index, worker) in self.workers.iter().enumerate() {
            let share = opened
                .iter_mut()
                .filter_map(|(place, sockets)| sockets.pop().map(|socket| (*place, socket)));
            let (done, told) = oneshot::channel();
            let apply = Apply {
                snapshot: snapshot.clone(),
                open: share.collect(),
                close: close.to_vec(),
                wanted: wanted.to_vec(),
                done,
            };
            if worker.send(Command::Apply(apply)).await.is_ok() {
                waits.push(told);
            } else {
                tracing::error!(worker = index, "a worker has stopped; restart the node");
            }
        }
        for wait in waits {
            let _ = wait.await;
        }
    }
}
