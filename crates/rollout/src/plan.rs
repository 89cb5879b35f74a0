//! Chooses the nodes of each stage.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use model::NodeName;

use crate::observation::Node;
use crate::policy::{Selector, StageSize};
use crate::record::Rollout;
use crate::stage::Stage;
use crate::text::Plain;

/// A node is busy enough to go first if it has at least this fraction of the busiest one's traffic.
const BUSY_DIVISOR: u64 = 4;
/// A node that fails this much more often than the best one could not show that it got worse.
const FAILING_MARGIN: f64 = 0.25;

/// A node that can be given the change now.
pub(crate) struct Candidate<'a> {
    pub(crate) node: &'a Node,
    /// Its recent requests that the change may affect.
    pub(crate) requests: u64,
    /// The share of its recent requests that failed.
    pub(crate) error_share: f64,
}

/// Plans the current stage and all later ones. `nodes` includes those that do not respond.
pub(crate) fn plan(
    rollout: &Rollout,
    nodes: &[Node],
    candidates: Vec<Candidate<'_>>,
) -> Vec<Stage> {
    let policy = &rollout.policy;
    let mut staged: BTreeSet<&NodeName> = rollout.staged_nodes().collect();
    let ranked = rank(candidates, &rollout.change.selectors);
    let previous = rollout.stages.iter().take(rollout.stage).next_back();
    let first_rule = previous.map_or(0, |stage| stage.rule + 1);
    let mut stages = Vec::new();
    for (index, rule) in policy.stages.iter().enumerate().skip(first_rule) {
        let (mut name, mut added) = choose(&rule.size, &ranked, &staged);
        // Skipping a first stage whose nodes are missing would skip the protection altogether.
        if added.is_empty() && staged.is_empty() {
            (name, added) = choose(&StageSize::Count(1), &ranked, &staged);
        }
        // A node that does not respond may still serve traffic, so it counts as left out.
        let is_included = |node: &Node| staged.contains(&node.name) || added.contains(&node.name);
        if nodes.iter().all(|it| it.is_excused || is_included(it)) {
            break;
        }
        if !added.is_empty() {
            stages.push(Stage {
                name,
                nodes: added.iter().copied().cloned().collect(),
                bake_ms: rule.bake_ms.unwrap_or(policy.bake_ms),
                rule: index,
                ..Stage::default()
            });
            staged.extend(added);
        }
    }
    let rest = ranked.iter().map(|node| &node.name);
    let rest: BTreeSet<_> = rest.filter(|name| !staged.contains(name)).collect();
    stages.push(Stage {
        name: "all nodes".to_owned(),
        nodes: rest.into_iter().cloned().collect(),
        is_all: true,
        bake_ms: policy.bake_ms,
        rule: policy.stages.len(),
        ..Stage::default()
    });
    stages
}

/// Orders nodes by how much they would reveal: affected ones first, then those with successful
/// traffic. A follower goes before the leader, which is needed to revert the change.
fn rank<'a>(mut candidates: Vec<Candidate<'a>>, affected: &[Selector]) -> Vec<&'a Node> {
    let busiest = candidates.iter().map(|it| it.requests).max().unwrap_or(0);
    let serving = candidates.iter().filter(|it| it.requests > 0);
    let best_share = serving.map(|it| it.error_share).fold(1.0, f64::min);
    candidates.sort_by_cached_key(
        |&Candidate {
             node,
             requests,
             error_share,
         }| {
            let is_telling = requests > 0 && error_share <= best_share + FAILING_MARGIN;
            let matches = affected.iter().filter(|it| it.selects(node)).count();
            let is_busy = requests > 0 && requests >= busiest / BUSY_DIVISOR;
            let report = node.report.as_ref();
            let has_served = report.is_some_and(|it| it.traffic.total.requests > 0);
            let value = (matches, is_telling, is_busy, has_served, !node.is_leader);
            (Reverse(value), &node.name)
        },
    );
    candidates.into_iter().map(|it| it.node).collect()
}

/// The name of a stage, and the nodes that it adds to `staged`.
fn choose<'a>(
    size: &StageSize,
    ranked: &[&'a Node],
    staged: &BTreeSet<&NodeName>,
) -> (String, BTreeSet<&'a NodeName>) {
    let (done, waiting): (Vec<&Node>, Vec<&Node>) =
        ranked.iter().partition(|node| staged.contains(&node.name));
    let up_to = |count: usize| {
        let added = waiting.iter().take(count.saturating_sub(staged.len()));
        let name = match count {
            1 => "one node".to_owned(),
            _ => format!("{count} nodes"),
        };
        (name, added.map(|node| &node.name).collect())
    };
    let matching = |is_selected: &dyn Fn(&Node) -> bool| {
        let added = waiting.iter().filter(|node| is_selected(node));
        added.map(|node| &node.name).collect()
    };
    match size {
        StageSize::Count(count) => up_to(*count as usize),
        StageSize::Share(share) => up_to((ranked.len() * *share as usize).div_ceil(1_000_000)),
        StageSize::Nodes(selector) => {
            let added = matching(&|node| selector.selects(node));
            ("selected nodes".to_owned(), added)
        }
        StageSize::Zones(count) => {
            let mut seen = BTreeSet::new();
            let zones = done.iter().chain(&waiting).map(|node| node.zone());
            let zones = zones.filter(|zone| seen.insert(*zone));
            let zones: Vec<_> = zones.take(*count as usize).collect();
            let name = match zones[..] {
                [Some(zone)] => format!("zone {}", Plain(zone)),
                [None] => "nodes without a zone".to_owned(),
                _ => format!("{} zones", zones.len()),
            };
            (name, matching(&|node| zones.contains(&node.zone())))
        }
    }
}
