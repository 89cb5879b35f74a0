//! Plans a rollback.

use model::ConfigRevision;
use store_mvcc::Image;
use tonic::Status;

use crate::api::control::plan::{Plan, describe, refused};
use crate::config::history;
use crate::config::staging::record;

/// Restores the config of `target`, or undoes the last change.
pub(super) fn plan(image: &Image, target: Option<ConfigRevision>) -> Result<Plan, Status> {
    let rollout = record::current(image).map(|current| current.version());
    let target = match target {
        Some(target) => target,
        None => history::preceding(rollout.map_or_else(|| last_change(image), Ok)?),
    };
    let differences = history::diff(image, image.config_revision(), target)?;
    if let Some(version) = rollout.filter(|version| target >= *version) {
        return Err(refused(&format!(
            "version {version} is still being rolled out or awaits confirmation; restore an \
             earlier one, or keep it with `skein rollout promote` or `skein config confirm`"
        )));
    }
    Ok(Plan {
        ops: history::operations(&differences),
        changes: differences.iter().map(describe).collect(),
        reads_whole_config: true,
        ends_rollout: rollout,
        restored: Some(target),
        ..Plan::default()
    })
}

/// The newest version that changed a resource. One that only ended a roll-out has nothing to undo.
fn last_change(image: &Image) -> Result<ConfigRevision, Status> {
    let last = history::versions(image).rfind(|version| version.resource_count > 0);
    let missing = || Status::not_found("skein: the history has no change to undo");
    let last = last.ok_or_else(missing)?.number;
    // Undoing the end of a failed roll-out would send its version to all nodes at once.
    if let Some(undone) = record::all(image).find(|it| it.reverted_in == Some(last.0)) {
        let version = undone.change.version;
        return Err(refused(&format!(
            "version {version} was already undone in version {last}; to send it to all nodes \
             anyway, run `skein config rollback {version}`"
        )));
    }
    Ok(last)
}
