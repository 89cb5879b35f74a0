//! The rules for config changes: which start a roll-out, which end one, and which must wait.
//!
//! Admission calls the gate on the leader, and commits its records with the change.

pub mod hold;

use std::time::{Duration, SystemTime};

use node_base::state::records::Change;
use proxy_config::resource::RolloutPolicySpec;
use proxy_config::{ConfigSet, Kind, Resource, ResourceId, parse_value};
use rollout::{Command, Policy, Rollout, State};
use store_mvcc::Image;
use store_server::AdmissionError;

use crate::history::Delivery;
use crate::staging::policy::policy_of;
use crate::staging::record::{self, Current};
use crate::staging::{scope, suspects};

/// A config change that is about to become a version.
pub(crate) struct Proposed<'a> {
    pub(crate) delivery: Delivery,
    pub(crate) author: &'a str,
    pub(crate) message: &'a str,
    pub(crate) accepted: &'a [rollout::Accepted],
    /// The committed config.
    pub(crate) before: &'a ConfigSet,
    pub(crate) after: &'a ConfigSet,
    pub(crate) now: SystemTime,
}

/// The record changes to commit with the version that follows `image`.
///
/// # Errors
/// A roll-out is active, and the change does not end it.
pub(crate) fn admit(image: &Image, change: &Proposed<'_>) -> Result<Change, AdmissionError> {
    let version = image.config_revision().0 + 1;
    let Some(current) = record::current(image) else {
        return Ok(match start(version, change) {
            Some(rollout) => record::store(end_watch(image), image, &rollout),
            None if change.delivery == Delivery::Revert => revert_late(image, version, change),
            None => Change::new(),
        });
    };
    let mut ended = end(&current, change)?;
    ended.reverted_in = Some(version);
    ended.revert_error = None;
    Ok(record::store(current.unchanged(), image, &ended))
}

/// Whether the change reaches the nodes in stages.
pub(crate) fn is_staged(change: &Proposed<'_>) -> bool {
    let Delivery::Default { rollout, .. } = change.delivery else {
        return false;
    };
    // Stages would refuse or revert a withdrawal for the requests that it is meant to fail.
    let is_required = || !changed(change).all(|id| only_withdraws(change, &id));
    (rollout || (policy(change).stage_by_default && is_required()))
        && changed(change).next().is_some()
}

fn only_withdraws(change: &Proposed<'_>, id: &ResourceId) -> bool {
    let versions = change.after.resource(id).zip(change.before.resource(id));
    versions.is_some_and(|(new, old)| new.only_withdraws_from(old))
}

/// Whether the policy requires stages, which only an administrator may then skip.
pub fn stages_by_default(image: &Image) -> bool {
    policy_of(stored_policy(image).as_ref()).stage_by_default
}

fn stored_policy(image: &Image) -> Option<Resource> {
    let key = RolloutPolicySpec::id().key();
    parse_value(&key, image.get(key.as_bytes())?.value()).ok()
}

/// Ends the watch of the last roll-out, because the next one takes over.
fn end_watch(image: &Image) -> Change {
    record::watched(image).map_or_else(Change::new, |mut watched| {
        watched.rollout.end_watch("a later change has been made");
        record::amend(Change::new(), &watched.rollout)
    })
}

/// Records that `version` undoes the watched roll-out.
fn revert_late(image: &Image, version: u64, change: &Proposed<'_>) -> Change {
    let now = record::unix_ms(change.now);
    let reverted = record::watched(image).and_then(|it| it.rollout.reverted_late(version, now));
    reverted.map_or_else(Change::new, |it| record::amend(Change::new(), &it))
}

/// The roll-out that the change starts, if any.
fn start(version: u64, change: &Proposed<'_>) -> Option<Rollout> {
    let Delivery::Default { confirm_within, .. } = change.delivery else {
        return None;
    };
    let millis = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
    let describe = || rollout::Change {
        version,
        author: change.author.to_owned(),
        message: change.message.to_owned(),
        confirm_within_ms: confirm_within.map(millis),
        accepted: change.accepted.to_vec(),
        suspects: suspects::find(change.before, change.after),
        reverts_late: true,
        ..scope::describe(change.before, change.after)
    };
    let now = record::unix_ms(change.now);
    if is_staged(change) {
        let mut rollout = Rollout::staged(describe(), policy(change), now);
        rollout.unexercised = scope::changed_fields(change.before, change.after);
        return Some(rollout);
    }
    confirm_within.map(|_| Rollout::unstaged(describe(), now))
}

/// The final state of the active roll-out, which the change undoes.
fn end(current: &Current, change: &Proposed<'_>) -> Result<Rollout, AdmissionError> {
    let rollout = &*current.rollout;
    let command = match change.delivery {
        Delivery::Default { .. } | Delivery::PartialRollback | Delivery::Migration => {
            return Err(refusal(rollout));
        }
        // The decision was stored first, and keeps its reason.
        _ if rollout.is_undone() => return Ok(rollout.clone()),
        Delivery::AllNow => Command::Supersede,
        Delivery::Rollback | Delivery::Revert => Command::Abort,
    };
    let ended = rollout.command(command, change.author, record::unix_ms(change.now));
    ended.map_err(|error| AdmissionError::new(error.to_string()))
}

fn refusal(rollout: &Rollout) -> AdmissionError {
    let version = rollout.change.version;
    let replace = format!("or use --all-now to replace version {version} on all nodes at once");
    let message = match rollout.state {
        _ if rollout.revert_error.is_some() => rollout.summary(),
        _ if rollout.is_undone() => {
            format!("the roll-out of version {version} is being reverted; try again in a moment")
        }
        State::AwaitingConfirmation => format!(
            "version {version} awaits confirmation; keep it with `skein config confirm`, undo it \
             with `skein rollout abort`, {replace}"
        ),
        _ => format!(
            "the roll-out of version {version} is in progress; wait for it (`skein rollout \
             status`), end it with `skein rollout promote --all-now` or `skein rollout abort`, \
             {replace}"
        ),
    };
    AdmissionError::new(message)
}

/// The policy from before the change, which thus cannot weaken its own checks.
fn policy(change: &Proposed<'_>) -> Policy {
    let stored = change.before.resource(&RolloutPolicySpec::id());
    policy_of(stored.map(|resource| &**resource))
}

/// The changed resources that the proxy runs.
fn changed<'a>(change: &Proposed<'a>) -> impl Iterator<Item = ResourceId> + use<'a> {
    let changed = change.after.changed_since(change.before);
    changed.filter(|id| !matches!(id.kind, Kind::RolloutPolicy | Kind::KeyPolicy))
}

#[cfg(test)]
mod tests;
