//! The Raft log: openraft's log storage, implemented on the write-ahead log.
//!
//! This module encodes entries and tracks the durable index. Ordering, group commit and recovery
//! are handled by [`Wal`].

mod durable;
mod election_pace;
pub(crate) mod salvage;

use std::fmt::Debug;
use std::io;
use std::ops::{Bound, Range, RangeBounds};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use bytes::Bytes;
use openraft::OptionalSend;
use openraft::storage::{IOFlushed, LogState, RaftLogReader, RaftLogStorage};
use parking_lot::Mutex;
use planted::Bug;
use prost::Message;
use store_api::skeinpb as pb;
use store_disk::{SnapshotStore, Wal, WalCounters, WalState};
use tokio::time::Instant;

pub(crate) use self::durable::DurableIndex;
use self::election_pace::ElectionPace;
use crate::types::{Entry, LogId, Types, VoteId};
use crate::{snapshot, wire};

/// The size limit of the entries in one append request. A single larger entry is sent alone.
const MESSAGE_BYTES: usize = 1024 * 1024;

/// How many bytes of entries [`LogStore::read_batch`] returns. This does not limit openraft, which
/// reads all entries of an apply into memory first.
const BATCH_BYTES: usize = 4 * 1024 * 1024;

/// A cloneable handle to this member's log.
#[derive(Clone)]
pub(crate) struct LogStore {
    wal: Wal,
    snapshots: SnapshotStore,
    durable: Arc<DurableIndex>,
    pub(crate) election: Arc<ElectionPace>,
    last_id: Arc<Mutex<Option<LogId>>>,
}

impl LogStore {
    pub(crate) fn new(wal: Wal, snapshots: SnapshotStore) -> Self {
        let durable = DurableIndex::default();
        durable.raise(wal.state().last.unwrap_or(0));
        Self {
            wal,
            snapshots,
            durable: Arc::new(durable),
            election: Arc::default(),
            last_id: Arc::default(),
        }
    }

    pub(crate) fn snapshots(&self) -> SnapshotStore {
        self.snapshots.clone()
    }

    pub(crate) fn durable(&self) -> Arc<DurableIndex> {
        self.durable.clone()
    }

    /// Durably records that a received snapshot at `last` is about to be installed, so that
    /// recovery accepts a log that ends before it. Also acts as a barrier.
    pub(crate) async fn announce_snapshot(&self, last: Option<LogId>) -> io::Result<()> {
        let Some(last) = last else {
            return self.barrier().await;
        };
        let last = encode(&wire::log_id_to_pb(&last));
        completed(|done| self.wal.save_committed_now(last, done)).await
    }

    /// Waits until all earlier log operations are durable.
    pub(crate) async fn barrier(&self) -> io::Result<()> {
        completed(|done| self.wal.append(Vec::new(), done)).await
    }

    /// When the write that is in progress began.
    pub(crate) fn busy_since(&self) -> Option<Instant> {
        self.wal.busy_since()
    }

    /// Tests the disk after each `interval` without a write. Never returns.
    pub(crate) async fn probe_while_idle(self, interval: Duration) {
        loop {
            let syncs = self.counters().syncs;
            tokio::time::sleep(interval).await;
            if self.counters().syncs == syncs {
                self.wal.probe();
            }
        }
    }

    pub(crate) fn counters(&self) -> WalCounters {
        self.wal.counters()
    }

    /// Limits a purge that openraft requests up to `upto`, or returns `None` if nothing may be
    /// purged.
    ///
    /// Entries after the older of the two snapshots are kept, because it is the fallback if the
    /// newest is corrupt. While there is only one snapshot, all entries are kept, because the
    /// backend may lag.
    fn purgeable(&self, upto: LogId) -> io::Result<Option<LogId>> {
        let state = self.wal.state();
        // A snapshot from the leader is ahead of the log, which restarts after it.
        if state.last.is_none_or(|last| last < upto.index) {
            return Ok(Some(upto));
        }
        // Only openraft's test suite purges entries that no snapshot covers.
        if self
            .snapshots
            .newest()
            .is_none_or(|it| it.index() < upto.index)
        {
            return Ok(Some(upto));
        }
        let Some(older) = self.snapshots.older() else {
            return Ok(None);
        };
        if upto.index <= older.index() {
            return Ok(Some(upto));
        }
        if state
            .purged
            .is_some_and(|purged| purged.index >= older.index())
        {
            return Ok(None);
        }
        Ok(snapshot::meta(&older)?.last_log_id)
    }

    /// The error that stopped the log, if any.
    pub(crate) fn failure(&self) -> Option<io::Error> {
        self.wal.failure()
    }

    /// Whether the log was deleted, moved or replaced while it was open.
    pub(crate) fn is_lost(&self) -> bool {
        self.wal.is_lost()
    }

    /// Resolves once [`Self::is_lost`].
    pub(crate) async fn lost(&self) {
        self.wal.lost().await;
    }

    /// The last purged index, or 0 for none.
    pub(crate) fn purged(&self) -> u64 {
        self.wal.state().purged.map_or(0, |purged| purged.index)
    }

    /// Whether the newest snapshot and the log hold the whole state.
    pub(crate) fn continues_a_snapshot(&self) -> bool {
        self.snapshots.newest().map_or(0, |it| it.index()) >= self.purged()
    }

    /// The id of the last entry that was appended, or found at startup.
    pub(crate) fn last_id(&self) -> Option<LogId> {
        *self.last_id.lock()
    }

    /// The index of the last entry.
    pub(crate) fn last_index(&self) -> Option<u64> {
        self.wal.state().last
    }

    pub(crate) fn entries(&self, range: Range<u64>) -> io::Result<Vec<Entry>> {
        self.read(range, usize::MAX)
    }

    /// The first entries of `range`, up to [`BATCH_BYTES`].
    pub(crate) fn read_batch(&self, range: Range<u64>) -> io::Result<Vec<Entry>> {
        self.read(range, BATCH_BYTES)
    }

    fn read(&self, range: Range<u64>, bytes_max: usize) -> io::Result<Vec<Entry>> {
        let entries = self.wal.read_up_to(range, bytes_max)?;
        entries
            .into_iter()
            .map(|(_, bytes)| decode(bytes))
            .collect()
    }
}

/// The last index in the log, or the last purged index if it is empty.
pub(crate) fn last_index(state: &WalState) -> u64 {
    let purged = state.purged.as_ref().map(|purged| purged.index);
    state.last.or(purged).unwrap_or(0)
}

/// Returns the log's last index if the log has lost entries up to `applied`. It must have had them:
/// the backend and local snapshots only cover durable entries, and received snapshots are announced
/// in the log.
pub(crate) fn truncated_at(wal: &Wal, applied: u64) -> io::Result<Option<u64>> {
    let state = wal.state();
    let end = last_index(&state);
    let announced = state.committed.map(decode_log_id).transpose()?;
    let explained = end.max(announced.map_or(0, |id| id.index));
    Ok((explained < applied).then_some(end))
}

/// Makes an empty log continue after `last`, which a snapshot covers. Blocks.
pub(crate) fn start_after(wal: &Wal, last: &LogId) -> io::Result<()> {
    let (sender, done) = mpsc::channel();
    let notify = move |result| {
        let _ = sender.send(result);
    };
    let id = encode(&wire::log_id_to_pb(last));
    wal.purge_to(last.index, id, Box::new(notify));
    done.recv().map_err(io::Error::other)?
}

fn decode(bytes: Bytes) -> io::Result<Entry> {
    let entry = pb::Entry::decode(bytes).map_err(wire::WireError::from)?;
    Ok(wire::entry_from_pb(entry)?)
}

fn decode_log_id(bytes: Bytes) -> io::Result<LogId> {
    let id = pb::LogId::decode(bytes).map_err(wire::WireError::from)?;
    Ok(wire::log_id_from_pb(&id))
}

fn encode(message: &impl Message) -> Bytes {
    Bytes::from(message.encode_to_vec())
}

/// Starts an operation and waits for its callback.
async fn completed(start: impl FnOnce(store_disk::Done)) -> io::Result<()> {
    let (sender, receiver) = tokio::sync::oneshot::channel();
    start(Box::new(move |result| {
        let _ = sender.send(result);
    }));
    receiver
        .await
        .map_err(|_| io::Error::other("the log writer has stopped"))?
}

/// A callback for operations that openraft does not wait for. The error is not lost, because the
/// log fails every later operation.
fn log_on_error(action: &'static str) -> store_disk::Done {
    Box::new(move |result| {
        if let Err(error) = result {
            tracing::error!(%error, action, "the log failed");
        }
    })
}

fn half_open(range: &impl RangeBounds<u64>) -> Range<u64> {
    let start = match range.start_bound() {
        Bound::Included(start) => *start,
        Bound::Excluded(before) => before.saturating_add(1),
        Bound::Unbounded => 0,
    };
    let end = match range.end_bound() {
        Bound::Included(last) => last.saturating_add(1),
        Bound::Excluded(end) => *end,
        Bound::Unbounded => u64::MAX,
    };
    start..end
}

impl RaftLogReader<Types> for LogStore {
    async fn try_get_log_entries<RB>(&mut self, range: RB) -> io::Result<Vec<Entry>>
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        self.read(half_open(&range), usize::MAX)
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        self.read(start..end, MESSAGE_BYTES)
    }

    async fn read_vote(&mut self) -> io::Result<Option<VoteId>> {
        let Some(bytes) = self.wal.state().vote else {
            return Ok(None);
        };
        let vote = pb::Vote::decode(bytes).map_err(wire::WireError::from)?;
        Ok(Some(wire::vote_from_pb(Some(&vote))?))
    }
}

impl RaftLogStorage<Types> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<Types>> {
        let state = self.wal.state();
        let purged = state
            .purged
            .map(|purged| decode_log_id(purged.id))
            .transpose()?;
        let last = match state.last {
            Some(last) => self
                .read(last..last + 1, usize::MAX)?
                .pop()
                .map(|entry| entry.log_id),
            None => purged,
        };
        *self.last_id.lock() = last;
        Ok(LogState {
            last_purged_log_id: purged,
            last_log_id: last,
        })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &VoteId) -> io::Result<()> {
        if planted::is(Bug::ForgottenVote) {
            return Ok(());
        }
        let encoded = encode(&wire::vote_to_pb(vote));
        let save = completed(|done| self.wal.save_vote(encoded, done));
        self.election.measure(*vote, save).await
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        if let Some(committed) = committed {
            self.wal
                .save_committed(encode(&wire::log_id_to_pb(&committed)));
        }
        Ok(())
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        let state = self.wal.state();
        let committed = state.committed.clone().map(decode_log_id).transpose()?;
        // A position beyond the log is a snapshot announcement, and the commit index is then
        // unknown.
        Ok(committed.filter(|committed| committed.index <= last_index(&state)))
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<Types>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let encoded = |entry: Entry| {
            *self.last_id.lock() = Some(entry.log_id);
            (entry.log_id.index, encode(&wire::entry_to_pb(entry)))
        };
        let entries: Vec<_> = entries.into_iter().map(encoded).collect();
        let last = entries.last().map(|(index, _)| *index);
        let (durable, epoch) = (self.durable.clone(), self.durable.epoch());
        let done = Box::new(move |result: io::Result<()>| {
            if let (Ok(()), Some(last)) = (&result, last) {
                durable.appended(last, epoch);
            }
            callback.io_completed(result);
        });
        self.wal.append(entries, done);
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        *self.last_id.lock() = last;
        let last = last.map(|id| id.index);
        self.durable.truncated(last.unwrap_or(0));
        self.wal.truncate_after(last, log_on_error("truncate"));
        Ok(())
    }

    async fn purge(&mut self, upto: LogId) -> io::Result<()> {
        let Some(upto) = self.purgeable(upto)? else {
            return Ok(());
        };
        self.wal.purge_to(
            upto.index,
            encode(&wire::log_id_to_pb(&upto)),
            log_on_error("purge"),
        );
        Ok(())
    }
}

#[cfg(test)]
mod tests;
