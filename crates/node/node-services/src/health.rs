//! The health of service instances across the mesh.
//!
//! Only an instance's own node can reach it, so that node's verdict is the only one. It travels as
//! an ordinary health report on the Service's outbound cluster, and so needs no store. An agent
//! learns only of the failures in other cells.
//!
//! Gossip does not show that a node of another zone accepts connections, and without servers it
//! shows nothing of other cells. In both cases this node dials the instance's node.

mod dials;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use mesh_gossip::{Liveness, Peers, Via};
use mesh_health::{ClusterMap, Health, ReceivedReport, Report, Reports, Verdict};
use mesh_report::sites;
use mesh_report::view::InstanceHealth;
use model::NodeName;
use node_proxy::discovery::health::HostedHealth;
use proxy_config::compiled::{Cluster, CompiledConfig, Endpoint, Instance, ResourceName, Service};
use proxy_server::ProxyServer;
use tokio::sync::watch;

pub(crate) use self::dials::Unreachable;
use self::dials::{Dial, Dials, Target};
use crate::certificates::CertificateKeeper;
use crate::instances::{LocalInstances, Phase, RESUME_TIME, Table, holder};

/// The condition of each instance, by outbound cluster and endpoint address.
pub type Conditions = ClusterMap<BTreeMap<SocketAddr, InstanceHealth>>;

/// The reports of each node; `None` if it is down.
pub type Hosts = BTreeMap<NodeName, Option<ClusterMap<ReceivedReport>>>;

/// Derives this node's reports and the health of all instances. The health task drives it.
pub struct HealthTracker {
    node: NodeName,
    table: watch::Receiver<Table>,
    config: Arc<CompiledConfig>,
    hosts: Hosts,
    /// The failing hosts that the servers relay.
    relayed: watch::Receiver<Hosts>,
    /// Set while the instances of an earlier run may still return.
    resuming_until: Option<Instant>,
    conditions: watch::Sender<Conditions>,
    reports: Reports,
    health: ClusterMap<BTreeMap<SocketAddr, Health>>,
    zone: Option<String>,
    /// Until this is set, there is nothing to query.
    has_remote_instances: bool,
    outage: Option<Outage>,
    dials: Dials,
    certificates: CertificateKeeper,
    unreachable: watch::Sender<Unreachable>,
}

/// Selects the instances to query while no server relays their health.
#[derive(PartialEq)]
struct Outage {
    /// The nodes that gossip still covers.
    peers: BTreeSet<NodeName>,
    used: BTreeSet<ResourceName>,
}

impl HealthTracker {
    pub fn new(
        instances: &LocalInstances,
        zone: Option<String>,
        certificates: CertificateKeeper,
        relayed: watch::Receiver<Hosts>,
        conditions: watch::Sender<Conditions>,
        unreachable: watch::Sender<Unreachable>,
    ) -> Self {
        Self {
            node: instances.node().clone(),
            table: instances.table(),
            config: Arc::default(),
            hosts: Hosts::new(),
            relayed,
            resuming_until: Some(Instant::now() + RESUME_TIME),
            conditions,
            reports: Reports::default(),
            health: ClusterMap::default(),
            zone,
            has_remote_instances: false,
            outage: None,
            dials: Dials::default(),
            certificates,
            unreachable,
        }
    }

    fn judge(&mut self, proxy: &ProxyServer, key: Arc<str>) {
        let cluster = proxy.cluster(&key);
        let cluster = cluster.as_deref();
        let (mut conditions, mut report) = (BTreeMap::new(), Report::default());
        if let Some((cluster, target)) = cluster.and_then(|it| Some((it, it.service.as_ref()?))) {
            let table = self.table.borrow();
            for endpoint in cluster.endpoints.iter() {
                let Some(instance) = &endpoint.instance else {
                    continue;
                };
                let condition = if instance.node == self.node {
                    let entry = table
                        .get(&target.name)
                        .and_then(|it| holder(it, &instance.id));
                    let phase = entry.map(|entry| entry.phase);
                    let verdict = local_verdict(phase, self.resuming_until.is_some());
                    if let Some(verdict) = verdict {
                        report.verdicts.insert(endpoint.address, verdict);
                    }
                    let is_failing = verdict == Some(Verdict::Unhealthy);
                    proxy
                        .hosted_instances()
                        .set_failing(&target.name, &instance.id, is_failing);
                    verdict.map_or(InstanceHealth::Unknown, condition_of)
                } else {
                    self.has_remote_instances = true;
                    self.remote_condition(&key, instance, endpoint.address)
                };
                conditions.insert(endpoint.address, condition);
            }
        }
        let has_verdicts = !report.verdicts.is_empty();
        set(&mut self.reports, &key, has_verdicts.then_some(report));
        let dialed = self.apply_dials(&key, cluster, conditions.clone());
        let conditions = Some(conditions).filter(|it| !it.is_empty());
        set(
            &mut self.health,
            &key,
            (!dialed.is_empty()).then(|| health(&dialed)),
        );
        (self.conditions).send_modify(|all| set(all, &key, conditions));
    }

    /// Treats the instances whose dial fails like those of a node that is down. Those whose port
    /// stays closed are not even a last resort: a call would make the same dial.
    fn apply_dials(
        &mut self,
        key: &Arc<str>,
        cluster: Option<&Cluster>,
        mut conditions: BTreeMap<SocketAddr, InstanceHealth>,
    ) -> BTreeMap<SocketAddr, InstanceHealth> {
        let (mut wanted, mut usable, mut pending) = (BTreeSet::new(), Vec::new(), Vec::new());
        let service = cluster.and_then(|it| it.service.as_ref());
        for endpoint in cluster.iter().flat_map(|it| it.endpoints.iter()) {
            let (Some(service), Some(condition)) = (service, conditions.get_mut(&endpoint.address))
            else {
                continue;
            };
            let connect = self
                .connect_to(endpoint)
                .filter(|_| *condition != InstanceHealth::NodeDown);
            let query = self.query_for(&service.name, endpoint);
            let is_reached = connect
                .as_ref()
                .map_or(Some(true), |it| self.dials.has_passed(it));
            let response = query.as_ref().and_then(|it| self.dials.has_passed(it));
            let is_closed = connect.iter().any(|it| self.dials.keeps_failing(it));
            match response.or(is_reached) {
                _ if !condition.is_eligible() => {}
                Some(true) => usable.push(endpoint),
                Some(false) if is_closed => *condition = InstanceHealth::Unhealthy,
                Some(false) => *condition = InstanceHealth::NodeDown,
                None => pending.push(endpoint),
            }
            wanted.extend(connect.into_iter().chain(query));
        }
        // The wait for a first result must not empty a subset.
        pending.retain(|new| usable.iter().any(|it| it.labels == new.labels));
        conditions.extend(
            pending
                .iter()
                .map(|it| (it.address, InstanceHealth::NodeDown)),
        );
        self.dials.want(Some(Arc::clone(key)), wanted);
        conditions
    }

    fn connect_to(&self, endpoint: &Endpoint) -> Option<Dial> {
        let instance = endpoint.instance.as_ref()?;
        let is_remote = endpoint.zone.as_deref() != self.zone.as_deref();
        (is_remote && instance.node != self.node).then(|| Dial {
            node: instance.node.clone(),
            target: Target::ServicePort,
            address: instance.via,
        })
    }

    fn query_for(&self, service: &ResourceName, endpoint: &Endpoint) -> Option<Dial> {
        let (outage, instance) = (self.outage.as_ref()?, endpoint.instance.as_ref()?);
        let is_known = instance.node == self.node || outage.peers.contains(&instance.node);
        (!is_known && outage.used.contains(service)).then(|| Dial {
            node: instance.node.clone(),
            target: Target::Instance(service.clone(), instance.server_name(service)),
            address: instance.via,
        })
    }

    /// Adds the gossip ports of the agents in other zones, and starts all dials that are due.
    fn dial(&mut self, peers: &Peers) {
        let nodes = peers.alive().map(|it| &it.metadata.identity);
        let agents = nodes.filter(|it| it.zone != self.zone && it.peer().is_none());
        let ports = agents.filter_map(|agent| {
            Some(Dial {
                node: agent.name.clone(),
                target: Target::GossipPort,
                address: agent.gossip_addr?,
            })
        });
        let ports = ports.collect();
        self.dials.want(None, ports);
        self.dials
            .start_due(Instant::now(), self.certificates.tls());
        self.unreachable
            .send_replace(self.dials.unreachable(&self.node));
    }

    fn remote_condition(
        &self,
        key: &str,
        instance: &Instance,
        address: SocketAddr,
    ) -> InstanceHealth {
        match self.hosts.get(&instance.node) {
            None => InstanceHealth::Unknown,
            Some(None) => InstanceHealth::NodeDown,
            Some(Some(reports)) => {
                let verdict = (reports.get(key)).and_then(|it| it.report.verdicts.get(&address));
                verdict.map_or(InstanceHealth::Unknown, |it| condition_of(*it))
            }
        }
    }
}

impl HostedHealth for HealthTracker {
    fn reports(&self) -> &Reports {
        &self.reports
    }

    fn health(&self) -> &ClusterMap<BTreeMap<SocketAddr, Health>> {
        &self.health
    }

    fn only_dials_out(&self, node: &NodeName) -> bool {
        let unreachable = self.unreachable.borrow();
        unreachable
            .get(node)
            .is_some_and(|it| it.about == sites::INBOUND)
    }

    fn judge_clock(&self, peers: &Peers) -> Option<Verdict> {
        let states = peers.alive().map(|peer| &peer.metadata.state);
        let starts = states.filter_map(|state| state.certificates_valid_from);
        Some(if self.certificates.is_clock_usable(starts)? {
            Verdict::Healthy
        } else {
            Verdict::Unhealthy
        })
    }

    async fn changed(&mut self) {
        tokio::select! {
            Ok(()) = self.table.changed() => self.table.mark_changed(),
            Ok(()) = self.relayed.changed() => {}
            Some(()) = self.dials.ended() => {}
            else => std::future::pending().await,
        }
    }

    fn update(
        &mut self,
        proxy: &ProxyServer,
        config: &Arc<CompiledConfig>,
        peers: &Peers,
        updated: Option<&[Arc<str>]>,
    ) {
        let has_table_changed = self.table.borrow_and_update().has_changed();
        let resumed = self.resuming_until.take_if(|end| Instant::now() >= *end);
        let previous = std::mem::replace(&mut self.config, Arc::clone(config));
        self.dials.mesh_size = self.certificates.mesh_size();
        let mut stale = self.dials.take_changed();
        if config.services.is_empty() && self.health.is_empty() {
            return self.dial(peers);
        }
        stale.extend(updated.unwrap_or_default().iter().cloned());
        let changes = config.services.changed_since(&previous.services);
        let changed = changes
            .flat_map(|change| [change.before, change.after])
            .flatten();
        stale.extend(changed.flat_map(outbound_keys));
        if has_table_changed {
            stale.extend(self.reports.keys().cloned());
        }
        let hosts = hosts(peers, &self.relayed.borrow_and_update());
        let outage = self
            .has_remote_instances
            .then(|| Outage::of(proxy, peers))
            .flatten();
        let is_incremental = updated.is_some() && resumed.is_none() && outage == self.outage;
        match changed_reports(&self.hosts, &hosts).filter(|_| is_incremental) {
            Some(keys) => stale.extend(keys),
            None => {
                stale.extend(config.services.values().flat_map(outbound_keys));
                stale.extend(self.health.keys().cloned());
            }
        }
        (self.hosts, self.outage) = (hosts, outage);
        for key in stale {
            self.judge(proxy, key);
        }
        self.dial(peers);
    }
}

impl Outage {
    /// `None` while a peer of cell 0 or of the relay is alive.
    fn of(proxy: &ProxyServer, peers: &Peers) -> Option<Self> {
        if peers.alive().any(|it| it.via != Via::Cell) {
            return None;
        }
        let used = proxy.used_services().subscribe();
        let used = used.borrow().keys().cloned().collect();
        let peers = peers
            .iter()
            .map(|it| it.metadata.identity.name.clone())
            .collect();
        Some(Self { peers, used })
    }
}

/// The verdict on an instance that is registered in this node's name; `phase` is `None` if the node
/// does not run it. An instance that is about to return gets none, because a failure could reach
/// callers after it already serves again.
fn local_verdict(phase: Option<Phase>, is_resuming: bool) -> Option<Verdict> {
    match phase {
        Some(Phase::Healthy) => Some(Verdict::Healthy),
        Some(Phase::Draining) => Some(Verdict::Unhealthy),
        _ => (!is_resuming).then_some(Verdict::Unhealthy),
    }
}

fn outbound_keys(service: &Arc<Service>) -> impl Iterator<Item = Arc<str>> {
    service.all_ports.iter().map(|it| it.outbound.key.clone())
}

fn condition_of(verdict: Verdict) -> InstanceHealth {
    match verdict {
        Verdict::Healthy => InstanceHealth::Healthy,
        Verdict::Unhealthy => InstanceHealth::Unhealthy,
    }
}

/// The instances of nodes that are down stay eligible if no other is: it may be gossip that failed,
/// and calls must not depend on it.
fn health(conditions: &BTreeMap<SocketAddr, InstanceHealth>) -> BTreeMap<SocketAddr, Health> {
    let has_eligible = conditions.values().any(|it| it.is_eligible());
    let health = |condition: &InstanceHealth| match condition {
        InstanceHealth::Healthy => Health::Healthy,
        InstanceHealth::Unhealthy => Health::Unhealthy,
        InstanceHealth::NodeDown if has_eligible => Health::Unhealthy,
        InstanceHealth::NodeDown | InstanceHealth::Unknown => Health::Unknown,
    };
    let each = conditions.iter();
    each.map(|(address, it)| (*address, health(it))).collect()
}

fn hosts(peers: &Peers, relayed: &Hosts) -> Hosts {
    let mut hosts = Hosts::new();
    for peer in peers.iter().filter(|peer| !peer.foreign) {
        // A node that joined again under its name is listed beside its dead predecessor.
        let host = hosts.entry(peer.metadata.identity.name.clone());
        let host = host.or_default();
        if peer.liveness == Liveness::Alive {
            *host = Some(peer.reports.clusters.clone());
        }
    }
    // Gossip knows the live members of this cell at first hand.
    let members = peers.members().map(|it| &it.metadata.identity.name);
    let members = BTreeSet::from_iter(members);
    let others = relayed.iter().filter(|(name, _)| !members.contains(name));
    hosts.extend(others.map(|(name, reports)| (name.clone(), reports.clone())));
    hosts
}

/// The clusters on which a report changed, or `None` if a node came or went.
fn changed_reports(before: &Hosts, now: &Hosts) -> Option<Vec<Arc<str>>> {
    if !before.keys().eq(now.keys()) {
        return None;
    }
    let mut keys = Vec::new();
    for reports in before.values().zip(now.values()) {
        match reports {
            (Some(before), Some(now)) => {
                keys.extend(now.changed_since(before).map(|it| Arc::clone(it.cluster)));
            }
            (None, None) => {}
            _ => return None,
        }
    }
    Some(keys)
}

/// Leaves an equal value in place, so that comparisons of snapshots skip it.
fn set<T: PartialEq>(map: &mut ClusterMap<T>, key: &Arc<str>, value: Option<T>) {
    match value {
        _ if map.get(key) == value.as_ref() => {}
        Some(value) => map.insert(Arc::clone(key), value),
        None => map.remove(key),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn health_of(conditions: &[InstanceHealth]) -> Vec<Health> {
        let addresses = (1..).map(|port| SocketAddr::from(([10, 0, 0, 1], port)));
        let conditions = addresses.zip(conditions.iter().copied()).collect();
        health(&conditions).into_values().collect()
    }

    #[test]
    fn a_restarted_node_reports_no_failure_of_instances_that_may_return() {
        for phase in [None, Some(Phase::Starting), Some(Phase::Unhealthy)] {
            assert_eq!(local_verdict(phase, true), None);
            assert_eq!(local_verdict(phase, false), Some(Verdict::Unhealthy));
        }
        let draining = local_verdict(Some(Phase::Draining), true);
        assert_eq!(draining, Some(Verdict::Unhealthy));
    }

    #[test]
    fn instances_of_nodes_that_are_down_are_a_last_resort() {
        use InstanceHealth::{Healthy, NodeDown, Unhealthy};
        assert_eq!(
            health_of(&[NodeDown, Healthy]),
            [Health::Unhealthy, Health::Healthy]
        );
        assert_eq!(
            health_of(&[NodeDown, Unhealthy]),
            [Health::Unknown, Health::Unhealthy]
        );
    }
}
