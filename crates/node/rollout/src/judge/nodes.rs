//! Judges the nodes themselves: refused resources, failed checks, crashes, hangs and changes that
//! never apply.

use std::collections::{BTreeMap, BTreeSet};

use model::NodeName;

use super::finding::{Finding, Severity};
use crate::observation::{Checks, Node, Report};
use crate::record::Rollout;
use crate::text::{Plain, duration, names};

/// A node that responds must apply the change within this time.
pub(super) const APPLY_TIMEOUT_MS: u64 = 20_000;
/// A node that has not responded for this long, and this many times in a row, is lost. The count
/// keeps a stalled leader from blaming others.
const SILENCE_MAX_MS: u64 = 10_000;
const MISSES_MAX: u32 = 3;
/// After the first stage, the change is blamed for the loss of two nodes that are also at least one
/// in this many.
const LOSS_DIVISOR: usize = 20;

/// The state of a stage's nodes.
#[derive(Debug, Default)]
pub(super) struct Status {
    pub(super) finding: Option<Finding>,
    /// How many of the nodes that the stage added have applied the change.
    pub(super) applied: usize,
    /// A loss that is not blamed on the change.
    pub(super) note: Option<String>,
}

/// How long each node has been in trouble.
#[derive(Debug, Default)]
pub(super) struct NodeWatch(BTreeMap<NodeName, Timers>);

#[derive(Debug, Default)]
struct Timers {
    silent_since_ms: Option<u64>,
    misses: u32,
    behind_since_ms: Option<u64>,
}

impl Timers {
    /// Counts a missing report, and returns whether the node is lost.
    fn miss(&mut self, now_ms: u64) -> bool {
        self.misses = self.misses.saturating_add(1);
        let since_ms = *self.silent_since_ms.get_or_insert(now_ms);
        self.misses >= MISSES_MAX && now_ms.saturating_sub(since_ms) >= SILENCE_MAX_MS
    }

    fn check_applied(&mut self, name: &NodeName, report: &Report, now_ms: u64) -> Option<Finding> {
        if report.has_applied {
            *self = Self::default();
            return None;
        }
        let since_ms = self.behind_since_ms.unwrap_or(now_ms);
        *self = Self {
            behind_since_ms: Some(since_ms),
            ..Self::default()
        };
        if now_ms.saturating_sub(since_ms) < APPLY_TIMEOUT_MS {
            let reason = format!("waiting for {name} to apply the change");
            return Some(Finding::new(Severity::Blocked, reason));
        }
        let timeout = duration(APPLY_TIMEOUT_MS);
        let reason = format!("{name} did not apply the change within {timeout}");
        Some(Finding::new(Severity::Failure, reason))
    }
}

impl NodeWatch {
    pub(super) fn check(&mut self, rollout: &Rollout, nodes: &[Node], now_ms: u64) -> Status {
        let nodes: BTreeMap<_, _> = nodes.iter().map(|node| (&node.name, node)).collect();
        let mut findings = Vec::new();
        let mut running = BTreeSet::new();
        let mut lost = BTreeMap::new();
        for (name, before) in &rollout.progress.baseline.nodes {
            let node = nodes.get(name);
            if node.is_some_and(|node| node.is_excused) {
                self.0.remove(name);
                continue;
            }
            let timers = self.0.entry(name.clone()).or_default();
            let Some(report) = node.and_then(|node| node.report.as_ref()) else {
                if timers.miss(now_ms) {
                    lost.insert(name, "stopped responding");
                } else {
                    let reason = format!("{name} is not responding");
                    findings.push(Finding::new(Severity::Blocked, reason));
                }
                continue;
            };
            if let Some(failure) = &report.failure {
                let reason = format!("{name} failed under the change: {}", Plain(failure));
                findings.push(Finding::new(Severity::Failure, reason));
            }
            if report.incarnation != before.incarnation && !report.is_clean_start {
                lost.insert(name, "crashed and restarted");
            }
            findings.extend(timers.check_applied(name, report, now_ms));
            if report.has_applied {
                running.insert(name);
                findings.extend(before.new_refusal(report).map(|(resource, why)| {
                    let reason = format!("{name} refused {}: {}", Plain(resource), Plain(why));
                    Finding::new(Severity::Failure, reason)
                }));
            }
        }
        let mut note = describe(&lost);
        if let Some(reason) = note.take_if(|_| is_blamed(rollout, &lost)) {
            findings.push(Finding::new(Severity::Failure, reason));
        }
        if running.is_empty() {
            let reason = "no node of the stage runs the change".to_owned();
            findings.push(Finding::new(Severity::Blocked, reason));
        }
        let added = rollout.stages[rollout.stage].nodes.iter();
        Status {
            finding: Finding::worst(findings),
            applied: added.filter(|name| running.contains(name)).count(),
            note: note.map(|loss| format!("{loss}, which alone is not blamed on the change")),
        }
    }
}

/// The results of the staged nodes' own checks, other than a pass.
pub(super) fn checks(nodes: &[Node]) -> impl Iterator<Item = Finding> {
    nodes.iter().filter_map(|node| {
        let name = &node.name;
        match &node.usable_report().filter(|it| it.has_applied)?.checks {
            Checks::Failed(why) => Some(Finding::new(
                Severity::Failure,
                format!("a check failed on {name}: {}", Plain(why)),
            )),
            Checks::Running => Some(Finding::new(
                Severity::Blocked,
                format!("waiting for {name} to check the change"),
            )),
            Checks::Passed(_) | Checks::Unavailable => None,
        }
    })
}

/// Machines also fail by themselves. Once other nodes have run the change well, one loss among
/// healthy peers is more likely that than the change.
fn is_blamed(rollout: &Rollout, lost: &BTreeMap<&NodeName, &str>) -> bool {
    let added = &rollout.stages[rollout.stage].nodes;
    let judged = rollout.progress.baseline.nodes.len();
    rollout.stage == 0
        || (lost.len() >= 2 && lost.len() * LOSS_DIVISOR >= judged)
        || (!added.is_empty() && added.iter().all(|name| lost.contains_key(name)))
}

fn describe(lost: &BTreeMap<&NodeName, &str>) -> Option<String> {
    let (_, first) = lost.first_key_value()?;
    let what = match lost.values().all(|what| what == first) {
        true => first,
        false => "crashed or stopped responding",
    };
    Some(format!("{} {what}", names(lost.keys().copied())))
}
