//! When a snapshot is due, and the log's size in bytes.
//!
//! Owns what openraft does not count: an entry may be anything up to a megabyte, so a limit in
//! entries alone bounds no disk, and a snapshot costs what the state is large. It also gives up what openraft keeps for a
//! member that takes it too slowly. Never purges what is not in a snapshot: openraft sees to that.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use openraft::RaftMetrics;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::type_config::alias::WatchReceiverOf;
use tokio::sync::{Notify, watch};

use crate::Raft;
use crate::config::SnapshotLimits;
use crate::state_machine::State;
use crate::types::{LogId, Types};

/// The log is known to the precision of this part of what is kept.
const MARKS: u64 = 8;
/// A state up to this size is written again as often as the limits say.
const SMALL_BYTES: u64 = 32 * 1024 * 1024;

/// A member that still takes entries keeps them from being purged until so many times what is kept came after. A
/// snapshot costs it less then.
const SLOW_MEMBER_FACTOR: u64 = 4;

/// What those who send log and snapshots to other members have to do with what is kept here.
#[derive(Debug, Default)]
pub(crate) struct RetentionSignals {
    /// Up to here the log is not kept any more, not even for a member that is about to get it.
    abandoned_to: AtomicU64,
    /// Rung when the newest snapshot cannot be read any more.
    pub(crate) snapshot_unreadable: Notify,
}

impl RetentionSignals {
    /// Whether nobody gets this entry any more.
    pub(crate) fn is_abandoned(&self, index: u64) -> bool {
        index <= self.abandoned_to.load(Ordering::Relaxed)
    }
}

/// Asks for snapshots and purges by bytes.
pub(crate) struct Retention {
    raft: Raft,
    states: watch::Receiver<State>,
    metrics: WatchReceiverOf<Types, RaftMetrics<Types>>,
    /// How many snapshots of others were installed.
    generation: u64,
    sizes: LogSizes,
    signals: Arc<RetentionSignals>,
}

impl Retention {
    /// `newest`: up to where the newest snapshot goes.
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
    pub(crate) async fn run(mut self) {
        loop {
            let (reached, state_bytes) = {
                let state = self.states.borrow_and_update();
                if self.generation != state.generation {
                    self.generation = state.generation;
                    self.sizes.snapshot_at(state.base_index);
                }
                let (index, bytes) = (state.applied_index(), state.bytes);
                (LogPosition { index, bytes }, state.image.resident_bytes())
            };
            let (snapshot, purged) = {
                let metrics = self.metrics.borrow_watched();
                let index = |id: Option<LogId>| id.map_or(0, |id| id.index);
                (index(metrics.snapshot), index(metrics.purged))
            };
            self.sizes.snapshot_at(snapshot);
            let due = self.sizes.grown_to(reached, state_bytes);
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
                // Another one takes its place, and whoever needs it waits that long.
                () = self.signals.snapshot_unreadable.notified() => self.raft.trigger().snapshot().await.is_err(),
            };
            if ended {
                return;
            }
        }
    }
}

/// A place in the log, and how many bytes were applied up to there since the start.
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

/// Where in the log how many bytes were reached.
struct LogSizes {
    limits: SnapshotLimits,
    bytes: u64,
    /// What was reached at the newest snapshot, whoever asked for it.
    at_snapshot: LogPosition,
    /// What was reached when this last asked for one, which may not be written yet.
    requested: LogPosition,
    /// Whether all bytes since then were counted. After a start those from before are not.
    is_counted: bool,
    /// A fraction of the kept bytes apart.
    marks: VecDeque<LogPosition>,
    /// Up to where a purge was asked for, and may be still to come; with the bytes that were reached then.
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

    /// The newest snapshot goes up to `index`: the next one is due so many bytes after it. Known
    /// to the precision of the marks, on the early side.
    fn snapshot_at(&mut self, index: u64) {
        let before = self.marks.partition_point(|mark| mark.index <= index);
        let mark = before.checked_sub(1).and_then(|last| self.marks.get(last));
        let bytes = mark.map_or(0, |mark| mark.bytes);
        self.is_counted |= index > self.at_snapshot.index;
        self.at_snapshot = self.at_snapshot.or_later(LogPosition { index, bytes });
    }

    /// The log goes up to here. Whether a snapshot of a state of so many bytes is due.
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
        // So snapshots write some twice of what the log does, as long as there are few entries in that.
        let is_worth_it = state_bytes <= SMALL_BYTES || bytes >= state_bytes / 2;
        let due = is_long && (is_worth_it || !self.is_counted);
        if due {
            self.requested = now;
            self.is_counted = true;
        }
        due
    }

    /// Up to where the log is more than is kept, and in the snapshot.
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

    /// Up to where the log should have been purged long ago, and goes only up to `purged`.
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
    fn a_large_state_waits_until_the_log_is_worth_it() {
        let limits = SnapshotLimits {
            every_entries: 10,
            ..SnapshotLimits::default()
        };
        let due = |state_bytes: u64| {
            let mut sizes = LogSizes::new(limits, 5);
            let due = (5..).filter(move |&index| sizes.grown_to(up_to(index), state_bytes));
            due.take(2).collect::<Vec<u64>>()
        };
        // At the first one after a start nobody knows how many bytes there were before.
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
        // 400 bytes stay, whatever the snapshot holds.
        assert_eq!(sizes.purge(25), Some(21));
    }

    #[test]
    fn what_should_have_been_purged_is_given_up_when_it_is_several_times_what_is_kept() {
        let limits = SnapshotLimits {
            keep_bytes: 400,
            ..SnapshotLimits::default()
        };
        let mut sizes = LogSizes::new(limits, 0);
        let mut abandoned = Vec::new();
        for index in 1..=24 {
            sizes.grown_to(up_to(index), 0);
            sizes.purge(index);
            // Somebody takes entries from the third on, and then from the ninth.
            let purged = if index < 24 { 2 } else { 9 };
            abandoned.extend(sizes.overdue(purged).map(|upto| (index, upto)));
        }
        assert_eq!(abandoned, [(23, 19)]);
    }

    #[test]
    fn bytes_count_from_the_newest_snapshot_whoever_asked_for_it() {
        let limits = SnapshotLimits {
            every_bytes: 1000,
            keep_bytes: 400,
            ..SnapshotLimits::default()
        };
        let mut sizes = LogSizes::new(limits, 0);
        assert!((1..=6).all(|index| !sizes.grown_to(up_to(index), 0)));
        // Written because of the count of entries, or sent by the leader.
        sizes.snapshot_at(6);
        let due: Vec<u64> = (7..=30)
            .filter(|&index| sizes.grown_to(up_to(index), 0))
            .collect();
        // The one that was asked for at 16 is late: it is not asked for with every entry meanwhile.
        assert_eq!(due, [16, 26]);
        sizes.snapshot_at(14);
        assert!(
            !sizes.grown_to(up_to(31), 0),
            "an older one changes nothing"
        );
    }
}
