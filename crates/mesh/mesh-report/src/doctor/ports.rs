//! Which nodes dial which ports, and the check of the results.

use std::collections::{BTreeMap, BTreeSet};

use super::check::{Check, failure_if};
use super::facts::{Facts, NodeFacts, NodeRole};
use crate::problem::Code;
use crate::report::{Dial, DialTarget, Port};
use crate::view::Outcome;

/// The most nodes that dial one port, so that the work grows with the mesh, not with its square.
const DIALERS_MAX: usize = 8;
/// The most service ports that a server dials in an agent's place. A node dials 64 ports at most.
const STAND_IN_MAX: usize = 40;

/// The ports that each node should dial. Where more than eight nodes need a port, `rotation`
/// selects among them.
pub fn plan_dials(nodes: &[NodeFacts], rotation: usize) -> BTreeMap<String, Vec<DialTarget>> {
    let mut plan: BTreeMap<String, Vec<DialTarget>> = BTreeMap::new();
    for port in [Port::Peer, Port::Client, Port::Service, Port::Gossip] {
        let mut next = rotation % nodes.len().max(1);
        for to in nodes.iter().cycle().skip(next).take(nodes.len()) {
            let is_dialer = |from: &&NodeFacts| needs(from, to, port) && from.name != to.name;
            let dialers: Vec<_> = nodes.iter().filter(is_dialer).collect();
            let turns = next..next + dialers.len().min(DIALERS_MAX);
            next = turns.end;
            let mut chosen = Vec::from_iter(turns.map(|turn| dialers[turn % dialers.len()]));
            // In a large mesh, an agent knows only the hosts of the Services that it uses. And a
            // few agents that are cut off must not decide that a client port is blocked.
            let needs_server = matches!(port, Port::Service | Port::Client);
            if needs_server && chosen.iter().all(|it| it.role == NodeRole::Agent) {
                let load = |it: &&NodeFacts| plan.get(&it.name).map_or(0, Vec::len);
                let servers = dialers
                    .iter()
                    .copied()
                    .filter(|it| it.role != NodeRole::Agent);
                let server = servers
                    .min_by_key(load)
                    .filter(|it| load(it) < STAND_IN_MAX);
                if let Some(server) = server {
                    chosen[0] = server;
                }
            }
            for from in chosen {
                let node = to.name.clone();
                let targets = plan.entry(from.name.clone()).or_default();
                targets.push(DialTarget { port, node });
            }
        }
    }
    plan
}

fn needs(from: &NodeFacts, to: &NodeFacts, port: Port) -> bool {
    let roles = [from.role, to.role];
    match port {
        Port::Peer => !roles.contains(&NodeRole::Agent) && roles.contains(&NodeRole::Voter),
        Port::Client if to.role == NodeRole::Agent => false,
        Port::Client => from.role == NodeRole::Agent || !to.has_loopback_client_port,
        Port::Service => to.has_instances,
        Port::Gossip => true,
    }
}

/// Whether `from` calls client ports itself. A node registers its instances through any server.
fn uses_client_ports(from: &NodeFacts) -> bool {
    from.role == NodeRole::Agent || from.has_instances
}

/// The names of the running servers whose client ports no node reaches.
///
/// A firewall may close those ports between the servers, or between the zones, and still admit
/// applications. So a failed connect counts only if the same kind of path to another server is open.
pub fn blocked_servers(nodes: &[NodeFacts]) -> BTreeSet<String> {
    let (mut open_paths, mut unreached) = (BTreeSet::new(), Vec::new());
    let results = results(nodes);
    for to in nodes.iter().filter(|it| it.role != NodeRole::Agent) {
        let dials = client_dials(&results, to);
        let connected = dials
            .iter()
            .filter(|(_, dial)| dial.error.is_none() || dial.is_unserved);
        open_paths.extend(connected.map(|(from, _)| Path::new(from, to)));
        if is_unreached(&results, to) {
            unreached.extend(dials.iter().map(|(from, _)| (to, Path::new(from, to))));
        }
    }
    unreached.retain(|(_, path)| open_paths.contains(path));
    unreached.iter().map(|(to, _)| to.name.clone()).collect()
}

fn client_dials<'a>(results: &Results<'a>, to: &NodeFacts) -> Vec<(&'a NodeFacts, &'a Dial)> {
    let (port, node) = (Port::Client, to.name.clone());
    let dials = results.get(&DialTarget { port, node });
    dials.cloned().unwrap_or_default()
}

/// Whether this server runs, but every dial of its client port has failed.
fn is_unreached(results: &Results<'_>, to: &NodeFacts) -> bool {
    let dials = client_dials(results, to);
    let has_failed = !dials.is_empty() && dials.iter().all(|(_, dial)| dial.error.is_some());
    has_failed && to.checkup.is_some() && !to.has_loopback_client_port
}

/// Whether nothing shows that a client on another machine can use the store. The voters still count,
/// because no stop makes that worse, and a firewall that admits only applications must hold up no
/// upgrade.
fn are_all_unreached(nodes: &[NodeFacts], results: &Results<'_>) -> bool {
    let is_exposed = |it: &&NodeFacts| it.role != NodeRole::Agent && !it.has_loopback_client_port;
    nodes
        .iter()
        .filter(is_exposed)
        .all(|it| is_unreached(results, it))
}

/// The kinds of path that a firewall is expected to treat alike.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Path {
    is_from_agent: bool,
    crosses_zones: bool,
}

impl Path {
    fn new(from: &NodeFacts, to: &NodeFacts) -> Self {
        Self {
            is_from_agent: from.role == NodeRole::Agent,
            crosses_zones: from.zone != to.zone,
        }
    }
}

/// Marks the nodes that do not respond and refuse connections as down, before gossip does.
pub fn mark_refusing_nodes_down(nodes: &mut [NodeFacts]) {
    let refusing = refusing(nodes);
    for node in nodes {
        node.is_down |= node.probe.is_none() && refusing.contains(&node.name);
    }
}

/// The nodes that were not running when they were dialed. A firewall that refuses connections
/// leaves a node a way to respond, or another port open.
fn refusing(nodes: &[NodeFacts]) -> BTreeSet<String> {
    let checkups = nodes.iter().flat_map(|it| &it.checkup);
    let dials = || checkups.clone().flat_map(|it| &it.dials);
    let refused = dials().filter(|it| it.is_refused);
    let mut names = BTreeSet::from_iter(refused.map(|it| it.target.node.clone()));
    let responded = nodes.iter().filter(|it| it.checkup.is_some());
    let reached = dials().filter(|it| it.error.is_none());
    for name in (responded.map(|it| &it.name)).chain(reached.map(|it| &it.target.node)) {
        names.remove(name);
    }
    names
}

/// The results for each port, with the nodes that dialed it.
pub(super) type Results<'a> = BTreeMap<&'a DialTarget, Vec<(&'a NodeFacts, &'a Dial)>>;

pub(super) fn results(nodes: &[NodeFacts]) -> Results<'_> {
    let mut results = Results::new();
    for node in nodes.iter().filter(|it| !it.is_down) {
        for dial in node.checkup.iter().flat_map(|it| &it.dials) {
            results.entry(&dial.target).or_default().push((node, dial));
        }
    }
    results
}

pub(super) fn check(facts: &Facts) -> Check {
    let (mut check, mut passed, mut unneeded) = (Check::new("ports"), 0, 0);
    let results = results(&facts.nodes);
    let (blocked, refusing) = (blocked_servers(&facts.nodes), refusing(&facts.nodes));
    let are_all_unreached = are_all_unreached(&facts.nodes, &results);
    let is_undialed = |it: &&NodeFacts| {
        let (port, node) = (Port::Service, it.name.clone());
        it.has_instances && !results.contains_key(&DialTarget { port, node })
    };
    let undialed = facts.live_nodes().filter(is_undialed).count();
    for (target, dials) in results {
        let to = facts.live_nodes().find(|node| node.name == target.node);
        let Some(to) = to.filter(|it| !refusing.contains(&it.name)) else {
            continue;
        };
        let (mut failed, reached): (Vec<_>, Vec<_>) = dials
            .into_iter()
            .partition(|(_, dial)| dial.error.is_some());
        passed += reached.len();
        failed.retain(|(from, _)| !to.only_dials_out || from.zone == to.zone);
        // systemd holds the sockets of a server that restarts.
        failed.retain(|(_, dial)| !dial.is_unserved || to.checkup.is_some());
        if target.port == Port::Client && !are_all_unreached && !blocked.contains(&to.name) {
            let all = failed.len();
            failed.retain(|(from, _)| uses_client_ports(from));
            unneeded += all - failed.len();
        }
        add_blocked(&mut check, to, &failed, &reached);
    }
    for node in facts
        .live_nodes()
        .filter(|it| it.only_dials_out && it.has_instances)
    {
        let message = "can only dial out, so other zones do not call its instances".to_owned();
        let remedy = "if they should, open its gossip and service ports, and check --advertise";
        check.advise(Outcome::Warning, Some(node), message, remedy);
    }
    let note = |what, count| (count > 0).then(|| format!("; {what}: {count}"));
    let mut summary = format!("{passed} paths between nodes are open{}", facts.coverage());
    summary.extend(note("closed paths between servers' client ports", unneeded));
    summary.extend(note("service ports that no node dialed", undialed));
    check.finish(match passed {
        0 => "there is no other node to dial".to_owned(),
        _ => summary,
    })
}

/// Reports one port of `to`, unless `failed` is empty.
fn add_blocked(
    check: &mut Check,
    to: &NodeFacts,
    failed: &[(&NodeFacts, &Dial)],
    reached: &[(&NodeFacts, &Dial)],
) {
    let Some((_, dial)) = failed.first() else {
        return;
    };
    let (port, address) = (dial.target.port, &dial.address);
    let (name, from) = (&to.name, names(failed));
    let error = dial.error.as_deref().unwrap_or_default();
    let protocol = if port == Port::Gossip { "UDP" } else { "TCP" };
    let mut message =
        format!("its {port} port ({protocol} {address}) cannot be reached from {from}: {error}");
    if !reached.is_empty() {
        message += &format!("; it can from {}", names(reached));
    }
    let remedy = if dial.is_unserved {
        format!("it connects, so check that {name} serves this socket, and is not overloaded")
    } else {
        format!("allow {protocol} from {from} to {address}, and check that {name} has this address")
    };
    // Gossip is relayed, so it survives some blocked paths.
    let is_lost = to.is_unseen || failed.iter().any(|(from, _)| from.is_unseen);
    let outcome = failure_if(port != Port::Gossip || is_lost);
    check.add(Code::PortBlocked, outcome, Some(to), message, &remedy);
}

fn names(dials: &[(&NodeFacts, &Dial)]) -> String {
    Vec::from_iter(dials.iter().map(|(node, _)| node.name.as_str())).join(", ")
}
