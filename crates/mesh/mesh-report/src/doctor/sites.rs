//! The check that the mesh survives the loss of each site. It yields nothing without several zones.

use super::check::Check;
use super::facts::Facts;
use super::ports;
use crate::report::{DialTarget, Port};
use crate::sites::{SiteNode, losses, summary};
use crate::view::Outcome;

pub(super) fn check(facts: &Facts) -> Check {
    let dials = ports::results(&facts.nodes);
    let nodes = facts.nodes.iter().map(|node| {
        let target = DialTarget {
            port: Port::Service,
            node: node.name.clone(),
        };
        let mut dials = dials.get(&target).into_iter().flatten();
        SiteNode {
            name: &node.name,
            zone: &node.zone,
            is_healthy_voter: facts.voter_state(node).is_some_and(|it| it.is_working()),
            is_reachable: !node.only_dials_out && dials.all(|(_, it)| it.error.is_none()),
        }
    });
    let losses = losses(
        &Vec::from_iter(nodes),
        facts.voters,
        Some(&facts.services[..]),
    );
    if losses.is_empty() {
        return Check::new("sites");
    }
    let mut check = Check::new("sites");
    for loss in &losses {
        let remedy = match loss.quorum_survives {
            true => "run each service in two zones, on nodes that the others can reach",
            false => {
                "give every node a zone; run healthy servers in three, and each service in two"
            }
        };
        if let Some(problem) = loss.problem() {
            check.advise(Outcome::Warning, None, problem, remedy);
        }
    }
    check.finish(summary(&losses).unwrap_or_default())
}
