//! Tracks how much of the log is durable on this member.

use parking_lot::Mutex;

/// The highest index up to which this member's own copy survives a crash.
///
/// A leader applies an entry once a quorum has it, possibly before its own disk does. Persisted
/// applied state must never be ahead of the log, so its writers check this index first.
#[derive(Debug, Default)]
pub(crate) struct DurableIndex(Mutex<DurableState>);

#[derive(Debug, Default)]
struct DurableState {
    index: u64,
    /// Counts truncations, so that an append from before a truncation is ignored when it completes.
    epoch: u64,
}

impl DurableIndex {
    /// The last durable index.
    pub(crate) fn index(&self) -> u64 {
        self.0.lock().index
    }

    /// Records that the state up to `index` is durable in a snapshot.
    pub(crate) fn raise(&self, index: u64) {
        let mut state = self.0.lock();
        state.index = state.index.max(index);
    }

    pub(super) fn epoch(&self) -> u64 {
        self.0.lock().epoch
    }

    pub(super) fn appended(&self, index: u64, epoch: u64) {
        let mut state = self.0.lock();
        if state.epoch == epoch {
            state.index = state.index.max(index);
        }
    }

    pub(super) fn truncated(&self, index: u64) {
        let mut state = self.0.lock();
        state.index = state.index.min(index);
        state.epoch += 1;
    }
}
