//! [`ProxyServer`], the control plane's handle to the proxy.
//!
//! It binds listeners and passes config, health and shutdown to the workers. It runs on the
//! caller's runtime and is not on the request path. Dropping it does not stop traffic;
//! [`ProxyServer::drain`] does.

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

/// The result of applying one listener of a config.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ListenerOutcome {
    /// The listener's name.
    pub name: ResourceName,
    /// The configured address.
    pub bind: SocketAddr,
    /// The bound address, which has the actual port if port 0 was configured. After an error the
    /// listener keeps serving at its previous address, if it had one.
    pub result: Result<SocketAddr, BindError>,
}

/// This node's proxy.
#[derive(Debug)]
pub struct ProxyServer {
    workers: Vec<mpsc::Sender<Command>>,
    cluster_manager: ClusterManager,
    certificates: Arc<Certificates>,
    metrics: ProxyMetrics,
    cluster_updates: ClusterUpdates,
    /// The listeners that are currently bound.
    bound: Mutex<Vec<BoundListener>>,
    outcomes: watch::Sender<Vec<ListenerOutcome>>,
}

/// A listener that is bound and served.
#[derive(Debug, Clone)]
pub(super) struct BoundListener {
    pub(super) name: ResourceName,
    /// The address in the config.
    pub(super) configured: BindAddress,
    /// The address of the sockets.
    pub(super) bound: BindAddress,
    pub(super) config: Arc<Listener>,
    pub(super) acceptor: Option<Arc<ServerContext>>,
    /// An address for which this listener closed its sockets and which it then failed to bind. The
    /// sockets are not closed for it again.
    pub(super) failed_move: Option<BindAddress>,
}

/// Newly bound sockets, one per worker for each address.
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

    /// Applies a config and returns when all workers serve it.
    ///
    /// Listeners that remain keep their sockets and connections. New ones are opened. Removed ones
    /// are closed, and drain for the config's `drain_timeout`. A listener that cannot be bound is
    /// reported in the result and does not affect the others; the next call retries it.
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
            // A listener that has just closed may have blocked a new address (`0.0.0.0` and
            // `127.0.0.1` on one port), which can now be bound.
            opened = plan.open_blocked(self.workers.len());
            if opened.is_empty() && plan.blocked.is_empty() {
                break;
            }
        }
        let outcomes = plan.outcomes();
        self.outcomes.send_replace(outcomes.clone());
        outcomes
    }

    /// Updates endpoint health. The workers use it as soon as the cluster manager has rebuilt the
    /// affected endpoint sets.
    pub fn set_health(&self, view: Arc<HealthView>) {
        self.metrics.sources().health = view.clone();
        self.cluster_manager.set_health(view);
    }

    /// Replaces the discovered endpoints of each of these origins. The update is asynchronous, and
    /// rebuilds only the clusters that use them.
    pub fn set_discovered(
        &self,
        discovered: impl IntoIterator<Item = (DiscoveryTarget, Arc<[Endpoint]>)>,
    ) {
        self.cluster_manager.set_discovered(discovered);
    }

    /// The cluster with this key (`namespace/name`), including its discovered endpoints.
    pub fn cluster(&self, key: &str) -> Option<Arc<Cluster>> {
        let shared = self.shared(key)?;
        Some(shared.endpoint_set.newest()?.cluster.clone())
    }

    /// Whether the cluster with this key (`namespace/name`), or its subset, has so few healthy
    /// endpoints that all of them are used.
    pub fn is_in_panic_mode(&self, key: &str, subset: Option<&Labels>) -> bool {
        let shared = self.shared(key);
        let endpoint_set = shared.and_then(|shared| shared.endpoint_set.newest());
        endpoint_set.is_some_and(|endpoint_set| {
            let number = endpoint_set.groups.index_of(subset);
            let group = number.and_then(|number| endpoint_set.groups.group(number));
            group.is_some_and(Eligible::is_panic)
        })
    }

    /// The endpoint that a request, or a connection if `request` is `None`, hashes to in the
    /// cluster with this key (`namespace/name`). Uses the workers' table, as for a first attempt
    /// with nothing in flight. The error explains why no endpoint can be named.
    pub fn hashed_endpoint(
        &self,
        cluster: &str,
        subset: Option<&Labels>,
        request: Option<&HashInput<'_>>,
    ) -> Result<String, &'static str> {
        let shared = self.shared(cluster);
        let endpoint_set = shared.and_then(|shared| shared.endpoint_set.newest());
        let endpoint_set = endpoint_set.ok_or("the cluster is not active yet")?;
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
        endpoint
            .map(Endpoint::label)
            .ok_or("no endpoint is available")
    }

    /// The percentage of its weight that an endpoint in slow start currently gets. Returns `None`
    /// if it has its full weight or is not eligible.
    pub fn slow_start_percent(&self, cluster: &str, address: SocketAddr) -> Option<u8> {
        let shared = self.shared(cluster)?;
        let endpoint_set = shared.endpoint_set.newest()?;
        let slow_start = endpoint_set.cluster.slow_start?;
        let mut endpoints = endpoint_set.cluster.endpoints.iter();
        let index = endpoints.position(|endpoint| endpoint.address == address)?;
        let since = endpoint_set.eligible_since.get(index).copied().flatten()?;
        Some(slow_start_share(&slow_start, since.elapsed())).filter(|share| *share < 100)
    }

    /// Subscribes to changes of the clusters' endpoint sets.
    pub fn cluster_updates(&self) -> ClusterUpdates {
        self.cluster_updates.clone()
    }

    /// The reason for an endpoint's outlier ejection and the time remaining, if it is ejected.
    pub fn ejection(&self, cluster: &str, address: SocketAddr) -> Option<(&'static str, Duration)> {
        let shared = self.shared(cluster)?;
        let ejections = shared.ejections.read();
        let mut active = ejections.active.iter();
        let (_, ejection) = active.find(|(ejected, _)| *ejected == address)?;
        let remaining = ejection.until.saturating_duration_since(Instant::now());
        Some((ejection.kind.as_str(), remaining))
    }

    /// The time remaining in an endpoint's connect back-off, if any worker is avoiding it after a
    /// failed connection attempt.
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

    /// Each worker's total busy time: the time not spent waiting for events, whether or not it had
    /// a CPU.
    pub fn busy_time(&self) -> Vec<Duration> {
        self.metrics.busy_time().collect()
    }

    /// The outcome for each listener of the active config.
    pub fn listeners(&self) -> Vec<ListenerOutcome> {
        self.outcomes.borrow().clone()
    }

    /// The clusters whose TLS files or Secrets cannot be loaded, which also affects their health
    /// checks. The list is current when [`ProxyServer::apply`] returns. Loading is retried by every
    /// `apply` and in the background.
    pub fn cluster_errors(&self) -> watch::Receiver<Vec<ClusterError>> {
        self.certificates.cluster_errors()
    }

    /// Closes all listeners, gives in-flight work `limit` to finish, and stops the workers.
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

    /// Loads the listeners' certificates on the blocking thread pool.
    async fn load_listener_tls(&self, config: &Arc<CompiledConfig>) -> ListenerAcceptors {
        if config.listeners.values().all(|one| one.tls.is_none()) {
            return ListenerAcceptors::new();
        }
        let (certificates, config) = (self.certificates.clone(), config.clone());
        let loading = spawn_blocking(move || certificates.load_listeners(&config));
        loading.await.unwrap_or_default()
    }

    /// Loads the clusters' TLS settings before any worker can connect to them.
    async fn load_cluster_tls(&self, before: Arc<CompiledConfig>, snapshot: &Arc<Snapshot>) {
        let is_affected = (snapshot.config.clusters.changed_since(&before.clusters))
            .any(|change| change.either(|cluster| cluster.tls.is_some()));
        if !is_affected && self.cluster_errors().borrow().is_empty() {
            return;
        }
        let (certificates, snapshot) = (self.certificates.clone(), snapshot.clone());
        // This fails only after a panic, in which case the previous settings stay active.
        let _ = spawn_blocking(move || certificates.update_clusters(&before, &snapshot)).await;
    }

    /// Builds the snapshot for the workers, and updates the metric sources to match.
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

    /// Sends each worker the snapshot and its sockets, and waits until all have applied them.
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
