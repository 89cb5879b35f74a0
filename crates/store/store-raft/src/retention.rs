//! Log retention: triggers snapshots and purges by size in bytes.
//!
//! openraft only counts entries. An entry can be up to a megabyte, so that does not bound disk use,
//! and the cost of a snapshot grows with the state. This module also stops keeping the log for a
//! member that is too slow. openraft ensures that only entries covered by a snapshot are purged.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use openraft::RaftMetrics;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::type_config::alias::WatchReceiverOf;
use store_disk::SnapshotStore;
use tokio::sync::{Notify, watch};

use crate::config::SnapshotLimits;
use crate::state_machine::{Raft, State};
use crate::types::{LogId, Types};

/// The log's size is sampled this many times per `keep_bytes`.
const MARKS: u64 = 8;
/// A state up to this size is snapshotted as often as the limits specify.
const SMALL_BYTES: u64 = 32 * 1024 * 1024;

/// A slow member can delay a purge until this multiple of `keep_bytes` has been written since. By
/// then a snapshot is cheaper for it.
const SLOW_MEMBER_FACTOR: u64 = 4;

/// How often the newest snapshot's file is looked for.
const SNAPSHOT_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Signals between log retention and the transport, which sends the log and snapshots.
#[derive(Debug, Default)]
pub(crate) struct RetentionSignals {
    /// The log up to this index is no longer kept, even for a member that is still receiving it.
    abandoned_to: AtomicU64,
    /// Notified when the newest snapshot turns out to be unreadable, or its file is gone.
    pub(crate) snapshot_unreadable: Notify,
}

impl RetentionSignals {
    /// Whether this entry is no longer sent to any member.
    pub(crate) fn is_abandoned(&self, index: u64) -> bool {
        index <= self.abandoned_to.load(Ordering::Relaxed)
    }

    /// Requests a snapshot whenever the newest one has been deleted, because the purged part of the
    /// log would otherwise have no durable copy. Never returns.
    pub(crate) async fn replace_lost_snapshots(&self, snapshots: &SnapshotStore) {
        loop {
            tokio::time::sleep(SNAPSHOT_CHECK_INTERVAL).await;
            let Some(newest) = snapshots.newest() else {
                continue;
            };
            let lost = host::spawn_disk_io(move || newest.is_lost().then_some(newest)).await;
            if let Ok(Some(lost)) = lost {
                let path = lost.path().display();
                tracing::warn!(%path, "the newest snapshot was deleted; writing another");
                self.snapshot_unreadable.notify_one();
            }
        }
    }
}

/// The task that triggers snapshots and purges.
pub(crate) struct Retention {
    raft: Raft,
    states: watch::Receiver<State>,
    metrics: WatchReceiverOf<Types, RaftMetrics<Types>>,
    /// The last seen [`State::generation`].
    generation: u64,
    sizes: LogSizes,
    signals: Arc<RetentionSignals>,
}

impl Retention {
    /// `newest` is the index of the newest snapshot.
    pub(crate) fn new(
        raft: Raft,
        states: watch::Receiver<State>,
        limits: SnapshotLimits,
        newest: u64,
        signals: Arc<RetentionSignals>,
    ) -> Self {
        Self {
            signals,
            metrics: raft.metrics(),
            raft,
            states,
            generation: 0,
            sizes: LogSizes::new(limits, newest),
        }
    }

    /// Runs until Raft has stopped.
    pub(crate) async fn run(self, snapshots: SnapshotStore) {
        let signals = Arc::clone(&self.signals);
        tokio::select! {
            biased;
            () = self.follow_states() => {}
            () = signals.replace_lost_snapshots(&snapshots) => {}
        }
    }

    async fn follow_states(mut self) {
        let mut was_downgrading = false;
        loop {
            let (reached, state_bytes, version) = {
                let state = self.states.borrow_and_update();
                if self.generation != state.generation {
                    self.generation = state.generation;
                    self.sizes.snapshot_at(state.base_index);
                }
                let (index, bytes) = (state.applied_index(), state.bytes);
                (
                    LogPosition { index, bytes },
                    state.image.resident_bytes(),
                    state.image.meta().version,
                )
            };
            let (snapshot, purged) = {
                let metrics = self.metrics.borrow_watched();
                let index = |id: Option<LogId>| id.map_or(0, |id| id.index);
                (index(metrics.snapshot), index(metrics.purged))
            };
            self.sizes.snapshot_at(snapshot);
            let due = self.sizes.grown_to(reached, state_bytes);
            // The older version may be unable to read the backend, or the entries up to here.
            let is_downgrading = version.is_some_and(|it| it.downgrade);
            let due = due || (is_downgrading && !was_downgrading);
            was_downgrading = is_downgrading;
            if due && self.raft.trigger().snapshot().await.is_err() {
                return;
            }
            if let Some(upto) = self.sizes.purge(snapshot)
                && self.raft.trigger().purge_log(upto).await.is_err()
            {
                return;
            }
            if let Some(upto) = self.sizes.overdue(purged) {
                self.signals.abandoned_to.fetch_max(upto, Ordering::Relaxed);
            }
            let ended = tokio::select! {
                changed = self.states.changed() => changed.is_err(),
                // Replace the unreadable snapshot. The member that needs it waits until then.
                () = self.signals.snapshot_unreadable.notified() => self.raft.trigger().snapshot().await.is_err(),
            };
            if ended {
                return;
            }
        }
    }
}

/// A log index, and the bytes applied up to it since the store started.
#[derive(Debug, Clone, Copy, Default)]
struct LogPosition {
    index: u64,
    bytes: u64,
}

impl LogPosition {
    fn or_later(self, other: Self) -> Self {
        Self {
            index: self.index.max(other.index),
            bytes: self.bytes.max(other.bytes),
        }
    }
}

/// Maps log indexes to sizes in bytes, and decides when to snapshot and purge.
struct LogSizes {
    limits: SnapshotLimits,
    bytes: u64,
    /// The position of the newest snapshot, whatever triggered it.
    at_snapshot: LogPosition,
    /// The position of the last snapshot requested here, which may not be written yet.
    requested: LogPosition,
    /// Whether all bytes since the last snapshot were counted. Those from before a restart are not.
    is_counted: bool,
    /// Samples of the log's size, `keep_bytes / MARKS` apart.
    marks: VecDeque<LogPosition>,
    /// The purges that may still be pending: their index, and the total bytes when they were
    /// requested.
    purge_requests: VecDeque<LogPosition>,
}

impl LogSizes {
    fn new(limits: SnapshotLimits, newest: u64) -> Self {
        Self {
            limits,
            bytes: 0,
            at_snapshot: LogPosition {
                index: newest,
                bytes: 0,
            },
            requested: LogPosition::default(),
            is_counted: false,
            marks: VecDeque::new(),
            purge_requests: VecDeque::new(),
        }
    }

    /// Records a snapshot at `index`, from which the next one is measured. Its size is rounded down
    /// to a mark.
    fn snapshot_at(&mut self, index: u64) {
        let before = self.marks.partition_point(|mark| mark.index <= index);
        let mark = before.checked_sub(1).and_then(|last| self.marks.get(last));
        let bytes = mark.map_or(0, |mark| mark.bytes);
        self.is_counted |= index > self.at_snapshot.index;
        self.at_snapshot = self.at_snapshot.or_later(LogPosition { index, bytes });
    }

    /// Records that the log has reached `now`. Returns whether a snapshot of a state of
    /// `state_bytes` is due.
    fn grown_to(&mut self, now: LogPosition, state_bytes: u64) -> bool {
        self.bytes = now.bytes;
        let last = self.marks.back().map_or(0, |mark| mark.bytes);
        if now.bytes - last >= (self.limits.keep_bytes / MARKS).max(1) {
            self.marks.push_back(now);
        }
        let last = self.at_snapshot.or_later(self.requested);
        let bytes = now.bytes - last.bytes;
        let is_long = now.index.saturating_sub(last.index) >= self.limits.every_entries
            || bytes >= self.limits.every_bytes;
        // This limits snapshot writes to about twice the log's, until the entry backstop applies.
        let is_worth_it = state_bytes <= SMALL_BYTES || bytes >= state_bytes / 2;
        let due = is_long && (is_worth_it || !self.is_counted);
        if due {
            self.requested = now;
            self.is_counted = true;
        }
        due
    }

    /// The index up to which the log exceeds `keep_bytes` and is covered by the snapshot.
    fn purge(&mut self, snapshot: u64) -> Option<u64> {
        let mut upto = None;
        while let Some(mark) = self.marks.front()
            && mark.index <= snapshot
            && self.bytes - mark.bytes >= self.limits.keep_bytes
        {
            upto = Some(mark.index);
            self.purge_requests.push_back(LogPosition {
                index: mark.index,
                bytes: self.bytes,
            });
            self.marks.pop_front();
        }
        upto
    }

    /// The index up to which a purge is long overdue, given that the log is only purged up to
    /// `purged`.
    fn overdue(&mut self, purged: u64) -> Option<u64> {
        let requests = &mut self.purge_requests;
        while requests.pop_front_if(|mark| mark.index <= purged).is_some() {}
        let is_late =
            self.bytes - requests.front()?.bytes >= SLOW_MEMBER_FACTOR * self.limits.keep_bytes;
        requests.back().filter(|_| is_late).map(|mark| mark.index)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each entry has 100 bytes.
    fn up_to(index: u64) -> LogPosition {
        LogPosition {
            index,
            bytes: index * 100,
        }
    }

    #[test]
    fn a_large_state_is_snapshotted_less_often() {
        let limits = SnapshotLimits {
            every_entries: 10,
            ..SnapshotLimits::default()
        };
        let due = |state_bytes: u64| {
            let mut sizes = LogSizes::new(limits, 5);
            let due = (5..).filter(move |&index| sizes.grown_to(up_to(index), state_bytes));
            due.take(2).collect::<Vec<u64>>()
        };
        // For the first snapshot after a start, the earlier bytes are unknown.
        assert_eq!(due(0), [15, 25]);
        assert_eq!(due(SMALL_BYTES), [15, 25]);
        assert_eq!(due(100_000_000), [15, 500_015]);
    }

    #[test]
    fn snapshots_and_purges_follow_bytes() {
        let limits = SnapshotLimits {
            every_bytes: 1000,
            keep_bytes: 400,
            ..SnapshotLimits::default()
        };
        let mut sizes = LogSizes::new(limits, 0);
        let due: Vec<u64> = (1..=25)
            .filter(|&index| sizes.grown_to(up_to(index), 0))
            .collect();
        assert_eq!(due, [10, 20]);
        assert_eq!(sizes.purge(0), None);
        assert_eq!(sizes.purge(10), Some(10));
        assert_eq!(sizes.purge(10), None);
        // 400 bytes are kept, whatever the snapshot covers.
        assert_eq!(sizes.purge(25), Some(21));
    }

    #[test]
    fn abandons_a_slow_member_when_a_purge_is_long_overdue() {
        let limits = SnapshotLimits {
            keep_bytes: 400,
            ..SnapshotLimits::default()
        };
        let mut sizes = LogSizes::new(limits, 0);
        let mut abandoned = Vec::new();
        for index in 1..=24 {
            sizes.grown_to(up_to(index), 0);
            sizes.purge(index);
            // A slow member holds the log from entry 3 on, and later from entry 10.
            let purged = if index < 24 { 2 } else { 9 };
            abandoned.extend(sizes.overdue(purged).map(|upto| (index, upto)));
        }
        assert_eq!(abandoned, [(23, 19)]);
    }

    #[test]
    fn counts_bytes_from_the_newest_snapshot_whatever_triggered_it() {
        let limits = SnapshotLimits {
            every_bytes: 1000,
            keep_bytes: 400,
            ..SnapshotLimits::default()
        };
        let mut sizes = LogSizes::new(limits, 0);
        assert!((1..=6).all(|index| !sizes.grown_to(up_to(index), 0)));
        // Triggered by the entry count, or sent by the leader.
        sizes.snapshot_at(6);
        let due: Vec<u64> = (7..=30)
            .filter(|&index| sizes.grown_to(up_to(index), 0))
            .collect();
        // The snapshot requested at 16 is delayed, and is not requested again for every entry.
        assert_eq!(due, [16, 26]);
        sizes.snapshot_at(14);
        assert!(
            !sizes.grown_to(up_to(31), 0),
            "an older one changes nothing"
        );
    }
}
