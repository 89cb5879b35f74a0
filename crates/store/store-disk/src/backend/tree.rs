//! A small log-structured merge tree inside sled: sorted runs, and a manifest that lists them.
//!
//! Each batch adds one run and replaces the manifest, which holds the runs and the applied
//! position. That is a single insert, so a crash leaves either the old state or the new one. Chunks
//! that the manifest does not list are crash leftovers.
//!
//! sled's own batches are not used. They take a lock that is shared by all databases in the
//! process, and a flush that waits for sled's thread while another database wants that lock
//! deadlocks. Without batches, the lock is never taken. Runs are also cheaper: a key-value costs a
//! few copies instead of an insert of several microseconds.
//!
//! ```text
//! manifest: 0x00 -> codec record: applied position, runs from the oldest to the newest
//! ```

use std::path::Path;

use bincode::{Decode, Encode};
use bytes::Bytes;

use super::BackendContents;
use super::db::{Db, Watchdog};
use super::error::TreeError;
use super::run::{Change, Merged, Run, RunWriter, chunk_key, run_of};
use crate::codec::{self, Format};

/// This many runs of one level are merged into one of the next. Each key-value is written once per
/// level.
const RUNS_PER_LEVEL: usize = 8;

/// Larger runs are not merged. sled would not reuse their space soon, so a rebuild reclaims it.
const MERGED_BYTES_MAX: u64 = 256 << 10;

/// Keeps the manifest's page below the size at which sled gives it a separate file.
const RUNS_MAX: usize = 1_500;

pub(super) const MANIFEST_KEY: &[u8] = &[0];
pub(super) const MANIFEST_FORMAT: Format = Format {
    magic: *b"SKrm",
    // Since version 2, a chunk can span several values.
    version: 2,
};

#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
struct Manifest {
    /// The applied position of the contents.
    applied: Option<Vec<u8>>,
    /// Oldest first.
    runs: Vec<Run>,
    /// The id of the next run.
    next: u64,
}

impl Manifest {
    /// The position of the first run to merge, if a merge is due. All newer runs are merged with
    /// it.
    fn merge_from(&self) -> Option<usize> {
        let first_of_newest = self.runs.len().checked_sub(RUNS_PER_LEVEL)?;
        let newest = &self.runs[first_of_newest..];
        let level = newest[0].level;
        newest
            .iter()
            .all(|run| run.level == level && run.bytes <= MERGED_BYTES_MAX)
            .then_some(first_of_newest)
    }
}

pub(super) struct LsmTree {
    db: Db,
    manifest: Manifest,
}

impl LsmTree {
    pub(super) fn open(path: &Path, watchdog: Watchdog) -> Result<Self, TreeError> {
        Self::from_db(Db::open(path, watchdog)?)
    }

    pub(super) fn from_db(db: Db) -> Result<Self, TreeError> {
        let manifest = match db.get(MANIFEST_KEY)? {
            Some(bytes) => codec::decode(MANIFEST_FORMAT, &bytes)
                .map_err(|error| TreeError::from_codec("the manifest", error))?,
            None => Manifest::default(),
        };
        let tree = Self { db, manifest };
        tree.remove_leftovers()?;
        Ok(tree)
    }

    /// Removes the chunks that the manifest does not list.
    fn remove_leftovers(&self) -> Result<(), TreeError> {
        let mut from = chunk_key(0, 0);
        while let Some(key) = self.db.key_from(&from)? {
            let Some(run) = run_of(&key) else {
                return Err(TreeError::Corrupt(
                    "found a key that is not a chunk key".to_owned(),
                ));
            };
            from = if self.manifest.runs.iter().any(|known| known.id == run) {
                chunk_key(run + 1, 0)
            } else {
                self.db.remove(&key)?;
                key.to_vec()
            };
        }
        Ok(())
    }

    /// Reads and verifies all key-values.
    pub(super) fn load(&self) -> Result<BackendContents, TreeError> {
        let mut merged = Merged::new(&self.db, &self.manifest.runs)?;
        let mut kvs = Vec::new();
        while let Some((key, value)) = merged.next()? {
            kvs.extend(value.map(|value| (key, value)));
        }
        let applied = self.manifest.applied.clone().map(Bytes::from);
        Ok(BackendContents { applied, kvs })
    }

    /// Atomically applies `changes` and sets the applied position.
    pub(super) fn apply(
        &mut self,
        changes: impl IntoIterator<Item = Change>,
        applied: &[u8],
    ) -> Result<(), TreeError> {
        let mut manifest = self.manifest.clone();
        manifest.applied = Some(applied.to_vec());
        let mut last = Vec::<u8>::new();
        let mut run: Option<RunWriter<'_>> = None;
        for (key, value) in changes {
            // A run must be sorted, so start a new one wherever the input is not.
            if key <= last
                && let Some(full) = run.take()
            {
                manifest.runs.extend(full.finish()?);
            }
            last.clear();
            last.extend_from_slice(&key);
            let run = run.get_or_insert_with(|| {
                manifest.next += 1;
                RunWriter::new(&self.db, manifest.next - 1, 0)
            });
            run.push(key, value)?;
        }
        if let Some(last) = run {
            manifest.runs.extend(last.finish()?);
        }
        self.switch(manifest)
    }

    /// Whether it has too many runs for another batch.
    pub(super) fn is_full(&self) -> bool {
        self.manifest.runs.len() >= RUNS_MAX
    }

    /// Merges runs until no merge is due.
    pub(super) fn merge(&mut self) -> Result<(), TreeError> {
        while let Some(from) = self.manifest.merge_from() {
            let mut manifest = self.manifest.clone();
            let old = manifest.runs.split_off(from);
            let level = old.iter().map(|run| run.level).max().unwrap_or_default();
            let mut run = RunWriter::new(&self.db, manifest.next, level.saturating_add(1));
            let mut merged = Merged::new(&self.db, &old)?;
            while let Some((key, value)) = merged.next()? {
                // There is nothing older for this delete to hide.
                if from == 0 && value.is_none() {
                    continue;
                }
                run.push(key, value)?;
            }
            manifest.next += 1;
            manifest.runs.extend(run.finish()?);
            self.switch(manifest)?;
        }
        Ok(())
    }

    /// Makes `manifest` current, and removes the runs that it no longer lists.
    fn switch(&mut self, manifest: Manifest) -> Result<(), TreeError> {
        let record = codec::encode(MANIFEST_FORMAT, &manifest);
        self.db.insert(MANIFEST_KEY, record)?;
        let old = std::mem::replace(&mut self.manifest, manifest);
        let kept = old
            .runs
            .iter()
            .zip(&self.manifest.runs)
            .take_while(|(old, new)| old == new);
        for run in &old.runs[kept.count()..] {
            run.remove(&self.db)?;
        }
        Ok(())
    }

    /// See [`Db::flush`].
    pub(super) fn flush(&self) -> Result<(), TreeError> {
        self.db.flush()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    fn key(number: u16) -> Bytes {
        number.to_be_bytes().to_vec().into()
    }

    /// Values whose length varies with `number`, from empty to more than a chunk.
    fn value(number: u16) -> Bytes {
        vec![number as u8; usize::from(number) * 37 % 9000].into()
    }

    fn chunks(tree: &LsmTree) -> usize {
        tree.db.keys() - 1
    }

    #[derive(Debug, Clone)]
    enum Step {
        Apply(BTreeMap<u16, Option<u16>>),
        Merge,
        Reopen,
    }

    fn steps() -> impl Strategy<Value = Vec<Step>> {
        let change = (0..60_u16, proptest::option::weighted(0.7, 0..1000_u16));
        let step = prop_oneof![
            20 => proptest::collection::btree_map(change.clone().prop_map(|it| it.0), change.prop_map(|it| it.1), 0..20)
                .prop_map(Step::Apply),
            8 => Just(Step::Merge),
            1 => Just(Step::Reopen),
        ];
        proptest::collection::vec(step, 1..60)
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(24))]

        /// After any sequence of batches, merges and reopens, the
        /// contents equal those of a plain map.
        #[test]
        fn matches_a_plain_map(steps in steps()) {
            let temp = tempfile::tempdir().unwrap();
            let mut tree = LsmTree::open(temp.path(), Watchdog::default()).unwrap();
            let mut model: BTreeMap<Bytes, Bytes> = BTreeMap::new();
            for (at, step) in steps.into_iter().enumerate() {
                let applied = at.to_string();
                match step {
                    Step::Apply(changes) => {
                        let changes = changes.into_iter();
                        let changes: Vec<Change> =
                            changes.map(|(at, to)| (key(at), to.map(value))).collect();
                        for (key, value) in changes.clone() {
                            match value {
                                Some(value) => drop(model.insert(key, value)),
                                None => drop(model.remove(&key)),
                            }
                        }
                        tree.apply(changes, applied.as_bytes()).unwrap();
                    }
                    Step::Merge => tree.merge().unwrap(),
                    Step::Reopen => {
                        drop(tree);
                        tree = LsmTree::open(temp.path(), Watchdog::default()).unwrap();
                    }
                }
                let expected: Vec<_> = model.clone().into_iter().collect();
                prop_assert_eq!(tree.load().unwrap().kvs, expected);
            }
        }
    }

    #[test]
    fn merging_reclaims_overwritten_and_deleted_data() {
        let temp = tempfile::tempdir().unwrap();
        let mut tree = LsmTree::open(temp.path(), Watchdog::default()).unwrap();
        let mut most = 0;
        for round in 0..100_u16 {
            let changes = (0..20).map(|at| (key(at), Some(value(300 + at))));
            tree.apply(changes, b"1").unwrap();
            tree.merge().unwrap();
            most = most.max(tree.manifest.runs.len());
            assert!(
                chunks(&tree) < 30 * tree.manifest.runs.len(),
                "round {round}"
            );
        }
        assert!(most < 3 * RUNS_PER_LEVEL, "{most} runs");
        for round in 0..u8::try_from(2 * RUNS_PER_LEVEL).unwrap() {
            tree.apply((0..20).map(|at| (key(at), None)), &[round])
                .unwrap();
        }
        tree.merge().unwrap();
        assert_eq!(tree.load().unwrap().kvs, []);
    }

    #[test]
    fn a_delete_survives_a_merge_that_excludes_the_older_value() {
        let temp = tempfile::tempdir().unwrap();
        let mut tree = LsmTree::open(temp.path(), Watchdog::default()).unwrap();
        let kvs: Vec<_> = (0..100).map(|at| (key(at), Some(value(at)))).collect();
        tree.apply(kvs.clone(), b"1").unwrap();
        for at in 0..8 {
            tree.apply([(key(at), None)], b"2").unwrap();
        }
        tree.merge().unwrap();
        assert_eq!(tree.manifest.runs.len(), 2, "the oldest run is not merged");
        let kept = kvs.into_iter().skip(8);
        let kept: Vec<_> = kept.map(|(key, value)| (key, value.unwrap())).collect();
        assert_eq!(tree.load().unwrap().kvs, kept);
    }

    #[test]
    fn removes_crash_leftovers() {
        let temp = tempfile::tempdir().unwrap();
        let mut tree = LsmTree::open(temp.path(), Watchdog::default()).unwrap();
        tree.apply([(key(1), Some(value(1)))], b"1").unwrap();
        let chunk = tree.db.get(&chunk_key(0, 0)).unwrap().unwrap();
        for (run, ordinal) in [(1, 0), (1, 1), (7, 0)] {
            tree.db.insert(&chunk_key(run, ordinal), &chunk).unwrap();
        }
        drop(tree);
        let tree = LsmTree::open(temp.path(), Watchdog::default()).unwrap();
        assert_eq!(chunks(&tree), 1);
        assert_eq!(tree.load().unwrap().kvs, [(key(1), value(1))]);
    }
}
