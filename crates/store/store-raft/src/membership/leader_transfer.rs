//! Leadership transfer (Raft dissertation, 3.10).

use model::NodeId;
use openraft::RaftMetrics;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::type_config::TypeConfigExt;

use super::error::MembershipError;
use crate::status::Role;
use crate::status::voter_problem::VoterProblem;
use crate::store::Store;
use crate::types::Types;

impl Store {
    /// Transfers leadership to `target`, and returns when that leads. Without a target, it chooses the
    /// healthy voter with the longest log, and returns when this node is no longer the leader.
    ///
    /// # Errors
    /// [`MembershipError`]. Rejected if there is no such voter, or if the target cannot take over.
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
        if target.is_some() {
            self.check_successor(to).await?;
        }
        let triggered = self.raft().trigger().transfer_leader(to).await;
        triggered.map_err(|_| MembershipError::Stopped)?;
        let mut statuses = self.status_watch();
        let moved = statuses.wait_for(|now| match target {
            Some(_) => now.term > status.term && now.leader.is_some(),
            None => now.role != Role::Leader,
        });
        match tokio::time::timeout(self.request_timeout(), moved).await {
            Ok(Ok(now)) if target.is_none() || target == now.leader.as_ref().map(|it| it.id) => {
                Ok(())
            }
            Ok(Err(_)) => Err(MembershipError::Stopped),
            Ok(Ok(_)) | Err(_) => Err(MembershipError::TimedOut("the leadership transfer")),
        }
    }

    /// A transfer cannot be taken back, so the target must first respond and store what the log holds.
    async fn check_successor(&self, id: NodeId) -> Result<(), MembershipError> {
        let (status, since) = (self.status(), Types::now());
        let is_ready = |metrics: &RaftMetrics<Types>| {
            let acked = metrics.heartbeat.as_ref().and_then(|it| *it.get(&id)?);
            let matched = metrics.replication.as_ref().and_then(|it| *it.get(&id)?);
            acked.is_some_and(|at| *at >= since)
                && matched.is_some_and(|it| it.index >= status.last_log)
        };
        self.raft()
            .trigger()
            .heartbeat()
            .await
            .map_err(|_| MembershipError::Stopped)?;
        let mut metrics = self.raft().metrics();
        let ready = tokio::time::timeout(self.timings().call(), metrics.wait_until(is_ready)).await;
        let is_unfit = self.status().unhealthy.get(&id) == Some(&VoterProblem::Corrupt)
            || self.is_peer_stalled(id);
        match ready {
            Ok(Ok(_)) if !is_unfit => Ok(()),
            _ => Err(MembershipError::Rejected(format!(
                "{id} is down, lagging or corrupt"
            ))),
        }
    }
}
