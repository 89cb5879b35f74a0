//! Versions: the notes that describe config changes.

use std::time::{SystemTime, UNIX_EPOCH};

use model::ConfigRevision;
use serde::{Deserialize, Serialize};
use store_mvcc::{Image, SharedKeyValue, config_history};

use crate::history::author::Author;
use crate::history::difference::{Action, Difference};
use crate::history::request::{ChangeRequest, Delivery};

/// The most resources that a note lists.
pub(super) const LISTED_RESOURCES_MAX: usize = 10;
/// Roughly what the store needs for a key of the history, besides the config key and the value.
const KEY_OVERHEAD_BYTES: usize = 320;

/// One config change. Its JSON form is the stored note.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Version {
    /// The config revision that the change created.
    pub number: ConfigRevision,
    /// Unix time, by the leader's clock.
    pub time_ms: u64,
    pub author: Author,
    pub message: String,
    pub origin: Origin,
    /// See [`ChangeRequest::is_manual`].
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_manual: bool,
    /// The version whose config a rollback or a revert restored.
    pub restored: Option<ConfigRevision>,
    /// Why a roll-out was undone.
    pub reason: String,
    /// The first few changed resources, so that a listing need not compare values.
    pub resources: Vec<ChangedResource>,
    pub resource_count: usize,
    /// The memory of all versions before this one, trimmed ones included. With `end_bytes`, it
    /// gives the size of any run of versions without reading those in between.
    pub start_bytes: u64,
    /// The same, including this version.
    pub end_bytes: u64,
}

/// How a version was made.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Origin {
    Staged,
    AllNow,
    Rollback,
    Revert,
    Migration,
    /// An ordinary write, or an origin that a newer version added.
    #[default]
    #[serde(other)]
    Write,
}

/// A resource that a version changed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangedResource {
    pub key: String,
    pub action: Action,
}

impl ChangedResource {
    pub(super) fn of(difference: &Difference) -> Self {
        Self {
            key: String::from_utf8_lossy(&difference.key).into_owned(),
            action: difference.action(),
        }
    }
}

impl Version {
    /// The version that `request` makes on top of `image`, by changing `differences`.
    pub fn next(
        image: &Image,
        request: &ChangeRequest,
        differences: &[Difference],
        now: SystemTime,
    ) -> Self {
        let time = now.duration_since(UNIX_EPOCH).unwrap_or_default();
        let listed = differences.iter().take(LISTED_RESOURCES_MAX);
        let mut version = Self {
            number: ConfigRevision(image.config_revision().0 + 1),
            time_ms: u64::try_from(time.as_millis()).unwrap_or(u64::MAX),
            author: request.author.clone(),
            message: request.message.clone(),
            origin: match request.delivery {
                Delivery::Default { .. } => Origin::Write,
                Delivery::AllNow => Origin::AllNow,
                Delivery::Rollback | Delivery::PartialRollback => Origin::Rollback,
                Delivery::Revert => Origin::Revert,
                Delivery::Migration => Origin::Migration,
            },
            is_manual: request.is_manual,
            restored: request.restored,
            reason: request.reason.clone(),
            resources: listed.map(ChangedResource::of).collect(),
            resource_count: differences.len(),
            start_bytes: versions(image).next_back().map_or(0, |last| last.end_bytes),
            end_bytes: 0,
        };
        let previous: usize = differences.iter().map(Difference::undo_bytes).sum();
        let bytes = previous + version.note().len() + KEY_OVERHEAD_BYTES * (differences.len() + 1);
        version.end_bytes = version.start_bytes.saturating_add(bytes as u64);
        version
    }

    pub fn note(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("a version is plain data")
    }

    fn parse(kv: &SharedKeyValue) -> Option<Self> {
        Some(Self {
            number: config_history::number_of_note(kv.key())?,
            ..serde_json::from_slice(kv.value()).ok()?
        })
    }
}

/// The kept versions, oldest first. Each is parsed when it is reached.
pub fn versions(image: &Image) -> impl DoubleEndedIterator<Item = Version> + use<> {
    let notes: Vec<SharedKeyValue> = image.live(&config_history::notes()).cloned().collect();
    notes.into_iter().filter_map(|kv| Version::parse(&kv))
}

/// The version with this number, if it is kept.
pub fn version(image: &Image, number: ConfigRevision) -> Option<Version> {
    Version::parse(image.get(&config_history::note_key(number))?)
}

/// The latest kept version after `known` that restored an earlier config.
pub(crate) fn last_rollback(image: &Image, known: ConfigRevision) -> Option<ConfigRevision> {
    let mut newer = versions(image).rev().take_while(|it| it.number > known);
    let found = newer.find(|it| matches!(it.origin, Origin::Rollback | Origin::Revert));
    found.map(|it| it.number)
}

/// The number of kept versions.
pub fn count(image: &Image) -> usize {
    image.live(&config_history::notes()).count()
}
