//! [`Image`]: an immutable MVCC view of the store.
//!
//! An image holds the live keys, the history by revision, the leases and the auth state. Two
//! indexes speed up historical reads: tombstones, to find keys that have since been deleted, and
//! milestones, to skip through long version chains. All are persistent trees, so an image is cloned
//! in constant time and shares structure with its successors.
//!
//! Older versions of a key are reached through the history (see `historical`), so almost every put
//! updates only one tree and one vector.

pub(crate) mod builder;
pub(crate) mod compact;
pub(crate) mod cost;
pub(crate) mod delta;
pub(crate) mod edit;
mod gap;
pub(crate) mod growth;
pub(crate) mod historical;
pub(crate) mod import;
pub(crate) mod key_changes;
pub(crate) mod key_erasure;
mod key_policies;
mod leases;
pub(crate) mod outline;
pub(crate) mod query;
pub(crate) mod restore;
mod tree;

use std::sync::Arc;

use bytes::Bytes;
use imbl::{OrdMap, Vector};
use model::{ConfigRevision, Version};

use crate::auth::Auth;
use crate::changes::Changes;
use crate::command::RangeOp;
use crate::command::response::RangeResult;
use crate::error::{CommandError, Compacted};
use crate::image::import::Import;
use crate::image::tree::{LATEST, Tree};
use crate::key_history::KeyHistory;
use crate::key_policy::KeyPolicy;
use crate::key_range::{KeyRange, RangeEnd};
use crate::lease::Leases;
use crate::legacy::Rules;
use crate::stored::SharedKeyValue;

/// The revision of an empty store, as etcd counts: the first write makes revision 2.
const FIRST_REVISION: i64 = 1;

/// The compact revision of a store that was never compacted, as etcd counts.
const NEVER_COMPACTED: i64 = -1;

/// An immutable MVCC view of the store. Cloning takes constant time, and readers never block
/// writers.
#[derive(Debug, Clone)]
pub struct Image {
    pub(crate) meta: ImageMeta,
    pub(crate) resident_bytes: u64,
    /// The part of `resident_bytes` that live keys use.
    pub(crate) live_bytes: u64,
    /// The current version of every existing key.
    pub(crate) live: Tree,
    /// The number of live keys below [`model::ALARM_PREFIX`], which every call asks for.
    alarm_keys: usize,
    /// The tombstones after the compact revision.
    pub(crate) tombstones: Tree,
    /// The milestone versions after the compact revision. They cost about one byte per version,
    /// which is not accounted.
    pub(crate) milestones: OrdMap<KeyAt, SharedKeyValue>,
    /// One entry for each revision from [`ImageMeta::history_start`] to the newest, apart from gaps.
    pub(crate) history: Vector<Changes>,
    pub(crate) leases: Leases,
    pub(crate) auth: Auth,
    pub(crate) import: Option<Arc<Import>>,
    /// Derived from the config.
    key_policies: Arc<Vec<KeyPolicy>>,
    key_history: KeyHistory,
}

/// The revisions, cluster version and lease clock of an [`Image`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ImageMeta {
    /// The newest revision; 1 for an empty store.
    pub revision: i64,
    /// The oldest revision that can be read; -1 if never compacted.
    pub compact_revision: i64,
    /// The number of accepted config changes.
    pub config_revision: ConfigRevision,
    /// The cluster version, or `None` until the members have agreed on one.
    pub version: Option<AgreedVersion>,
    /// The lease clock, which only ticks advance.
    pub lease_clock_ms: u64,
}

/// The cluster version that the members agreed on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AgreedVersion {
    /// Older members cannot take part, and no newer features are written.
    pub version: Version,
    /// A downgrade is in progress, so the version is pinned regardless of what the members run.
    pub downgrade: bool,
}

/// The index key of a version: its key, then the revision that wrote it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct KeyAt {
    pub(crate) key: Bytes,
    pub(crate) revision: i64,
}

impl KeyAt {
    pub(crate) fn of(kv: &SharedKeyValue) -> Self {
        Self {
            key: kv.shared_key(),
            revision: kv.mod_revision,
        }
    }
}

impl ImageMeta {
    /// The oldest revision whose events are kept. This is the compact revision itself, so that a
    /// watch can start there.
    pub(crate) fn history_start(&self) -> i64 {
        self.compact_revision.max(FIRST_REVISION + 1)
    }
}

impl Default for Image {
    /// An empty store.
    fn default() -> Self {
        Self {
            meta: ImageMeta {
                revision: FIRST_REVISION,
                compact_revision: NEVER_COMPACTED,
                config_revision: ConfigRevision(0),
                version: None,
                lease_clock_ms: 0,
            },
            resident_bytes: 0,
            live_bytes: 0,
            live: Tree::default(),
            alarm_keys: 0,
            tombstones: Tree::default(),
            milestones: OrdMap::new(),
            history: Vector::new(),
            leases: Leases::default(),
            auth: Auth::default(),
            import: None,
            key_policies: Arc::default(),
            key_history: KeyHistory::default(),
        }
    }
}

impl Image {
    /// The newest revision; 1 for an empty store.
    pub fn revision(&self) -> i64 {
        self.meta.revision
    }

    /// The oldest revision that can be read; -1 if never compacted.
    pub fn compact_revision(&self) -> i64 {
        self.meta.compact_revision
    }

    /// The number of accepted config changes.
    pub fn config_revision(&self) -> ConfigRevision {
        self.meta.config_revision
    }

    /// The cluster version, which gates what may be written. The first version until one is agreed.
    pub fn cluster_version(&self) -> Version {
        self.meta
            .version
            .map_or(Version::FIRST, |agreed| agreed.version)
    }

    /// The rules under which the next proposal is applied.
    pub(crate) fn rules(&self) -> Rules {
        Rules::at(self.cluster_version())
    }

    /// The auth state: users, roles and whether auth is enabled.
    pub fn auth(&self) -> &Auth {
        &self.auth
    }

    /// The image's metadata.
    pub fn meta(&self) -> ImageMeta {
        self.meta
    }

    /// The estimated memory used by keys, history, leases, users and an unfinished import, in
    /// bytes. It is maintained incrementally and is the same on every node.
    pub fn resident_bytes(&self) -> u64 {
        let imported = self.import().map_or(0, |it| it.copy().resident_bytes());
        self.resident_bytes
            + self.leases.resident_bytes()
            + self.auth.resident_bytes()
            + self.key_history.bytes()
            + imported
    }

    /// The part of [`Image::resident_bytes`] that live keys use.
    pub fn live_bytes(&self) -> u64 {
        self.live_bytes
    }

    /// The part used by history: roughly what a compaction to the latest revision would reclaim.
    pub fn history_bytes(&self) -> u64 {
        self.resident_bytes.saturating_sub(self.live_bytes)
    }

    /// The number of live keys.
    pub fn len(&self) -> usize {
        self.live.len()
    }

    /// Whether there are no live keys.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Whether there is a live key below [`model::ALARM_PREFIX`]. Takes constant time.
    pub fn has_alarms(&self) -> bool {
        self.alarm_keys > 0
    }

    /// The current version of `key`.
    pub fn get(&self, key: &[u8]) -> Option<&SharedKeyValue> {
        self.live.get(key)
    }

    /// The current key-values in `range`, ordered by key.
    pub fn live(&self, range: &KeyRange) -> impl Iterator<Item = &SharedKeyValue> {
        // A single key is by far the most common range, and a lookup costs half as much as a scan.
        let (single, scan) = match range.end() {
            RangeEnd::Only => (self.get(range.start()), None),
            _ => (None, Some(self.live.range_at(range, LATEST))),
        };
        single.into_iter().chain(scan.into_iter().flatten())
    }

    /// Reads a range at the latest or an earlier revision.
    ///
    /// A historical read takes a bounded number of steps per key, however often the key was written
    /// since.
    ///
    /// # Errors
    /// The revision is compacted or in the future, the key is empty, or an import will
    /// change the range.
    pub fn range(&self, op: &RangeOp) -> Result<RangeResult, CommandError> {
        op.validate()?;
        self.check_readable(&op.range)?;
        if op.revision > 0 && op.revision != self.meta.revision {
            self.check_revision(op.revision)?;
        }
        Ok(query::run(self, op, &[]))
    }

    /// The changes of `from_revision` and all later revisions, oldest first. Empty if
    /// `from_revision` is in the future.
    ///
    /// # Errors
    /// `from_revision` is below the compact revision. After a compaction that includes 0 and below.
    /// Or the caller has seen a revision that a restore has skipped.
    pub fn changes_since(
        &self,
        from_revision: i64,
    ) -> Result<impl Iterator<Item = &Changes>, Compacted> {
        if from_revision < self.meta.compact_revision {
            return Err(Compacted {
                compact_revision: self.meta.compact_revision,
            });
        }
        if let Some(compact_revision) = self.end_of_gap(from_revision)
            && self.end_of_gap(from_revision - 1).is_some()
        {
            return Err(Compacted { compact_revision });
        }
        Ok(self
            .history
            .focus()
            .narrow(self.position(from_revision)..)
            .into_iter())
    }

    /// The changes of one revision, if it is in the history.
    pub fn changes(&self, revision: i64) -> Option<&Changes> {
        self.history
            .get(self.position(revision))
            .filter(|changes| changes.revision == revision)
    }

    /// Checks that `revision` is readable.
    pub(crate) fn check_revision(&self, revision: i64) -> Result<(), CommandError> {
        if revision > self.meta.revision {
            Err(CommandError::FutureRevision {
                revision: self.meta.revision,
            })
        } else if revision < self.meta.compact_revision {
            Err(Compacted {
                compact_revision: self.meta.compact_revision,
            }
            .into())
        } else if let Some(compact_revision) = self.end_of_gap(revision) {
            Err(Compacted { compact_revision }.into())
        } else {
            Ok(())
        }
    }
}
