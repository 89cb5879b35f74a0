//! Active health checks: runs the checks assigned to this node and publishes their verdicts.
//!
//! Each endpoint has one task, on the caller's runtime and never on a worker's. The `mesh-health`
//! crate assigns endpoints to nodes and merges the nodes' reports.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::net::{Ipv4Addr, SocketAddr};
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::FutureExt;
use mesh_health::{EndpointKey, Observation, Threshold, Verdict};
use prometheus_client::encoding::{EncodeLabelSet, EncodeLabelValue};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::registry::Registry;
use proxy_config::compiled::{HealthCheck, ResourceName};
use proxy_secrets::{PlaintextKeys, PrivateKeys};
use tokio::sync::{Semaphore, watch};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::Instant;

use crate::cluster::{Dialer, LocalDialer};

pub(crate) mod check;
pub(crate) mod connectors;
mod last;

pub use check::HealthCheckError;
#[cfg(any(test, fuzzing))]
pub(crate) use check::fuzz_status;
pub use last::LastCheck;
pub use mesh_health::Reports;

use connectors::Connectors;

/// The limit of concurrent health checks. Further ones wait, so that a large assignment cannot
/// exhaust the process's file descriptors.
pub const CHECKS_IN_FLIGHT_MAX: usize = 256;

/// An endpoint's first check is delayed at random by up to this much (or one interval, if that is
/// shorter), so that a new config does not start all checks at once.
const INITIAL_JITTER: Duration = Duration::from_secs(1);

/// Each interval is shortened at random by up to `1 / JITTER_DIVISOR`, so that nodes drift apart.
/// It is never lengthened, so a dead endpoint is detected within the configured time.
const JITTER_DIVISOR: u32 = 10;

/// Runs the health checks assigned to this node. Dropping it stops them.
#[derive(Debug)]
pub struct HealthChecker {
    running: BTreeMap<EndpointKey, RunningCheck>,
    tasks: JoinSet<()>,
    dialer: LocalDialer,
    /// Set if it checks this Service's instances, and not the endpoints of Clusters.
    service: Option<ResourceName>,
    last: Option<LastCheck>,
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct RunningCheck {
    probe: HealthCheck,
    /// Set before the task is aborted, so that a late result is discarded.
    cancelled: Arc<AtomicBool>,
    task: AbortHandle,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Outcome {
    outcome: OutcomeLabel,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, EncodeLabelValue)]
enum OutcomeLabel {
    Success,
    Failure,
}

/// The state shared by all check tasks.
#[derive(Debug)]
struct Shared {
    reports: watch::Sender<Arc<Reports>>,
    permits: Semaphore,
    connectors: Connectors,
    probes: Family<Outcome, Counter>,
    transitions: Counter,
}

impl Default for HealthChecker {
    fn default() -> Self {
        Self::new()
    }
}

impl HealthChecker {
    /// Creates a health checker with no assignment.
    pub fn new() -> Self {
        Self::with_keys(Arc::new(PlaintextKeys))
    }

    /// Like [`Self::new`], with a way to unseal the private keys of Secrets.
    pub fn with_keys(private_keys: Arc<dyn PrivateKeys>) -> Self {
        let shared = Shared {
            reports: watch::channel(Arc::default()).0,
            permits: Semaphore::new(CHECKS_IN_FLIGHT_MAX),
            connectors: Connectors::new(private_keys),
            probes: Family::default(),
            transitions: Counter::default(),
        };
        Self {
            running: BTreeMap::new(),
            tasks: JoinSet::new(),
            dialer: LocalDialer::default(),
            service: None,
            last: None,
            shared: Arc::new(shared),
        }
    }

    /// Makes the checks connect as the proxy with this dialer does.
    pub fn with_dialer(self, dialer: LocalDialer) -> Self {
        Self { dialer, ..self }
    }

    /// Creates a health checker for this node's instances of `service`.
    pub fn for_instances(dialer: &LocalDialer, service: &ResourceName) -> Self {
        Self {
            dialer: dialer.clone(),
            service: Some(service.clone()),
            ..Self::new()
        }
    }

    /// Records the result of each check in `last`.
    pub fn recording(self, last: LastCheck) -> Self {
        Self {
            last: Some(last),
            ..self
        }
    }

    /// Replaces this node's assignment.
    ///
    /// An unchanged check keeps running. A changed one restarts from its last verdict. Verdicts on
    /// endpoints that are no longer assigned are removed from the reports immediately. Must be
    /// called on the runtime that is to run the checks.
    pub fn assign(&mut self, assignment: BTreeMap<EndpointKey, HealthCheck>) {
        let probed = self.running.keys();
        let mut clusters: BTreeMap<Arc<str>, BTreeMap<EndpointKey, HealthCheck>> = probed
            .map(|endpoint| (Arc::clone(&endpoint.cluster), BTreeMap::new()))
            .collect();
        for (endpoint, probe) in assignment {
            let cluster = clusters.entry(Arc::clone(&endpoint.cluster)).or_default();
            cluster.insert(endpoint, probe);
        }
        for (cluster, checks) in clusters {
            self.assign_cluster(&cluster, checks);
        }
    }

    /// Like [`Self::assign`], for one cluster. The cost depends only on the size of that cluster.
    pub fn assign_cluster(
        &mut self,
        cluster: &Arc<str>,
        assignment: BTreeMap<EndpointKey, HealthCheck>,
    ) {
        let stale: Vec<EndpointKey> = of_cluster(&self.running, cluster)
            .filter(|(endpoint, running)| assignment.get(endpoint) != Some(&running.probe))
            .map(|(endpoint, _)| endpoint.clone())
            .collect();
        for endpoint in stale {
            if let Some(running) = self.running.remove(&endpoint) {
                running.cancel();
            }
        }
        self.shared.retain_assigned(cluster, &assignment);
        self.start_missing(assignment);
    }

    /// Starts the checks that are not running yet.
    fn start_missing(&mut self, assignment: BTreeMap<EndpointKey, HealthCheck>) {
        while self.tasks.try_join_next().is_some() {}
        for (endpoint, probe) in assignment {
            if let Entry::Vacant(vacant) = self.running.entry(endpoint) {
                let cancelled = Arc::new(AtomicBool::new(false));
                let check_task = CheckTask {
                    endpoint: vacant.key().clone(),
                    probe: probe.clone(),
                    dialer: match &self.service {
                        Some(service) => self.dialer.for_instances(service),
                        None => self.dialer.for_cluster(&vacant.key().cluster),
                    },
                    last: self.last.clone(),
                    cancelled: Arc::clone(&cancelled),
                    shared: Arc::clone(&self.shared),
                };
                let task = self.tasks.spawn(check_task.run_forever());
                vacant.insert(RunningCheck {
                    probe,
                    cancelled,
                    task,
                });
            }
        }
    }

    /// Checks an endpoint once, without a verdict. A peer's verdict does not show whether its probe
    /// timed out, which is what the requests that wait at the endpoint need to know.
    pub fn check_for_timeout(&mut self, endpoint: EndpointKey, probe: HealthCheck) {
        if self.running.contains_key(&endpoint) {
            return;
        }
        while self.tasks.try_join_next().is_some() {}
        let (dialer, shared) = (
            self.dialer.for_cluster(&endpoint.cluster),
            Arc::clone(&self.shared),
        );
        self.tasks.spawn(async move {
            let _permit = shared.permits.acquire().await;
            let result = check::check(endpoint.address, &probe, &dialer, &shared.connectors).await;
            if result.is_err_and(|error| error.is_timeout()) {
                dialer.probe_timeouts().add(endpoint);
            }
        });
    }

    /// Subscribes to this node's reports, which change only when a verdict does.
    pub fn reports(&self) -> watch::Receiver<Arc<Reports>> {
        self.shared.reports.subscribe()
    }

    /// Registers the metrics, with the prefix `skein_probe_`.
    pub fn register(&self, registry: &mut Registry) {
        let registry = registry.sub_registry_with_prefix("skein_probe");
        let probes = self.shared.probes.clone();
        registry.register(
            "probes",
            "Health checks run by this node: `Success` or `Failure`",
            probes,
        );
        let transitions = self.shared.transitions.clone();
        registry.register(
            "transitions",
            "Changes of this node's health check verdicts",
            transitions,
        );
    }
}

impl RunningCheck {
    fn cancel(&self) {
        self.cancelled.store(true, Ordering::Relaxed);
        self.task.abort();
    }
}

/// The running checks of one cluster.
fn of_cluster<'a>(
    running: &'a BTreeMap<EndpointKey, RunningCheck>,
    cluster: &'a Arc<str>,
) -> impl Iterator<Item = (&'a EndpointKey, &'a RunningCheck)> {
    let first = EndpointKey {
        cluster: Arc::clone(cluster),
        address: (Ipv4Addr::UNSPECIFIED, 0).into(),
    };
    running
        .range(first..)
        .take_while(move |(endpoint, _)| endpoint.cluster == *cluster)
}

/// Drops the verdicts of `cluster` that `keeps` rejects. Returns whether there were any.
fn retain(
    reports: &mut Arc<Reports>,
    cluster: &Arc<str>,
    keeps: impl Fn(&SocketAddr) -> bool,
) -> bool {
    if reports
        .get(cluster)
        .is_none_or(|report| report.verdicts.keys().all(&keeps))
    {
        return false;
    }
    let reports = Arc::make_mut(reports);
    let verdicts = &mut reports.edit(cluster).verdicts;
    verdicts.retain(|address, _| keeps(address));
    if verdicts.is_empty() {
        reports.remove(cluster);
    }
    true
}

impl Shared {
    /// Drops the verdicts on the endpoints of `cluster` that are not in `assignment`.
    fn retain_assigned(&self, cluster: &Arc<str>, assignment: &BTreeMap<EndpointKey, HealthCheck>) {
        let keeps = |address: &SocketAddr| {
            assignment.contains_key(&EndpointKey {
                cluster: Arc::clone(cluster),
                address: *address,
            })
        };
        self.reports
            .send_if_modified(|reports| retain(reports, cluster, keeps));
    }

    fn verdict(&self, endpoint: &EndpointKey) -> Option<Verdict> {
        self.reports
            .borrow()
            .get(&endpoint.cluster)?
            .verdicts
            .get(&endpoint.address)
            .copied()
    }

    /// Drops the verdict on one endpoint.
    fn withdraw(&self, task: &CheckTask) {
        let EndpointKey { cluster, address } = &task.endpoint;
        self.reports.send_if_modified(|reports| {
            if task.cancelled.load(Ordering::Relaxed) {
                return false;
            }
            retain(reports, cluster, |other| other != address)
        });
    }

    /// Writes a changed verdict into the report of its cluster.
    fn publish(&self, task: &CheckTask, verdict: Verdict) {
        let EndpointKey { cluster, address } = &task.endpoint;
        self.reports.send_if_modified(|reports| {
            // This and `retain_assigned` hold the channel's lock, so a dropped verdict cannot
            // reappear.
            if task.cancelled.load(Ordering::Relaxed) {
                return false;
            }
            let report = Arc::make_mut(reports).edit(cluster);
            report.verdicts.insert(*address, verdict);
            true
        });
    }
}

/// The task that checks one endpoint.
#[derive(Debug)]
struct CheckTask {
    endpoint: EndpointKey,
    probe: HealthCheck,
    dialer: Dialer,
    last: Option<LastCheck>,
    cancelled: Arc<AtomicBool>,
    shared: Arc<Shared>,
}

impl CheckTask {
    /// The endpoint in log lines. The address of a Unix socket is only a placeholder.
    fn label(&self) -> String {
        match &self.probe.socket {
            Some(path) => format!("unix:{path}"),
            None => self.endpoint.address.to_string(),
        }
    }

    /// Runs checks until aborted. After a panic it restarts, or this endpoint's failure would go
    /// unnoticed. The pause prevents a hot loop.
    async fn run_forever(self) {
        loop {
            let run = AssertUnwindSafe(self.run()).catch_unwind();
            if run.await.is_err() {
                let (cluster, address) = (&self.endpoint.cluster, self.label());
                tracing::error!(%cluster, %address, "a health check panicked; restarting it");
                tokio::time::sleep(self.probe.every.min(INITIAL_JITTER)).await;
            }
        }
    }

    async fn run(&self) {
        let HealthCheck {
            every,
            unhealthy_after,
            healthy_after,
            fail_closed,
            ..
        } = self.probe;
        let inherited = self.shared.verdict(&self.endpoint);
        let mut threshold = Threshold::new(unhealthy_after, healthy_after, inherited);
        // Held endpoints are checked immediately. Otherwise the first one to pass after start-up
        // would get all traffic.
        if fail_closed {
            // The first result decides, because an inherited verdict may be about another role.
            let mut first = Threshold::new(1, 1, inherited);
            self.check_once(&mut first).await;
            threshold = Threshold::new(unhealthy_after, healthy_after, first.verdict());
            tokio::time::sleep(every).await;
        } else if !self.probe.hold_new_endpoints || inherited.is_some() {
            tokio::time::sleep(every.min(INITIAL_JITTER).mul_f32(rand::random())).await;
        }
        let mut is_spread = false;
        loop {
            let started = Instant::now();
            let observation = self.check_once(&mut threshold).await;
            // The first checks run close together, and one interval of random length spreads the
            // later ones evenly. It follows a success, so that consecutive failures stay a full
            // interval apart.
            let spreads = !is_spread && observation == Observation::Success;
            is_spread |= spreads;
            let max_jitter = if spreads {
                every
            } else {
                every / JITTER_DIVISOR
            };
            let jitter = max_jitter.mul_f32(rand::random());
            tokio::time::sleep_until(started + every - jitter).await;
        }
    }

    async fn check_once(&self, threshold: &mut Threshold) -> Observation {
        // The semaphore is never closed. If it were, checks would still run, without a limit.
        let permit = self.shared.permits.acquire().await;
        // Boxed, so that an idle task does not hold the memory of a handshake.
        let (address, connectors) = (self.endpoint.address, &self.shared.connectors);
        let attempt = Box::pin(check::check(address, &self.probe, &self.dialer, connectors));
        let result = attempt.await;
        drop(permit);
        let is_of_traffic_port = self.probe.port.is_none() && self.probe.socket.is_none();
        let is_timeout = result.as_ref().is_err_and(HealthCheckError::is_timeout);
        if is_of_traffic_port && is_timeout {
            self.dialer.suspect(address);
        }
        if is_timeout {
            self.dialer.probe_timeouts().add(self.endpoint.clone());
        }
        // Before the verdict is published, so that its event has the cause.
        let cause = result.as_ref().err().map(HealthCheckError::cause);
        if let Some(last) = &self.last {
            last.set(address, &self.probe, cause);
        } else if let Some(cause) = cause {
            self.dialer.probe_causes().insert(&self.endpoint, cause);
        }
        let (observation, outcome) = match result {
            Ok(()) => (Observation::Success, OutcomeLabel::Success),
            Err(_) => (Observation::Failure, OutcomeLabel::Failure),
        };
        self.shared.probes.get_or_create(&Outcome { outcome }).inc();
        if matches!(result, Err(HealthCheckError::Files(_))) {
            // This node cannot load the cluster's CA or key, which implies nothing about the
            // endpoint.
            *threshold = Threshold::new(self.probe.unhealthy_after, self.probe.healthy_after, None);
            self.shared.withdraw(self);
        } else if let Some(verdict) = threshold.observe(observation) {
            self.shared.transitions.inc();
            let (cluster, address) = (&self.endpoint.cluster, self.label());
            match result {
                Ok(()) => tracing::info!(%cluster, %address, ?verdict, "health check passed"),
                Err(error) => {
                    tracing::warn!(
                        %cluster,
                        %address,
                        ?verdict,
                        probe_port = self.probe.port,
                        %error,
                        "health check failed"
                    )
                }
            }
            self.shared.publish(self, verdict);
        }
        if cause.is_none() && threshold.verdict() == Some(Verdict::Healthy) {
            self.dialer.probe_causes().remove(&self.endpoint);
        }
        observation
    }
}

impl Drop for CheckTask {
    fn drop(&mut self) {
        self.dialer.probe_causes().remove(&self.endpoint);
    }
}

#[cfg(test)]
mod tests;
