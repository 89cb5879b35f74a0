//! The `rollouts` view.

use mesh_report::view::{RolloutAction, RolloutView, Rollouts, StageFigures, StageView};
use node_config::staging::record;
use rollout::{Figures, Rollout, Stage, StageState, State};

use crate::views::context::Context;

pub(super) fn build(context: &Context) -> Rollouts {
    let mut finished: Vec<RolloutView> = all(context).collect();
    let is_active = finished.first().is_some_and(|it| it.ended_ms.is_none());
    Rollouts {
        origin: context.origin.clone(),
        current: is_active.then(|| finished.remove(0)),
        finished,
    }
}

/// The active roll-out, or else the last one.
pub(super) fn newest(context: &Context) -> Option<RolloutView> {
    all(context).next()
}

/// The roll-out that sent out `version`, or that `version` undid.
pub(super) fn of_version(context: &Context, version: u64) -> Option<RolloutView> {
    all(context).find(|it| it.version == version || it.reverted_by == Some(version))
}

pub(super) fn all(context: &Context) -> impl Iterator<Item = RolloutView> {
    let rollouts = context.image.iter().flat_map(record::all);
    rollouts.map(|rollout| describe(rollout, context.origin.time_ms))
}

fn describe(rollout: Rollout, now_ms: u64) -> RolloutView {
    let is_active = rollout.is_active();
    let remaining = rollout.confirm_remaining(now_ms);
    let (watched_until_ms, late_harm) = (rollout.watched_until_ms(now_ms), rollout.late_warning());
    let not_judged = rollout.not_judged();
    let stages = rollout.stages.into_iter();
    let actions = rollout.actions.into_iter().map(|action| RolloutAction {
        time_ms: action.at_ms,
        author: action.author,
        command: action.command,
    });
    let state = match rollout.state {
        State::Preparing | State::Baking => "running",
        State::AwaitingConfirmation => "confirming",
        other => other.as_str(),
    };
    RolloutView {
        version: rollout.change.version,
        previous_version: rollout.change.version.saturating_sub(1),
        author: rollout.change.author,
        message: rollout.change.message,
        state: state.to_owned(),
        reason: rollout.reason,
        started_ms: rollout.started_at_ms,
        ended_ms: (!is_active).then_some(rollout.updated_at_ms),
        confirm_by_ms: remaining.map(|it| now_ms.saturating_add(it.as_millis() as u64)),
        reverted_by: rollout.reverted_in,
        watched_until_ms,
        late_harm,
        not_judged,
        stages: stages.map(|it| stage(it, is_active)).collect(),
        actions: actions.collect(),
    }
}

fn stage(stage: Stage, is_active: bool) -> StageView {
    let state = match stage.state {
        StageState::Pending if !is_active => "skipped",
        state => state.as_str(),
    };
    let progress = match stage.state {
        StageState::Passed => 100,
        _ => (stage.baked_ms.saturating_mul(100) / stage.bake_ms.max(1)).min(100),
    };
    let has_started = stage.started_at_ms.is_some();
    StageView {
        name: stage.name,
        state: state.to_owned(),
        nodes: stage.nodes.iter().map(ToString::to_string).collect(),
        progress_percent: progress as u8,
        changed: has_started.then(|| figures(stage.figures)),
        baseline: (stage.reference.requests > 0).then(|| figures(stage.reference)),
        compared_with: stage.compared_with.as_str().to_owned(),
        evidence: stage.evidence,
        note: stage.note,
    }
}

fn figures(figures: Figures) -> StageFigures {
    StageFigures {
        requests: figures.requests,
        errors: figures.errors,
        client_errors: figures.client_errors,
        latency_ms: figures.p90_ms.map(|ms| ms as f64),
    }
}
