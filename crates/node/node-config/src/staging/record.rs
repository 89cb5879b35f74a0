//! The records of roll-outs: the active one, and the last finished ones.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use model::{ConfigRevision, INTERNAL_PREFIX, NodeName};
use node_base::state::records::{self, Change};
use rollout::{Rollout, State};
use store_mvcc::{Image, KeyRange};

const CURRENT: &str = "rollout/current";
/// Followed by the version, padded so that keys sort by it.
const FINISHED: &str = "rollout/finished/";
/// The finished roll-outs that are kept; the oldest are deleted.
const FINISHED_MAX: usize = 20;

/// The active roll-out. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Current {
    /// The store revision of the record's last change.
    revision: i64,
    pub rollout: Arc<Rollout>,
}

/// A completed roll-out that is watched for late harm.
#[derive(Debug)]
pub struct Watched {
    /// The store revision of the record's last change.
    revision: i64,
    pub rollout: Rollout,
}

impl Watched {
    /// A change that applies only while the record is still this one.
    pub fn unchanged(&self) -> Change {
        Change::new().expect(&finished_key(self.rollout.change.version), self.revision)
    }
}

/// The active roll-out, if there is one.
pub fn current(image: &Image) -> Option<Current> {
    let record = records::get(image, CURRENT)?;
    Some(Current {
        revision: record.revision,
        rollout: Arc::new(record.decode()?),
    })
}

/// Moves `known` to `image`. It decodes the record only if that has changed.
pub fn refresh(known: &mut Option<Current>, image: &Image) {
    let stored = image.get(format!("{INTERNAL_PREFIX}{CURRENT}").as_bytes());
    if stored.map(|kv| kv.mod_revision) != known.as_ref().map(|it| it.revision) {
        *known = current(image);
    }
}

/// The active roll-out and the finished ones, newest first.
pub fn all(image: &Image) -> impl Iterator<Item = Rollout> + use<> {
    let finished = records::list(image, FINISHED).into_values().rev();
    let records = records::get(image, CURRENT).into_iter().chain(finished);
    records.filter_map(|record| record.decode())
}

/// The active or finished roll-out of `version`.
pub fn find(image: &Image, version: u64) -> Option<Rollout> {
    match records::get(image, &finished_key(version)) {
        Some(record) => record.decode(),
        None => (records::get(image, CURRENT)?.decode::<Rollout>())
            .filter(|rollout| rollout.change.version == version),
    }
}

/// The completed roll-out that is watched for late harm. Only the last one can be.
pub fn watched(image: &Image) -> Option<Watched> {
    let range = KeyRange::prefix(format!("{INTERNAL_PREFIX}{FINISHED}"));
    let key = image.live(&range).map(|kv| kv.key()).max()?;
    let record = records::get(image, str::from_utf8(&key[INTERNAL_PREFIX.len()..]).ok()?)?;
    Some(Watched {
        revision: record.revision,
        rollout: record.decode::<Rollout>().filter(Rollout::is_watched)?,
    })
}

/// Adds the write that replaces the record of a finished roll-out.
pub fn amend(change: Change, rollout: &Rollout) -> Change {
    change.put(&finished_key(rollout.change.version), rollout, None)
}

/// The newest config revision that every node should run.
pub fn common_revision(image: &Image) -> ConfigRevision {
    let staged = current(image).filter(Current::is_staged);
    staged.map_or_else(|| image.config_revision(), |it| it.previous_revision())
}

/// Whether nothing is left to do: the roll-out has ended, and a version that failed is undone.
pub fn is_finished(rollout: &Rollout) -> bool {
    !rollout.is_active() && (!rollout.is_undone() || rollout.reverted_in.is_some())
}

/// Adds the writes that store `rollout`: among the finished ones, or else as the active one.
pub fn store(change: Change, image: &Image, rollout: &Rollout) -> Change {
    if !is_finished(rollout) {
        return change.put(CURRENT, rollout, None);
    }
    let key = finished_key(rollout.change.version);
    let others = records::list(image, FINISHED).into_keys().rev();
    let oldest = others.filter(|other| *other != key).skip(FINISHED_MAX - 1);
    let change = oldest.fold(change, |change, old| change.delete(&old));
    change.delete(CURRENT).put(&key, rollout, None)
}

/// Stores `next`, the leader's step from `known`, unless the record has changed since. Having been
/// overtaken does not count, or another team's frequent changes could delay a verdict.
pub fn store_step(image: &Image, known: &Current, next: &Rollout) -> Change {
    let newest = current(image).unwrap_or_else(|| known.clone());
    let rebased = |rollout: &Rollout| {
        let mut rollout = rollout.clone();
        rollout
            .overtaken_by
            .clone_from(&newest.rollout.overtaken_by);
        rollout
    };
    match rebased(&known.rollout) == *newest.rollout {
        true => store(newest.unchanged(), image, &rebased(next)),
        false => store(known.unchanged(), image, next),
    }
}

/// What becomes of the active roll-out in a mesh that is restored from `image`, if it has one.
pub fn rollout_after_restore(image: &Image) -> Option<String> {
    let rollout = current(image)?.rollout;
    let version = rollout.change.version;
    Some(match rollout.state {
        _ if rollout.is_undone() => {
            format!("version {version} had failed, and is reverted when the node starts")
        }
        State::AwaitingConfirmation => format!(
            "version {version} awaits confirmation, and is reverted soon after the node starts; \
             keep it with `skein config confirm`, or bring it back later with `skein config \
             rollback {version}`"
        ),
        _ => format!(
            "the roll-out of version {version} continues when the node starts, and is reverted if \
             the nodes of its stage are missing; keep the version with `skein rollout promote \
             --all-now`, or bring it back later with `skein config rollback {version}`"
        ),
    })
}

/// `time` as roll-outs record it.
pub fn unix_ms(time: SystemTime) -> u64 {
    let since = time.duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

fn finished_key(version: u64) -> String {
    format!("{FINISHED}{version:020}")
}

impl Current {
    /// The version that is rolled out.
    pub fn version(&self) -> ConfigRevision {
        ConfigRevision(self.rollout.change.version)
    }

    /// The revision that waiting nodes report.
    pub fn previous_revision(&self) -> ConfigRevision {
        ConfigRevision(self.rollout.staged_revision().saturating_sub(1))
    }

    /// Whether any node must still run the previous version.
    pub fn is_staged(&self) -> bool {
        !self.rollout.is_everywhere()
    }

    /// Whether `node` must still run the previous version.
    pub fn is_waiting(&self, node: &NodeName) -> bool {
        !self.rollout.runs(node)
    }

    /// The Services whose new Settings a staged node gives to only one instance.
    pub fn canaries(&self) -> BTreeSet<String> {
        self.rollout
            .canaries()
            .into_iter()
            .map(str::to_owned)
            .collect()
    }

    /// A change that applies only while the record is still this one.
    pub fn unchanged(&self) -> Change {
        Change::new().expect(CURRENT, self.revision)
    }
}

/// Whether the same nodes and instances wait under two records, of which either may be absent.
pub fn has_same_nodes(one: Option<&Current>, other: Option<&Current>) -> bool {
    match (one, other) {
        (Some(one), Some(other)) => {
            let reach =
                |it: &Current| (it.previous_revision(), it.rollout.audience(), it.canaries());
            one.revision == other.revision || reach(one) == reach(other)
        }
        (one, other) => one.is_none() && other.is_none(),
    }
}
