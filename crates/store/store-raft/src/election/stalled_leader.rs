//! A leader that has stalled hands over. Its heartbeats need no disk, so no follower would campaign.

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::sleep;

use crate::state_machine::Raft;
use crate::status::stall::Stall;
use crate::status::voter_problem::VoterProblem;
use crate::status::{RaftStatus, Role};

/// Runs until its task is aborted. If the transfer fails, the heartbeats stop and an election follows.
pub(crate) async fn hand_over(
    raft: Raft,
    mut statuses: watch::Receiver<RaftStatus>,
    election_timeout: Duration,
) {
    let mut last_term = 0;
    loop {
        let due = statuses.wait_for(|status| status.term > last_term && is_due(status));
        let Ok(status) = due.await.map(|status| status.clone()) else {
            return std::future::pending().await;
        };
        if status.stall == Some(Stall::Disk) {
            // The others may have stalled too, and not know it yet. If an entry commits without this
            // disk, theirs work. The pause covers a shared stall that ends a little later here.
            let others_work = async {
                let is_committed = raft.write_blank().await.is_ok();
                sleep(election_timeout / 2).await;
                is_committed
            };
            let has_worse_disk = tokio::select! {
                is_committed = others_work => is_committed,
                _ = statuses.wait_for(|it| it.term != status.term || !is_due(it)) => false,
            };
            if !has_worse_disk {
                continue;
            }
        }
        last_term = status.term;
        let successor = statuses.borrow().successor();
        if let Some(successor) = successor {
            tracing::warn!(%successor, "this leader has stalled; transferring leadership");
            // Fails only when raft has stopped.
            let _ = raft.trigger().transfer_leader(successor).await;
        }
    }
}

fn is_due(status: &RaftStatus) -> bool {
    let healthy = status
        .voters
        .iter()
        .filter(|it| match status.unhealthy.get(&it.id) {
            // It may be cut off from this leader alone.
            Some(VoterProblem::Silent) => status.stall == Some(Stall::Unreachable),
            problem => problem.is_none(),
        });
    match status.stall.filter(|_| status.role == Role::Leader) {
        None | Some(Stall::Quorum) => false,
        // It cannot learn the health of the others.
        Some(Stall::Network | Stall::Clock) => true,
        // Without a healthy majority, as when shared storage stalls, an election would gain nothing.
        Some(Stall::Disk | Stall::Apply | Stall::Unreachable) => {
            healthy.count() > status.voters.len() / 2
        }
    }
}
