//! Recognizes a leader that lacks entries which this member knows to be committed.
//!
//! openraft assumes that there is none, and would append that leader's entries to the other history.

use std::sync::Arc;

use openraft::EntryPayload;
use openraft::async_runtime::watch::WatchReceiver;
use prost::Message;
use store_api::skeinpb as pb;
use tonic::Status;
use tonic::metadata::{MetadataMap, MetadataValue};

use super::ReversionMonitor;
use crate::log::LogStore;
use crate::state_machine::Raft;
use crate::types::{LogId, VoteId};
use crate::wire;

/// Skein 0.3 ignores this metadata.
const SAMPLE_KEY: &str = "skein-commit-bin";

/// A committed entry of the leader. A reverted member can win a term that it has led before, and
/// then gives other entries the same ids, so only their content tells the two histories apart.
#[derive(Clone, prost::Message)]
struct Sample {
    #[prost(message, optional, tag = "1")]
    id: Option<pb::LogId>,
    #[prost(uint32, tag = "2")]
    checksum: u32,
}

/// The checksum of the entry with `id`, if the log has it.
fn checksum(log: &LogStore, id: LogId) -> Option<u32> {
    let entry = log.entries(id.index..id.index + 1).ok()?.pop()?;
    (entry.log_id == id).then(|| match &entry.payload {
        EntryPayload::Normal(batch) => crc32fast::hash(&batch.0),
        EntryPayload::Blank => 0,
        EntryPayload::Membership(_) => 1,
    })
}

/// Describes the leader's last committed entry in a call that may be its first to reach a member.
pub(crate) fn attach_sample(log: &LogStore, commit: Option<LogId>, metadata: &mut MetadataMap) {
    if let Some(checksum) = commit.and_then(|id| checksum(log, id)) {
        let id = commit.as_ref().map(wire::log_id_to_pb);
        let sample = Sample { id, checksum }.encode_to_vec();
        metadata.insert_bin(SAMPLE_KEY, MetadataValue::from_bytes(&sample));
    }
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
        let differs = || {
            let sample = Sample::decode(metadata.get_bin(SAMPLE_KEY)?.to_bytes().ok()?).ok()?;
            Some(checksum(&self.log, wire::log_id_from_pb(&sample.id?))? != sample.checksum)
        };
        if differs() == Some(true) {
            self.monitor.divergence.send_replace(true);
        }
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
