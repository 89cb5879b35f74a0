//! Which nodes dial which ports, and the check of the results.

use std::collections::BTreeMap;

use super::{Check, Facts, NodeFacts, NodeRole, failure_if};
use crate::report::{Dial, DialTarget, Port};
use crate::view::Finding;

/// The most nodes that dial one port, so that the work grows with the mesh, not with its square.
const DIALERS_MAX: usize = 8;

/// The ports that each node should dial. Where more than eight nodes need a port, `rotation`
/// selects among them.
pub fn plan_dials(nodes: &[NodeFacts], rotation: usize) -> BTreeMap<String, Vec<DialTarget>> {
    let mut plan: BTreeMap<String, Vec<DialTarget>> = BTreeMap::new();
    for port in [Port::Peer, Port::Client, Port::Service, Port::Gossip] {
        let mut next = rotation % nodes.len().max(1);
        for to in nodes {
            let is_dialer = |from: &&NodeFacts| needs(from, to, port) && from.name != to.name;
            let dialers: Vec<_> = nodes.iter().filter(is_dialer).collect();
            for _ in 0..dialers.len().min(DIALERS_MAX) {
                let (from, node) = (dialers[next % dialers.len()], to.name.clone());
                plan.entry(from.name.clone())
                    .or_default()
                    .push(DialTarget { port, node });
                next += 1;
            }
        }
    }
    plan
}

fn needs(from: &NodeFacts, to: &NodeFacts, port: Port) -> bool {
    let roles = [from.role, to.role];
    match port {
        Port::Peer => !roles.contains(&NodeRole::Agent) && roles.contains(&NodeRole::Voter),
        // A node registers its instances through any server.
        Port::Client => {
            to.role != NodeRole::Agent && (from.role == NodeRole::Agent || from.has_instances)
        }
        Port::Service => to.has_instances,
        Port::Gossip => true,
    }
}

/// The results for each port, with the nodes that dialed it.
pub(super) type Results<'a> = BTreeMap<&'a DialTarget, Vec<(&'a NodeFacts, &'a Dial)>>;

pub(super) fn results(facts: &Facts) -> Results<'_> {
    let mut results = Results::new();
    for (node, checkup) in facts.checkups() {
        for dial in &checkup.dials {
            results.entry(&dial.target).or_default().push((node, dial));
        }
    }
    results
}

pub(super) fn check(facts: &Facts) -> Vec<Finding> {
    let (mut check, mut passed) = (Check::new("ports"), 0);
    for (target, dials) in results(facts) {
        let Some(to) = facts.live_nodes().find(|node| node.name == target.node) else {
            continue;
        };
        let (failed, reached): (Vec<_>, Vec<_>) = dials
            .into_iter()
            .partition(|(_, dial)| dial.error.is_some());
        passed += reached.len();
        let Some((
            _,
            Dial {
                address,
                error: Some(error),
                ..
            },
        )) = failed.first()
        else {
            continue;
        };
        let (port, name, from) = (target.port, &to.name, names(&failed));
        let protocol = if port == Port::Gossip { "UDP" } else { "TCP" };
        let mut message = format!(
            "its {port} port ({protocol} {address}) cannot be reached from {from}: {error}"
        );
        if !reached.is_empty() {
            message += &format!("; it can from {}", names(&reached));
        }
        let remedy = format!(
            "allow {protocol} from {from} to {address}, and check that {name} has this address"
        );
        // Gossip is relayed, so it survives some blocked paths.
        let is_lost = to.is_unseen || failed.iter().any(|(from, _)| from.is_unseen);
        check.add(
            failure_if(port != Port::Gossip || is_lost),
            Some(to),
            message,
            &remedy,
        );
    }
    check.finish(match passed {
        0 => "there is no other node to dial".to_owned(),
        _ => format!("{passed} paths between nodes are open{}", facts.coverage()),
    })
}

fn names(dials: &[(&NodeFacts, &Dial)]) -> String {
    Vec::from_iter(dials.iter().map(|(node, _)| node.name.as_str())).join(", ")
}
