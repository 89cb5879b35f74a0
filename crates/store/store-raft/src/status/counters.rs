//! The store's counters, independent of any metrics library.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use store_disk::{SYNC_TIMES, WalCounters};

/// Monotonic totals since the store started.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Counters {
    /// Proposals that were put into log entries.
    pub proposals: u64,
    /// Log entries that those proposals were batched into.
    pub entries: u64,
    /// Linearizable reads that needed a ReadIndex round.
    pub reads: u64,
    /// ReadIndex rounds.
    pub read_rounds: u64,
    /// Proposals that were not proposed, or whose outcome is unknown.
    pub failed: u64,
    /// Leader changes seen by this member.
    pub leader_changes: u64,
}

/// The histogram of the log's fsync latency since the store started.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct SyncTimes(pub(crate) WalCounters);

impl SyncTimes {
    /// The number of syncs.
    pub fn count(&self) -> u64 {
        self.0.syncs
    }

    /// Their total duration in seconds.
    pub fn seconds(&self) -> f64 {
        Duration::from_nanos(self.0.sync_nanos).as_secs_f64()
    }

    /// Each bucket's upper bound in seconds, and its own count (not a cumulative one).
    pub fn buckets(&self) -> Vec<(f64, u64)> {
        let bounds = (0..SYNC_TIMES - 1).map(|n| Duration::from_millis(1 << n).as_secs_f64());
        let bounds = bounds.chain(std::iter::once(f64::INFINITY));
        bounds.zip(self.0.sync_times).collect()
    }
}

#[derive(Debug, Default)]
pub(crate) struct AtomicCounters {
    proposals: AtomicU64,
    entries: AtomicU64,
    reads: AtomicU64,
    read_rounds: AtomicU64,
    failed: AtomicU64,
    leader_changes: AtomicU64,
}

impl AtomicCounters {
    pub(crate) fn record_entry(&self, proposals: usize) {
        self.entries.fetch_add(1, Ordering::Relaxed);
        self.proposals
            .fetch_add(proposals as u64, Ordering::Relaxed);
    }

    pub(crate) fn record_read_round(&self, reads: usize) {
        self.read_rounds.fetch_add(1, Ordering::Relaxed);
        self.reads.fetch_add(reads as u64, Ordering::Relaxed);
    }

    pub(crate) fn record_failure(&self) {
        self.failed.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn record_leader_change(&self) {
        self.leader_changes.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn snapshot(&self) -> Counters {
        let load = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        Counters {
            proposals: load(&self.proposals),
            entries: load(&self.entries),
            reads: load(&self.reads),
            read_rounds: load(&self.read_rounds),
            failed: load(&self.failed),
            leader_changes: load(&self.leader_changes),
        }
    }
}
