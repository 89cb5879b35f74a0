//! A leader that has stalled hands over. Its heartbeats need no disk, so no follower would campaign.

use tokio::sync::watch;

use crate::state_machine::Raft;
use crate::status::stall::Stall;
use crate::status::{RaftStatus, Role};

/// Runs until its task is aborted. If the transfer fails, the heartbeats stop and an election follows.
pub(crate) async fn hand_over(raft: Raft, mut statuses: watch::Receiver<RaftStatus>) {
    let mut last_term = 0;
    loop {
        let due = statuses.wait_for(|status| status.term > last_term && is_due(status));
        let Ok(status) = due.await.map(|status| status.clone()) else {
            return std::future::pending().await;
        };
        last_term = status.term;
        if let Some(successor) = status.successor() {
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
        .filter(|it| !status.unhealthy.contains_key(&it.id));
    match status.stall.filter(|_| status.role == Role::Leader) {
        None => false,
        // It cannot learn the health of the others.
        Some(Stall::Network | Stall::Clock) => true,
        // Without a healthy majority, as when shared storage stalls, an election would gain nothing.
        Some(Stall::Disk | Stall::Apply) => healthy.count() > status.voters.len() / 2,
    }
}
