//! Recognizes a leader that lacks entries which this member knows to be committed.
//!
//! openraft assumes that there is none, and would append that leader's entries to the other history.

use std::sync::Arc;

use openraft::async_runtime::watch::WatchReceiver;
use tonic::Status;

use super::ReversionMonitor;
use crate::log::LogStore;
use crate::state_machine::Raft;
use crate::types::{LogId, VoteId};

/// Compares what leaders send with this member's log.
#[derive(Clone)]
pub(crate) struct LeaderCheck {
    pub(crate) raft: Raft,
    pub(crate) log: LogStore,
    pub(crate) monitor: Arc<ReversionMonitor>,
}

impl LeaderCheck {
    /// Checks the leader with `vote` by its commit position and the ids of other entries in its log.
    /// Fails for good once there was a contradiction.
    pub(crate) fn check(
        &self,
        vote: &VoteId,
        commit: Option<LogId>,
        ids: impl IntoIterator<Item = LogId>,
    ) -> Result<(), Status> {
        let (own, is_current) = {
            let metrics = self.raft.metrics();
            let metrics = metrics.borrow_watched();
            (
                metrics.local_committed,
                *vote >= metrics.vote && vote.leader_id.term >= metrics.current_term,
            )
        };
        let has_diverged = own.is_some_and(|own| match is_current {
            true => ids.into_iter().chain(commit).any(|id| contradicts(id, own)),
            // A deposed leader may have any uncommitted entries. But a majority that has gone back
            // has an older term too, and this member must not take over from its leader.
            false => commit.is_some_and(|id| contradicts(id, own) || self.has_applied_other(id)),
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
    fn has_applied_other(&self, id: LogId) -> bool {
        let applied = self.raft.metrics().borrow_watched().last_applied;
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
