//! Shared health: this node's probes out, everybody's reports in, one view to the balancers.
//!
//! Owns the link between gossip, prober and proxy. Never judges: `mesh-health` merges.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use mesh_health::{Assignment, EndpointKey, Evidence, Health, merge};
use model::NodeId;
use proxy_config::Verdict;
use proxy_config::compiled::{Cluster, CompiledConfig, Endpoint, Probe};
use proxy_server::probe::Prober;
use tokio::sync::watch;

use crate::parts::Parts;

/// How often the view is merged anew when nothing changes: reports grow old.
const MERGE_EVERY: Duration = Duration::from_secs(1);

/// Probes, reports and merges for as long as this node runs.
pub(crate) async fn share(parts: Arc<Parts>, mut prober: Prober) {
    let mut in_force = parts.in_force.subscribe();
    let mut peers = parts.mesh.peers();
    let mut reports = parts.reports.clone();
    let mut moves = parts.proxy.moves();
    let mut assigned: Option<(Arc<CompiledConfig>, BTreeSet<NodeId>)> = None;
    let mut assignment = Assignment::default();
    loop {
        let config = in_force.borrow_and_update().compiled.config.clone();
        let known = peers.borrow_and_update().clone();
        let mut live = known.alive_ids();
        live.insert(parts.node_id);
        let before = assigned.take().filter(|(_, among)| *among == live);
        if let Some((before, _)) = before {
            let both = (&*before, &*config);
            follow(&parts, (&mut prober, &mut assignment), both, &live);
        } else {
            // What moves from here on is looked at once more.
            moves.take();
            let probes = probes(&config, |key| parts.proxy.cluster(key));
            assignment = assign(&probes, &live, parts.node_id);
            let share = assignment.share(parts.node_id);
            prober.assign(
                share
                    .filter_map(|key| Some((key.clone(), probes.get(&key)?.clone())))
                    .collect(),
            );
        }
        assigned = Some((config, live.clone()));
        let own_reports = reports.borrow_and_update().clone();
        parts.mesh.publish_reports(&own_reports);
        let received = known.reports(Instant::now());
        let evidence = Evidence {
            own: parts.node_id,
            own_reports: &own_reports,
            received: &received,
        };
        let previous = parts.health.borrow().clone();
        let view = merge(&evidence, &assignment, &previous);
        if view.version != previous.version {
            let view = Arc::new(view);
            parts.proxy.set_health(Arc::clone(&view));
            parts.health.send_replace(view);
        }
        // Other endpoints of a cluster concern that cluster alone.
        let mut news = pin!(news(&mut in_force, &mut peers, &mut reports));
        loop {
            tokio::select! {
                () = &mut news => break,
                true = moves.changed() => {}
            }
            let Some(moved) = moves.take() else {
                assigned = None;
                break;
            };
            for key in &moved {
                let which = (key, probes_of(&parts, key));
                let both = (&mut prober, &mut assignment);
                take_move(both, which, (&live, parts.node_id));
            }
        }
    }
}

/// The probes of one cluster as it is served.
fn probes_of(parts: &Parts, key: &str) -> BTreeMap<EndpointKey, Probe> {
    let cluster = parts.proxy.cluster(key);
    let endpoints = cluster.iter().flat_map(|cluster| cluster.endpoints.iter());
    endpoints
        .filter_map(|endpoint| probe(cluster.as_deref()?, endpoint))
        .collect()
}

/// Takes over another config: it concerns the clusters that differ.
fn follow(
    parts: &Parts,
    (prober, assignment): (&mut Prober, &mut Assignment),
    (before, now): (&CompiledConfig, &CompiledConfig),
    live: &BTreeSet<NodeId>,
) {
    for change in now.clusters.changed_since(&before.clusters) {
        if let Some(cluster) = change.now.or(change.before) {
            let which = (&cluster.key, probes_of(parts, &cluster.key));
            let both = (&mut *prober, &mut *assignment);
            reassign(both, which, (live, parts.node_id));
        }
    }
}

/// Takes over the endpoints of one cluster, which may be the same as before: probes are shared out anew
/// only where there are other addresses.
fn take_move(
    (prober, assignment): (&mut Prober, &mut Assignment),
    (key, probes): (&Arc<str>, BTreeMap<EndpointKey, Probe>),
    (live, own): (&BTreeSet<NodeId>, NodeId),
) {
    let addresses = probes.keys().map(|endpoint| endpoint.address);
    if assignment.addresses(key).eq(addresses) {
        // Another host may be there, which is asked for by its own name.
        probe_share((prober, assignment), (key, probes), own);
    } else {
        reassign((prober, assignment), (key, probes), (live, own));
    }
}

/// Shares out the probes of one cluster anew.
fn reassign(
    (prober, assignment): (&mut Prober, &mut Assignment),
    (key, probes): (&Arc<str>, BTreeMap<EndpointKey, Probe>),
    (live, own): (&BTreeSet<NodeId>, NodeId),
) {
    let (shared, unshared): (Vec<_>, Vec<_>) =
        probes.iter().partition(|(_, probe)| probe.is_shared);
    assignment.replace(
        live,
        key,
        shared.iter().map(|(endpoint, _)| endpoint.address),
    );
    for (endpoint, _) in unshared {
        assignment.keep_own(own, endpoint.clone());
    }
    probe_share((prober, assignment), (key, probes), own);
}

/// Probes what is this node's share of one cluster.
fn probe_share(
    (prober, assignment): (&mut Prober, &Assignment),
    (key, probes): (&Arc<str>, BTreeMap<EndpointKey, Probe>),
    own: NodeId,
) {
    let share = probes.into_iter().filter(|(endpoint, _)| {
        let probers = assignment.probers(key, endpoint.address);
        probers.contains(&own)
    });
    prober.assign_cluster(key, share.collect());
}

/// Waits for anything that changes the view, at most [`MERGE_EVERY`]. While the node drains, gossip
/// has ended and probes go on: a closed channel only ends its own branch.
async fn news<A, B, C>(
    in_force: &mut watch::Receiver<A>,
    peers: &mut watch::Receiver<B>,
    reports: &mut watch::Receiver<C>,
) {
    tokio::select! {
        Ok(()) = in_force.changed() => {}
        Ok(()) = peers.changed() => {}
        Ok(()) = reports.changed() => {}
        () = tokio::time::sleep(MERGE_EVERY) => {}
    }
}

/// Who probes what.
fn assign(
    probes: &BTreeMap<EndpointKey, Probe>,
    live: &BTreeSet<NodeId>,
    own: NodeId,
) -> Assignment {
    let (shared, unshared): (Vec<_>, Vec<_>) =
        probes.iter().partition(|(_, probe)| probe.is_shared);
    let mut assignment = Assignment::new(live, shared.into_iter().map(|(key, _)| key.clone()));
    for (key, _) in unshared {
        assignment.keep_own(own, key.clone());
    }
    assignment
}

/// Every probed endpoint of the config, and of those that were found for its clusters as they are
/// `served`.
fn probes(
    config: &CompiledConfig,
    served: impl Fn(&str) -> Option<Arc<Cluster>>,
) -> BTreeMap<EndpointKey, Probe> {
    let mut probes = BTreeMap::new();
    for cluster in config.clusters.values() {
        if cluster.probe.is_none() {
            continue;
        }
        let served = served(&cluster.key);
        let cluster = served.as_ref().unwrap_or(cluster);
        let endpoints = cluster.endpoints.iter();
        probes.extend(endpoints.filter_map(|endpoint| probe(cluster, endpoint)));
    }
    probes
}

/// The probe of one endpoint, if its cluster has any.
fn probe(cluster: &Cluster, endpoint: &Endpoint) -> Option<(EndpointKey, Probe)> {
    let probe = cluster.probe.clone()?;
    let key = EndpointKey {
        cluster: Arc::clone(&cluster.key),
        address: endpoint.address,
    };
    let (socket, hostname) = (endpoint.socket.clone(), endpoint.hostname.clone());
    let probe = Probe {
        // A Unix socket is each node's own: what one finds there says nothing to others.
        is_shared: probe.is_shared && socket.is_none(),
        socket,
        hostname,
        ..probe
    };
    Some((key, probe))
}

/// A health as explanations tell it.
pub(crate) fn verdict(health: Health) -> Verdict {
    match health {
        Health::Unknown => Verdict::Unknown,
        Health::Healthy => Verdict::Healthy,
        Health::Unhealthy => Verdict::Unhealthy,
    }
}

#[cfg(test)]
mod tests {
    use proxy_config::compiled::ProbeKind;
    use tokio::io::{AsyncBufReadExt, BufReader};
    use tokio::net::TcpListener;

    use super::*;

    #[test]
    fn sockets_are_probed_by_every_node_for_itself() {
        let text = "{kind: Cluster, name: a, endpoints: ['unix:/run/a', '10.0.0.1:80'], probe: {tcp: true}}";
        let set = proxy_config::parse_documents("in", text).unwrap();
        let target = proxy_config::compiled::Target {
            node: "n".parse().unwrap(),
            labels: BTreeMap::new(),
            proxy_ip: [127, 0, 0, 1].into(),
        };
        let set = set.into_iter().collect();
        let compiled = proxy_config::compile(&set, &target, None, model::ConfigRevision(1));
        let probes = probes(&compiled.config, |_| None);
        let live: BTreeSet<_> = (1..=9).map(NodeId).collect();
        let share = |node| {
            assign(&probes, &live, NodeId(node))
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

    #[tokio::test]
    async fn a_new_host_at_an_address_is_probed_by_its_own_name() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let key: Arc<str> = "default/a".into();
        let endpoint = EndpointKey {
            cluster: key.clone(),
            address,
        };
        let probe = |hostname: &str| Probe {
            kind: ProbeKind::Http {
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
        };
        let (mut prober, mut assignment) = (Prober::new(), Assignment::default());
        let live = BTreeSet::from([NodeId(1)]);
        for name in ["old.example", "new.example"] {
            let probes = BTreeMap::from([(endpoint.clone(), probe(name))]);
            let both = (&mut prober, &mut assignment);
            take_move(both, (&key, probes), (&live, NodeId(1)));
            let asked = async {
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
            let asked = tokio::time::timeout(Duration::from_secs(10), asked).await;
            asked.unwrap_or_else(|_| panic!("nobody asks for {name}"));
        }
    }

    #[tokio::test]
    async fn while_the_node_drains_the_loop_neither_spins_nor_ends() {
        let (in_force, mut config_changed) = watch::channel(0);
        let (gossip, mut peers) = watch::channel(0);
        let (probes, mut reports) = watch::channel(0);
        // Gossip was left; what remains are the probes and the clock.
        drop(gossip);
        let began = Instant::now();
        news(&mut config_changed, &mut peers, &mut reports).await;
        assert!(began.elapsed() >= MERGE_EVERY, "it spins");
        for source in [&probes, &in_force] {
            source.send_modify(|value| *value += 1);
            news(&mut config_changed, &mut peers, &mut reports).await;
            assert!(!config_changed.has_changed().unwrap() && !reports.has_changed().unwrap());
        }
        drop((in_force, probes));
        let began = Instant::now();
        news(&mut config_changed, &mut peers, &mut reports).await;
        assert!(began.elapsed() >= MERGE_EVERY, "it spins");
    }
}
