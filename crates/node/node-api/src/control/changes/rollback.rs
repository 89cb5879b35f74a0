//! Plans a rollback of the keys that its caller controls.

use std::collections::BTreeSet;

use bytes::Bytes;
use control_api::change::RollbackRequest;
use model::ConfigRevision;
use node_config::history::{self, Access, Delivery, Difference, Origin, Version};
use node_config::kept::Kept;
use node_config::staging::{gate, record};
use node_config::{first_version, migration};
use proxy_config::{Kind, parse_value};
use store_mvcc::Image;
use tonic::Status;

use crate::control::plan::{Plan, describe, refused};
use crate::control::verdict::Acceptance;

/// Restores the config of the requested version, or undoes the last change. That undo restores
/// exactly what ran before, and needs no acceptance.
pub(super) fn plan(
    image: &Image,
    access: &Access<'_>,
    request: &RollbackRequest,
) -> Result<Plan, Status> {
    let target = request.version.map(ConfigRevision);
    let active = record::current(image).map(|current| current.version());
    let own = active.filter(|version| concerns(access, *version));
    let is_last = |version: &ConfigRevision| {
        !history::versions(image).any(|it| it.number > *version && concerns(access, it.number))
    };
    let last = own.filter(is_last);
    let (restored, mut differences) = match (target, last) {
        (None, Some(version)) => (
            history::preceding(version),
            history::inverse(image, version)?,
        ),
        (None, None) => {
            let target = history::preceding(last_change(image, access)?);
            (target, back_to(image, access, target)?)
        }
        (Some(target), _) => (target, back_to(image, access, target)?),
    };
    let mut ends_rollout = own.filter(|version| restored < *version);
    if let Some(version) = ends_rollout {
        check_whole(access, version)?;
    } else if let Some(version) = own.filter(|_| differences.is_empty()) {
        return Err(refused(&format!(
            "version {version} is still being rolled out or awaits confirmation; restore an \
             earlier one, or keep it with `skein rollout promote` or `skein config confirm`"
        )));
    }
    let is_abort = target.is_none() && last.is_some();
    let is_bound = gate::stages_by_default(image) && !access.is_administrator();
    let delivery = if is_bound && !is_abort && !undoes_one_write(image, access, restored) {
        ends_rollout = None;
        Delivery::Default {
            rollout: true,
            confirm_within: None,
        }
    } else if active == ends_rollout {
        Delivery::Rollback
    } else {
        Delivery::PartialRollback
    };
    let kept = Kept::new(image, ends_rollout).without_settings();
    for difference in &mut differences {
        difference.after = kept.value(&difference.key, difference.after.take());
    }
    // A roll-out that was undone, and the version that undid it, have changed nothing.
    let undone = record::all(image).filter(|it| it.change.version > restored.0);
    let undone = undone.filter_map(|it| Some([it.change.version, it.reverted_in?]));
    let void = BTreeSet::from_iter(undone.flatten().map(ConfigRevision));
    let later =
        history::versions(image).filter(|it| it.number > restored && !void.contains(&it.number));
    let is_undo = target.is_none() || later.filter(|it| is_change(access, it)).count() <= 1;
    let mut kept_secrets = Vec::new();
    if !is_undo {
        kept_secrets = keep_rotated(&mut differences, &request.restored_secrets)?;
    }
    differences.retain(|it| it.before != it.after);
    Ok(Plan {
        ops: history::operations(&differences),
        changes: differences.iter().map(describe).collect(),
        reads_whole_config: true,
        ends_rollout,
        restored: Some(restored),
        delivery: Some(delivery),
        acceptance: (!is_undo).then(|| Acceptance {
            all: request.accept_impact,
            ids: request.accepted.iter().cloned().collect(),
        }),
        kept_secrets,
        ..Plan::default()
    })
}

/// Keeps the current values of the Secrets that are not in `restored`, because an earlier one may
/// have leaked. Returns the names of those Secrets.
fn keep_rotated(
    differences: &mut [Difference],
    restored: &[String],
) -> Result<Vec<String>, Status> {
    let (mut kept, mut unmatched) = (Vec::new(), BTreeSet::from_iter(restored));
    for difference in differences {
        let Some(id) = difference.id().filter(|id| id.kind == Kind::Secret) else {
            continue;
        };
        let parse = |value: &Option<Bytes>| parse_value(&id.key(), value.as_ref()?).ok();
        let name = id.name.to_string();
        if !unmatched.remove(&name)
            && let Some((current, old)) = parse(&difference.before).zip(parse(&difference.after))
        {
            let old = old.with_key_of(&current).with_values_of(&current);
            let rotated = old.clone().rotated_to(&current);
            if rotated != old {
                kept.push(name);
            }
            difference.after = Some(rotated.canonical_json().into());
        }
    }
    match unmatched.first() {
        Some(name) => Err(refused(&format!(
            "--restore-secret: this rollback changes no Secret `{name}`; write NAME or \
             NAMESPACE/NAME, as `--dry-run` shows it"
        ))),
        None => Ok(kept),
    }
}

/// One that only ended a roll-out has nothing to undo, and neither has one that no user made: the
/// migration, or the first version of a new mesh.
fn is_change(access: &Access<'_>, version: &Version) -> bool {
    version.resource_count > 0
        && version.origin != Origin::Migration
        && !first_version::is(version)
        && concerns(access, version.number)
}

fn concerns(access: &Access<'_>, version: ConfigRevision) -> bool {
    access.keys_of(version).iter().any(|it| access.controls(it))
}

/// Ending a roll-out without undoing all of it would send the rest to every node.
fn check_whole(access: &Access<'_>, version: ConfigRevision) -> Result<(), Status> {
    access.check_steer(version)?;
    if access.keys_of(version).iter().all(|it| access.controls(it)) {
        return Ok(());
    }
    Err(refused(&format!(
        "the roll-out of version {version} also changes other namespaces; undo all of it with \
         `skein rollout abort`"
    )))
}

fn back_to(
    image: &Image,
    access: &Access<'_>,
    target: ConfigRevision,
) -> Result<Vec<Difference>, Status> {
    let mut differences = migration::rollback_to(image, target)?;
    differences.retain(|it| access.controls(&it.key));
    Ok(differences)
}

/// Whether going back to `target` only takes back one write. All nodes ran what that replaced, which
/// is not so for a version that may have undone a roll-out.
fn undoes_one_write(image: &Image, access: &Access<'_>, target: ConfigRevision) -> bool {
    let next =
        history::versions(image).find(|it| it.number > target && concerns(access, it.number));
    next.is_some_and(|next| {
        matches!(next.origin, Origin::Write | Origin::Staged)
            && back_to(image, access, next.number).is_ok_and(|since| since.is_empty())
    })
}

/// The newest version that changed a resource.
fn last_change(image: &Image, access: &Access<'_>) -> Result<ConfigRevision, Status> {
    let last = history::versions(image).rfind(|it| is_change(access, it));
    let missing = || Status::not_found("skein: the history has no change to undo");
    let last = last.ok_or_else(missing)?.number;
    // Undoing the end of a failed roll-out would send its version to all nodes at once.
    if let Some(undone) = record::all(image).find(|it| it.reverted_in == Some(last.0)) {
        let version = undone.change.version;
        let mut overtaking = undone.overtaken_by.values();
        if overtaking.any(|it| concerns(access, ConfigRevision(*it))) {
            return Err(refused(&format!(
                "version {version} was already undone in version {last}; to undo a change that \
                 was made during its roll-out, select that change's namespace with --namespace"
            )));
        }
        return Err(refused(&format!(
            "version {version} was already undone in version {last}; to send it to all nodes \
             anyway, run `skein config rollback {version}`"
        )));
    }
    Ok(last)
}
