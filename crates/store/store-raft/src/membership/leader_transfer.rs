//! Leadership transfer (Raft dissertation, 3.10).

use model::NodeId;

use super::error::MembershipError;
use crate::status::Role;
use crate::store::Store;

impl Store {
    /// Transfers leadership to `target`, or to the healthy voter with the longest log. Returns when
    /// this node is no longer the leader, or immediately if it is the target.
    ///
    /// # Errors
    /// [`MembershipError`]. Rejected if there is no other voter.
    pub async fn transfer_leadership(&self, target: Option<NodeId>) -> Result<(), MembershipError> {
        let status = self.status();
        let votes = |id: &NodeId| status.voters.iter().any(|voter| voter.id == *id);
        let to = target
            .or_else(|| status.successor())
            .filter(|id| votes(id) && *id != status.id);
        if status.role != Role::Leader {
            return Err(MembershipError::NotLeader {
                leader: status.leader,
            });
        }
        if target == Some(status.id) {
            return Ok(());
        }
        let to = to.ok_or_else(|| {
            MembershipError::Rejected(
                "there is no such other voter to transfer leadership to".to_owned(),
            )
        })?;
        let triggered = self.raft().trigger().transfer_leader(to).await;
        triggered.map_err(|_| MembershipError::Stopped)?;
        let mut status = self.status_watch();
        let moved = status.wait_for(|status| status.role != Role::Leader);
        match tokio::time::timeout(self.request_timeout(), moved).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(_)) => Err(MembershipError::Stopped),
            Err(_) => Err(MembershipError::TimedOut("the leadership transfer")),
        }
    }
}
