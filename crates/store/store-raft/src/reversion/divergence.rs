//! Recognizes a leader that lacks entries which this member knows to be committed.
//!
//! openraft assumes that there is none, and would append that leader's entries to the other history.

use std::sync::Arc;

use openraft::EntryPayload;
use openraft::async_runtime::watch::WatchReceiver;
use planted::Bug;
use prost::Message;
use store_api::skeinpb as pb;
use tonic::Status;
use tonic::metadata::{MetadataMap, MetadataValue};

use super::ReversionMonitor;
use crate::log::LogStore;
use crate::state_machine::Raft;
use crate::types::{LogId, VoteId};
use crate::wire;

/// In a heartbeat, a [`Sample`] of the leader's log.
const SAMPLE_KEY: &str = "skein-commit-bin";
/// In the response to a sample, the end of the member's log.
const TAIL_KEY: &str = "skein-tail-bin";
/// In a heartbeat: that tail contradicts the leader's log.
pub(crate) const REFUTED_KEY: &str = "skein-refuted";
/// A tail has this many entries from the last committed one on, and the very last.
const TAIL_ENTRIES: usize = 16;

/// An entry of the sender. A reverted member can win a term that it has led before, and
/// then gives other entries the same ids, so only their content tells the two histories apart.
#[derive(Clone, prost::Message)]
struct Sample {
    #[prost(message, optional, tag = "1")]
    id: Option<pb::LogId>,
    #[prost(uint32, tag = "2")]
    checksum: u32,
}

#[derive(Clone, prost::Message)]
struct Tail {
    #[prost(message, repeated, tag = "1")]
    samples: Vec<Sample>,
    /// Its entry may have been purged.
    #[prost(message, optional, tag = "2")]
    last: Option<pb::LogId>,
}

impl Sample {
    /// Of the entry at `index`, if the log has it.
    fn at(log: &LogStore, index: u64) -> Option<Self> {
        let entry = log.entries(index..index.saturating_add(1)).ok()?.pop()?;
        let checksum = match &entry.payload {
            EntryPayload::Normal(batch) => crc32fast::hash(&batch.0),
            EntryPayload::Blank => 0,
            EntryPayload::Membership(_) => 1,
        };
        Some(Self {
            id: Some(wire::log_id_to_pb(&entry.log_id)),
            checksum,
        })
    }

    /// Whether `log` has other content under the same id.
    fn differs_from(&self, log: &LogStore) -> bool {
        let own = self.id.and_then(|id| Self::at(log, id.index));
        own.is_some_and(|own| own.id == self.id && own.checksum != self.checksum)
    }
}

fn decode<T: Message + Default>(metadata: &MetadataMap, key: &'static str) -> Option<T> {
    T::decode(metadata.get_bin(key)?.to_bytes().ok()?).ok()
}

/// Describes the leader's last committed entry in a heartbeat that may be its first to reach a member.
pub(crate) fn attach_sample(log: &LogStore, commit: Option<LogId>, metadata: &mut MetadataMap) {
    let sample = commit
        .and_then(|id| Sample::at(log, id.index))
        .unwrap_or_default();
    metadata.insert_bin(
        SAMPLE_KEY,
        MetadataValue::from_bytes(&sample.encode_to_vec()),
    );
}

/// Whether the tail in a member's `response` is from another history than the log of the leader with
/// `vote`. Its own sample cannot show that if the member has purged that entry, or never had it.
pub(crate) fn refutes_tail(log: &LogStore, vote: VoteId, response: &MetadataMap) -> bool {
    decode(response, TAIL_KEY).is_some_and(|tail: Tail| {
        // Until it votes again, a leader has every entry that it has created.
        let last = tail.last.as_ref().map(wire::log_id_from_pb);
        let is_unknown = last.filter(|it| it.leader_id == vote.leader_id) > log.last_id();
        (is_unknown && log.election.is_latest(vote))
            || tail.samples.iter().any(|it| it.differs_from(log))
    })
}

/// Compares what leaders send with this member's log.
#[derive(Clone)]
pub(crate) struct LeaderCheck {
    pub(crate) raft: Raft,
    pub(crate) log: LogStore,
    pub(crate) monitor: Arc<ReversionMonitor>,
}

impl LeaderCheck {
    /// Makes every later [`Self::check`] fail if the call's sample contradicts this member's log.
    pub(crate) fn compare_sample(&self, metadata: &MetadataMap) {
        let differs = metadata.contains_key(REFUTED_KEY)
            || decode(metadata, SAMPLE_KEY).is_some_and(|it: Sample| it.differs_from(&self.log));
        if differs && !planted::is(Bug::ReusedLogIds) {
            self.monitor.divergence.send_replace(true);
        }
    }

    /// The metadata of the response to a heartbeat. If that has a sample, it has this member's tail.
    pub(crate) fn tail_for(&self, heartbeat: &MetadataMap) -> MetadataMap {
        let mut response = MetadataMap::new();
        if heartbeat.contains_key(SAMPLE_KEY) && !planted::is(Bug::ReusedLogIds) {
            let committed = self.raft.metrics().borrow_watched().local_committed;
            let last = self.log.last_id().max(committed);
            let [from, to] = [committed, last].map(|id| id.map_or(0, |id| id.index));
            let indexes = (from..to).take(TAIL_ENTRIES).chain([to]);
            let tail = Tail {
                samples: indexes
                    .filter_map(|index| Sample::at(&self.log, index))
                    .collect(),
                last: last.as_ref().map(wire::log_id_to_pb),
            };
            response.insert_bin(TAIL_KEY, MetadataValue::from_bytes(&tail.encode_to_vec()));
        }
        response
    }

    /// Checks the leader with `vote` by its commit position and the ids of other entries in its log.
    /// Fails for good once there was a contradiction.
    pub(crate) fn check(
        &self,
        vote: &VoteId,
        commit: Option<LogId>,
        ids: impl IntoIterator<Item = LogId>,
    ) -> Result<(), Status> {
        let (own, applied, snapshot, is_current) = {
            let metrics = self.raft.metrics();
            let metrics = metrics.borrow_watched();
            (
                metrics.local_committed,
                metrics.last_applied,
                metrics.snapshot.map_or(0, |it| it.index),
                *vote >= metrics.vote && vote.leader_id.term >= metrics.current_term,
            )
        };
        let has_diverged = own.is_some_and(|own| match is_current {
            // A reverted leader takes over its own later term when it hears of it. Entries before a
            // snapshot may be stale ones that are about to be purged.
            true => ids.into_iter().chain(commit).any(|id| {
                contradicts(id, own)
                    || ((snapshot + 1..own.index).contains(&id.index)
                        && self.has_applied_other(id, applied))
            }),
            // A deposed leader may have any uncommitted entries. But a majority that has gone back
            // has an older term too, and this member must not take over from its leader.
            false => {
                commit.is_some_and(|id| contradicts(id, own) || self.has_applied_other(id, applied))
            }
        });
        if has_diverged {
            self.monitor.divergence.send_replace(true);
        }
        if *self.monitor.divergence.borrow() {
            return Err(Status::data_loss(
                "skein: the leader lacks entries that this member has committed",
            ));
        }
        // A commit position from an earlier term may be stale.
        if let Some(commit) = commit.filter(|it| is_current && it.leader_id == vote.leader_id) {
            self.monitor.memory.lock().hear_commit(commit.index);
        }
        Ok(())
    }

    /// Whether this member has applied another entry at the index of `id`.
    fn has_applied_other(&self, id: LogId, applied: Option<LogId>) -> bool {
        let differs = || {
            self.log
                .entries(id.index..id.index + 1)
                .iter()
                .flatten()
                .any(|it| it.log_id != id)
        };
        applied.is_some_and(|it| id.index <= it.index) && differs()
    }
}

/// Whether no log can hold both entries: terms never fall along a log.
fn contradicts(a: LogId, b: LogId) -> bool {
    let falls = |from: LogId, to: LogId| from.index <= to.index && from.leader_id > to.leader_id;
    falls(a, b) || falls(b, a)
}
