//! Finds the writes that bring applications' keys back to an earlier state.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::Arc;

use bytes::Bytes;
use model::is_application_key;

use crate::error::printable;
use crate::image::Image;
use crate::key_history::{Content, KeyVersion};
use crate::key_range::{KeyRange, RangeEnd};

/// How many keys an error names.
const NAMED_KEYS_MAX: usize = 20;

/// The state to go back to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RestoreTarget {
    /// The state after this revision.
    Revision(i64),
    /// The state at this many milliseconds since 1970.
    Time(u64),
}

/// The difference between the current state and an earlier one.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Restored {
    /// The earlier revision.
    pub revision: i64,
    /// The keys that differ, with their values then. A key with a lease counts as absent.
    pub values: BTreeMap<Bytes, Option<Bytes>>,
    /// The keys whose state then is unknown, in order.
    pub lacking: Vec<Bytes>,
    /// Keys that were deleted up to this revision may be lacking too.
    pub forgotten_revision: Option<i64>,
}

/// Why the earlier state is not known.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RestoreError {
    /// The revision is in the future, or a restore has skipped it.
    #[error("the store has had no revision {0}; `skein kv history` lists the revisions")]
    NoSuchRevision(i64),
    /// No policy covers the range.
    #[error("times are recorded only under a KeyPolicy with history; restore to a revision")]
    NoTimes,
    /// A later change has an earlier time.
    #[error("the servers' clocks disagreed around that time; restore to a revision")]
    AmbiguousTime,
    /// Deleted keys may have been forgotten.
    #[error("the history goes back only to revision {oldest}{}; choose a later state, or restore from a backup", list(", and lacks at least ", .lacking))]
    TooOld {
        /// See [`Image::oldest_known`].
        oldest: i64,
        /// The keys that are known to have changed since.
        lacking: Vec<Bytes>,
    },
    /// These keys have had too many versions since, or their values were erased.
    #[error("the history lacks {} at that point; choose a later state, use a backup, or restore the other keys with `skein kv restore --skip-missing`", list("", .0))]
    Lacking(Vec<Bytes>),
}

impl Image {
    /// The oldest revision since which every changed key in `range` is known.
    pub fn oldest_known(&self, range: &KeyRange) -> i64 {
        let stored = self.compact_revision().max(1);
        self.key_history
            .start(range)
            .map_or(stored, |start| start.revision.min(stored))
    }

    /// The oldest revision since which every state of `range` can be restored in full.
    pub fn oldest_restorable(&self, range: &KeyRange) -> i64 {
        let known_since = |versions: &[Arc<KeyVersion>]| {
            let newest_first = versions.iter().rev();
            let known = newest_first
                .take_while(|it| !matches!(it.content, Content::Unknown | Content::Erased));
            known.last().map_or(i64::MAX, |it| it.since.revision)
        };
        (self.key_history.range(range.clone()))
            .map(|(_, versions)| known_since(versions))
            .fold(self.oldest_known(range), i64::max)
            .min(self.compact_revision().max(1))
    }

    /// Compares the application keys in `range` with their state at `target`.
    ///
    /// # Errors
    /// That state is not known in full.
    pub fn plan_restore(
        &self,
        range: &KeyRange,
        target: RestoreTarget,
    ) -> Result<Restored, RestoreError> {
        let restored = self.plan_partial_restore(range, target)?;
        match restored.forgotten_revision {
            Some(oldest) => Err(RestoreError::TooOld {
                oldest,
                lacking: restored.lacking,
            }),
            None if restored.lacking.is_empty() => Ok(restored),
            None => Err(RestoreError::Lacking(restored.lacking)),
        }
    }

    /// Like [`Image::plan_restore`], but leaves out the keys whose state is unknown.
    ///
    /// # Errors
    /// `target` selects no revision.
    pub fn plan_partial_restore(
        &self,
        range: &KeyRange,
        target: RestoreTarget,
    ) -> Result<Restored, RestoreError> {
        let revisions = match target {
            RestoreTarget::Revision(revision) => revision..=revision,
            RestoreTarget::Time(time_ms) => self.revisions_at(range, time_ms)?,
        };
        let revision = *revisions.start();
        if !(1..=self.revision()).contains(&revision) || self.end_of_gap(revision).is_some() {
            return Err(RestoreError::NoSuchRevision(revision));
        }
        let mut restored = match revision >= self.compact_revision() {
            true => self.stored_values(range, revisions),
            false => self.recorded_values(range, revision),
        };
        restored.values.retain(|key, value| {
            self.get(key)
                .filter(|kv| kv.lease == 0)
                .map(|kv| kv.value())
                != value.as_deref()
        });
        Ok(restored)
    }

    /// The revisions that may have been current at `time_ms`. The history has no change of the range
    /// after the first of them, but it may have dropped some, with their times.
    fn revisions_at(
        &self,
        range: &KeyRange,
        time_ms: u64,
    ) -> Result<RangeInclusive<i64>, RestoreError> {
        let history = &self.key_history;
        let start = history.start(range).ok_or(RestoreError::NoTimes)?;
        let moments = || {
            let scopes = (history.scopes().iter()).filter(|it| range.intersects_prefix(&it.prefix));
            (history.range(range.clone()))
                .flat_map(|(_, versions)| versions.iter().map(|it| it.since))
                .filter(|it| it.time_ms > 0)
                .chain(scopes.map(|it| it.start))
        };
        let Some(last) = moments().filter(|it| it.time_ms <= time_ms).max() else {
            return Err(RestoreError::TooOld {
                oldest: start.revision,
                lacking: Vec::new(),
            });
        };
        match moments().filter(|it| it.time_ms > time_ms).min() {
            Some(next) if next.revision < last.revision => Err(RestoreError::AmbiguousTime),
            _ if last.time_ms == time_ms => Ok(last.revision..=last.revision),
            next => Ok(last.revision..=next.map_or_else(|| self.revision(), |it| it.revision - 1)),
        }
    }

    /// The earlier values of the keys that may have changed, from the store's revisions. A key is
    /// lacking if its value is not the same in all of `revisions`.
    fn stored_values(&self, range: &KeyRange, revisions: RangeInclusive<i64>) -> Restored {
        let (revision, last) = revisions.into_inner();
        let written = self.unleased(range).filter(|kv| kv.mod_revision > revision);
        let mut values = BTreeMap::from_iter(written.map(|kv| (kv.shared_key(), None)));
        for kv in self.view_at(revision, &[]).kvs(range) {
            if kv.lease == 0 && is_application_key(kv.key()) && self.get(kv.key()) != Some(kv) {
                values.insert(kv.shared_key(), Some(kv.shared_value()));
            }
        }
        let mut lacking = BTreeSet::new();
        if revision < last {
            let changes = (self.generations(range))
                .flat_map(|versions| versions.take_while(|kv| kv.mod_revision > revision))
                .filter(|kv| kv.mod_revision <= last);
            for kv in changes {
                if Content::of(self.predecessor(kv)).value() != Content::of(Some(kv)).value() {
                    values.remove(kv.key());
                    lacking.insert(kv.shared_key());
                }
            }
        }
        Restored {
            revision,
            values,
            lacking: Vec::from_iter(lacking),
            forgotten_revision: None,
        }
    }

    /// The same from the key history.
    fn recorded_values(&self, range: &KeyRange, revision: i64) -> Restored {
        let oldest = self.oldest_known(range);
        // A part of the range may be known for longer than all of it is.
        let is_recorded = |key: &[u8]| {
            (self.key_history.scope_of(key)).is_some_and(|scope| scope.start.revision <= revision)
        };
        let (mut values, mut lacking) = (BTreeMap::new(), BTreeSet::new());
        for (key, versions) in self.key_history.range(range.clone()) {
            let version = versions.iter().rfind(|it| it.since.revision <= revision);
            let version = version.filter(|it| !it.is_placeholder() || is_recorded(key));
            match version.map_or(&Content::Unknown, |it| &it.content) {
                Content::Unknown | Content::Erased => {
                    lacking.insert(&key[..]);
                }
                content => {
                    values.insert(key.clone(), content.value().cloned());
                }
            }
        }
        // One key can be known for longer than the set of keys is.
        let is_known_key = *range.end() == RangeEnd::Only
            && (!values.is_empty() || self.live(range).any(|kv| kv.mod_revision <= revision));
        let forgotten_revision = (revision < oldest && !is_known_key).then_some(oldest);
        if forgotten_revision.is_some() {
            let newest = self
                .generations(range)
                .filter_map(|mut versions| versions.next());
            let changed = newest.filter(|kv| kv.mod_revision > revision && kv.lease == 0);
            lacking.extend(
                changed
                    .map(|kv| kv.key())
                    .filter(|key| !values.contains_key(*key) && !is_recorded(key)),
            );
        }
        Restored {
            revision,
            values,
            lacking: lacking.into_iter().map(Bytes::copy_from_slice).collect(),
            forgotten_revision,
        }
    }
}

fn list(introduction: &str, keys: &[Bytes]) -> String {
    let named =
        Vec::from_iter(keys.iter().take(NAMED_KEYS_MAX).map(|key| printable(key))).join("`, `");
    match keys.len() {
        0 => String::new(),
        1..=NAMED_KEYS_MAX => format!("{introduction}`{named}`"),
        all => format!(
            "{introduction}`{named}` and {} more keys",
            all - NAMED_KEYS_MAX
        ),
    }
}
