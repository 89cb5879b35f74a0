//! The state shared by callers and the writer thread: the index, the bounded queue and any failure.
//!
//! An operation updates the index and joins the queue under one lock, so readers and the disk see
//! the same order.

use std::collections::VecDeque;
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Condvar, Mutex, MutexGuard};
use tokio::sync::watch;
use tokio::time::Instant;

use super::ENTRY_BYTES_MAX;
use super::index::LogIndex;
use super::record::{Kind, Record};
use super::summary::RecordError;
use crate::file::space::is_disk_full;

/// Called once, when an operation and all earlier ones are on stable storage, or with the error
/// that prevented that. It runs on the writer thread (on the caller's for invalid input), so it
/// must be quick.
pub type Done = Box<dyn FnOnce(io::Result<()>) + Send>;

/// The maximum number of queued operations. At the limit, callers block.
pub const QUEUE_JOBS_MAX: usize = 65_536;

/// The limit on queued payload bytes. At the limit, callers block. Below it, one more operation of
/// any size is accepted.
pub const QUEUE_BYTES_MAX: usize = 64 * 1024 * 1024;

/// A batch is closed at this size, even if more is queued.
pub(super) const BATCH_BYTES_MAX: usize = 4 * 1024 * 1024;

/// How long a commit position waits to be written with another operation. It does not need to be
/// durable, so it is not worth a sync that the next write would have to wait for.
const COMMITTED_LINGER: Duration = Duration::from_secs(1);

/// How often an idle writer checks that the log is still in its directory.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// One queued operation.
pub(super) struct Job {
    pub(super) records: Vec<Queued>,
    pub(super) done: Option<Done>,
}

/// A record and, for an entry, its ticket in the index.
pub(super) struct Queued {
    pub(super) record: Record,
    pub(super) ticket: u64,
}

impl Job {
    fn size(&self) -> usize {
        self.records
            .iter()
            .map(|queued| queued.record.payload.len())
            .sum()
    }
}

/// The error that stopped the log.
#[derive(Debug, Clone)]
pub(super) struct Failure {
    kind: io::ErrorKind,
    text: String,
}

impl Failure {
    pub(super) fn new(error: &io::Error) -> Self {
        let remedy = if is_disk_full(error) {
            "free some disk space, and this node resumes automatically"
        } else if lifecycle::is_exhausted(error) {
            "raise this node's limit on open files or memory; it resumes automatically"
        } else {
            "check the disk; this node resumes automatically once it works"
        };
        let text =
            format!("the log accepts no more writes because a write failed ({error}); {remedy}");
        Self {
            kind: error.kind(),
            text,
        }
    }

    /// Other nodes receive only 240 characters of a node's error, so this names no path.
    pub(super) fn lost() -> Self {
        let text = "its log was deleted or moved; restart it if the others have a quorum, and \
                    otherwise first save its state: `skein snapshot save FILE --local --endpoints \
                    NODE` (in a secure mesh, add --with-keys)"
            .to_owned();
        Self {
            kind: io::ErrorKind::NotFound,
            text,
        }
    }

    pub(super) fn to_error(&self) -> io::Error {
        io::Error::new(self.kind, self.text.clone())
    }
}

/// The number of sync latency buckets. They reach 8 s, as in etcd.
pub const SYNC_TIMES: usize = 15;

/// Write statistics since the log was opened.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct WalCounters {
    /// The number of syncs, one per batch.
    pub syncs: u64,
    /// The total time spent in syncs, in nanoseconds.
    pub sync_nanos: u64,
    /// The number of syncs that took up to 1 ms, 2 ms, 4 ms and so on. The last bucket is
    /// unbounded.
    pub sync_times: [u64; SYNC_TIMES],
    /// Records written.
    pub records: u64,
    /// Bytes written, excluding zero fill.
    pub bytes: u64,
}

#[derive(Debug, Default)]
pub(super) struct AtomicCounters {
    pub(super) syncs: AtomicU64,
    pub(super) sync_nanos: AtomicU64,
    pub(super) sync_times: [AtomicU64; SYNC_TIMES],
    pub(super) records: AtomicU64,
    pub(super) bytes: AtomicU64,
}

impl AtomicCounters {
    pub(super) fn record_sync(&self, duration: Duration) {
        let nanos = u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX);
        self.syncs.fetch_add(1, Ordering::Relaxed);
        self.sync_nanos.fetch_add(nanos, Ordering::Relaxed);
        // The smallest n with duration <= 2^n ms.
        let millis = nanos.div_ceil(1_000_000).max(1);
        let n = millis.next_power_of_two().trailing_zeros() as usize;
        self.sync_times[n.min(SYNC_TIMES - 1)].fetch_add(1, Ordering::Relaxed);
    }
}

pub(super) struct Shared {
    state: Mutex<State>,
    work: Condvar,
    space: Condvar,
    pub(super) counters: AtomicCounters,
    /// Whether the failure is that the log was deleted, moved or replaced.
    pub(super) is_lost: watch::Sender<bool>,
}

pub(super) struct State {
    pub(super) log_index: LogIndex,
    pub(super) failure: Option<Failure>,
    jobs: VecDeque<Job>,
    bytes: usize,
    /// The newest unwritten commit position. It replaces any older one.
    committed: Option<Bytes>,
    /// Whether to sync even if there is nothing to write.
    must_probe: bool,
    /// When the writer began its current batch; `None` while it has no work.
    pub(super) busy_since: Option<Instant>,
    pub(super) closed: bool,
    /// Whether the writer is idle, and must be notified of a commit position.
    writer_sleeps: bool,
}

impl Shared {
    pub(super) fn new(log_index: LogIndex) -> Self {
        let state = State {
            log_index,
            failure: None,
            jobs: VecDeque::new(),
            bytes: 0,
            committed: None,
            must_probe: false,
            busy_since: None,
            closed: false,
            writer_sleeps: false,
        };
        Self {
            state: Mutex::new(state),
            work: Condvar::new(),
            space: Condvar::new(),
            counters: AtomicCounters::default(),
            is_lost: watch::Sender::new(false),
        }
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Queues the records as one operation, waiting for capacity. If they are invalid, nothing
    /// changes and `done` receives the error.
    pub(super) fn submit(&self, records: Vec<Record>, done: Done) {
        let mut state = self.lock();
        while state.is_full() {
            self.space.wait(&mut state);
        }
        let enqueued = state.enqueue(records, done);
        // Otherwise the writer would wake only to wait for the lock.
        drop(state);
        match enqueued {
            Ok(()) => _ = self.work.notify_one(),
            Err((error, done)) => done(Err(io::Error::new(io::ErrorKind::InvalidInput, error))),
        }
    }

    /// Records the commit position, to be written with the next operation.
    pub(super) fn save_committed(&self, committed: Bytes) {
        let mut state = self.lock();
        if state.failure.is_some() {
            return;
        }
        let record = Record {
            kind: Kind::Committed,
            index: 0,
            payload: committed.clone(),
        };
        let applied = state.log_index.apply(&record);
        debug_assert!(applied.is_ok(), "a commit position is always valid");
        state.committed = Some(committed);
        if state.writer_sleeps {
            self.work.notify_one();
        }
    }

    pub(super) fn probe(&self) {
        self.lock().must_probe = true;
        self.work.notify_one();
    }

    /// Waits for work and takes up to one batch, which is empty for a probe. Returns `None` when
    /// the log is closed and the queue is empty. While idle, it asks periodically whether the log
    /// `needs_probe`.
    pub(super) fn take(&self, needs_probe: impl Fn() -> bool) -> Option<Vec<Job>> {
        // A commit position usually follows right after a batch, so the first wait has a timeout
        // and the caller does not need to wake this thread.
        let mut linger = Some(Instant::now() + COMMITTED_LINGER);
        let mut state = self.lock();
        state.busy_since = None;
        while !state.has_work() {
            match linger.map(|until| until.saturating_duration_since(Instant::now())) {
                Some(Duration::ZERO) if state.committed.is_some() => break,
                Some(Duration::ZERO) => linger = None,
                Some(remaining) => _ = self.work.wait_for(&mut state, remaining),
                None if state.committed.is_some() => break,
                None => {
                    state.writer_sleeps = true;
                    let waited = self.work.wait_for(&mut state, IDLE_CHECK_INTERVAL);
                    state.writer_sleeps = false;
                    if waited.timed_out() {
                        // A check that hangs is a stall, like a write that does.
                        state.busy_since = Some(Instant::now());
                        let must_probe = MutexGuard::unlocked(&mut state, &needs_probe);
                        state.must_probe |= must_probe;
                        state.busy_since = None;
                    }
                }
            }
        }
        self.begin_batch(&mut state)
    }

    /// Like [`Self::take`], but returns `None` instead of waiting.
    pub(super) fn try_take(&self, idle_since: Instant) -> Option<Vec<Job>> {
        let mut state = self.lock();
        let is_due = state.has_work()
            || (state.committed.is_some() && idle_since.elapsed() >= COMMITTED_LINGER);
        is_due.then(|| self.begin_batch(&mut state))?
    }

    fn begin_batch(&self, state: &mut State) -> Option<Vec<Job>> {
        if state.is_full() {
            self.space.notify_all();
        }
        (state.must_probe, state.busy_since) = (false, Some(Instant::now()));
        let jobs = state.take_batch();
        if jobs.is_empty() && state.closed {
            None
        } else {
            Some(jobs)
        }
    }

    /// Lets the writer drain the queue and exit.
    pub(super) fn close(&self) {
        self.lock().closed = true;
        self.work.notify_one();
    }

    pub(super) fn counters(&self) -> WalCounters {
        let load = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        WalCounters {
            syncs: load(&self.counters.syncs),
            sync_nanos: load(&self.counters.sync_nanos),
            sync_times: self.counters.sync_times.each_ref().map(load),
            records: load(&self.counters.records),
            bytes: load(&self.counters.bytes),
        }
    }
}

impl State {
    fn has_work(&self) -> bool {
        !self.jobs.is_empty() || self.closed || self.must_probe
    }

    fn is_full(&self) -> bool {
        self.jobs.len() >= QUEUE_JOBS_MAX || self.bytes >= QUEUE_BYTES_MAX
    }

    fn enqueue(&mut self, records: Vec<Record>, done: Done) -> Result<(), (RecordError, Done)> {
        let mut job = Job {
            records: Vec::new(),
            done: Some(done),
        };
        // After a failure, the writer completes every job with that error, in order.
        if self.failure.is_none() {
            if let Err(error) = self.check(&records) {
                return Err((error, job.done.take().expect("set above")));
            }
            for record in records {
                if record.kind == Kind::Purge
                    && !self.log_index.summary().advances_purge(record.index)
                {
                    continue;
                }
                let ticket = self.log_index.apply(&record).expect("checked above");
                job.records.push(Queued { record, ticket });
            }
        }
        self.bytes += job.size();
        self.jobs.push_back(job);
        Ok(())
    }

    /// Validates all records up front, so that an operation is applied completely or not at all.
    fn check(&self, records: &[Record]) -> Result<(), RecordError> {
        let too_large = records
            .iter()
            .find(|record| record.payload.len() > ENTRY_BYTES_MAX);
        if let Some(record) = too_large {
            return Err(RecordError::TooLarge(record.payload.len()));
        }
        let mut entries = records.iter().filter(|record| record.kind == Kind::Entry);
        let Some(first) = entries.next() else {
            return Ok(());
        };
        self.log_index.summary().check_entry(first.index)?;
        let mut last = first.index;
        for entry in entries {
            if last.checked_add(1) != Some(entry.index) || entry.index == u64::MAX {
                return Err(RecordError::Gap {
                    expected: last.wrapping_add(1),
                    found: entry.index,
                });
            }
            last = entry.index;
        }
        Ok(())
    }

    fn take_batch(&mut self) -> Vec<Job> {
        let mut taken = Vec::new();
        let mut bytes = 0;
        while bytes < BATCH_BYTES_MAX
            && let Some(job) = self.jobs.pop_front()
        {
            bytes += job.size();
            taken.push(job);
        }
        self.bytes -= bytes;
        // Written after all entries that it may refer to, so it is never ahead of the log.
        if self.jobs.is_empty()
            && let Some(payload) = self.committed.take()
        {
            let record = Record {
                kind: Kind::Committed,
                index: 0,
                payload,
            };
            taken.push(Job {
                records: vec![Queued { record, ticket: 0 }],
                done: None,
            });
        }
        taken
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn kinds(jobs: &[Job]) -> Vec<Kind> {
        jobs.iter()
            .flat_map(|job| &job.records)
            .map(|queued| queued.record.kind)
            .collect()
    }

    #[test]
    fn a_commit_position_never_overtakes_its_entries() {
        let shared = Shared::new(LogIndex::new(0));
        let payload = Bytes::from(vec![0; BATCH_BYTES_MAX]);
        for index in 0..2 {
            let record = Record {
                kind: Kind::Entry,
                index,
                payload: payload.clone(),
            };
            shared.submit(vec![record], Box::new(drop));
        }
        shared.save_committed(Bytes::from_static(b"older"));
        shared.save_committed(Bytes::from_static(b"newer"));
        assert_eq!(kinds(&shared.take(|| false).unwrap()), [Kind::Entry]);
        let second = shared.take(|| false).unwrap();
        assert_eq!(kinds(&second), [Kind::Entry, Kind::Committed]);
        assert_eq!(second[1].records[0].record.payload, "newer");
        shared.close();
        assert!(shared.take(|| false).is_none());
    }

    #[test]
    fn a_lack_of_descriptors_is_not_blamed_on_the_disk() {
        let text = |errno: rustix::io::Errno| Failure::new(&errno.into()).text;
        assert!(!text(rustix::io::Errno::MFILE).contains("disk"));
        assert!(text(rustix::io::Errno::IO).contains("check the disk"));
    }

    #[test]
    fn a_lone_commit_position_is_taken_after_a_delay() {
        let shared = Shared::new(LogIndex::new(0));
        shared.save_committed(Bytes::from_static(b"c"));
        assert_eq!(kinds(&shared.take(|| false).unwrap()), [Kind::Committed]);
    }
}
