//! The proxy's handle: starts the workers and gives them config, health and the end.
//!
//! Owns what is bound and by whom. Lives on the control runtime; nothing of it is on the path of a
//! request. Dropping it stops nothing: traffic goes on until [`ProxyServer::drain`].

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use mesh_health::HealthView;
use proxy_balance::{Balancer, Eligible, PickContext, slow_start_share};
use proxy_config::HashInput;
use proxy_config::compiled::{
    Cluster, CompiledConfig, DiscoveryTarget, Endpoint, Labels, Listener, ResourceName,
};
use tls::ServerContext;
use tokio::sync::{Mutex, mpsc, oneshot, watch};
use tokio::task::spawn_blocking;

use crate::certificates::{Certificates, ClusterError, ListenerAcceptors};
use crate::cluster::{ClusterManager, ClusterShared, ClusterUpdates, UpdateLog};
use crate::context::{
    ActiveListener, Apply, COMMANDS_MAX, CONNECTIONS_MAX, Command, Snapshot, WorkerStart,
};
use crate::http::explain_hash_key;
use crate::net::bind::{BindAddress, BindError, ListenSocket};
use crate::runtime::listener_plan::ListenerPlan;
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
    cluster_manager: ClusterManager,
    certificates: Arc<Certificates>,
    metrics: ProxyMetrics,
    cluster_updates: ClusterUpdates,
    /// What is bound right now.
    bound: Mutex<Vec<BoundListener>>,
    outcomes: watch::Sender<Vec<ListenerOutcome>>,
}

/// A listener that is served.
#[derive(Debug, Clone)]
pub(super) struct BoundListener {
    pub(super) name: ResourceName,
    /// As the config has it.
    pub(super) configured: BindAddress,
    /// As the sockets have it.
    pub(super) bound: BindAddress,
    pub(super) config: Arc<Listener>,
    pub(super) acceptor: Option<Arc<ServerContext>>,
    /// Its address was given up for this one, which could not be had: that is not to happen again and again.
    pub(super) failed_move: Option<BindAddress>,
}

/// Sockets to hand to the workers.
pub(super) type NewSockets = Vec<(BindAddress, Vec<ListenSocket>)>;

impl ProxyServer {
    /// Starts the workers. Nothing is served before the first [`ProxyServer::apply`].
    pub fn start(options: ProxyOptions) -> Result<Self, StartError> {
        let count = match options.workers {
            0 => std::thread::available_parallelism().map_or(1, usize::from),
            count => count,
        };
        let log = LogQueue::start(options.access_log)?;
        let (updates_sender, updates_receiver) = watch::channel(UpdateLog::default());
        let cluster_updates = ClusterUpdates::new(updates_receiver);
        let mut workers = Vec::with_capacity(count);
        let mut runtime_metrics = Vec::with_capacity(count);
        for index in 0..count {
            let (commands, inbox) = mpsc::channel(COMMANDS_MAX);
            let start = WorkerStart {
                index,
                connections_max: options.connections.min(CONNECTIONS_MAX).div_ceil(count),
                log: log.clone(),
                commands: inbox,
                cluster_updates: cluster_updates.clone(),
            };
            runtime_metrics.push(start.spawn()?);
            workers.push(commands);
        }
        let certificates = Arc::new(Certificates::start(
            options.reload_interval,
            options.private_keys,
        )?);
        Ok(Self {
            workers,
            cluster_manager: ClusterManager::start(updates_sender)?,
            cluster_updates,
            metrics: ProxyMetrics::new(log, runtime_metrics.into(), certificates.clone()),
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
        let tls = self.load_listener_tls(&config).await;
        let mut plan = ListenerPlan::new(&bound, (&config, tls), self.workers.len());
        let mut opened = std::mem::take(&mut plan.opened);
        loop {
            let before = self.metrics.sources().config.clone();
            let snapshot = Arc::new(self.snapshot(&config, &plan.active));
            self.certificates.set_listeners(plan.active_acceptors());
            self.load_cluster_tls(before, &snapshot).await;
            self.cluster_manager
                .apply(&config, &snapshot.clusters)
                .await;
            let close = plan.closing(&bound);
            self.apply_to_workers(&snapshot, opened, (&close, &plan.awaited()))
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
        self.cluster_manager.set_health(view);
    }

    /// Puts endpoints in force that were found: all that there are at each of these origins now. It
    /// costs what the clusters cost that look there, and is done with the workers' next turn.
    pub fn set_discovered(
        &self,
        discovered: impl IntoIterator<Item = (DiscoveryTarget, Arc<[Endpoint]>)>,
    ) {
        self.cluster_manager.set_discovered(discovered);
    }

    /// The cluster of this key (`namespace/name`) as it is served: with the endpoints that were found.
    pub fn cluster(&self, key: &str) -> Option<Arc<Cluster>> {
        let shared = self.shared(key)?;
        Some(shared.endpoint_set.newest()?.cluster.clone())
    }

    /// Whether so few endpoints of the cluster of this key (`namespace/name`), or of its subset, are healthy that all
    /// are used.
    pub fn is_in_panic_mode(&self, key: &str, subset: Option<&Labels>) -> bool {
        let shared = self.shared(key);
        let endpoint_set = shared.and_then(|shared| shared.endpoint_set.newest());
        endpoint_set.is_some_and(|endpoint_set| {
            let number = endpoint_set.groups.index_of(subset);
            let group = number.and_then(|number| endpoint_set.groups.group(number));
            group.is_some_and(Eligible::is_panic)
        })
    }

    /// The endpoint that the hash of a request, or else of a connection, leads to in the cluster of this key
    /// (`namespace/name`), or why none can be named. It is looked up in the table that the workers use, as for a
    /// first try while nothing is in flight.
    pub fn hashed_endpoint(
        &self,
        cluster: &str,
        subset: Option<&Labels>,
        request: Option<&HashInput<'_>>,
    ) -> Result<String, &'static str> {
        let shared = self.shared(cluster);
        let endpoint_set = shared.and_then(|shared| shared.endpoint_set.newest());
        let endpoint_set = endpoint_set.ok_or("the cluster is not served yet")?;
        let context = PickContext {
            key: Some(explain_hash_key(&endpoint_set.cluster, request)?),
            avoid: &[],
        };
        let number = endpoint_set.groups.index_of(subset);
        let group = number.and_then(|number| endpoint_set.groups.group(number));
        let mut balancer = Balancer::new(&endpoint_set.cluster, 0);
        let idle = |_: usize| 0_u32;
        let index = group.and_then(|group| balancer.pick(group, &idle, &mut rand::rng(), context));
        let endpoint = index.and_then(|index| endpoint_set.cluster.endpoints.get(index));
        endpoint.map(Endpoint::label).ok_or("none can be used")
    }

    /// What an endpoint of the cluster of this key (`namespace/name`) gets of its weight right now, in percent;
    /// `None`: all of it, or it may not be chosen.
    pub fn slow_start_percent(&self, cluster: &str, address: SocketAddr) -> Option<u8> {
        let shared = self.shared(cluster)?;
        let endpoint_set = shared.endpoint_set.newest()?;
        let slow_start = endpoint_set.cluster.slow_start?;
        let mut endpoints = endpoint_set.cluster.endpoints.iter();
        let index = endpoints.position(|endpoint| endpoint.address == address)?;
        let since = endpoint_set.eligible_since.get(index).copied().flatten()?;
        Some(slow_start_share(&slow_start, since.elapsed())).filter(|share| *share < 100)
    }

    /// Hears from now on which clusters have other endpoints.
    pub fn cluster_updates(&self) -> ClusterUpdates {
        self.cluster_updates.clone()
    }

    /// Why an endpoint of the cluster of this key (`namespace/name`) is taken out by outlier
    /// detection right now, and for how long yet; `None`: it is not.
    pub fn ejection(&self, cluster: &str, address: SocketAddr) -> Option<(&'static str, Duration)> {
        let shared = self.shared(cluster)?;
        let ejections = shared.ejections.read();
        let mut active = ejections.active.iter();
        let (_, ejection) = active.find(|(ejected, _)| *ejected == address)?;
        let remaining = ejection.until.saturating_duration_since(Instant::now());
        Some((ejection.kind.as_str(), remaining))
    }

    /// For how long yet a worker prefers others to an endpoint of the cluster of this key (`namespace/name`), because it
    /// could not be reached; `None`: none does.
    pub fn connect_backoff(&self, cluster: &str, address: SocketAddr) -> Option<Duration> {
        self.shared(cluster)?
            .connect_backoffs
            .remaining(address, Instant::now().into())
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
    pub fn busy_time(&self) -> Vec<Duration> {
        self.metrics.busy_time().collect()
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
            let (done, finished) = oneshot::channel();
            if worker
                .send(Command::Drain {
                    drain_timeout: limit,
                    done,
                })
                .await
                .is_ok()
            {
                waits.push(finished);
            }
        }
        for wait in waits {
            let _ = wait.await;
        }
    }

    /// Loads the certificates of the listeners, where files may take as long as they like.
    async fn load_listener_tls(&self, config: &Arc<CompiledConfig>) -> ListenerAcceptors {
        if config.listeners.values().all(|one| one.tls.is_none()) {
            return ListenerAcceptors::new();
        }
        let (certificates, config) = (self.certificates.clone(), config.clone());
        let loading = spawn_blocking(move || certificates.load_listeners(&config));
        loading.await.unwrap_or_default()
    }

    /// Loads the TLS of the clusters before anybody may call one.
    async fn load_cluster_tls(&self, before: Arc<CompiledConfig>, snapshot: &Arc<Snapshot>) {
        let is_affected = (snapshot.config.clusters.changed_since(&before.clusters))
            .any(|change| change.either(|cluster| cluster.tls.is_some()));
        if !is_affected && self.cluster_errors().borrow().is_empty() {
            return;
        }
        let (certificates, snapshot) = (self.certificates.clone(), snapshot.clone());
        // It ends with an error only if it panicked; what was in force stays so.
        let _ = spawn_blocking(move || certificates.update_clusters(&before, &snapshot)).await;
    }

    /// What the workers shall see, and the sources of the metrics with it.
    fn snapshot(&self, config: &Arc<CompiledConfig>, active: &[BoundListener]) -> Snapshot {
        let workers = self.workers.len();
        let mut sources = self.metrics.sources();
        let before = sources.config.clone();
        for change in config.clusters.changed_since(&before.clusters) {
            match (change.before, change.after) {
                (None, Some(new)) => {
                    let shared = Arc::new(ClusterShared::new(workers));
                    sources.clusters.insert(new.key.clone(), shared);
                }
                (Some(gone), None) => drop(sources.clusters.remove(&gone.key)),
                _ => {}
            }
        }
        let mut listeners = BTreeMap::new();
        let mut by_address = BTreeMap::new();
        for active in active {
            let label = active.name.to_string();
            let kept = sources.listeners.get(&label).cloned();
            let counters =
                kept.unwrap_or_else(|| (0..workers).map(|_| Default::default()).collect());
            listeners.insert(label.clone(), counters.clone());
            let entry = ActiveListener {
                config: active.config.clone(),
                address: active.bound.address,
                label: label.into(),
                counters,
                acceptor: active.acceptor.clone(),
            };
            by_address.insert(active.bound, entry);
        }
        sources.listeners = listeners;
        sources.config = config.clone();
        Snapshot {
            config: config.clone(),
            clusters: sources.clusters.clone(),
            listeners: by_address,
        }
    }

    /// Gives every worker its share and waits until all are done.
    async fn apply_to_workers(
        &self,
        snapshot: &Arc<Snapshot>,
        mut opened: NewSockets,
        (close, wanted): (&[BindAddress], &[BindAddress]),
    ) {
        let mut waits = Vec::new();
        for (index, worker) in self.workers.iter().enumerate() {
            let share = opened
                .iter_mut()
                .filter_map(|(place, sockets)| sockets.pop().map(|socket| (*place, socket)));
            let (done, finished) = oneshot::channel();
            let apply = Apply {
                snapshot: snapshot.clone(),
                open: share.collect(),
                close: close.to_vec(),
                awaited: wanted.to_vec(),
                done,
            };
            if worker.send(Command::Apply(apply)).await.is_ok() {
                waits.push(finished);
            } else {
                tracing::error!(worker = index, "a worker has stopped; restart the node");
            }
        }
        for wait in waits {
            let _ = wait.await;
        }
    }
}
