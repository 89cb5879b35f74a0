//! Reads at an earlier revision.
//!
//! Each event in the history points to the previous version of its key, so no index of all versions
//! is needed. A read walks back from the live key-value, or from the tombstone of a key that has
//! since been deleted. At a milestone it skips to the oldest milestone that is newer than the
//! target revision.

use std::cmp::Ordering;

use bytes::Bytes;

use crate::changes::KeyEvent;
use crate::image::cost::SCAN_BUDGET;
use crate::image::{Image, KeyAt};
use crate::key_range::KeyRange;
use crate::stored::SharedKeyValue;

/// An image's key-values at revision `at`, which must not be compacted.
#[derive(Clone, Copy)]
pub(crate) struct HistoricalView<'a> {
    image: &'a Image,
    /// The events of the revision being built, which are not in the history yet.
    pending: &'a [KeyEvent],
    at: i64,
}

impl Image {
    /// A view at revision `at`. `pending` holds the uncommitted events that are already reflected
    /// in `live` and `tombstones`.
    pub(crate) fn view_at<'a>(&'a self, at: i64, pending: &'a [KeyEvent]) -> HistoricalView<'a> {
        HistoricalView {
            image: self,
            pending,
            at,
        }
    }

    /// Whether it is certain that no key in `range` changed at or after revision `from`. Checks at
    /// most as many keys as there are revisions since `from`, and returns `false` if there are
    /// more.
    pub fn is_unchanged_since(&self, range: &KeyRange, from: i64) -> bool {
        // Tombstones up to the compact revision are not indexed.
        if from <= self.compact_revision() || self.end_of_gap(from).is_some() {
            return false;
        }
        let revisions = usize::try_from(self.revision() - from + 1).unwrap_or(0);
        let live_revisions = self.live(range).map(|kv| kv.mod_revision);
        let tombstones = self.tombstones.tombstones_from(range, from);
        let mut written = live_revisions.chain(tombstones.map(|kv| kv.mod_revision));
        let mut checked = written.by_ref().take(revisions.min(SCAN_BUDGET));
        checked.all(|revision| revision < from) && written.next().is_none()
    }
}

impl<'a> HistoricalView<'a> {
    /// The key-values in `range`, ordered by key.
    pub(crate) fn kvs(self, range: &KeyRange) -> impl Iterator<Item = &'a SharedKeyValue> {
        let mut surviving = self.surviving(range).peekable();
        let mut deleted = self.deleted(range).peekable();
        // At most one generation of a key existed at `at`, so the two iterators share no key.
        std::iter::from_fn(move || match (surviving.peek(), deleted.peek()) {
            (Some(left), Some(right)) => match left.key().cmp(right.key()) {
                Ordering::Less | Ordering::Equal => surviving.next(),
                Ordering::Greater => deleted.next(),
            },
            (Some(_), None) => surviving.next(),
            (None, _) => deleted.next(),
        })
    }

    /// The length of [`Self::kvs`].
    pub(crate) fn count(self, range: &KeyRange) -> usize {
        self.image.live.count_at(range, self.at) + self.image.tombstones.count_at(range, self.at)
    }

    /// The keys that existed at `at` and have not been deleted since.
    fn surviving(self, range: &KeyRange) -> impl Iterator<Item = &'a SharedKeyValue> {
        let kvs = self.image.live.range_at(range, self.at);
        kvs.filter_map(move |kv| self.version_of(kv))
    }

    /// The keys that existed at `at` and have been deleted since.
    fn deleted(self, range: &KeyRange) -> impl Iterator<Item = &'a SharedKeyValue> {
        self.tombstones(range)
            .filter_map(move |tombstone| self.version_of(self.before(tombstone)?))
    }

    /// The tombstones of the generations that existed at `at`.
    fn tombstones(self, range: &KeyRange) -> impl Iterator<Item = &'a SharedKeyValue> {
        self.image.tombstones.range_at(range, self.at)
    }

    /// The version that was current at `at`, in the same generation as `newer`.
    fn version_of(self, newer: &'a SharedKeyValue) -> Option<&'a SharedKeyValue> {
        let last = self.versions(newer).last();
        last.filter(|kv| kv.mod_revision <= self.at)
    }

    /// The versions visited on the walk back from `newer`.
    fn versions(self, newer: &'a SharedKeyValue) -> impl Iterator<Item = &'a SharedKeyValue> {
        std::iter::successors(Some(newer), move |&kv| {
            if kv.mod_revision <= self.at {
                return None;
            }
            let is_milestone = kv.is_milestone();
            self.before(if is_milestone {
                self.first_milestone(kv.shared_key())?
            } else {
                kv
            })
        })
    }

    /// The key's first milestone after `at`.
    fn first_milestone(self, key: Bytes) -> Option<&'a SharedKeyValue> {
        let first = KeyAt {
            key,
            revision: self.at + 1,
        };
        let (_, kv) = self.image.milestones.get_next(&first)?;
        Some(kv)
    }

    /// The version that `kv` replaced.
    fn before(self, kv: &SharedKeyValue) -> Option<&'a SharedKeyValue> {
        let events = if kv.mod_revision > self.image.revision() {
            self.pending
        } else {
            &self.image.changes(kv.mod_revision)?.events
        };
        events.get(kv.sub as usize)?.prev.as_ref()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::key_value::MILESTONE_INTERVAL;
    use crate::{Command, DeleteOp, Machine, Proposal, PutOp, RangeOp};

    fn put(machine: &mut Machine, key: impl Into<Bytes>) -> i64 {
        let put = PutOp::new(key, "");
        machine.apply(&Proposal::new(Command::Put(put))).revision
    }

    fn delete(machine: &mut Machine, key: &'static str) -> i64 {
        let delete = DeleteOp::new(KeyRange::key(key));
        machine
            .apply(&Proposal::new(Command::Delete(delete)))
            .revision
    }

    /// The mod revisions of the keys in `range` at `revision`.
    fn read(image: &Image, range: KeyRange, revision: i64) -> Vec<i64> {
        let op = RangeOp {
            revision,
            ..RangeOp::new(range)
        };
        let kvs = image.range(&op).expect("the revision is readable").kvs;
        kvs.iter().map(|kv| kv.mod_revision).collect()
    }

    #[test]
    fn reads_any_version_of_a_hot_key_in_bounded_steps() {
        let mut machine = Machine::new();
        put(&mut machine, "hot");
        delete(&mut machine, "hot");
        let created = put(&mut machine, "hot");
        let written = (1..10 * MILESTONE_INTERVAL).map(|_| put(&mut machine, "hot"));
        let newest = written.last().unwrap();
        put(&mut machine, "hotter");
        // On either side of the milestones.
        let max_steps = 2 * usize::try_from(MILESTONE_INTERVAL).unwrap();
        let compact = |revision| Proposal::new(Command::Compact { revision });
        for oldest in [created, created + 3 * MILESTONE_INTERVAL - 1, newest] {
            machine.apply(&compact(oldest)).result.unwrap();
            let image = machine.image();
            for at in oldest..=newest {
                assert_eq!(read(&image, KeyRange::key("hot"), at), [at]);
                let versions = image.view_at(at, &[]).versions(image.get(b"hot").unwrap());
                let steps = versions.count();
                assert!(steps <= max_steps, "{steps} to {at}");
            }
            let rebuilt = Image::from_key_values(image.meta(), image.key_values().cloned(), []);
            assert_eq!(rebuilt.as_ref(), Ok(&image));
            let kept = (newest - oldest + MILESTONE_INTERVAL - 1) / MILESTONE_INTERVAL;
            assert_eq!(i64::try_from(image.milestones.len()), Ok(kept));
        }
    }

    #[test]
    fn skips_irrelevant_tombstones_of_a_frequently_deleted_key() {
        let mut machine = Machine::new();
        let keys = ["a", "lock", "z"];
        let mut lifetimes = Vec::new();
        for _ in 0..20 {
            let created = keys.map(|key| put(&mut machine, key));
            let gone = keys.map(|key| delete(&mut machine, key));
            lifetimes.extend(created.into_iter().zip(gone));
        }
        let image = machine.image();
        for at in 1..=image.revision() {
            let alive = lifetimes
                .iter()
                .filter(|(made, gone)| (*made..*gone).contains(&at));
            let alive: Vec<i64> = alive.map(|(made, _)| *made).collect();
            assert_eq!(read(&image, KeyRange::all(), at), alive, "at {at}");
            let past = image.view_at(at, &[]);
            assert!(past.tombstones(&KeyRange::all()).count() <= 2 * keys.len());
            assert!(past.tombstones(&KeyRange::key("lock")).count() <= 1);
        }
    }

    #[test]
    fn a_range_is_unchanged_after_its_last_write() {
        let mut machine = Machine::new();
        put(&mut machine, "a");
        let deleted = delete(&mut machine, "a");
        let written = put(&mut machine, "b");
        for _ in 0..9 {
            put(&mut machine, "other");
        }
        let unchanged = |machine: &Machine, key: &'static str, from| {
            machine
                .image()
                .is_unchanged_since(&KeyRange::prefix(key), from)
        };
        for (key, last) in [("a", deleted), ("b", written)] {
            assert!(!unchanged(&machine, key, last), "{key}");
            assert!(unchanged(&machine, key, last + 1), "{key}");
        }
        assert!(unchanged(&machine, "never", 2));
        assert!(!unchanged(&machine, "o", written + 1));
        let compact = Command::Compact { revision: deleted };
        machine.apply(&Proposal::new(compact)).result.unwrap();
        // The tombstone is no longer indexed.
        assert!(!unchanged(&machine, "a", deleted));
        assert!(unchanged(&machine, "a", deleted + 1));
    }

    #[test]
    fn detects_a_change_after_any_number_of_unchanged_keys() {
        for others in [1, SCAN_BUDGET + 1] {
            let mut machine = Machine::new();
            for key in 0..others {
                put(&mut machine, format!("p/a{key}"));
            }
            let seen = machine.image().revision();
            // Make the number of revisions equal to the number of keys to check.
            for _ in 1..others {
                put(&mut machine, "other");
            }
            put(&mut machine, "p/b");
            let image = machine.image();
            assert!(!image.is_unchanged_since(&KeyRange::prefix("p/"), seen + 1));
            assert!(image.is_unchanged_since(&KeyRange::prefix("q/"), seen + 1));
        }
    }
}
