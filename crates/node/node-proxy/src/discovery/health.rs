//! Shared health checking: runs this node's probes, gossips the results, and passes the merged view
//! of all nodes' reports to the proxy.
//!
//! This module only connects the parts; the rules are in `mesh-health`.

mod routed;
mod saved;
mod standing;
mod union;
mod witness;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use mesh_gossip::{Gossip, Peers};
use mesh_health::{
    ClusterMap, Doubts, EndpointKey, Evidence, Health, HealthView, Merger, Probed, Report, Reports,
    slowdown,
};
use model::{NodeId, NodeName};
use node_base::state::active_config::ActiveConfig;
use proxy_config::compiled::{Cluster, CompiledConfig, Endpoint, HealthCheck};
use proxy_inspect::explain::Verdict;
use proxy_server::ProxyServer;
use proxy_server::health_check::HealthChecker;
use tokio::sync::watch;
use tokio::task::coop::consume_budget;

pub use crate::discovery::health::saved::SavedFailures;
pub use crate::discovery::health::standing::Standing;
use crate::discovery::health::standing::{Inputs, StandingMonitor};
use crate::discovery::health::union::Union;

/// The longest time between two rounds: reports expire, and this node's lease needs renewing.
const MERGE_INTERVAL: Duration = Duration::from_secs(1);

/// The shortest time between two rounds. Faster changes are batched, so that a large cluster is not
/// encoded and merged once per endpoint.
const BATCH_DELAY: Duration = Duration::from_millis(20);

/// The health of endpoints that only the node which hosts them can probe.
pub trait HostedHealth: Send {
    /// Takes the inputs of a round. `updated` are the clusters with new endpoints; `None` means any.
    fn update(
        &mut self,
        proxy: &ProxyServer,
        config: &Arc<CompiledConfig>,
        peers: &Peers,
        updated: Option<&[Arc<str>]>,
    );

    /// This node's verdicts, for the other nodes.
    fn reports(&self) -> &Reports;

    /// What the load balancers use.
    fn health(&self) -> &ClusterMap<BTreeMap<SocketAddr, Health>>;

    /// Whether `node` is an agent of another zone that can only dial out.
    fn only_dials_out(&self, node: &NodeName) -> bool;

    /// Whether the certificates that calls from this node's listeners need are valid by its clock;
    /// `None` if there are none.
    fn judge_clock(&self, peers: &Peers) -> Option<mesh_health::Verdict>;

    /// Waits until an endpoint on this node changes, or one that the servers relay.
    fn changed(&mut self) -> impl Future<Output = ()> + Send;
}

/// The task that probes, reports and merges.
pub struct HealthTask<H> {
    pub local_id: NodeId,
    pub name: NodeName,
    pub gossip: Arc<Gossip>,
    pub proxy: Arc<ProxyServer>,
    pub active: watch::Receiver<Arc<ActiveConfig>>,
    pub checker: HealthChecker,
    pub hosted: H,
    pub saved: SavedFailures,
    /// An output: this node's verdicts as a prober or a host.
    pub verdicts: watch::Sender<Arc<Reports>>,
    /// An output: the view that was last passed to the proxy.
    pub view: watch::Sender<Arc<HealthView>>,
    /// An output.
    pub standing: watch::Sender<Standing>,
}

impl<H: HostedHealth> HealthTask<H> {
    /// Never returns. The work of a round is proportional to what changed, except that a change of
    /// the live nodes affects every probed cluster.
    pub async fn run(mut self) {
        let mut peers = self.gossip.peers();
        let mut reports = self.checker.reports();
        let mut cluster_updates = self.proxy.cluster_updates();
        let mut assignments = Assignments::new(self.local_id, self.checker);
        self.saved.recall(&mut assignments.merger, &self.proxy);
        // The proxy started with these failures, so even an empty view must replace them.
        let mut restored = (!self.saved.is_empty()).then(ClusterMap::default);
        let mut monitor = StandingMonitor::new(self.name, self.standing);
        let (mut all_reports, mut all_health) = (Union::new(), Union::new());
        let mut gossiped = Union::new();
        loop {
            let config = self.active.borrow_and_update().compiled.config.clone();
            let current_peers = peers.borrow_and_update().clone();
            // `None` means that any cluster may have changed.
            let updated = cluster_updates.take();
            (self.hosted).update(&self.proxy, &config, &current_peers, updated.as_deref());
            // What such an agent can reach says little about this node's network.
            let members = current_peers
                .members()
                .filter(|it| !self.hosted.only_dials_out(&it.metadata.identity.name))
                .map(|it| it.metadata.identity.node_id)
                .collect();
            let is_same_config = Arc::ptr_eq(&config, &assignments.config);
            if !is_same_config || updated.as_ref().is_none_or(|keys| !keys.is_empty()) {
                monitor.invalidate();
            }
            let stale = assignments.advance(config, members, updated.is_none());
            for key in &stale {
                assignments.reassign(key, probes_of(&self.proxy, key));
                consume_budget().await;
            }
            for key in BTreeSet::from_iter(updated.unwrap_or_default()).difference(&stale) {
                assignments.update_endpoints(key, probes_of(&self.proxy, key));
                consume_budget().await;
            }
            let local_reports = reports.borrow_and_update().clone();
            assignments.merge(&local_reports, &current_peers);
            assignments.review_doubts(&self.proxy).await;
            if let Some(all) = all_reports.update([&assignments.assigned, self.hosted.reports()]) {
                self.verdicts.send_replace(Arc::new(all));
            }
            let view =
                all_health.update([&assignments.merger.view().clusters, self.hosted.health()]);
            let restored = restored.take();
            if let Some(clusters) = view.or(restored) {
                let version = self.view.borrow().version + 1;
                let view = Arc::new(HealthView { version, clusters });
                self.proxy.set_health(Arc::clone(&view));
                self.view.send_replace(view);
            }
            let view = self.view.borrow().clone();
            let inputs = Inputs {
                proxy: &self.proxy,
                config: &assignments.config,
                peers: &current_peers,
                view: &view,
            };
            monitor.update(&inputs, || self.hosted.judge_clock(&current_peers));
            gossiped.update([all_reports.all(), monitor.reports()]);
            self.gossip.publish_reports(gossiped.all());
            tokio::time::sleep(BATCH_DELAY).await;
            tokio::select! {
                () = wait_for_change(&mut self.active, &mut peers, &mut reports) => {}
                true = cluster_updates.changed() => {}
                () = self.hosted.changed() => {}
            }
        }
    }
}

/// The assignment of probers, kept consistent between the health checker and the merger.
struct Assignments {
    local_id: NodeId,
    config: Arc<CompiledConfig>,
    /// The live nodes of this cell, this one included.
    live: BTreeSet<NodeId>,
    checker: HealthChecker,
    merger: Merger,
    doubts: Doubts,
    /// When the doubts about all clusters are next reviewed.
    next_review: Instant,
    /// The checker's reports without the doubted endpoints, whose verdicts no peer would count.
    assigned: Reports,
}

impl Assignments {
    fn new(local_id: NodeId, checker: HealthChecker) -> Self {
        Self {
            local_id,
            config: Arc::default(),
            live: BTreeSet::from([local_id]),
            checker,
            merger: Merger::new(local_id),
            doubts: Doubts::default(),
            next_review: Instant::now(),
            assigned: Reports::default(),
        }
    }

    /// Updates the config and the live peers. Returns the clusters to reassign: those that changed
    /// in the config, and all probed ones if the peers changed or `all_changed` is set.
    fn advance(
        &mut self,
        config: Arc<CompiledConfig>,
        mut live: BTreeSet<NodeId>,
        all_changed: bool,
    ) -> BTreeSet<Arc<str>> {
        live.insert(self.local_id);
        let changes = config.clusters.changed_since(&self.config.clusters);
        let changed = changes.filter_map(|change| change.after.or(change.before));
        let mut stale: BTreeSet<_> = changed.map(|cluster| cluster.key.clone()).collect();
        if all_changed || live != self.live {
            let probed = config.clusters.values().filter(|it| it.probe.is_some());
            stale.extend(probed.map(|cluster| cluster.key.clone()));
        }
        (self.config, self.live) = (config, live);
        stale
    }

    /// Updates the endpoints of one cluster. Probers are reassigned only if the addresses changed.
    fn update_endpoints(&mut self, key: &Arc<str>, probes: BTreeMap<EndpointKey, HealthCheck>) {
        let addresses = probes.keys().map(|endpoint| endpoint.address);
        if self.merger.assignment().addresses(key).eq(addresses) {
            // The host name behind an address may have changed, and probes send it.
            self.assign_local_probes(key, probes);
        } else {
            self.reassign(key, probes);
        }
    }

    /// Chooses the probers of one cluster again.
    fn reassign(&mut self, key: &Arc<str>, probes: BTreeMap<EndpointKey, HealthCheck>) {
        let endpoints = probes.iter().map(|(endpoint, probe)| Probed {
            address: endpoint.address,
            is_shared: probe.is_shared,
        });
        self.merger
            .assign(key, &Vec::from_iter(endpoints), &self.live);
        self.assign_local_probes(key, probes);
    }

    /// Gives the health checker the endpoints of one cluster that this node is assigned or doubts.
    fn assign_local_probes(
        &mut self,
        key: &Arc<str>,
        mut probes: BTreeMap<EndpointKey, HealthCheck>,
    ) {
        probes.retain(|endpoint, probe| {
            if self.is_prober(key, endpoint.address) {
                return true;
            }
            probe.every = probe.every.saturating_mul(slowdown(self.live.len()));
            self.doubts.contains(key, endpoint.address)
        });
        self.checker.assign_cluster(key, probes);
    }

    fn is_prober(&self, key: &str, address: SocketAddr) -> bool {
        let probers = self.merger.assignment().probers(key, address);
        probers.contains(&self.local_id)
    }

    /// Merges the checker's reports with those of the peers, and updates `assigned`.
    fn merge(&mut self, local: &Reports, peers: &Peers) {
        self.merger.set_local_reports(local);
        self.merger.set_peers(peers.reports());
        self.merger.merge(Instant::now());
        for key in self.merger.merged() {
            let mut report: Report = local.get(key).cloned().unwrap_or_default();
            (report.verdicts).retain(|address, _| self.is_prober(key, *address));
            if report.verdicts.is_empty() {
                self.assigned.remove(key);
            } else if self.assigned.get(key) != Some(&report) {
                self.assigned.insert(Arc::clone(key), report);
            }
        }
    }

    /// Starts and stops the probes of doubted endpoints, and suspects those that a prober has just
    /// found unhealthy.
    async fn review_doubts(&mut self, proxy: &ProxyServer) {
        let mut keys = self.merger.merged().clone();
        if Instant::now() >= self.next_review {
            self.next_review = Instant::now() + MERGE_INTERVAL;
            keys.extend(self.doubts.clusters().cloned());
        }
        let unreachable = proxy.reachability().unreachable();
        for key in keys {
            let (cluster, now) = (proxy.cluster(&key), Instant::now());
            let probe = cluster.as_ref().and_then(|cluster| cluster.probe.as_ref());
            let evidence = Evidence {
                opinions: &self.merger.opinions(&key, now),
                every: probe.map_or(Duration::ZERO, |probe| probe.every),
                nodes: self.live.len(),
                now,
            };
            let is_unreachable = |address| unreachable.contains(&address);
            let review = self.doubts.review(&key, &evidence, is_unreachable);
            if review.has_changed {
                self.assign_local_probes(&key, probes_of(proxy, &key));
            }
            if let Some(cluster) = cluster.filter(|_| !review.newly_failing.is_empty()) {
                self.suspect(proxy, &cluster, &review.newly_failing);
                if proxy.has_active_requests(&key) {
                    self.check_for_timeouts(&cluster, &review.newly_failing);
                }
            }
            consume_budget().await;
        }
    }

    /// Has this node find out whether the probes of the `failing` endpoints, which are ascending, time out.
    fn check_for_timeouts(&mut self, cluster: &Cluster, failing: &[SocketAddr]) {
        let endpoints = cluster.endpoints.iter();
        let failing = endpoints.filter(|endpoint| failing.binary_search(&endpoint.address).is_ok());
        for (key, probe) in failing.filter_map(|endpoint| probe(cluster, endpoint)) {
            self.checker.check_for_timeout(key, probe);
        }
    }

    /// Has this node find out whether it reaches the `failing` endpoints, which are ascending.
    fn suspect(&self, proxy: &ProxyServer, cluster: &Cluster, failing: &[SocketAddr]) {
        // Neither a probe of another port nor a TCP dial shows whether the traffic gets through.
        let probes_traffic_port = cluster.probe.as_ref().is_some_and(|it| it.port.is_none());
        if !probes_traffic_port || routed::carries_udp(&self.config, &cluster.key) {
            return;
        }
        let endpoints = cluster.endpoints.iter();
        let failing = endpoints.filter(|endpoint| failing.binary_search(&endpoint.address).is_ok());
        for address in failing.filter_map(|endpoint| proxy.dial_address(&cluster.key, endpoint)) {
            proxy.reachability().suspect(address);
        }
    }
}

/// The probes of one cluster, including those of its discovered endpoints.
fn probes_of(proxy: &ProxyServer, key: &str) -> BTreeMap<EndpointKey, HealthCheck> {
    let cluster = proxy.cluster(key);
    let endpoints = cluster.iter().flat_map(|cluster| cluster.endpoints.iter());
    endpoints
        .filter_map(|endpoint| probe(cluster.as_deref()?, endpoint))
        .collect()
}

/// Waits for a change of any input, for at most [`MERGE_INTERVAL`]. Closed channels are ignored,
/// because probing continues after gossip stops during a drain.
async fn wait_for_change<A, B, C>(
    active: &mut watch::Receiver<A>,
    peers: &mut watch::Receiver<B>,
    reports: &mut watch::Receiver<C>,
) {
    tokio::select! {
        Ok(()) = active.changed() => {}
        Ok(()) = peers.changed() => {}
        Ok(()) = reports.changed() => {}
        () = tokio::time::sleep(MERGE_INTERVAL) => {}
    }
}

/// The probe of one endpoint, if its cluster has any.
fn probe(cluster: &Cluster, endpoint: &Endpoint) -> Option<(EndpointKey, HealthCheck)> {
    let probe = cluster.probe.clone()?;
    let key = EndpointKey {
        cluster: Arc::clone(&cluster.key),
        address: endpoint.address,
    };
    let (socket, hostname) = (endpoint.socket.clone(), endpoint.hostname.clone());
    let probe = HealthCheck {
        // A Unix socket is local to each node, so its results cannot be shared.
        is_shared: probe.is_shared && socket.is_none(),
        socket,
        hostname,
        ..probe
    };
    Some((key, probe))
}

/// Converts a health value for `explain`.
pub fn verdict(health: Health) -> Verdict {
    match health {
        Health::Unknown => Verdict::Unknown,
        Health::Healthy => Verdict::Healthy,
        Health::Unhealthy => Verdict::Unhealthy,
    }
}

#[cfg(test)]
mod tests {
    use proxy_config::compiled::HealthCheckKind;
    use tokio::io::{AsyncBufReadExt, BufReader};
    use tokio::net::TcpListener;

    use super::*;

    fn config(text: &str) -> Arc<CompiledConfig> {
        let set = proxy_config::parse_documents("in", text).unwrap();
        let target = proxy_config::compiled::TargetNode {
            node: "n".parse().unwrap(),
            labels: BTreeMap::new(),
            proxy_ip: [127, 0, 0, 1].into(),
        };
        let set = set.into_iter().collect();
        proxy_config::compile(&set, &target, None, model::ConfigRevision(1)).config
    }

    /// The test never yields, so no probe is sent.
    #[tokio::test]
    async fn each_node_probes_unix_sockets_itself() {
        let text = "{kind: Cluster, name: a, endpoints: ['unix:/run/a', '127.0.0.1:1'], probe: {tcp: true}}";
        let config = config(text);
        let cluster = config.clusters.values().next().unwrap();
        let endpoints = cluster.endpoints.iter();
        let probes: BTreeMap<_, _> = endpoints.filter_map(|it| probe(cluster, it)).collect();
        let share = |node| {
            let mut assignments = Assignments::new(NodeId(node), HealthChecker::new());
            assignments.advance(config.clone(), (1..=9).map(NodeId).collect(), false);
            assignments.reassign(&cluster.key, probes.clone());
            assignments
                .merger
                .assignment()
                .share(NodeId(node))
                .collect()
        };
        let shares: Vec<Vec<EndpointKey>> = (1..=9).map(share).collect();
        let is_socket = |key: &&EndpointKey| probes[key].socket.is_some();
        let sockets = shares
            .iter()
            .map(|share| share.iter().filter(is_socket).count());
        assert_eq!(sockets.collect::<Vec<_>>(), [1; 9]);
        let shared = shares
            .iter()
            .flatten()
            .filter(|key| !is_socket(key))
            .count();
        assert_eq!(shared, 3);
    }

    #[test]
    fn clusters_are_reassigned_only_when_the_config_or_the_live_nodes_change() {
        let config = config(
            "{kind: Cluster, name: a, endpoints: ['127.0.0.1:1'], probe: {tcp: true}}\n---\n\
             {kind: Cluster, name: b, endpoints: ['127.0.0.1:1']}",
        );
        let mut assignments = Assignments::new(NodeId(1), HealthChecker::new());
        let mut stale = |config: &Arc<CompiledConfig>, peer, all_changed| {
            let stale = assignments.advance(config.clone(), [NodeId(peer)].into(), all_changed);
            Vec::from_iter(stale).join(" ")
        };
        assert_eq!(stale(&config, 2, false), "default/a default/b");
        assert_eq!(stale(&config, 2, false), "");
        assert_eq!(stale(&config, 3, false), "default/a");
        assert_eq!(stale(&config, 3, true), "default/a");
        assert_eq!(stale(&Arc::default(), 3, false), "default/a default/b");
    }

    #[tokio::test]
    async fn a_new_host_at_an_address_is_probed_by_its_own_name() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let key: Arc<str> = "default/a".into();
        let endpoint = EndpointKey {
            cluster: key.clone(),
            address,
        };
        let probe = |hostname: &str| HealthCheck {
            kind: HealthCheckKind::Http {
                path: "/".into(),
                host: None,
            },
            http: proxy_config::compiled::UpstreamHttp::H1,
            tls: None,
            socket: None,
            hostname: Some(hostname.into()),
            proxy_protocol: None,
            is_shared: true,
            every: Duration::from_millis(10),
            timeout: Duration::from_secs(1),
            unhealthy_after: 1,
            healthy_after: 1,
            healthy_statuses: Box::default(),
            hold_new_endpoints: false,
            port: None,
            fail_closed: false,
            close_sessions: false,
        };
        let mut assignments = Assignments::new(NodeId(1), HealthChecker::new());
        for name in ["old.example", "new.example"] {
            let probes = BTreeMap::from([(endpoint.clone(), probe(name))]);
            assignments.update_endpoints(&key, probes);
            let probed = async {
                let host = format!("\r\nhost: {name}\r\n");
                let mut head = String::new();
                while !head.contains(&host) {
                    let (stream, _) = listener.accept().await.unwrap();
                    head.clear();
                    let mut lines = BufReader::new(stream);
                    while !head.ends_with("\r\n\r\n") {
                        lines.read_line(&mut head).await.unwrap();
                    }
                }
            };
            let probed = tokio::time::timeout(Duration::from_secs(10), probed).await;
            probed.unwrap_or_else(|_| panic!("no probe for {name}"));
        }
    }

    #[tokio::test]
    async fn the_loop_neither_spins_nor_exits_during_a_drain() {
        let (active, mut config_changed) = watch::channel(0);
        let (gossip, mut peers) = watch::channel(0);
        let (probes, mut reports) = watch::channel(0);
        // Gossip has stopped; only the probes and the timer remain.
        drop(gossip);
        let start = Instant::now();
        wait_for_change(&mut config_changed, &mut peers, &mut reports).await;
        assert!(start.elapsed() >= MERGE_INTERVAL, "it spins");
        for source in [&probes, &active] {
            source.send_modify(|value| *value += 1);
            wait_for_change(&mut config_changed, &mut peers, &mut reports).await;
            assert!(!config_changed.has_changed().unwrap() && !reports.has_changed().unwrap());
        }
        drop((active, probes));
        let start = Instant::now();
        wait_for_change(&mut config_changed, &mut peers, &mut reports).await;
        assert!(start.elapsed() >= MERGE_INTERVAL, "it spins");
    }
}
