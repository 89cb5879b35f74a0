//! The checker for roll-outs: a version reaches only the nodes of its stages, every roll-out ends
//! as it must, and the history agrees with what was acknowledged.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::ops::RangeInclusive;
use std::time::Duration;

use super::{Anomaly, describe};
use crate::history::{Call, Completion};

/// What a change does, and how it is applied.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ChangeKind {
    /// Staged and harmless. Faults may still make it revert.
    Good,
    /// Staged, and fails every request.
    Bad,
    /// Needs a confirmation, which the client then tries to give.
    Confirmed,
    /// Needs a confirmation that never comes.
    Unconfirmed,
}

/// An operation on the change of one generation. Its output is the change's version.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Operation {
    Apply(u64, ChangeKind),
    Confirm(u64),
}

/// A roll-out as a node reported it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct RolloutRecord {
    pub(crate) generation: u64,
    pub(crate) version: u64,
    pub(crate) outcome: Outcome,
    /// The nodes of the stages that started; `None` if that is all nodes.
    pub(crate) audience: Option<BTreeSet<String>>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Outcome {
    Active,
    Completed,
    /// Undone by this version.
    Undone(u64),
}

/// The newest part of the config history, as a node reported it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct HistoryPage {
    /// Every version in this range must be listed.
    pub(crate) covers: RangeInclusive<u64>,
    /// The generation of each of this workload's versions.
    pub(crate) changes: BTreeMap<u64, u64>,
    /// The versions that are automatic reverts.
    pub(crate) reverts: BTreeSet<u64>,
}

/// The generation that a node's proxy began to serve; 0 before the first change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Served {
    pub(crate) node: usize,
    pub(crate) at: Duration,
    pub(crate) generation: u64,
}

/// Everything that was observed besides the calls.
#[derive(Debug, Clone, Default)]
pub(crate) struct Observed {
    /// Every distinct report of a roll-out.
    pub(crate) rollouts: BTreeSet<RolloutRecord>,
    pub(crate) pages: Vec<HistoryPage>,
    /// In order of time for each node.
    pub(crate) served: Vec<Served>,
}

impl Observed {
    /// The generation that all nodes must serve once no roll-out is active.
    pub(crate) fn final_generation(&self) -> u64 {
        let completed = self.rollouts.iter();
        let completed = completed.filter(|it| it.outcome == Outcome::Completed);
        let last = completed.max_by_key(|it| it.version);
        last.map_or(0, |it| it.generation)
    }
}

type Calls = [Call<Operation, u64>];
/// The final record of each generation's roll-out.
type Ends<'a> = BTreeMap<u64, &'a RolloutRecord>;

pub(crate) fn check(calls: &Calls, observed: &Observed, nodes: usize) -> Result<(), Anomaly> {
    let ends = ends(observed)?;
    for call in calls {
        check_call(call, &ends)?;
    }
    check_served(observed, &ends, nodes)?;
    let mut pages = observed.pages.iter();
    pages.try_for_each(|page| check_history(page, &ends))
}

/// Every roll-out ends, in exactly one way.
fn ends(observed: &Observed) -> Result<Ends<'_>, Anomaly> {
    let mut ends = Ends::new();
    let rollouts = observed.rollouts.iter();
    for record in rollouts.clone().filter(|it| it.outcome != Outcome::Active) {
        if let Some(other) = ends.insert(record.generation, record) {
            return Err(anomaly("a roll-out ended twice", &[other, record]));
        }
    }
    for record in rollouts {
        if ends
            .get(&record.generation)
            .is_none_or(|end| end.version != record.version)
        {
            return Err(anomaly("a roll-out never ended", &[record]));
        }
    }
    Ok(ends)
}

fn check_call(call: &Call<Operation, u64>, ends: &Ends<'_>) -> Result<(), Anomaly> {
    let (Operation::Apply(generation, _) | Operation::Confirm(generation)) = call.input;
    let end = ends.get(&generation);
    let is_completed = end.is_some_and(|end| end.outcome == Outcome::Completed);
    let has_spread = end.is_some_and(|end| end.audience.as_ref().is_none_or(|it| it.len() > 1));
    let summary = match (call.input, &call.completion) {
        (_, Completion::Ok { output, .. }) if end.is_none_or(|end| end.version != *output) => {
            "an acknowledged change has no roll-out"
        }
        (Operation::Confirm(_), Completion::Ok { .. }) if !is_completed => {
            "a confirmed change was reverted"
        }
        (Operation::Confirm(_), Completion::Fail { .. }) if is_completed => {
            "a refused confirmation took effect"
        }
        (Operation::Apply(..), Completion::Fail { .. }) if end.is_some() => {
            "a refused change was rolled out"
        }
        (Operation::Apply(_, ChangeKind::Bad), _) if has_spread || is_completed => {
            "a bad change passed its first stage"
        }
        (Operation::Apply(_, ChangeKind::Unconfirmed), _) if is_completed => {
            "an unconfirmed change was kept"
        }
        _ => return Ok(()),
    };
    Err(Anomaly::new(summary, [describe(call), format!("{end:?}")]))
}

fn check_served(observed: &Observed, ends: &Ends<'_>, nodes: usize) -> Result<(), Anomaly> {
    for served in observed.served.iter().filter(|it| it.generation > 0) {
        let name = format!("n{}", served.node + 1);
        let end = ends.get(&served.generation);
        if end.is_none_or(|end| end.audience.as_ref().is_some_and(|it| !it.contains(&name))) {
            let summary = format!("{name} served a version outside its stages");
            return Err(anomaly(&summary, &[served, &end]));
        }
    }
    let last = observed.final_generation();
    for node in 0..nodes {
        let end = observed.served.iter().rfind(|it| it.node == node);
        if end.is_none_or(|end| end.generation != last) {
            let summary = format!("n{} did not end with generation {last}", node + 1);
            return Err(anomaly(&summary, &[&end]));
        }
    }
    Ok(())
}

fn check_history(page: &HistoryPage, ends: &Ends<'_>) -> Result<(), Anomaly> {
    let (mut changes, mut reverts) = (BTreeMap::new(), BTreeSet::new());
    for end in ends.values() {
        if page.covers.contains(&end.version) {
            changes.insert(end.version, end.generation);
        }
        if let Outcome::Undone(version) = end.outcome
            && page.covers.contains(&version)
        {
            reverts.insert(version);
        }
    }
    if changes == page.changes && reverts == page.reverts {
        return Ok(());
    }
    let expected = HistoryPage {
        covers: page.covers.clone(),
        changes,
        reverts,
    };
    let evidence = [format!("listed {page:?}"), format!("expected {expected:?}")];
    Err(Anomaly::new(
        "the history differs from the roll-outs",
        evidence,
    ))
}

fn anomaly(summary: &str, evidence: &[&dyn Debug]) -> Anomaly {
    Anomaly::new(summary, evidence.iter().map(|it| format!("{it:?}")))
}

#[cfg(test)]
mod tests {
    use super::super::ms;
    use super::*;

    struct Run {
        calls: Vec<Call<Operation, u64>>,
        records: Vec<RolloutRecord>,
        observed: Observed,
    }

    fn served(node: usize, generation: u64) -> Served {
        Served {
            node,
            at: ms(0),
            generation,
        }
    }

    /// On two nodes: a confirmed change, a bad one, and an unconfirmed one whose response was lost.
    fn valid() -> Run {
        let call = |input, completion| Call {
            process: 0,
            invoked: ms(0),
            input,
            completion,
        };
        let ok = |output| Completion::Ok { at: ms(1), output };
        let record = |generation, version, outcome, audience| RolloutRecord {
            generation,
            version,
            outcome,
            audience,
        };
        let timeline = [(0, 0), (0, 1), (1, 1), (1, 2), (1, 1), (0, 3), (0, 1)];
        Run {
            calls: vec![
                call(Operation::Apply(1, ChangeKind::Confirmed), ok(10)),
                call(Operation::Confirm(1), ok(10)),
                call(Operation::Apply(2, ChangeKind::Bad), ok(11)),
                call(
                    Operation::Apply(3, ChangeKind::Unconfirmed),
                    Completion::Unknown,
                ),
                call(
                    Operation::Apply(4, ChangeKind::Good),
                    Completion::Fail { at: ms(1) },
                ),
            ],
            records: vec![
                record(1, 10, Outcome::Completed, None),
                record(2, 11, Outcome::Undone(12), Some(["n2".to_owned()].into())),
                record(3, 15, Outcome::Undone(16), None),
                record(3, 15, Outcome::Active, None),
            ],
            observed: Observed {
                rollouts: BTreeSet::new(),
                pages: vec![HistoryPage {
                    covers: 11..=15,
                    changes: [(11, 2), (15, 3)].into(),
                    reverts: [12].into(),
                }],
                served: timeline
                    .map(|(node, generation)| served(node, generation))
                    .into(),
            },
        }
    }

    fn verdict(mut run: Run) -> Result<(), String> {
        run.observed.rollouts.extend(run.records);
        check(&run.calls, &run.observed, 2).map_err(|anomaly| anomaly.summary)
    }

    #[test]
    fn each_anomaly_is_named() {
        assert_eq!(verdict(valid()), Ok(()));
        type Damage = fn(&mut Run);
        let cases: [(Damage, &str); 13] = [
            (
                |run| run.records[3].outcome = Outcome::Completed,
                "a roll-out ended twice",
            ),
            (
                |run| run.records[2].outcome = Outcome::Active,
                "a roll-out never ended",
            ),
            (
                |run| run.records[1].version = 9,
                "an acknowledged change has no roll-out",
            ),
            (
                |run| run.records[0].outcome = Outcome::Undone(9),
                "a confirmed change was reverted",
            ),
            (
                |run| run.calls[1].completion = Completion::Fail { at: ms(1) },
                "a refused confirmation took effect",
            ),
            (
                |run| run.calls[3].completion = Completion::Fail { at: ms(1) },
                "a refused change was rolled out",
            ),
            (
                |run| run.records[1].audience = None,
                "a bad change passed its first stage",
            ),
            (
                |run| run.records[2].outcome = Outcome::Completed,
                "an unconfirmed change was kept",
            ),
            (
                |run| run.observed.served[0] = served(0, 2),
                "n1 served a version outside its stages",
            ),
            (
                |run| run.observed.served[0] = served(0, 4),
                "n1 served a version outside its stages",
            ),
            (
                |run| run.observed.served.push(served(1, 3)),
                "n2 did not end with generation 1",
            ),
            (
                |run| run.observed.pages[0].reverts.clear(),
                "the history differs from the roll-outs",
            ),
            (
                |run| run.observed.pages[0].changes.extend([(14, 4)]),
                "the history differs from the roll-outs",
            ),
        ];
        for (damage, summary) in cases {
            let mut run = valid();
            damage(&mut run);
            assert_eq!(verdict(run), Err(summary.to_owned()));
        }
    }
}
