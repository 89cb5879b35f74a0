//! Recognizes a leader that lacks entries which this member knows to be committed.
//!
//! openraft assumes that there is none, and would append that leader's entries to the other history.

use openraft::async_runtime::watch::WatchReceiver;
use tonic::Status;

use super::ReversionMonitor;
use crate::state_machine::Raft;
use crate::types::{LogId, VoteId};

impl ReversionMonitor {
    /// Checks the ids of entries in the log of the leader with `vote`. Fails for good once one has
    /// contradicted this member's log.
    pub(crate) fn check_leader(
        &self,
        raft: &Raft,
        vote: &VoteId,
        ids: impl IntoIterator<Item = LogId>,
    ) -> Result<(), Status> {
        let committed = {
            let metrics = raft.metrics();
            let metrics = metrics.borrow_watched();
            // A deposed leader may have any entries.
            let is_current = *vote >= metrics.vote && vote.leader_id.term >= metrics.current_term;
            metrics.local_committed.filter(|_| is_current)
        };
        if let Some(committed) = committed
            && ids.into_iter().any(|id| contradicts(id, committed))
        {
            self.divergence.send_replace(Some(format!(
                "the leader lacks entry {}, which was committed, so another server's data \
                 directory was reverted; this node keeps its files and rejoins as a new member",
                committed.index
            )));
        }
        match &*self.divergence.borrow() {
            Some(reason) => Err(Status::data_loss(format!("skein: {reason}"))),
            None => Ok(()),
        }
    }
}

/// Whether no log can hold both entries: terms never fall along a log.
fn contradicts(a: LogId, b: LogId) -> bool {
    let falls = |from: LogId, to: LogId| from.index <= to.index && from.leader_id > to.leader_id;
    falls(a, b) || falls(b, a)
}
