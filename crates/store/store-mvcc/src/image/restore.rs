//! Finds the writes that bring applications' keys back to an earlier state.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use model::is_application_key;

use crate::error::printable;
use crate::image::Image;
use crate::key_history::Content;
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
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Restored {
    /// The earlier revision.
    pub revision: i64,
    /// The keys that differ, with their values then. A key with a lease counts as absent.
    pub values: BTreeMap<Bytes, Option<Bytes>>,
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
        /// See [`Image::oldest_restorable`].
        oldest: i64,
        /// The keys that are known to have changed since.
        lacking: Vec<Bytes>,
    },
    /// These keys have had too many versions since, or their values were erased.
    #[error("the history lacks {} at that point; choose a revision that `skein kv history` lists, or use a backup", list("", .0))]
    Lacking(Vec<Bytes>),
}

impl Image {
    /// The oldest revision since which every changed key in `range` is known.
    pub fn oldest_restorable(&self, range: &KeyRange) -> i64 {
        let stored = self.compact_revision().max(1);
        self.key_history
            .start(range)
            .map_or(stored, |start| start.revision.min(stored))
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
        let revision = match target {
            RestoreTarget::Revision(revision) => revision,
            RestoreTarget::Time(time_ms) => self.revision_at(range, time_ms)?,
        };
        if !(1..=self.revision()).contains(&revision) || self.end_of_gap(revision).is_some() {
            return Err(RestoreError::NoSuchRevision(revision));
        }
        // Only the key history knows whether it has dropped a change that decides a time.
        let mut values = match target {
            RestoreTarget::Revision(_) if revision >= self.compact_revision() => {
                self.stored_values(range, revision)
            }
            _ => self.recorded_values(range, revision)?,
        };
        values.retain(|key, value| {
            self.get(key)
                .filter(|kv| kv.lease == 0)
                .map(|kv| kv.value())
                != value.as_deref()
        });
        Ok(Restored { revision, values })
    }

    /// The revision before the range's first change after `time_ms`.
    fn revision_at(&self, range: &KeyRange, time_ms: u64) -> Result<i64, RestoreError> {
        let start = self.key_history.start(range).ok_or(RestoreError::NoTimes)?;
        if time_ms < start.time_ms {
            return Err(RestoreError::TooOld {
                oldest: start.revision,
                lacking: Vec::new(),
            });
        }
        let moments = || {
            self.key_history
                .range(range.clone())
                .flat_map(|(_, versions)| versions.iter().map(|it| it.since))
        };
        let first_later = moments().filter(|it| it.time_ms > time_ms).min();
        let revision = first_later
            .map_or_else(|| self.revision(), |it| it.revision - 1)
            .max(start.revision);
        match moments().any(|it| it.revision > revision && it.time_ms <= time_ms) {
            true => Err(RestoreError::AmbiguousTime),
            false => Ok(revision),
        }
    }

    /// The earlier values of the keys that may have changed, from the store's revisions.
    fn stored_values(&self, range: &KeyRange, revision: i64) -> BTreeMap<Bytes, Option<Bytes>> {
        let written = self.unleased(range).filter(|kv| kv.mod_revision > revision);
        let mut values = BTreeMap::from_iter(written.map(|kv| (kv.shared_key(), None)));
        for kv in self.view_at(revision, &[]).kvs(range) {
            if kv.lease == 0 && is_application_key(kv.key()) && self.get(kv.key()) != Some(kv) {
                values.insert(kv.shared_key(), Some(kv.shared_value()));
            }
        }
        values
    }

    /// The same from the key history.
    fn recorded_values(
        &self,
        range: &KeyRange,
        revision: i64,
    ) -> Result<BTreeMap<Bytes, Option<Bytes>>, RestoreError> {
        let oldest = self.oldest_restorable(range);
        let (mut values, mut lacking) = (BTreeMap::new(), BTreeSet::new());
        for (key, versions) in self.key_history.range(range.clone()) {
            let version = versions.iter().rfind(|it| it.since.revision <= revision);
            let version = version.filter(|it| revision >= oldest || !it.is_placeholder());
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
        if revision < oldest && !is_known_key {
            let newest = self
                .generations(range)
                .filter_map(|mut versions| versions.next());
            let changed = newest.filter(|kv| kv.mod_revision > revision && kv.lease == 0);
            lacking.extend(
                changed
                    .map(|kv| kv.key())
                    .filter(|key| !values.contains_key(*key)),
            );
            return Err(RestoreError::TooOld {
                oldest,
                lacking: lacking.into_iter().map(Bytes::copy_from_slice).collect(),
            });
        }
        match lacking.is_empty() {
            true => Ok(values),
            false => Err(RestoreError::Lacking(
                lacking.into_iter().map(Bytes::copy_from_slice).collect(),
            )),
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
