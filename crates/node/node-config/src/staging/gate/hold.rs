//! Limits how long a paused or unconfirmed roll-out keeps other changes waiting.

use std::time::{Duration, SystemTime};

use node_base::state::records::Change;
use proxy_config::Time;
use proxy_config::resource::Spec;
use rollout::{Command, StageState, State};
use store_mvcc::Image;
use tonic::Status;

use super::stored_policy;
use crate::history::{self, Access, Author};
use crate::staging::record;

const DEFAULT_TIMEOUT: Time = Time(Duration::from_secs(300));

/// For a change that waits: the decision to revert the active roll-out, if that is overdue. The
/// leader's driver carries it out.
///
/// # Errors
/// Only an administrator can end the roll-out, so the change should stop waiting.
pub fn expire(image: &Image, now: SystemTime) -> Result<Option<Change>, Status> {
    let Some(current) = record::current(image) else {
        return Ok(None);
    };
    let (rollout, version) = (&current.rollout, current.version());
    let stuck = |cause: &str| {
        Status::failed_precondition(format!(
            "skein: the roll-out of version {version} {cause}; nothing was changed, ask an \
             administrator to finish it"
        ))
    };
    let state = match rollout.state {
        _ if rollout.revert_error.is_some() => return Err(stuck("cannot be reverted")),
        State::Paused => "paused",
        State::AwaitingConfirmation => "not confirmed",
        _ => return Ok(None),
    };
    // Measured from the start, so that resuming and pausing again gains nothing.
    let started = rollout
        .stages
        .iter()
        .filter(|it| it.state != StageState::Pending);
    let due_ms = rollout.started_at_ms + started.map(|it| it.bake_ms).sum::<u64>();
    let (now_ms, timeout) = (record::unix_ms(now), timeout(image));
    if Duration::from_millis(now_ms.saturating_sub(due_ms)) < timeout.0 {
        return Ok(None);
    }
    let overdue = format!("still {state} after the hold_timeout of {timeout}");
    let author = history::version(image, version).unwrap_or_default().author;
    if Access::of_author(image, &author).is_administrator() {
        return Err(stuck(&format!("is {overdue}")));
    }
    let ended = rollout.command(Command::Abort, &Author::skein().name, now_ms);
    let mut ended = ended.expect("an active roll-out can be aborted");
    ended.state = State::Reverted;
    ended.reason = format!("{overdue}, while another change was waiting");
    Ok(Some(record::store(current.unchanged(), image, &ended)))
}

fn timeout(image: &Image) -> Time {
    match stored_policy(image).map(|it| it.spec) {
        Some(Spec::RolloutPolicy(spec)) => spec.hold_timeout.unwrap_or(DEFAULT_TIMEOUT),
        _ => DEFAULT_TIMEOUT,
    }
}
