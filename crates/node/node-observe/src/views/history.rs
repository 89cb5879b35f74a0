//! The views of the config's history: `history`, `version` and `diff`.

use std::time::Duration;

use mesh_report::view::{Diff, History, ResourceChange, Version, VersionSummary, ViewError};
use model::ConfigRevision;
use node_config::history::{self, Action, Difference, NotKept, Origin};

use crate::views::context::{Context, REFRESH};
use crate::views::parameters::{Parameters, truncate};
use crate::views::{document, rollouts};

const VERSIONS: usize = 50;
/// The most resources in one diff.
const CHANGES_MAX: usize = 200;
/// The most stored bytes that one query compares line by line. Further resources are only named.
const DIFF_BYTES_MAX: usize = 2 << 20;
/// Diffs are expensive, and that of two given versions never changes.
const DIFF_REFRESH: Duration = Duration::from_secs(60);

/// The newest versions, newest first.
pub(super) fn newest(context: &Context, count: usize) -> Vec<VersionSummary> {
    let versions = context.image.iter().flat_map(history::versions);
    versions.rev().take(count).map(summary).collect()
}

/// The readable resources that version `number` changed, beyond the few that its note lists. If its
/// predecessor is no longer kept, only those few are known.
pub(super) fn all_changes(
    context: &Context,
    number: u64,
    may_read: impl Fn(&[u8]) -> bool,
) -> Vec<ResourceChange> {
    let (Some(image), number) = (&context.image, ConfigRevision(number)) else {
        return Vec::new();
    };
    let Some(note) = history::version(image, number) else {
        return Vec::new();
    };
    if note.resources.len() < note.resource_count
        && let Ok(differences) = history::changes(image, number)
    {
        let readable = differences.iter().filter(|it| may_read(&it.key[..]));
        return readable.map(|it| change(&it.key, it.action())).collect();
    }
    let listed = note.resources.iter();
    listed
        .filter(|it| may_read(it.key.as_bytes()))
        .map(|it| change(it.key.as_bytes(), it.action))
        .collect()
}

pub(super) fn list(context: &Context, parameters: &Parameters) -> Result<History, ViewError> {
    let before = parameters.number("before")?.unwrap_or(u64::MAX);
    let mut all = history::versions(context.stored()?).rev().peekable();
    let current = all.peek().map_or(0, |newest| newest.number.0);
    let mut older = all.filter(|version| version.number.0 < before);
    let page = older.by_ref().take(parameters.limit(VERSIONS)?);
    let versions = page.map(summary).collect();
    Ok(History {
        origin: context.origin.clone(),
        current,
        versions,
        has_more: older.next().is_some(),
    })
}

pub(super) fn version(context: &Context, parameters: &Parameters) -> Result<Version, ViewError> {
    let (image, number) = (context.stored()?, required(parameters, "version")?);
    let version = history::version(image, number).ok_or_else(|| {
        ViewError::NotFound(format!(
            "version {number} is not in the history; see `skein config history`"
        ))
    })?;
    let mut summary = summary(version);
    // A version whose predecessor cannot be rebuilt still has its note.
    if let Ok(mut differences) = history::changes(image, number) {
        truncate(&mut differences, CHANGES_MAX);
        summary.changes = changes(&differences);
    }
    let mut earlier = history::versions(image).rev().map(|it| it.number);
    let rollout = rollouts::of_version(context, number.0);
    let is_changing = rollout.as_ref().is_some_and(|it| it.ended_ms.is_none());
    Ok(Version {
        origin: context.origin_every(if is_changing { REFRESH } else { DIFF_REFRESH }),
        summary,
        previous: earlier.find(|it| *it < number).map(|it| it.0),
        rollout,
    })
}

pub(super) fn diff(context: &Context, parameters: &Parameters) -> Result<Diff, ViewError> {
    let (image, from) = (context.stored()?, required(parameters, "from")?);
    let to = parameters.number("to")?;
    let to = to.map_or_else(|| image.config_revision(), ConfigRevision);
    let mut differences = history::diff(image, from, to).map_err(not_kept)?;
    let omitted = truncate(&mut differences, CHANGES_MAX);
    Ok(Diff {
        origin: context.origin_every(DIFF_REFRESH),
        from: from.0,
        to: to.0,
        changes: changes(&differences),
        omitted,
    })
}

pub(super) fn not_kept(error: NotKept) -> ViewError {
    ViewError::NotFound(error.to_string())
}

fn required(parameters: &Parameters, name: &str) -> Result<ConfigRevision, ViewError> {
    let number = parameters.number(name)?.map(ConfigRevision);
    number.ok_or_else(|| ViewError::Invalid(format!("`{name}` is missing; set it to a version")))
}

pub(super) fn summary(version: history::Version) -> VersionSummary {
    let how = match (version.origin, version.restored) {
        (Origin::Write, _) => String::new(),
        (Origin::Staged, _) => "staged".to_owned(),
        (Origin::AllNow, _) => "sent to all nodes at once".to_owned(),
        (Origin::Rollback, Some(restored)) => format!("rollback to {restored}"),
        (Origin::Rollback, None) => "rollback".to_owned(),
        (Origin::Revert, Some(restored)) => format!("automatic revert to {restored}"),
        (Origin::Migration, _) => "migration".to_owned(),
        (Origin::Revert, None) => "automatic revert".to_owned(),
    };
    let is_rollback = matches!(version.origin, Origin::Rollback | Origin::Revert);
    let restored = is_rollback.then_some(version.restored.map_or(0, |it| it.0));
    let mut note = vec![how, version.reason];
    note.retain(|part| !part.is_empty());
    let listed = version.resources.iter();
    let listed = listed.map(|it| change(it.key.as_bytes(), it.action));
    VersionSummary {
        version: version.number.0,
        time_ms: version.time_ms,
        author: version.author.name,
        is_author_verified: version.author.verified,
        message: version.message,
        note: note.join(": "),
        restored,
        changes: listed.collect(),
        change_count: version.resource_count,
    }
}

fn changes(differences: &[Difference]) -> Vec<ResourceChange> {
    let mut compared_bytes = 0;
    let with_diff = |difference: &Difference| {
        let values = difference.before.iter().chain(&difference.after);
        compared_bytes += values.map(|value| value.len()).sum::<usize>();
        ResourceChange {
            diff: (compared_bytes <= DIFF_BYTES_MAX).then(|| document::diff(difference)),
            ..change(&difference.key, difference.action())
        }
    };
    differences.iter().map(with_diff).collect()
}

fn change(key: &[u8], action: Action) -> ResourceChange {
    let action = match action {
        Action::Created => "created",
        Action::Changed => "changed",
        Action::Deleted => "deleted",
    };
    ResourceChange {
        resource: document::id(key),
        action: action.to_owned(),
        diff: None,
    }
}
