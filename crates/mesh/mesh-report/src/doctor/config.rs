//! The checks of the config: what the nodes run, roll-outs, and the migration.

use model::Version;

use super::check::{Check, failure_if};
use super::facts::{Facts, NodeFacts, Refusal};
use crate::problem::{Code, resource_subject};
use crate::view::Outcome;

/// How long a reverted roll-out is a problem, unless another one follows.
const REVERTED_MS: u64 = 15 * 60 * 1000;

pub(super) fn check(facts: &Facts) -> Check {
    let mut check = Check::new("config");
    for node in facts.live_nodes() {
        if node.is_stale && !super::store::is_unhealthy_voter(facts, node) {
            let message = "lags behind the config".to_owned();
            let remedy = "check its log, and its connection to the servers";
            check.add(
                Code::ConfigStale,
                Outcome::Failure,
                Some(node),
                message,
                remedy,
            );
        }
        // A pin is deliberate.
        let is_pinned = node.probe.is_some_and(|it| it.vitals.pinned.is_some());
        let filters = node.symptoms.iter().flat_map(|it| &it.failed_filters);
        for refusal @ Refusal { resource, .. } in &node.refusals {
            let code = match filters.clone().any(|it| it == resource) {
                true => Code::FilterStartFailed,
                false if is_pinned && !resource.contains('/') => Code::NodePinned,
                false => Code::ConfigRejected,
            };
            add_error(&mut check, code, failure_if(!is_pinned), node, refusal);
        }
        for warning in &node.config_warnings {
            add_error(
                &mut check,
                Code::ConfigWarning,
                Outcome::Warning,
                node,
                warning,
            );
        }
    }
    check.finish("every live node runs the config that it should")
}

fn add_error(check: &mut Check, code: Code, outcome: Outcome, node: &NodeFacts, refusal: &Refusal) {
    let Refusal {
        resource,
        explanation,
    } = refusal;
    let found = check.add(
        code,
        outcome,
        Some(node),
        format!("{resource}: {}", explanation.cause),
        explanation.remedy_or("fix the resource, or roll it back"),
    );
    // A pin or a quarantine names no resource.
    if resource.contains('/') {
        found.about(resource_subject(resource));
    }
}

/// Yields nothing without a problem.
pub(super) fn rollouts(facts: &Facts) -> Check {
    let mut check = Check::new("rollouts");
    let Some(rollout) = &facts.rollout else {
        return check;
    };
    let is_recent =
        (rollout.ended_ms).is_some_and(|it| facts.time_ms.saturating_sub(it) < REVERTED_MS);
    let (code, state, remedy) = match rollout.state.as_str() {
        _ if facts.is_rollout_stuck => (
            Code::RolloutPaused,
            "blocks other changes",
            "resume it, or abort it",
        ),
        "reverted" if is_recent => (
            Code::RolloutReverted,
            "was reverted",
            "correct the change, and apply it again",
        ),
        _ => return check,
    };
    let subject = format!("version {}", rollout.version);
    let message = format!("the roll-out of {subject} {state}: {}", rollout.reason);
    check
        .add(code, Outcome::Warning, None, message, remedy)
        .about(subject);
    check
}

/// Only a note, because every node migrates the config itself. An upgrade is still in progress
/// while a node is older.
pub(super) fn defaults(facts: &Facts) -> Check {
    let mut check = Check::new("defaults");
    let is_upgraded = |node: &NodeFacts| {
        node.version
            .parse()
            .is_ok_and(|it: Version| it >= Version::CURRENT)
    };
    if facts.is_migration_pending && facts.nodes.iter().all(is_upgraded) {
        let message = "the stored config has not been migrated to the current defaults yet";
        let remedy = "let any roll-out, its watch and any downgrade end; if this stays, the \
                      leader's log has the cause";
        check.advise(Outcome::Ok, None, message.to_owned(), remedy);
    }
    check
}
