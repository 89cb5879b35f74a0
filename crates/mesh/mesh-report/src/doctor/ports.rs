//! Which nodes dial which ports, and the check of the results.

use std::collections::BTreeMap;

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
            // In a large mesh, an agent knows only the hosts of the Services that it uses.
            if port == Port::Service && chosen.iter().all(|it| it.role == NodeRole::Agent) {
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

pub(super) fn check(facts: &Facts) -> Check {
    let (mut check, mut passed) = (Check::new("ports"), 0);
    let results = results(facts);
    let is_undialed = |it: &&NodeFacts| {
        let (port, node) = (Port::Service, it.name.clone());
        it.has_instances && !results.contains_key(&DialTarget { port, node })
    };
    let undialed = match facts.live_nodes().filter(is_undialed).count() {
        0 => String::new(),
        count => format!("; service ports that no node dialed: {count}"),
    };
    for (target, dials) in results {
        let Some(to) = facts.live_nodes().find(|node| node.name == target.node) else {
            continue;
        };
        let (failed, reached): (Vec<_>, Vec<_>) = dials
            .into_iter()
            .partition(|(_, dial)| dial.error.is_some());
        passed += reached.len();
        let is_expected = |from: &NodeFacts| to.only_dials_out && from.zone != to.zone;
        let failed = Vec::from_iter(failed.into_iter().filter(|it| !is_expected(it.0)));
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
            Code::PortBlocked,
            failure_if(port != Port::Gossip || is_lost),
            Some(to),
            message,
            &remedy,
        );
    }
    for node in facts
        .live_nodes()
        .filter(|it| it.only_dials_out && it.has_instances)
    {
        let message = "can only dial out, so other zones do not call its instances".to_owned();
        let remedy = "if they should, open its gossip and service ports, and check --advertise";
        check.advise(Outcome::Warning, Some(node), message, remedy);
    }
    check.finish(match passed {
        0 => "there is no other node to dial".to_owned(),
        _ => format!(
            "{passed} paths between nodes are open{}{undialed}",
            facts.coverage()
        ),
    })
}

fn names(dials: &[(&NodeFacts, &Dial)]) -> String {
    Vec::from_iter(dials.iter().map(|(node, _)| node.name.as_str())).join(", ")
}
