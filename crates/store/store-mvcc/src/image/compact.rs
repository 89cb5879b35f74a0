//! Compaction of the history.
//!
//! It removes every version that was replaced at or before the compact revision, and the tombstones
//! and milestones up to it. The events *of* the compact revision are kept, without their previous
//! values, so that a watch can start there. The cost is proportional to what is removed.

use crate::changes::{Changes, KeyEvent};
use crate::error::{CommandError, Compacted};
use crate::image::{Image, KeyAt};

impl Image {
    /// Makes `to`, or the end of its gap, the oldest readable revision. Compacting in steps gives the
    /// same image as compacting at once.
    ///
    /// # Errors
    /// `to` is not above the compact revision, or is in the future.
    pub(crate) fn compact(&mut self, to: i64) -> Result<(), CommandError> {
        if to <= self.meta.compact_revision {
            let compact_revision = self.meta.compact_revision;
            return Err(Compacted { compact_revision }.into());
        }
        if to > self.meta.revision {
            return Err(CommandError::FutureRevision {
                revision: self.meta.revision,
            });
        }
        self.discard_history(self.end_of_gap(to).unwrap_or(to));
        Ok(())
    }

    /// Compacts to `to`, which may be the compact revision already, or in the future.
    pub(crate) fn discard_history(&mut self, to: i64) {
        self.meta.compact_revision = to;
        while self
            .history
            .front()
            .is_some_and(|changes| changes.revision < to)
            && let Some(changes) = self.history.pop_front()
        {
            self.drop_replaced(&changes);
            self.resident_bytes -= changes.resident_bytes();
            let tombstones = changes
                .events
                .iter()
                .filter(|change| change.kv.is_tombstone());
            let tombstone_bytes: u64 = tombstones.map(|change| change.kv.resident_bytes()).sum();
            self.resident_bytes -= tombstone_bytes;
        }
        if let Some(changes) = self.history.front().cloned()
            && changes.revision == to
        {
            self.drop_replaced(&changes);
            let kvs = changes.events.iter().map(|change| change.kv.clone());
            let events = kvs.map(|kv| KeyEvent { kv, prev: None }).collect();
            self.history.set(0, Changes { events, ..changes });
        }
    }

    /// Drops the versions that `changes` replaced, and its tombstone and milestone index entries.
    fn drop_replaced(&mut self, changes: &Changes) {
        for change in &changes.events {
            if let Some(prev) = &change.prev {
                self.resident_bytes -= prev.resident_bytes();
            }
            if change.kv.is_tombstone() {
                self.tombstones.remove_tombstone(&change.kv);
            } else if change.kv.is_milestone() {
                self.milestones.remove(&KeyAt::of(&change.kv));
            }
        }
    }
}
