//! The follower's lease: after hearing from its leader, it rejects candidates for one election
//! timeout (Raft dissertation, 4.2.3).
//!
//! This replaces openraft's lease. openraft waits for its lease and then for an election timeout,
//! and the lease cannot be shorter than the timeout, so replacing a vanished leader would take more
//! than twice the configured time.

use std::time::Duration;

use model::NodeId;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::raft::{TransferLeaderRequest, VoteRequest, VoteResponse};

use crate::election::leader_liveness::LeaderLiveness;
use crate::state_machine::Raft;
use crate::types::Types;

/// Disables openraft's lease for each leader that `me` follows. Runs until its task is aborted.
pub(crate) async fn disable_builtin(raft: Raft, me: NodeId) {
    let mut votes = raft.watch_vote_progress();
    loop {
        if let Some(vote) = votes
            .get()
            .filter(|it| it.committed && it.leader_id.node_id != me)
        {
            // On a node other than its target, a transfer only ends the lease for this vote.
            let request = TransferLeaderRequest::new(vote, vote.leader_id.node_id, None);
            if raft.handle_transfer_leader(request).await.is_err() {
                break;
            }
        }
        if votes.changed().await.is_err() {
            break;
        }
    }
    // Raft has stopped. The status task reports that, with the cause.
    std::future::pending::<()>().await;
}

/// Returns a rejection of the vote or pre-vote request if the leader was heard from within `lease`.
pub(crate) fn reject_vote(
    raft: &Raft,
    liveness: &LeaderLiveness,
    lease: Duration,
    request: &VoteRequest<Types>,
) -> Option<VoteResponse<Types>> {
    let vote = raft.metrics().borrow_watched().vote;
    let silence = liveness.silence(vote.leader_id)?;
    let is_leased = vote.committed && silence < lease && request.leadership_transfer_from.is_none();
    is_leased.then(|| VoteResponse::new(vote, None, false))
}
