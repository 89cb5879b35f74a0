//! The bounded queue of changes for the backend writer. Changes to the same key are merged.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use bytes::Bytes;

use super::{BackendBatch, KvIter};

/// The limit on pending key and value bytes. At the limit, callers block until the writer catches
/// up. Below it, one more batch of any size is accepted.
pub const BACKEND_PENDING_BYTES_MAX: usize = 32 * 1024 * 1024;

/// At this size the writer starts without waiting for [`BATCH_INTERVAL`].
const PENDING_BYTES_URGENT: usize = BACKEND_PENDING_BYTES_MAX / 4;

/// How long changes are collected, so that a key that changes often is written once.
const BATCH_INTERVAL: Duration = Duration::from_millis(100);

/// The approximate memory overhead of one pending key-value.
const KV_OVERHEAD: usize = 128;

/// The work that the writer takes at once. The rebuild is applied first.
#[derive(Default)]
pub(super) struct Changes {
    pub(super) rebuild: Option<(KvIter, Bytes)>,
    /// `None` deletes the key.
    pub(super) kvs: BTreeMap<Bytes, Option<Bytes>>,
    pub(super) applied: Option<Bytes>,
    /// Whether a caller is waiting for these changes to be flushed.
    pub(super) flush: bool,
    bytes: usize,
}

impl Changes {
    fn is_empty(&self) -> bool {
        self.rebuild.is_none() && self.applied.is_none()
    }

    fn set(&mut self, key: Bytes, value: Option<Bytes>) {
        let size = |key: &Bytes, value: &Option<Bytes>| {
            key.len() + value.as_ref().map_or(0, Bytes::len) + KV_OVERHEAD
        };
        self.bytes += size(&key, &value);
        let freed = key.clone();
        if let Some(old) = self.kvs.insert(key, value) {
            self.bytes -= size(&freed, &old);
        }
    }
}

pub(super) struct Shared {
    state: Mutex<State>,
    work: Condvar,
    /// Signals free capacity, a completed flush, or a failure.
    progress: Condvar,
}

#[derive(Default)]
struct State {
    changes: Changes,
    /// The number of batches and rebuilds queued so far.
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
    pub(super) fn new() -> Self {
        Self {
            state: Mutex::new(State::default()),
            work: Condvar::new(),
            progress: Condvar::new(),
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        // Nothing panics while it holds the lock.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn wait<'a>(&self, state: MutexGuard<'a, State>) -> MutexGuard<'a, State> {
        self.progress
            .wait(state)
            .unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn write(&self, batch: BackendBatch) {
        let mut state = self.lock();
        while state.changes.bytes >= BACKEND_PENDING_BYTES_MAX && state.failure.is_none() {
            state = self.wait(state);
        }
        if state.failure.is_some() {
            return;
        }
        let idle = state.changes.is_empty();
        for key in batch.deletes {
            state.changes.set(key, None);
        }
        for (key, value) in batch.puts {
            state.changes.set(key, Some(value));
        }
        state.changes.applied = Some(batch.applied);
        state.queued += 1;
        if idle || state.changes.bytes >= PENDING_BYTES_URGENT {
            self.work.notify_one();
        }
    }

    pub(super) fn rebuild(&self, kvs: KvIter, applied: Bytes) {
        let mut state = self.lock();
        if state.failure.is_some() {
            return;
        }
        let replaced = Changes {
            rebuild: Some((kvs, applied)),
            ..Changes::default()
        };
        state.changes = replaced;
        state.queued += 1;
        self.work.notify_one();
        self.progress.notify_all();
    }

    pub(super) fn flush(&self) -> io::Result<()> {
        let mut state = self.lock();
        let target = state.queued;
        state.flush_to = target;
        self.work.notify_one();
        while state.flushed < target && state.failure.is_none() {
            state = self.wait(state);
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

    /// Takes all pending changes after the batch interval. Returns `None` when the queue is closed
    /// and empty.
    pub(super) fn take(&self) -> Option<(Changes, u64)> {
        let mut state = self.lock();
        while state.changes.is_empty() && !state.must_flush() && !state.closed {
            state = self
                .work
                .wait(state)
                .unwrap_or_else(PoisonError::into_inner);
        }
        let deadline = Instant::now() + BATCH_INTERVAL;
        loop {
            let remaining = deadline.saturating_duration_since(Instant::now());
            let urgent = state.closed
                || state.must_flush()
                || state.changes.rebuild.is_some()
                || state.changes.bytes >= PENDING_BYTES_URGENT;
            if urgent || remaining.is_zero() {
                break;
            }
            let woken = self.work.wait_timeout(state, remaining);
            state = woken.unwrap_or_else(PoisonError::into_inner).0;
        }
        if state.changes.is_empty() && !state.must_flush() {
            return None;
        }
        let mut changes = std::mem::take(&mut state.changes);
        changes.flush = state.must_flush();
        self.progress.notify_all();
        Some((changes, state.queued))
    }

    #[cfg(test)]
    pub(super) fn pending_bytes(&self) -> usize {
        self.lock().changes.bytes
    }

    /// Records that everything up to `queued` has been flushed.
    pub(super) fn note_flushed(&self, queued: u64) {
        self.lock().flushed = queued;
        self.progress.notify_all();
    }

    pub(super) fn fail(&self, text: String) {
        let mut state = self.lock();
        state.failure = Some(text);
        state.changes = Changes::default();
        self.progress.notify_all();
    }
}
