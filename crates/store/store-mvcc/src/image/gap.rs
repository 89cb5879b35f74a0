//! Gaps in the history: the revisions that a restore skips, because the lost mesh may have used them.
//!
//! The revision after a gap writes only [`RESTORE_KEY`], with the revision before the gap as its
//! value. That tells a gap from missing data. Skipped revisions count as compacted.
//!
//! A running store skips too, after its servers were reverted: see [`TxnOp::skip`].

use crate::command::{Compare, CompareResult, CompareTarget, Op, PutOp, TxnOp};
use crate::config_history::{RESTORE_KEY, REVERT_KEY};
use crate::image::Image;
use crate::image::edit::Edit;
use crate::key_range::KeyRange;
use crate::stored::SharedKeyValue;

impl TxnOp {
    /// Skips to revision `to`, unless [`Image::last_skip`] has reached `covered_from`. It needs an
    /// internal caller, and is otherwise a plain write.
    pub fn skip(to: i64, covered_from: i64) -> Self {
        Self {
            compares: vec![Compare {
                range: KeyRange::key(RESTORE_KEY),
                result: CompareResult::Less,
                target: CompareTarget::Mod(covered_from),
            }],
            success: vec![Op::Put(PutOp::new(REVERT_KEY, to.to_string()))],
            failure: Vec::new(),
        }
    }
}

impl Image {
    /// The revision after the latest gap, even if that is compacted; 0 if there was none.
    pub fn last_skip(&self) -> i64 {
        self.get(RESTORE_KEY.as_bytes())
            .map_or(0, |kv| kv.mod_revision)
    }

    /// The target of the latest [`TxnOp::skip`].
    pub fn last_revert(&self) -> Option<i64> {
        let record = self.get(REVERT_KEY.as_bytes())?;
        str::from_utf8(record.value()).ok()?.parse().ok()
    }

    /// Makes the gap if `txn`, which has just succeeded, is a [`TxnOp::skip`].
    pub(crate) fn apply_skip(&mut self, txn: &TxnOp) {
        if matches!(&txn.success[..], [Op::Put(put)] if put.key == REVERT_KEY)
            && self.rules().skips_revisions
            && let Some(to) = self.last_revert()
        {
            *self = std::mem::take(self).skipped_to(to.max(1));
        }
    }

    /// Continues at `revision`, or at the next one if that is later, and keeps the history.
    #[must_use]
    pub fn skipped_to(mut self, revision: i64) -> Self {
        let last = self.meta.revision;
        self.meta.revision = last.max(revision - 1);
        let mut edit = Edit::begin(&mut self);
        edit.put(&PutOp::new(RESTORE_KEY, last.to_string()));
        edit.commit();
        self
    }

    /// The total size of the gaps in the history.
    pub fn skipped_revisions(&self) -> i64 {
        (self.meta.revision + 1 - self.meta.history_start() - self.history.len() as i64).max(0)
    }

    /// The revision after the gap, if `revision` is in one.
    pub fn end_of_gap(&self, revision: i64) -> Option<i64> {
        if self.skipped_revisions() == 0 || revision < self.meta.history_start() {
            return None;
        }
        let next = self.history.get(self.position(revision))?.revision;
        (next > revision).then_some(next)
    }

    /// The index in the history of `revision`, or else of the next one.
    pub(super) fn position(&self, revision: i64) -> usize {
        if self.skipped_revisions() == 0 {
            let index = usize::try_from(revision.saturating_sub(self.meta.history_start()));
            return index.unwrap_or(0).min(self.history.len());
        }
        let (Ok(index) | Err(index)) = self
            .history
            .binary_search_by_key(&revision, |it| it.revision);
        index
    }
}

/// Whether `kv` ends a gap that follows revision `last`.
pub(super) fn ends_gap(kv: &SharedKeyValue, last: i64) -> bool {
    kv.key() == RESTORE_KEY.as_bytes() && kv.value() == last.to_string().as_bytes()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;
    use crate::{Command, Machine, Proposal, RangeOp, SetVersionOp};

    /// Each step writes the key `k`, after skipping that many revisions. Also returns the revisions.
    fn history(steps: &[i64]) -> (Image, BTreeSet<i64>) {
        let (mut image, mut revisions) = (Image::default(), BTreeSet::from([1]));
        for &skipped in steps {
            if skipped > 0 {
                image = image.clone().skipped_to(image.revision() + 1 + skipped);
                revisions.insert(image.revision());
            }
            let mut machine = Machine::from_image(image);
            let put = Proposal::new(Command::Put(PutOp::new("k", "v")));
            revisions.insert(machine.apply(&put).revision);
            image = machine.image();
        }
        (image, revisions)
    }

    proptest! {
        #[test]
        fn all_but_the_skipped_revisions_stay_readable(
            steps in prop::collection::vec(0..4_i64, 1..10),
            compact_to in 0..60_i64,
        ) {
            let (mut image, mut revisions) = history(&steps);
            let puts = image.key_values().filter(|kv| kv.key() == b"k");
            let puts = BTreeSet::from_iter(puts.map(|kv| kv.mod_revision));
            if image.compact(compact_to).is_ok() {
                revisions = revisions.split_off(&compact_to);
            }
            for revision in 1..=image.revision() {
                let read = image.range(&RangeOp { revision, ..RangeOp::new(KeyRange::all()) });
                let read = read.map(|it| Vec::from_iter(it.kvs.iter().map(|kv| kv.mod_revision)));
                let newest = Vec::from_iter(puts.range(..=revision).last().copied());
                prop_assert_eq!(read.ok(), revisions.contains(&revision).then_some(newest));

                let can_watch = revisions.contains(&revision) || revisions.contains(&(revision - 1));
                let events = image.changes_since(revision).ok();
                let events = events.map(|all| Vec::from_iter(all.map(|it| it.revision)));
                let later = Vec::from_iter(revisions.range(revision.max(2)..).copied());
                prop_assert_eq!(events, can_watch.then_some(later));
                prop_assert!(can_watch || !image.is_unchanged_since(&KeyRange::key("x"), revision));
            }
            let rebuilt = Image::from_key_values(image.meta(), image.key_values().cloned(), []);
            prop_assert_eq!(rebuilt, Ok(image));
        }
    }

    #[test]
    fn a_skip_applies_once_and_only_from_its_cluster_version() {
        let skip = |to| Proposal::internal(Command::Txn(TxnOp::skip(to, 500)));
        let mut machine = Machine::new();
        assert_eq!(machine.apply(&skip(1000)).revision, 2);
        let upgrade = Command::SetClusterVersion(SetVersionOp {
            version: model::Version { major: 0, minor: 5 },
            downgrade: false,
        });
        machine.apply(&Proposal::internal(upgrade)).result.unwrap();
        assert_eq!(machine.apply(&skip(1000)).revision, 1000);
        assert_eq!(machine.apply(&skip(2000)).revision, 1000);

        let image = machine.image();
        assert_eq!((image.last_skip(), image.last_revert()), (1000, Some(1000)));
        assert!(image.changes_since(3).is_ok() && image.changes_since(237).is_err());
        let rebuilt = Image::from_key_values(image.meta(), image.key_values().cloned(), []);
        assert_eq!(rebuilt, Ok(image));
    }

    #[test]
    fn a_gap_hides_no_missing_revision() {
        let (image, revisions) = history(&[0, 0, 5, 0]);
        for lost in revisions.range(2..) {
            let rest = image.key_values().filter(|kv| kv.mod_revision != *lost);
            assert!(Image::from_key_values(image.meta(), rest.cloned(), []).is_err());
        }
    }
}
