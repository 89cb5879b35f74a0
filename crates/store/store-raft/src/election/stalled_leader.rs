//! A leader that has stalled hands over. Its heartbeats need no disk, so no follower would campaign.

use tokio::sync::watch;
use tokio::time::sleep;

use crate::config::timings::Timings;
use crate::state_machine::Raft;
use crate::status::stall::Stall;
use crate::status::voter_problem::VoterProblem;
use crate::status::{RaftStatus, Role};

/// Runs until its task is aborted. If the transfer fails, the heartbeats stop and an election follows.
pub(crate) async fn hand_over(
    raft: Raft,
    mut statuses: watch::Receiver<RaftStatus>,
    timings: Timings,
) {
    let (mut last_term, progress) = (0, statuses.clone());
    loop {
        let due = statuses.wait_for(|status| status.term > last_term && is_due(status));
        let Ok(status) = due.await.map(|status| status.clone()) else {
            return std::future::pending().await;
        };
        if status.stall == Some(Stall::Disk) {
            // The others may have stalled too, and not know it yet. If they store a new entry, their
            // disks work. The pause covers a shared stall that ends a little later here.
            let others_work = async {
                let is_stored = tokio::select! {
                    committed = raft.write_blank() => committed.is_ok(),
                    // A joint configuration has two majorities, and one may need this leader.
                    () = stored_by_others(&progress, status.last_log + 1, timings), if !status.joint => true,
                };
                sleep(timings.election_min / 2).await;
                is_stored
            };
            let has_worse_disk = tokio::select! {
                is_stored = others_work => is_stored,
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

/// Waits until the other voters that have stored the entry at `index` are a majority, together with
/// those that are cut off from this leader alone. The entry cannot commit without the latter.
async fn stored_by_others(statuses: &watch::Receiver<RaftStatus>, index: u64, timings: Timings) {
    let is_stored = |status: &RaftStatus| {
        let has_entry = |id| status.matched.iter().any(|it| it.0 == id && it.1 >= index);
        let voters = status.voters.iter();
        let working = voters.filter(|it| has_entry(it.id) || status.cut_off.contains(&it.id));
        working.count() > status.voters.len() / 2
    };
    // The progress of the log does not notify.
    while !is_stored(&statuses.borrow()) {
        sleep(timings.heartbeat).await;
    }
}

fn is_due(status: &RaftStatus) -> bool {
    let healthy = status
        .voters
        .iter()
        .filter(|it| match status.unhealthy.get(&it.id) {
            // If this leader is unreachable, no voter is healthy, so `cut_off` is empty.
            Some(VoterProblem::Silent) => {
                status.cut_off.contains(&it.id) || status.stall == Some(Stall::Unreachable)
            }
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
