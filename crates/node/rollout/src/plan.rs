//! Chooses the nodes of each stage.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use model::NodeName;

use crate::coverage::Candidate;
use crate::observation::Node;
use crate::policy::{Policy, StageSize};
use crate::record::Rollout;
use crate::stage::Stage;
use crate::text::Plain;

/// A node is busy enough to go first if it has at least this fraction of the busiest one's traffic.
const BUSY_DIVISOR: u64 = 4;
/// A node that fails this much more often than the best one could not show that it got worse.
const FAILING_MARGIN: f64 = 0.25;
/// Stages of one node are added for untried parts of a change until there are this many stages.
const TRIALS_MAX: usize = 6;

/// Plans the current stage and all later ones. `nodes` includes those that do not respond.
pub(crate) fn plan(
    rollout: &Rollout,
    nodes: &[Node],
    candidates: Vec<Candidate<'_>>,
) -> Vec<Stage> {
    let policy = &rollout.policy;
    let mut staged: BTreeSet<&NodeName> = rollout.staged_nodes().collect();
    let candidates = rank(candidates);
    let ranked = Vec::from_iter(candidates.iter().map(|it| it.node));
    let previous = rollout.stages.iter().take(rollout.stage).next_back();
    let mut next_rule = previous.map_or(0, |stage| stage.rule + 1);
    let busier = previous.and_then(|stage| stage.busier_node.as_ref());
    let busier = busier.filter(|name| ranked.iter().any(|it| it.name == **name));
    let mut stages = Vec::new();
    loop {
        let untried = next_trial(&candidates, &staged, busier);
        let is_inserted = next_rule > 0 && rollout.stage + stages.len() < TRIALS_MAX;
        let (mut name, mut added) = match (untried, policy.stages.get(next_rule)) {
            (Some(node), _) if is_inserted => ("one more node".to_owned(), BTreeSet::from([node])),
            (_, Some(rule)) => {
                next_rule += 1;
                choose(&rule.size, &ranked, &staged)
            }
            (_, None) => break,
        };
        // Skipping a first stage whose nodes are missing would skip the protection altogether.
        if added.is_empty() && staged.is_empty() {
            (name, added) = choose(&StageSize::Count(1), &ranked, &staged);
        }
        let instances = untried_instances(&candidates, &staged, &added);
        let tries = BTreeSet::from_iter(instances.iter().map(|it| (*it).to_owned()));
        // Even with all nodes, a stage is worth it if it leaves instances out.
        let is_partial = instances.len() > tries.len();
        if added.len() == 1 && tries.len() == 1 {
            "one instance".clone_into(&mut name);
        }
        // A node that does not respond may still serve traffic, so it counts as left out.
        let is_included = |node: &Node| staged.contains(&node.name) || added.contains(&node.name);
        if !is_partial && nodes.iter().all(|it| it.is_excused || is_included(it)) {
            break;
        }
        if !added.is_empty() {
            let rule = next_rule - 1;
            stages.push(Stage {
                name,
                nodes: added.iter().copied().cloned().collect(),
                bake_ms: policy
                    .stages
                    .get(rule)
                    .and_then(|it| it.bake_ms)
                    .unwrap_or(policy.bake_ms),
                is_trial: untried.is_some(),
                tries,
                rule,
                ..Stage::default()
            });
            staged.extend(added);
        }
    }
    stages.push(last_stage(policy, &candidates, &staged, busier));
    stages
}

fn last_stage<'a>(
    policy: &Policy,
    candidates: &[Candidate<'a>],
    staged: &BTreeSet<&NodeName>,
    busier: Option<&'a NodeName>,
) -> Stage {
    let rest = candidates.iter().map(|it| &it.node.name);
    let rest: BTreeSet<_> = rest.filter(|name| !staged.contains(name)).collect();
    let instances = untried_instances(candidates, staged, &rest);
    Stage {
        name: "all nodes".to_owned(),
        nodes: rest.into_iter().cloned().collect(),
        is_all: true,
        is_trial: next_trial(candidates, staged, busier).is_some(),
        tries: instances.into_iter().map(str::to_owned).collect(),
        bake_ms: policy.bake_ms,
        rule: policy.stages.len(),
        ..Stage::default()
    }
}

/// The service of each instance on the `added` nodes whose new Settings no `staged` node runs.
fn untried_instances<'a>(
    candidates: &[Candidate<'a>],
    staged: &BTreeSet<&NodeName>,
    added: &BTreeSet<&NodeName>,
) -> Vec<&'a str> {
    let on = |nodes: &BTreeSet<&NodeName>| {
        let included = candidates.iter().filter(|it| nodes.contains(&it.node.name));
        Vec::from_iter(included.flat_map(|it| it.instances.iter().copied()))
    };
    let tried = BTreeSet::from_iter(on(staged));
    on(added)
        .into_iter()
        .filter(|it| !tried.contains(it))
        .collect()
}

/// The node with the most parts of the change that no staged node has, or else `busier`.
fn next_trial<'a>(
    ranked: &[Candidate<'a>],
    staged: &BTreeSet<&NodeName>,
    busier: Option<&'a NodeName>,
) -> Option<&'a NodeName> {
    let done = ranked.iter().filter(|it| staged.contains(&it.node.name));
    let tried = BTreeSet::from_iter(done.flat_map(|it| it.parts.iter().copied()));
    let untried = |it: &Candidate<'a>| it.regular.difference(&tried).count();
    let best = ranked.iter().min_by_key(|it| Reverse(untried(it)))?;
    let busier = busier.filter(|it| !staged.contains(it));
    (untried(best) > 0).then_some(&best.node.name).or(busier)
}

/// Orders nodes by how much they would reveal: affected ones with successful traffic first. A
/// follower goes before the leader, which is needed to revert the change.
fn rank<'a>(mut candidates: Vec<Candidate<'a>>) -> Vec<Candidate<'a>> {
    let busiest = candidates.iter().map(|it| it.requests).max().unwrap_or(0);
    let serving = candidates.iter().filter(|it| it.requests > 0);
    let best_share = serving.map(|it| it.error_share).fold(1.0, f64::min);
    candidates.sort_by_cached_key(|it| {
        let (node, requests) = (it.node, it.requests);
        let is_affected = [it.has_healthy_instance, !it.parts.is_empty(), it.serves];
        let is_telling = requests > 0 && it.error_share <= best_share + FAILING_MARGIN;
        let is_busy = requests > 0 && requests >= busiest / BUSY_DIVISOR;
        let value = (
            is_affected,
            is_telling,
            it.parts.len(),
            is_busy,
            it.is_used,
            !node.is_leader,
        );
        (Reverse(value), &node.name)
    });
    candidates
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
