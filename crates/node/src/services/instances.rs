//! The table of the service instances that run on this node.
//!
//! An instance in the table is reachable through the service port, and is probed. The registrar
//! and the health reports follow the table.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use mesh_health::{EndpointKey, Verdict};
use model::NodeName;
use proxy_config::Address;
use proxy_config::compiled::{DiscoveryTarget, Endpoint, HealthCheck, ResourceName};
use proxy_server::health_check::HealthChecker;
use proxy_server::{HostedInstance, ProxyServer};
use tokio::sync::watch;
use tokio::task::AbortHandle;
use tokio::time::{sleep, timeout};

use crate::base::state::active_config::ActiveConfig;
use crate::services::ids::instance_id;
use crate::services::permission::LocalUser;

/// The most instances on one node.
pub(super) const INSTANCES_MAX: usize = 1024;
/// How long instances get to return after the node has restarted, before they count as gone.
pub(super) const RESUME_TIME: Duration = Duration::from_secs(3);
/// The most space that an instance's labels take, so that one instance cannot make the node's
/// registration too large.
const LABEL_BYTES_MAX: usize = 1024;
/// What a label counts beyond its name and value.
const LABEL_OVERHEAD: usize = 8;
/// How long a drain waits for the store. Without it, callers learn of the drain from gossip.
const DEREGISTER_TIMEOUT: Duration = Duration::from_secs(2);
/// Callers have stopped once no call has started for this long.
const QUIET_PERIOD: Duration = Duration::from_millis(250);
/// After this long, further calls are refused, and their callers retry on another instance.
const QUIET_TIMEOUT: Duration = Duration::from_secs(3);
const IN_FLIGHT_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// An instance to add.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct InstanceSpec {
    pub(crate) service: ResourceName,
    /// Where it listens: an IP address or a Unix socket.
    pub(crate) address: Address,
    /// The path to dial in place of the Unix socket in `address`.
    pub(crate) pinned_socket: Option<Arc<str>>,
    /// The Unix user that runs it.
    pub(crate) user: LocalUser,
    pub(crate) labels: BTreeMap<String, String>,
    pub(crate) weight: u32,
}

/// The state of an instance's registration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum InstanceState {
    /// Its probe has not passed yet, or its first registration is in flight.
    Starting,
    /// Its registration failed for this reason, and is being retried.
    Unregistered(String),
    Registered,
    /// It is draining, and the store no longer lists it.
    Deregistered,
}

/// Why an instance cannot be added.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum AddError {
    #[error("{0} is already an instance of this service; stop that one, or use another address")]
    Duplicate(Address),
    #[error("{0} is not an IP address or a Unix socket")]
    Address(Address),
    #[error("this node already runs {INSTANCES_MAX} instances; use another node")]
    Full,
    #[error("the labels take more than {LABEL_BYTES_MAX} bytes; shorten them")]
    Labels,
}

/// Where an instance is in its life cycle.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Phase {
    /// It is not registered until its probe first passes.
    Starting,
    Healthy,
    Unhealthy,
    Draining,
}

/// One row of the table.
#[derive(Debug)]
pub(super) struct Entry {
    pub(super) spec: InstanceSpec,
    pub(super) phase: Phase,
    pub(super) state: watch::Sender<InstanceState>,
    endpoint: Endpoint,
    /// Shared with this entry's [`Row`]. A later instance at the same address has an equal id.
    id: Arc<str>,
}

/// The instances by service and id.
pub(super) type Table = BTreeMap<ResourceName, BTreeMap<Arc<str>, Entry>>;

/// The instances of this node. Clones share the table.
#[derive(Clone)]
pub(crate) struct LocalInstances(Arc<Shared>);

struct Shared {
    node: NodeName,
    proxy: Arc<ProxyServer>,
    active: watch::Receiver<Arc<ActiveConfig>>,
    table: watch::Sender<Table>,
}

/// An instance in the table. Dropping it removes the instance without draining it.
pub(crate) struct LocalInstance {
    row: Row,
    hosted: HostedInstance,
    state: watch::Receiver<InstanceState>,
    probe: AbortHandle,
}

/// Access to one entry.
#[derive(Clone)]
struct Row {
    shared: Arc<Shared>,
    service: ResourceName,
    id: Arc<str>,
}

impl InstanceSpec {
    fn check_labels(&self) -> Result<(), AddError> {
        let size = |(name, value): (&String, &String)| name.len() + value.len() + LABEL_OVERHEAD;
        let fits = self.labels.iter().map(size).sum::<usize>() <= LABEL_BYTES_MAX;
        fits.then_some(()).ok_or(AddError::Labels)
    }
}

impl LocalInstances {
    pub(crate) fn new(
        node: NodeName,
        proxy: Arc<ProxyServer>,
        active: watch::Receiver<Arc<ActiveConfig>>,
    ) -> Self {
        Self(Arc::new(Shared {
            node,
            proxy,
            active,
            table: watch::Sender::default(),
        }))
    }

    /// Adds an instance, which is registered once its probe has passed. The probe runs on the
    /// current runtime. The caller must hold the service's certificate.
    pub(crate) fn add(&self, spec: InstanceSpec) -> Result<LocalInstance, AddError> {
        self.insert(spec, Phase::Starting)
    }

    /// Adds an instance that is registered at once, so that it is listed while it is unhealthy.
    pub(super) fn add_static(&self, spec: InstanceSpec) -> Result<LocalInstance, AddError> {
        self.insert(spec, Phase::Unhealthy)
    }

    pub(super) fn node(&self) -> &NodeName {
        &self.0.node
    }

    pub(super) fn table(&self) -> watch::Receiver<Table> {
        self.0.table.subscribe()
    }

    fn insert(&self, spec: InstanceSpec, phase: Phase) -> Result<LocalInstance, AddError> {
        spec.check_labels()?;
        let id = instance_id(&self.0.node, &spec.address);
        let endpoint = Endpoint::local_instance(&id, &spec.address);
        let mut endpoint = endpoint.ok_or_else(|| AddError::Address(spec.address.clone()))?;
        endpoint.socket = spec.pinned_socket.clone().or(endpoint.socket);
        let (sender, state) = watch::channel(InstanceState::Starting);
        let mut result = Ok(());
        self.0.table.send_if_modified(|table| {
            if (table.get(&spec.service)).is_some_and(|entries| entries.contains_key(&id)) {
                result = Err(AddError::Duplicate(spec.address.clone()));
            } else if table.values().map(BTreeMap::len).sum::<usize>() >= INSTANCES_MAX {
                result = Err(AddError::Full);
            } else {
                let entry = Entry {
                    spec: spec.clone(),
                    phase,
                    state: sender,
                    endpoint: endpoint.clone(),
                    id: Arc::clone(&id),
                };
                let entries = table.entry(spec.service.clone()).or_default();
                entries.insert(Arc::clone(&id), entry);
                self.0.update_local_cluster(table, &spec.service);
            }
            result.is_ok()
        });
        result?;
        let hosted = self.0.proxy.hosted_instances();
        let hosted = hosted.add(spec.service.clone(), &id, endpoint.address);
        let row = Row {
            shared: Arc::clone(&self.0),
            service: spec.service,
            id,
        };
        Ok(LocalInstance {
            probe: tokio::spawn(row.clone().probe(endpoint)).abort_handle(),
            row,
            hosted,
            state,
        })
    }
}

impl Shared {
    /// Called with the table locked, so that updates reach the proxy in order.
    fn update_local_cluster(&self, table: &Table, service: &ResourceName) {
        let entries = table.get(service).into_iter().flat_map(BTreeMap::values);
        let endpoints = entries.map(|entry| entry.endpoint.clone()).collect();
        let target = DiscoveryTarget::LocalInstances(service.clone());
        self.proxy.set_discovered([(target, endpoints)]);
    }
}

impl LocalInstance {
    pub(crate) fn states(&self) -> watch::Receiver<InstanceState> {
        self.state.clone()
    }

    /// Takes the labels and the weight of `spec`, without interrupting calls.
    pub(super) fn update(&self, spec: InstanceSpec) -> Result<(), AddError> {
        spec.check_labels()?;
        self.row.edit(|entry| {
            (entry.spec.labels, entry.spec.weight) = (spec.labels, spec.weight);
            true
        });
        Ok(())
    }

    /// Deregisters the instance, and waits until callers have stopped and their requests have
    /// finished. The caller bounds the wait, since a stream may never end.
    pub(crate) async fn drain(&self) {
        self.probe.abort();
        self.row.set_phase(|_| Phase::Draining);
        let mut states = self.states();
        let deregistered = states.wait_for(|state| *state != InstanceState::Registered);
        drop(timeout(DEREGISTER_TIMEOUT, deregistered).await);
        let quiet = async {
            let mut before = None;
            while before != Some(self.hosted.started()) {
                before = Some(self.hosted.started());
                sleep(QUIET_PERIOD).await;
            }
        };
        drop(timeout(QUIET_TIMEOUT, quiet).await);
        self.hosted.close();
        while self.hosted.in_flight() > 0 {
            sleep(IN_FLIGHT_POLL_INTERVAL).await;
        }
    }
}

impl Drop for LocalInstance {
    fn drop(&mut self) {
        self.probe.abort();
        let Row {
            shared,
            service,
            id,
        } = &self.row;
        shared.table.send_modify(|table| {
            if let Some(entries) = table.get_mut(service) {
                entries.remove(id);
                if entries.is_empty() {
                    table.remove(service);
                }
            }
            shared.update_local_cluster(table, service);
        });
    }
}

impl Row {
    /// `change` returns whether it changed the entry.
    fn edit(&self, change: impl FnOnce(&mut Entry) -> bool) {
        self.shared.table.send_if_modified(|table| {
            let entries = table.get_mut(&self.service);
            let entry = entries.and_then(|entries| entries.get_mut(&self.id));
            (entry.filter(|entry| Arc::ptr_eq(&entry.id, &self.id))).is_some_and(change)
        });
    }

    fn set_phase(&self, next: impl FnOnce(Phase) -> Phase) {
        self.edit(|entry| {
            let before = entry.phase;
            entry.phase = next(before);
            entry.phase != before
        });
    }

    /// Runs the Service's probe, as the config changes, and records its verdicts.
    async fn probe(self, endpoint: Endpoint) {
        let mut active = self.shared.active.clone();
        let mut checker = HealthChecker::new();
        let mut reports = checker.reports();
        let key = EndpointKey {
            cluster: format!("service {}", self.service).into(),
            address: endpoint.address,
        };
        loop {
            let config = Arc::clone(&active.borrow_and_update().compiled.config);
            let probe = config.services.get(&self.service).map(|service| {
                let probe = HealthCheck {
                    socket: endpoint.socket.clone(),
                    // Makes the first check immediate.
                    hold_new_endpoints: true,
                    ..service.probe.clone()
                };
                (key.clone(), probe)
            });
            drop(config);
            checker.assign(probe.into_iter().collect());
            let latest = Arc::clone(&reports.borrow_and_update());
            let report = latest.get(&key.cluster);
            let verdict = report.and_then(|report| report.verdicts.get(&key.address).copied());
            self.set_phase(|phase| match (phase, verdict) {
                (Phase::Draining, _) => Phase::Draining,
                (_, Some(Verdict::Healthy)) => Phase::Healthy,
                (Phase::Starting, _) => Phase::Starting,
                _ => Phase::Unhealthy,
            });
            tokio::select! {
                Ok(()) = active.changed() => {}
                _ = reports.changed() => {}
            }
        }
    }
}
