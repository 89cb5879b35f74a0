//! The table of the service instances that run on this node.
//!
//! An instance in the table is reachable through the service port, and is probed. The registrar
//! and the health reports follow the table.

mod identity;
mod report;
mod spec;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use mesh_health::{EndpointKey, Verdict};
use model::NodeName;
use node_base::state::active_config::ActiveConfig;
use proxy_config::compiled::{
    DiscoveryTarget, Endpoint, HealthCheck, Instance, ProbeMode, ResourceName, Service,
};
use proxy_server::health_check::{HealthChecker, LastCheck};
use proxy_server::{ClaimGuard, HostedInstance, ProxyServer};
use tokio::sync::{Notify, watch};
use tokio::task::AbortHandle;
use tokio::time::{sleep, timeout};

use identity::Entries;
pub(crate) use identity::holder;
pub(crate) use spec::{AddError, INSTANCES_MAX, InstanceSpec, OfferedPort, Workload};

/// How long instances get to return after the node has restarted, before they count as gone.
pub(crate) const RESUME_TIME: Duration = Duration::from_secs(3);
/// How long a drain waits for the store. Without it, callers learn of the drain from gossip.
const DEREGISTER_TIMEOUT: Duration = Duration::from_secs(2);
/// Callers have stopped once no call has started for this long.
const QUIET_PERIOD: Duration = Duration::from_millis(250);
/// After this long, further calls are refused, and their callers retry on another instance.
const QUIET_TIMEOUT: Duration = Duration::from_secs(3);
const IN_FLIGHT_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The state of an instance's registration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum InstanceState {
    /// Its probe has not passed yet, or its first registration is in flight.
    Starting,
    /// Its registration was refused for this reason, and is being retried.
    Unregistered(String),
    /// No server could store its registration, for this reason. It is being retried.
    StoreUnavailable(String),
    Registered,
    /// It is draining, and the store no longer lists it.
    Deregistered,
}

/// Where an instance is in its life cycle.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Phase {
    /// It is not registered until its probe first passes.
    Starting,
    Healthy,
    Unhealthy,
    Draining,
}

/// One row of the table.
pub(crate) struct Entry {
    pub spec: InstanceSpec,
    pub phase: Phase,
    pub state: watch::Sender<InstanceState>,
    /// One for each port that it offers.
    endpoints: Vec<Endpoint>,
    claims: Vec<ClaimGuard>,
    last_check: LastCheck,
    is_static: bool,
    /// Shared with this entry's [`Row`]. A later instance at the same address has an equal id.
    id: Arc<str>,
    /// The id of another registration that it serves until its own is listed.
    inherited: Option<Arc<str>>,
    /// Another instance has inherited its id, and it has not taken that back yet.
    is_displaced: bool,
}

/// The instances by service and id.
pub(crate) type Table = BTreeMap<ResourceName, Entries>;

/// The instances of this node. Clones share the table.
#[derive(Clone)]
pub struct LocalInstances(Arc<Shared>);

struct Shared {
    node: NodeName,
    proxy: Arc<ProxyServer>,
    active: watch::Receiver<Arc<ActiveConfig>>,
    table: watch::Sender<Table>,
}

/// An instance in the table. Dropping it removes the instance without draining it.
pub struct LocalInstance {
    row: Row,
    /// One for each id under which it has taken calls.
    hosted: Vec<(Arc<str>, HostedInstance)>,
    state: watch::Receiver<InstanceState>,
    probe: AbortHandle,
}

/// Access to one entry.
#[derive(Clone)]
struct Row {
    shared: Arc<Shared>,
    service: ResourceName,
    id: Arc<str>,
    /// Wakes the probe after the entry's spec has changed.
    updated: Arc<Notify>,
}

impl LocalInstances {
    pub fn new(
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
    pub fn add(&self, spec: InstanceSpec) -> Result<LocalInstance, AddError> {
        self.insert(spec, false)
    }

    /// Adds an instance that is registered at once, so that it is listed while it is unhealthy.
    pub(crate) fn add_static(&self, spec: InstanceSpec) -> Result<LocalInstance, AddError> {
        self.insert(spec, true)
    }

    pub fn node(&self) -> &NodeName {
        &self.0.node
    }

    pub(crate) fn table(&self) -> watch::Receiver<Table> {
        self.0.table.subscribe()
    }

    fn insert(&self, mut spec: InstanceSpec, is_static: bool) -> Result<LocalInstance, AddError> {
        let listed = self.0.listed(&spec.service);
        let (sender, state) = watch::channel(InstanceState::Starting);
        let last_check = LastCheck::default();
        let add = |table: &mut Table| -> Result<_, AddError> {
            let none = Entries::new();
            let entries = table.get(&spec.service).unwrap_or(&none);
            let id = identity::assign(&mut spec, &self.0.node, entries, &listed);
            let id = id.ok_or_else(|| AddError::Duplicate(spec.address.clone()))?;
            let endpoints = spec.endpoints(&id)?;
            let address = endpoints[0].address;
            let entry = Entry {
                spec: spec.clone(),
                phase: if is_static {
                    Phase::Unhealthy
                } else {
                    Phase::Starting
                },
                state: sender,
                last_check: last_check.clone(),
                claims: self.0.claim(&spec, &endpoints, is_static),
                endpoints,
                is_static,
                id: Arc::clone(&id),
                inherited: None,
                is_displaced: false,
            };
            let entries = table.entry(spec.service.clone()).or_default();
            entries.insert(Arc::clone(&id), entry);
            self.0.update_local_cluster(table, &spec.service);
            Ok((id, address))
        };
        let mut result = Err(AddError::Full);
        self.0.table.send_if_modified(|table| {
            if table.values().map(BTreeMap::len).sum::<usize>() < INSTANCES_MAX {
                result = add(table);
            }
            result.is_ok()
        });
        let (id, address) = result?;
        let hosted = self.0.proxy.hosted_instances();
        let hosted = vec![(id.clone(), hosted.add(spec.service.clone(), &id, address))];
        let row = Row {
            shared: Arc::clone(&self.0),
            service: spec.service,
            id,
            updated: Arc::default(),
        };
        Ok(LocalInstance {
            probe: tokio::spawn(row.clone().probe(last_check)).abort_handle(),
            row,
            hosted,
            state,
        })
    }
}

impl Shared {
    /// The registrations of `service` on this node as callers know them, once for each port.
    fn listed(&self, service: &ResourceName) -> Vec<Arc<Instance>> {
        let config = Arc::clone(&self.active.borrow().compiled.config);
        let ports = config
            .services
            .get(service)
            .into_iter()
            .flat_map(|it| it.all_ports.iter());
        let mut listed = Vec::new();
        for cluster in ports.filter_map(|it| self.proxy.cluster(&it.outbound.key)) {
            let instances = cluster
                .endpoints
                .iter()
                .filter_map(|it| it.instance.as_ref());
            listed.extend(instances.filter(|it| it.node == self.node).cloned());
        }
        listed
    }

    fn claim(
        &self,
        spec: &InstanceSpec,
        endpoints: &[Endpoint],
        is_static: bool,
    ) -> Vec<ClaimGuard> {
        let dialer = self.proxy.local_dialer();
        spec.claims(endpoints, is_static)
            .map(|it| dialer.claim(it))
            .collect()
    }

    /// Called with the table locked, so that updates reach the proxy in order.
    fn update_local_cluster(&self, table: &Table, service: &ResourceName) {
        let entries = table.get(service).into_iter().flat_map(BTreeMap::values);
        let endpoints = entries.flat_map(|entry| entry.endpoints.clone()).collect();
        let target = DiscoveryTarget::LocalInstances(service.clone());
        self.proxy.set_discovered([(target, endpoints)]);
        // Draining and rolling restarts depend on the state of the other instances.
        self.proxy.used_services().insert(service);
    }
}

impl LocalInstance {
    pub fn id(&self) -> Arc<str> {
        Arc::clone(&self.row.id)
    }

    pub(crate) fn passes_probe(&self) -> bool {
        let table = self.row.shared.table.borrow();
        let entry = table
            .get(&self.row.service)
            .and_then(|it| it.get(&self.row.id));
        entry.is_some_and(|it| it.phase == Phase::Healthy && it.spec.is_ready)
    }

    pub(crate) fn states(&self) -> watch::Receiver<InstanceState> {
        self.state.clone()
    }

    /// Takes a new `spec` with the same first address, without interrupting calls.
    pub fn update(&self, mut spec: InstanceSpec) -> Result<(), AddError> {
        let Row {
            shared,
            service,
            id,
            updated,
        } = &self.row;
        self.row.keep_identity(&mut spec);
        let endpoints = spec.endpoints(id)?;
        shared.table.send_if_modified(|table| {
            let Some(entry) = self.row.entry(table).filter(|it| it.spec != spec) else {
                return false;
            };
            entry.claims = shared.claim(&spec, &endpoints, entry.is_static);
            (entry.spec, entry.endpoints) = (spec, endpoints);
            shared.update_local_cluster(table, service);
            updated.notify_one();
            true
        });
        Ok(())
    }

    /// Takes over a registration that no healthy instance serves if the store is unavailable, and
    /// returns to its own id when it can.
    pub(crate) fn inherit(&mut self, is_store_unavailable: bool) {
        let Row {
            shared,
            service,
            id,
            ..
        } = &self.row;
        let is_unsettled = (shared.table.borrow().get(service))
            .and_then(|entries| entries.get(id))
            .is_some_and(|it| it.is_displaced || it.inherited.is_some());
        if !is_store_unavailable && !is_unsettled {
            return;
        }
        let listed = shared.listed(service);
        shared.table.send_if_modified(|table| {
            let Some(entries) = table.get_mut(service) else {
                return false;
            };
            let before = entries[id].inherited.clone();
            let Some(taken) = identity::inherit(id, entries, &listed) else {
                return entries[id].inherited != before;
            };
            let address = entries[id].endpoints[0].address;
            let hosted = shared
                .proxy
                .hosted_instances()
                .add(service.clone(), &taken, address);
            self.hosted
                .retain(|(id, it)| *id != taken || it.in_flight() > 0);
            self.hosted.push((taken, hosted));
            true
        });
    }

    /// The offered ports that no port of the Service leads to.
    pub(crate) fn unused_ports(&self) -> Vec<String> {
        let Some((service, spec, _)) = self.row.read() else {
            return Vec::new();
        };
        let offers = spec.offers();
        let used = Vec::from_iter(
            service
                .all_ports
                .iter()
                .filter_map(|it| it.selector.select(&offers)),
        );
        let unused = offers
            .iter()
            .enumerate()
            .filter(|(index, _)| !used.contains(index));
        unused.map(|(_, offer)| offer.to_string()).collect()
    }

    /// Deregisters the instance, and waits until callers have stopped and their requests have
    /// finished. The caller bounds the wait, since a stream may never end.
    pub async fn drain(&self) {
        self.withdraw().await;
        self.finished().await;
    }

    /// The first half of a drain, after which no new call reaches the instance.
    pub(crate) async fn withdraw(&self) {
        self.probe.abort();
        self.row.set_phase(|_| Phase::Draining);
        let mut states = self.states();
        let deregistered = states.wait_for(|state| *state != InstanceState::Registered);
        drop(timeout(DEREGISTER_TIMEOUT, deregistered).await);
        let quiet = async {
            let started = || self.hosted.iter().map(|(_, it)| it.started()).sum::<u64>();
            let mut before = None;
            while before != Some(started()) {
                before = Some(started());
                sleep(QUIET_PERIOD).await;
            }
        };
        drop(timeout(QUIET_TIMEOUT, quiet).await);
        for (_, hosted) in &self.hosted {
            hosted.close();
        }
    }

    /// Its calls, under each id that it has had.
    pub(crate) fn calls(&self) -> impl Iterator<Item = &HostedInstance> {
        self.hosted.iter().map(|(_, it)| it)
    }

    /// Waits until no call is in flight.
    pub(crate) async fn finished(&self) {
        while self.calls().any(|it| it.in_flight() > 0) {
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
            ..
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
    fn entry<'a>(&self, table: &'a mut Table) -> Option<&'a mut Entry> {
        let entry = table.get_mut(&self.service)?.get_mut(&self.id);
        entry.filter(|entry| Arc::ptr_eq(&entry.id, &self.id))
    }

    /// The Service, the spec, and the endpoint to probe: the first, unless it offers the probed port.
    fn read(&self) -> Option<(Arc<Service>, InstanceSpec, Endpoint)> {
        let config = Arc::clone(&self.shared.active.borrow().compiled.config);
        let (service, table) = (
            config.services.get(&self.service)?,
            self.shared.table.borrow(),
        );
        let entry = table.get(&self.service)?.get(&self.id)?;
        let probed = service.probed_port().selector.select(&entry.spec.offers());
        let endpoint = entry.endpoints[probed.unwrap_or(0)].clone();
        Some((service.clone(), entry.spec.clone(), endpoint))
    }

    fn set_phase(&self, next: impl FnOnce(Phase) -> Phase) {
        self.shared.table.send_if_modified(|table| {
            self.entry(table).is_some_and(|entry| {
                let before = entry.phase;
                entry.phase = next(before);
                entry.phase != before
            })
        });
    }

    /// Runs the Service's probe, as the config and the spec change, and records its verdicts.
    async fn probe(self, last_check: LastCheck) {
        let mut active = self.shared.active.clone();
        let dialer = self.shared.proxy.local_dialer();
        let mut checker =
            HealthChecker::for_instances(&dialer, &self.service).recording(last_check);
        let mut reports = checker.reports();
        loop {
            active.mark_unchanged();
            let current = self.read();
            let is_ready = current.as_ref().is_some_and(|(_, spec, _)| spec.is_ready);
            let probe = current.and_then(|(service, spec, it)| active_probe(&service, &spec, it));
            let key = probe.as_ref().map(|(key, _)| key.clone());
            checker.assign(probe.into_iter().collect());
            let latest = Arc::clone(&reports.borrow_and_update());
            let verdict = match key {
                _ if !is_ready => Some(Verdict::Unhealthy),
                Some(key) => latest
                    .get(&key.cluster)
                    .and_then(|it| it.verdicts.get(&key.address).copied()),
                None => Some(Verdict::Healthy),
            };
            self.set_phase(|phase| match (phase, verdict) {
                (Phase::Draining, _) | (_, None) => phase,
                (_, Some(Verdict::Healthy)) => Phase::Healthy,
                (Phase::Starting, _) => Phase::Starting,
                _ => Phase::Unhealthy,
            });
            tokio::select! {
                    Ok(()) = active.changed() => {}
                    _ = reports.changed() => {}
                    () = self.updated.notified() => {}
            }
        }
    }
}

/// The check of `endpoint`, unless the instance is only watched.
fn active_probe(
    service: &Service,
    spec: &InstanceSpec,
    endpoint: Endpoint,
) -> Option<(EndpointKey, HealthCheck)> {
    let connects = match service.probe_mode {
        ProbeMode::Default => !spec.skips_default_probe,
        ProbeMode::Active => true,
        ProbeMode::Passive => false,
    };
    let key = EndpointKey {
        cluster: format!("service {}", service.name).into(),
        address: endpoint.address,
    };
    let probe = HealthCheck {
        socket: endpoint.socket,
        // An application would reject the address that stands for its namespace as a `Host`.
        hostname: spec.workload.as_ref().map(|_| service.host().into()),
        // Makes the first check immediate.
        hold_new_endpoints: true,
        ..service.probe.clone()
    };
    connects.then_some((key, probe))
}
