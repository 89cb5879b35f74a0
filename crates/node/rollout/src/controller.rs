//! The leader's side of a roll-out: one step from the stored record and an observation of the
//! nodes to the next record.

use std::collections::{BTreeMap, BTreeSet};

use model::NodeName;

use crate::baseline::{Baseline, NodeBaseline};
use crate::clock::{Anchor, Checkpoint, Now};
use crate::coverage::Candidate;
use crate::history::{History, Usual};
use crate::judge::{Judge, LateJudge, Verdict};
use crate::observation::{Node, median_endpoints};
use crate::plan::plan;
use crate::policy::LowTraffic;
use crate::record::{LateHarm, Rollout, State};
use crate::series::Flow;
use crate::stage::StageState;
use crate::text::duration;

/// How long a leader measures before it starts a stage, unless the bake time is shorter.
const PREPARE_MS: u64 = 2000;

/// The measurements of one leader for one roll-out.
///
/// A step assumes nothing about the fate of earlier results, so a write may fail, and commands may
/// change the record between any two steps.
#[derive(Debug, Default)]
pub struct Controller {
    version: u64,
    anchor: Option<Anchor>,
    histories: BTreeMap<NodeName, History>,
    /// The unabridged baseline of the stage that this leader last proposed to start.
    proposed: Option<Baseline>,
    judge: Option<Judge>,
    late_judge: Option<LateJudge>,
}

impl Controller {
    /// Returns the record to store, if it has changed. The write must be conditional on `stored`
    /// still being current. Call this about once a second.
    pub fn step(&mut self, stored: &Rollout, nodes: &[Node], now: Now) -> Option<Rollout> {
        if !stored.is_active() {
            return None;
        }
        let now_ms = self.elapsed_ms(stored, now);
        let mut next = stored.clone();
        next.progress.state_since_ms.get_or_insert(now_ms);
        if stored.needs_reports() {
            self.record_histories(nodes);
            if stored.stage_state() == StageState::Running {
                self.judge_stage(&mut next, nodes, now_ms);
            } else if stored.state == State::Preparing {
                self.prepare(&mut next, nodes, now_ms, now.unix_ms);
            }
        }
        enforce_deadline(&mut next, now_ms);
        next.progress.state_since_ms.get_or_insert(now_ms);
        if !is_worth_storing(stored, &next, now_ms) {
            return None;
        }
        next.updated_at_ms = now.unix_ms;
        next.progress.checkpoint = Checkpoint {
            elapsed_ms: now_ms,
            unix_ms: now.unix_ms,
        };
        Some(next)
    }

    /// Like [`Self::step`], for a completed roll-out that is watched. Call this every few seconds.
    /// `is_last` is whether no later change has been made.
    pub fn watch(
        &mut self,
        stored: &Rollout,
        nodes: &[Node],
        now: Now,
        is_last: bool,
    ) -> Option<Rollout> {
        if !stored.is_watched() {
            return None;
        }
        let mut next = stored.clone();
        if stored.watched_until_ms(now.unix_ms).is_none() {
            next.end_watch("the watch has ended");
            return Some(next);
        }
        if stored.late_revert_reason().is_none() {
            let now_ms = self.elapsed_ms(stored, now);
            let judge = self.late_judge.take();
            let judge = judge.unwrap_or_else(|| LateJudge::new(self.baseline(stored).clone()));
            let harm = self.late_judge.insert(judge).judge(stored, nodes, now_ms)?;
            let cause = match stored.change.suspects.may_protect {
                true => "that could undo a protection or a rotation",
                false => "it may be unrelated or intended",
            };
            next.late_harm = Some(LateHarm {
                at_ms: now.unix_ms,
                reason: harm.reason,
                kept_because: (!harm.is_blamed).then(|| cause.to_owned()),
            });
            if !harm.is_blamed {
                return stored.late_harm.is_none().then_some(next);
            }
        }
        if !is_last {
            next.end_watch("a later change has been made");
        }
        (next != *stored).then_some(next)
    }

    /// The roll-out's own time.
    fn elapsed_ms(&mut self, stored: &Rollout, now: Now) -> u64 {
        if self.version != stored.change.version {
            *self = Self::default();
            self.version = stored.change.version;
        }
        let anchor = self.anchor.get_or_insert_with(|| Anchor {
            elapsed_ms: stored.estimate_elapsed(now.unix_ms),
            monotonic: now.monotonic,
        });
        let stored_ms = stored.progress.checkpoint.elapsed_ms;
        anchor.elapsed_ms(now).max(stored_ms)
    }

    fn record_histories(&mut self, nodes: &[Node]) {
        for node in nodes {
            let Some(report) = &node.report else { continue };
            let unchanged = report.traffic.iter().filter(|_| !report.has_applied);
            for interval in report.history.iter().chain(unchanged) {
                self.histories
                    .entry(node.name.clone())
                    .or_default()
                    .push(interval.clone());
            }
        }
    }

    /// The usual traffic of each node without the change.
    fn usual(&self) -> BTreeMap<NodeName, Vec<(Flow, Usual)>> {
        self.histories
            .iter()
            .map(|(name, it)| (name.clone(), it.usual()))
            .collect()
    }

    /// Starts the current stage once its nodes have been measured.
    fn prepare(&mut self, next: &mut Rollout, nodes: &[Node], now_ms: u64, unix_ms: u64) {
        let measured_ms = now_ms.saturating_sub(self.anchor.map_or(0, |it| it.elapsed_ms));
        if measured_ms < PREPARE_MS.min(next.policy.bake_ms) {
            return;
        }
        let usable = nodes.iter().filter(|node| node.usable_report().is_some());
        let (usual, earlier) = (self.usual(), &self.baseline(next).nodes);
        let candidates = Vec::from_iter(usable.map(|node| {
            let flows = usual
                .get(&node.name)
                .or_else(|| Some(&earlier.get(&node.name)?.flows));
            Candidate::new(node, flows.map_or(&[], Vec::as_slice), next.change.scope())
        }));
        if candidates.is_empty() {
            next.reason = "no node can take the change: all are pinned or not responding".into();
            if next.time_in_state(now_ms) >= next.policy.traffic_timeout_ms {
                give_up(next);
            }
            return;
        }
        let planned = plan(next, nodes, candidates);
        next.stages.truncate(next.stage);
        next.stage = next.stages.len();
        next.stages.extend(planned);
        let stage = &mut next.stages[next.stage];
        stage.state = StageState::Running;
        stage.started_at_ms = Some(unix_ms);
        next.progress.is_everywhere = stage.is_all;

        let baseline = self.take_baseline(next, nodes, now_ms);
        next.progress.baseline = baseline.bounded(next.change.scope());
        self.proposed = Some(baseline);
        match next.progress.is_promoted {
            true => next.advance(StageState::Promoted),
            false => next.enter(State::Baking, String::new()),
        }
    }

    /// Extends the baseline of the earlier stages with the nodes of the one that starts.
    fn take_baseline(&self, next: &Rollout, nodes: &[Node], now_ms: u64) -> Baseline {
        let mut baseline = self.baseline(next).clone();
        baseline.taken_at_ms = now_ms;
        let added = BTreeSet::from_iter(&next.stages[next.stage].nodes);
        let mut earlier = std::mem::take(&mut baseline.nodes);
        let mut reports = Vec::new();
        for node in nodes {
            let Some(report) = node.usable_report() else {
                continue;
            };
            if let Some(mut known) = earlier.remove(&node.name) {
                known.incarnation = report.incarnation;
                baseline.nodes.insert(node.name.clone(), known);
            } else if added.contains(&node.name) {
                let usual = self.histories.get(&node.name).map(History::usual);
                let known = NodeBaseline::new(report, usual.unwrap_or_default());
                baseline.nodes.insert(node.name.clone(), known);
                reports.push(report);
            }
        }
        let clusters = median_endpoints(reports.into_iter()).into_iter();
        baseline.clusters = clusters.map(|(name, it)| (name.to_owned(), it)).collect();
        baseline
    }

    /// The stored baseline, unabridged if this leader took it.
    fn baseline<'a>(&'a self, rollout: &'a Rollout) -> &'a Baseline {
        let stored = &rollout.progress.baseline;
        let judged = self.judge.as_ref().map(Judge::baseline);
        let mut known = self.proposed.iter().chain(judged);
        let is_same = |it: &&Baseline| {
            it.taken_at_ms == stored.taken_at_ms && it.nodes.keys().eq(stored.nodes.keys())
        };
        known.find(is_same).unwrap_or(stored)
    }

    fn judge_stage(&mut self, next: &mut Rollout, nodes: &[Node], now_ms: u64) {
        let judge = match self.judge.take() {
            Some(judge) if judge.stage() == next.stage => judge,
            _ => Judge::new(
                next.stage,
                self.baseline(next).clone(),
                self.usual(),
                now_ms,
            ),
        };
        let judge = self.judge.insert(judge);
        match judge.judge(next, nodes, now_ms) {
            Verdict::Failed(reason) => {
                next.close_stage(StageState::Failed);
                next.enter(State::Reverted, reason);
            }
            _ if next.state == State::Paused => {}
            Verdict::Passed(evidence) => {
                next.stages[next.stage].evidence = evidence;
                judge.conclude(next, nodes);
                if next.stage == 0 && next.policy.confirm_not_judged && !next.unexercised.is_empty()
                {
                    let reason = "the policy requires `skein config confirm` for fields that \
                                  nothing has exercised";
                    next.enter(State::Paused, reason.to_owned());
                } else {
                    next.advance(StageState::Passed);
                }
            }
            Verdict::Pending(reason) => next.reason = reason,
            Verdict::TimedOut(reason) => {
                next.reason = reason;
                give_up(next);
            }
        }
    }
}

/// Stops waiting for evidence, for the reason that the record already has.
fn give_up(next: &mut Rollout) {
    let reason = next.reason.clone();
    match next.policy.on_low_traffic {
        LowTraffic::Pause => next.enter(State::Paused, reason),
        LowTraffic::Revert => next.stop(State::Reverted, reason),
    }
}

/// Reverts a change whose operator is gone. That includes one who never returns to a paused stage.
fn enforce_deadline(next: &mut Rollout, now_ms: u64) {
    let within_ms = next.change.confirm_within_ms;
    let Some(within_ms) = within_ms.filter(|ms| next.time_in_state(now_ms) >= *ms) else {
        return;
    };
    let within = duration(within_ms);
    let reason = match next.state {
        State::AwaitingConfirmation => format!("not confirmed within {within}"),
        State::Paused => format!("not confirmed, and paused for {within} ({})", next.reason),
        _ => return,
    };
    next.stop(State::Reverted, reason);
}

/// Decisions are stored at once; figures and the clock only at intervals.
fn is_worth_storing(stored: &Rollout, next: &Rollout, now_ms: u64) -> bool {
    let baking_since = |it: &Rollout| it.stages.get(it.stage).map(|it| it.baking_since_ms);
    let is_decision = stored.state != next.state
        || stored.stage != next.stage
        || stored.progress != next.progress
        || baking_since(stored) != baking_since(next);
    let age_ms = now_ms.saturating_sub(stored.progress.checkpoint.elapsed_ms);
    let has_timer = next.state != State::Paused || next.change.confirm_within_ms.is_some();
    is_decision || (age_ms >= next.write_interval_ms() && (has_timer || stored != next))
}
