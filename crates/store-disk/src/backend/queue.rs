//! The bounded queue of batches for the backend writer.

use std::collections::VecDeque;
use std::io;

use bytes::Bytes;
use parking_lot::{Condvar, Mutex, MutexGuard};

use super::run::Change;

/// The limit on pending batches. At the limit, callers block until the writer catches up.
pub(super) const PENDING_BATCHES_MAX: usize = 4;

/// Changes that are written atomically. Of several changes to one key, the last wins.
pub(super) struct Batch {
    /// Produced as they are written, so that a batch is never in memory as a whole.
    pub(super) changes: Box<dyn Iterator<Item = Change> + Send>,
    pub(super) applied: Bytes,
    /// The changes replace all contents.
    pub(super) is_rebuild: bool,
}

/// The work that the writer takes at once.
pub(super) struct Work {
    pub(super) batch: Option<Batch>,
    /// If a caller is waiting for a flush: the number of batches that it covers.
    pub(super) flush: Option<u64>,
}

#[derive(Default)]
pub(super) struct Shared {
    state: Mutex<State>,
    work: Condvar,
    /// Signals free capacity, a completed flush, or a failure.
    progress: Condvar,
}

#[derive(Default)]
struct State {
    batches: VecDeque<Batch>,
    /// The number of batches queued so far.
    queued: u64,
    /// The value of `queued` that a caller wants flushed, and the value that has been flushed.
    flush_to: u64,
    flushed: u64,
    failure: Option<String>,
    closed: bool,
}

impl State {
    fn must_flush(&self) -> bool {
        self.flushed < self.flush_to
    }
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// A rebuild drops the pending batches, and so never blocks.
    pub(super) fn push(&self, batch: Batch) {
        let mut state = self.lock();
        if batch.is_rebuild {
            state.batches.clear();
            self.progress.notify_all();
        }
        while state.batches.len() >= PENDING_BATCHES_MAX {
            self.progress.wait(&mut state);
        }
        if state.failure.is_none() {
            state.batches.push_back(batch);
            state.queued += 1;
            self.work.notify_one();
        }
    }

    pub(super) fn flush(&self) -> io::Result<()> {
        let mut state = self.lock();
        let target = state.queued;
        state.flush_to = target;
        self.work.notify_one();
        while state.flushed < target && state.failure.is_none() {
            self.progress.wait(&mut state);
        }
        state
            .failure
            .as_ref()
            .map_or(Ok(()), |text| Err(io::Error::other(text.clone())))
    }

    pub(super) fn failure(&self) -> Option<String> {
        self.lock().failure.clone()
    }

    pub(super) fn close(&self) {
        self.lock().closed = true;
        self.work.notify_one();
    }

    /// Whether a caller is waiting for the writer to flush or stop.
    pub(super) fn has_waiter(&self) -> bool {
        let state = self.lock();
        state.closed || state.must_flush()
    }

    /// Waits for work. Returns `None` when the queue is closed and empty.
    pub(super) fn take(&self) -> Option<Work> {
        let mut state = self.lock();
        while state.batches.is_empty() && !state.must_flush() {
            if state.closed {
                return None;
            }
            self.work.wait(&mut state);
        }
        let batch = state.batches.pop_front();
        self.progress.notify_all();
        let taken = state.queued - state.batches.len() as u64;
        let flush = (state.must_flush() && taken >= state.flush_to).then_some(taken);
        Some(Work { batch, flush })
    }

    #[cfg(test)]
    pub(super) fn pending(&self) -> usize {
        self.lock().batches.len()
    }

    /// Records that everything up to `queued` has been flushed.
    pub(super) fn note_flushed(&self, queued: u64) {
        self.lock().flushed = queued;
        self.progress.notify_all();
    }

    pub(super) fn fail(&self, text: String) {
        let mut state = self.lock();
        state.failure = Some(text);
        state.batches.clear();
        self.progress.notify_all();
    }
}
