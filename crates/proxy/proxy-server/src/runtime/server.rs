//! [`ProxyServer`], the control plane's handle to the proxy.
//!
//! It binds listeners and passes config, health and shutdown to the workers. It runs on the
//! caller's runtime and is not on the request path. Dropping it does not stop traffic;
//! [`ProxyServer::drain`] does.

mod forward;
mod impact;
mod inspect;
mod services;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use mesh_health::HealthView;
use proxy_config::compiled::{CompiledConfig, DiscoveryTarget, Endpoint};
use proxy_filters::NodeContext;
use proxy_trace::Exporter;
use proxy_wasm::Host;
use tokio::sync::{Mutex, mpsc, oneshot, watch};
use tokio::task::spawn_blocking;
use tokio::time::Instant;

use crate::certificates::managed::ManagedCertificates;
use crate::certificates::{Certificates, ClusterError, ListenerAcceptors};
use crate::cluster::{
    ClusterCapacity, ClusterManager, ClusterShared, ClusterUpdates, LocalDialer, UsedServices,
};
use crate::context::{ActiveListener, NodeHandles, Snapshot};
use crate::files::node::NodeFiles;
use crate::files::status::FileRoots;
use crate::filters::{FilterChanges, FilterError, NodeFilters};
use crate::net::bind::{BindAddress, Owner, retain_stored, wait_for_release};
use crate::net::reserved::ReservedPorts;
use crate::runtime::command::{Apply, COMMANDS_MAX, Command};
use crate::runtime::http3::{self, ResetKey};
use crate::runtime::listener_plan::{BoundListener, ListenerOutcome, ListenerPlan, NewSockets};
use crate::runtime::liveness::WorkerLiveness;
use crate::runtime::metrics::ProxyMetrics;
use crate::runtime::options::{CONNECTIONS_MAX, ProxyOptions, StartError};
use crate::runtime::secret_headers;
use crate::runtime::service_listeners::ServiceListeners;
use crate::runtime::service_sockets::ServiceSockets;
use crate::runtime::shutdown::{self, Shutdown};
use crate::runtime::worker::WorkerThread;
use crate::stats::NodeStats;
use crate::stats::instances::HostedInstances;

/// This node's proxy.
#[derive(Debug)]
pub struct ProxyServer {
    workers: Vec<mpsc::Sender<Command>>,
    liveness: WorkerLiveness,
    cluster_manager: ClusterManager,
    cluster_capacity: ClusterCapacity,
    local_dialer: LocalDialer,
    used_services: UsedServices,
    pub(super) certificates: Arc<Certificates>,
    managed_certificates: ManagedCertificates,
    pub(super) filters: Arc<NodeFilters>,
    pub(super) files: Arc<NodeFiles>,
    file_roots: Arc<FileRoots>,
    span_exporter: Exporter,
    filter_errors: watch::Sender<Vec<FilterError>>,
    metrics: ProxyMetrics,
    cluster_updates: ClusterUpdates,
    reset_key: ResetKey,
    bound: Mutex<Bound>,
    is_resuming: AtomicBool,
    /// Set at the end of a drain, when the workers take no more commands.
    is_draining: AtomicBool,
    service_listeners: watch::Sender<Arc<ServiceListeners>>,
    outcomes: watch::Sender<Vec<ListenerOutcome>>,
}

/// The listeners that are currently bound.
#[derive(Debug)]
struct Bound {
    declared: Vec<BoundListener>,
    services: Option<ServiceSockets>,
    reserved: ReservedPorts,
}

impl ProxyServer {
    /// How much longer than its timeout a drain may take, for the requests that arrived during it.
    pub const DRAIN_OVERTIME: Duration = shutdown::OVERTIME;

    /// Starts the workers. Nothing is served before the first [`ProxyServer::apply`].
    pub fn start(options: ProxyOptions) -> Result<Self, StartError> {
        let count = worker_count(options.workers);
        let mut bound = Bound::new(options.services, count, options.data_dir.as_deref());
        bound.reserved = options.reserved;
        let (executor, data_dir) = (options.executor, options.data_dir.clone());
        let local_dialer = LocalDialer::new(options.node.name.clone());
        let span_exporter = Exporter::new(options.node.name.clone());
        let (cluster_manager, cluster_updates) =
            ClusterManager::follow(local_dialer.reachability(), executor)?;
        let handles = NodeHandles {
            stats: NodeStats::start(count, options.access_log, options.data_dir, executor)?,
            spans: span_exporter.queue(),
            managed_certificates: ManagedCertificates::default(),
            service_certificates: options.service_certificates,
            files: NodeFiles::new(options.files_roots, data_dir.clone(), options.connections),
            client_connections: Arc::default(),
            shares: options.node.shares.clone(),
        };
        let liveness = WorkerLiveness::new(count);
        let (mut workers, mut runtime_metrics) = (Vec::new(), Vec::new());
        for index in 0..count {
            let (commands, inbox) = mpsc::channel(COMMANDS_MAX);
            let thread = WorkerThread {
                index,
                connections_max: options.connections.min(CONNECTIONS_MAX).div_ceil(count),
                node: handles.clone(),
                commands: inbox,
                cluster_updates: cluster_updates.clone(),
                heartbeat: liveness.heartbeat(index),
                reachability: (index == 0).then(|| local_dialer.reachability().clone()),
            };
            runtime_metrics.push(thread.spawn(executor)?);
            workers.push(commands);
        }
        let certificates = Certificates::start(options.reload_interval, options.private_keys)?;
        let certificates = Arc::new(certificates);
        let node = NodeContext {
            workers: count,
            dial_policy: Some(Arc::new(local_dialer.clone())),
            ..options.node
        };
        let filters = Arc::new(NodeFilters::new(node, Host::new(options.modules)));
        Ok(Self {
            workers,
            cluster_capacity: options.cluster_capacity,
            liveness,
            cluster_manager,
            cluster_updates,
            local_dialer,
            used_services: UsedServices::default(),
            metrics: ProxyMetrics::new(
                handles.stats,
                handles.spans,
                runtime_metrics.into(),
                certificates.clone(),
                filters.clone(),
            ),
            certificates,
            managed_certificates: handles.managed_certificates,
            filters,
            file_roots: FileRoots::new(handles.files.clone()),
            files: handles.files,
            span_exporter,
            filter_errors: watch::Sender::default(),
            reset_key: ResetKey::new(data_dir.as_deref()),
            bound: Mutex::new(bound),
            is_resuming: AtomicBool::new(false),
            is_draining: AtomicBool::new(false),
            service_listeners: watch::Sender::default(),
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
        let (shared, workers) = (bound.shared_ports(&config), self.workers.len());
        let mut plan = ListenerPlan::new(&bound.declared, &config, tls, shared, workers);
        let mut opened = std::mem::take(&mut plan.opened);
        self.local_dialer.apply(&config);
        self.files.apply(&config);
        self.metrics.stats.routes.apply(&config);
        let header_errors = self.open_secret_headers(&config).await;
        self.span_exporter.apply(config.defaults.tracing.as_deref());
        let mut filters = self.start_filters(&config).await;
        self.publish_filter_errors(header_errors);
        loop {
            let before = self.metrics.sources().config.clone();
            let mut close = plan.closing(&bound.declared);
            let changes = bound.update_services(&config, &plan.active).await;
            opened.extend(changes.opened);
            close.extend(changes.close);
            plan.shared_ports = bound.shared_ports(&config);
            bound.declared.clone_from(&plan.active);
            let snapshot = Arc::new(self.snapshot(&config, &bound));
            self.certificates.set_listeners(plan.active_acceptors());
            self.load_cluster_tls(before, &snapshot).await;
            self.cluster_manager
                .apply(&config, &snapshot.clusters)
                .await;
            let filters = Arc::new(std::mem::take(&mut filters));
            self.apply_to_workers(&snapshot, &filters, opened, &close, &plan.awaited())
                .await;
            let is_declared = |address| plan.active.iter().any(|active| active.bound == address);
            retain_stored(Owner::Listeners, is_declared);
            self.finish_service_update(&bound);
            wait_for_release(&plan.awaited()).await;
            // A listener that has just closed may have blocked a new address (`0.0.0.0` and
            // `127.0.0.1` on one port), which can now be bound.
            opened = plan.open_blocked(workers);
            if opened.is_empty() && plan.blocked.is_empty() {
                break;
            }
        }
        self.file_roots.apply(&config).await;
        let outcomes = plan.outcomes();
        self.outcomes.send_replace(outcomes.clone());
        outcomes
    }

    /// Applies the config of the previous process. The saved endpoints may be out of date, so calls
    /// to its Services wait for an instance as if one had just left.
    pub async fn resume(&self, config: Arc<CompiledConfig>) -> Vec<ListenerOutcome> {
        self.is_resuming.store(true, Ordering::Relaxed);
        self.certificates.set_resumed(&config);
        let outcomes = self.apply(config).await;
        self.is_resuming.store(false, Ordering::Relaxed);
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

    /// The certificates of `tls: auto` and `tls: internal`, and the pending ACME challenges, for
    /// the caller to fill.
    pub fn managed_certificates(&self) -> ManagedCertificates {
        self.managed_certificates.clone()
    }

    /// The session ticket keys that this node shares with others, for the caller to fill.
    pub fn ticket_keys(&self) -> tls::TicketKeys {
        self.certificates.ticket_keys.clone()
    }

    /// The service instances that the service port delivers calls to, for the caller to fill.
    pub fn hosted_instances(&self) -> HostedInstances {
        self.metrics.stats.instances.clone()
    }

    /// How this node's instances are reached, for the caller to fill.
    pub fn local_dialer(&self) -> LocalDialer {
        self.local_dialer.clone()
    }

    /// Subscribes to changes of the clusters' endpoint sets.
    pub fn cluster_updates(&self) -> ClusterUpdates {
        self.cluster_updates.clone()
    }

    /// Reopens the access log files, as a log rotation requires. It does not wait for that.
    pub fn reopen_access_logs(&self) {
        self.metrics.stats.logs.reopen();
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

    /// The endpoints of a cluster (`namespace/name`) that outlier detection has ejected, with the
    /// cause. Returns `None` if there is no such cluster.
    pub fn ejected_endpoints(&self, cluster: &str) -> Option<BTreeMap<SocketAddr, &'static str>> {
        let shared = self.metrics.sources().clusters.get(cluster).cloned()?;
        let active = shared.ejections.read().active.into_iter();
        let causes = active.map(|(address, ejection)| (address, ejection.kind.as_str()));
        Some(causes.collect())
    }

    /// Whether the workers are running.
    pub fn liveness(&self) -> WorkerLiveness {
        self.liveness.clone()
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

    /// The filters whose settings could not be applied. Every [`ProxyServer::apply`] retries them.
    pub fn filter_errors(&self) -> watch::Receiver<Vec<FilterError>> {
        self.filter_errors.subscribe()
    }

    /// Gives in-flight work `drain_timeout` to finish, stops the workers, and exports their last
    /// spans. Service calls, and the clients of stored sockets, are served while that work lasts.
    pub async fn drain(&self, drain_timeout: Duration) {
        let shutdown = Shutdown::new(&self.workers, drain_timeout);
        shutdown.drain().await;
        self.is_draining.store(true, Ordering::Relaxed);
        shutdown.stop_workers().await;
        self.span_exporter.shut_down().await;
    }

    /// Starts the new and changed filters on the blocking thread pool.
    async fn start_filters(&self, config: &Arc<CompiledConfig>) -> FilterChanges {
        if !self.filters.is_outdated(&config.filters) {
            return FilterChanges::default();
        }
        let (filters, config) = (self.filters.clone(), config.clone());
        // After a panic the workers lack the new filters, whose requests then fail.
        let starting = spawn_blocking(move || filters.apply(&config.filters));
        starting.await.unwrap_or_default()
    }

    /// Opens the new header values from Secrets on the blocking thread pool.
    async fn open_secret_headers(&self, config: &Arc<CompiledConfig>) -> Vec<FilterError> {
        if !secret_headers::has_sealed(config) {
            return Vec::new();
        }
        let before = self.metrics.sources().config.clone();
        let (config, keys) = (config.clone(), self.certificates.keys.clone());
        let opening = spawn_blocking(move || secret_headers::open(&config, &before, &*keys));
        opening.await.unwrap_or_default()
    }

    fn publish_filter_errors(&self, header_errors: Vec<FilterError>) {
        let mut errors = self.filters.errors();
        errors.extend(header_errors);
        self.filter_errors.send_if_modified(|known| {
            for error in errors.iter().filter(|error| !known.contains(error)) {
                tracing::error!(error = %error.message, "failed to apply a filter");
            }
            std::mem::replace(known, errors) != *known
        });
    }

    /// Loads the listeners' certificates on the blocking thread pool.
    async fn load_listener_tls(&self, config: &Arc<CompiledConfig>) -> ListenerAcceptors {
        if config
            .listeners
            .values()
            .all(|listener| listener.tls.is_none())
        {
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
        let update =
            move || certificates.update_clusters(&before, &snapshot.config, &snapshot.clusters);
        let _ = spawn_blocking(update).await;
    }

    /// Builds the snapshot for the workers, and updates the metric sources to match.
    fn snapshot(&self, config: &Arc<CompiledConfig>, bound: &Bound) -> Snapshot {
        let workers = self.workers.len();
        let mut sources = self.metrics.sources();
        let before = sources.config.clone();
        let mut replaced = BTreeMap::new();
        for change in config.clusters.changed_since(&before.clusters) {
            if let Some(old) = change.before
                && let Some(shared) = sources.clusters.get(&old.key)
                && let Some(endpoints) = shared.endpoint_set.newest()
            {
                replaced.insert(old.key.clone(), endpoints);
            }
            match (change.before, change.after) {
                (None, Some(new)) => {
                    let dialer = self.local_dialer.for_cluster(&new.key);
                    let shared = ClusterShared::new(workers).with_dialer(dialer);
                    let shared = shared.with_capacity(self.cluster_capacity);
                    let shared = Arc::new(shared.with_used_services(self.used_services.clone()));
                    if self.is_resuming.load(Ordering::Relaxed) {
                        shared.absence.note_loss(Instant::now());
                    }
                    sources.clusters.insert(new.key.clone(), shared);
                }
                (Some(removed), None) => drop(sources.clusters.remove(&removed.key)),
                _ => {}
            }
        }
        let mut listeners = BTreeMap::new();
        let mut by_address = BTreeMap::new();
        for active in bound.all() {
            let label = active.config.name.to_string();
            // A listener's two IP families share its counters, as do the addresses of services.
            let kept = (listeners
                .get(&label)
                .or_else(|| sources.listeners.get(&label)))
            .cloned();
            let counters =
                kept.unwrap_or_else(|| (0..workers).map(|_| Default::default()).collect());
            listeners.insert(label.clone(), counters.clone());
            let entry = ActiveListener {
                config: active.config.clone(),
                role: active.role.clone(),
                address: active.bound.address,
                label: label.into(),
                counters,
                acceptor: active.acceptor.clone(),
                alt_svc: http3::alt_svc(active, &bound.declared),
            };
            by_address.insert(active.bound, entry);
        }
        sources.listeners = listeners;
        sources.config = config.clone();
        Snapshot {
            config: config.clone(),
            clusters: sources.clusters.clone(),
            replaced,
            listeners: by_address,
        }
    }

    /// Sends each worker the snapshot and its sockets, and waits until all have applied them.
    async fn apply_to_workers(
        &self,
        snapshot: &Arc<Snapshot>,
        filters: &Arc<FilterChanges>,
        mut opened: NewSockets,
        close: &[BindAddress],
        awaited: &[BindAddress],
    ) {
        http3::group_sockets(&mut opened, snapshot, &self.reset_key).await;
        let mut waits = Vec::new();
        for (index, worker) in self.workers.iter().enumerate() {
            let share = opened.iter_mut().flat_map(|(address, sockets)| {
                let count = sockets.len().div_ceil(self.workers.len() - index);
                sockets.drain(..count).map(|socket| (*address, socket))
            });
            let (done, finished) = oneshot::channel();
            let apply = Apply {
                snapshot: snapshot.clone(),
                filters: filters.clone(),
                open: share.collect(),
                close: close.to_vec(),
                awaited: awaited.to_vec(),
                done,
            };
            if worker.send(Command::Apply(apply)).await.is_ok() {
                waits.push((index, finished));
            } else {
                tracing::error!(worker = index, "a worker has stopped");
            }
        }
        for (index, wait) in waits {
            // The worker's own thread may note its crash only after the config counts as applied.
            if wait.await.is_err() {
                self.liveness.heartbeat(index).set_crashed();
            }
        }
    }
}

/// 0 stands for one worker on each core.
fn worker_count(configured: usize) -> usize {
    match configured {
        0 => std::thread::available_parallelism().map_or(1, usize::from),
        count => count,
    }
}
