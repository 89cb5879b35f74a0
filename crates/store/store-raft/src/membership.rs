//! Membership changes and leadership transfer.
//!
//! Every change goes through the log with joint consensus (Raft dissertation, 4.3), so it commits
//! only with a quorum of both the old and the new voters. The caller decides whether a change is
//! safe.

pub(crate) mod error;
mod leader_transfer;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use model::{MeshId, NodeId};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::error::{ChangeMembershipError, ClientWriteError, InitializeError, RaftError};
use openraft::errors::ForwardToLeader;
use openraft::{ChangeMembers, Precondition};
use tokio::time::Instant;

use self::error::MembershipError;
use crate::status::{Leader, Member};
use crate::store::Store;
use crate::types::{MemberInfo, Types};

/// The interval between attempts while another membership change is in progress.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

impl Store {
    /// Bootstraps a store cluster with `members` as voters, which must include this node.
    ///
    /// Every member may call this with the same members and mesh id, and they form one cluster. The
    /// mesh id is saved first.
    ///
    /// # Errors
    /// [`MembershipError::AlreadyFormed`] if this node already has a log or belongs to another
    /// mesh.
    pub async fn initialize(
        &self,
        members: Vec<Member>,
        mesh_id: MeshId,
    ) -> Result<(), MembershipError> {
        let adopted = self.identity().adopt(mesh_id);
        adopted.map_err(|error| MembershipError::AlreadyFormed(error.to_string()))?;
        let nodes: BTreeMap<NodeId, MemberInfo> = members
            .into_iter()
            .map(|member| (member.id, info(member, mesh_id)))
            .collect();
        match self.raft().initialize(nodes).await {
            Ok(()) => Ok(()),
            Err(RaftError::APIError(InitializeError::NotAllowed(error))) => {
                Err(MembershipError::AlreadyFormed(error.to_string()))
            }
            Err(RaftError::APIError(error)) => Err(MembershipError::Rejected(error.to_string())),
            Err(RaftError::Fatal(_)) => Err(MembershipError::Stopped),
        }
    }

    /// Adds a learner, and returns when the change is committed. The learner may still be catching
    /// up (see [`RaftStatus::matched`](crate::RaftStatus::matched)). An existing member's record is
    /// kept.
    ///
    /// # Errors
    /// [`MembershipError`].
    pub async fn add_learner(&self, member: Member) -> Result<(), MembershipError> {
        let mesh_id = self.require_mesh_id()?;
        let (id, info) = (member.id, info(member, mesh_id));
        self.change(ChangeMembers::AddNodes(BTreeMap::from([(id, info)])))
            .await
    }

    /// Updates a member's name and addresses. The voters do not change, so this takes one log
    /// entry.
    ///
    /// # Errors
    /// [`MembershipError`]. Rejected for a non-member, so that a concurrently removed member is not
    /// added back.
    pub async fn update_member(&self, member: Member) -> Result<(), MembershipError> {
        let mesh_id = self.require_mesh_id()?;
        let (id, info) = (member.id, info(member, mesh_id));
        let deadline = Instant::now() + self.request_timeout();
        loop {
            let metrics = self.raft().metrics().borrow_watched().clone();
            let membership = metrics.membership_config;
            if membership.get_node(&id).is_none() {
                return Err(MembershipError::Rejected(format!("{id} is not a member")));
            }
            // Without this, openraft would add back a node that was removed concurrently.
            let unchanged = Precondition::LastMembershipLogId {
                last_membership_log_id: *membership.log_id(),
            };
            let nodes = ChangeMembers::SetNodes(BTreeMap::from([(id, info.clone())]));
            let attempt = self.raft().change_membership_if(nodes, false, [unchanged]);
            let timed_out = |_| MembershipError::TimedOut("the member update");
            let error = match tokio::time::timeout_at(deadline, attempt)
                .await
                .map_err(timed_out)?
            {
                Ok(_) => return Ok(()),
                Err(RaftError::APIError(error)) => error,
                Err(RaftError::Fatal(_)) => return Err(MembershipError::Stopped),
            };
            let moved_on = matches!(error, ClientWriteError::PreconditionFailed(_));
            if !(moved_on || is_in_progress(&error)) || Instant::now() + RETRY_INTERVAL > deadline {
                return Err(membership_error(error));
            }
            self.wait_for_other_change(deadline).await;
        }
    }

    fn require_mesh_id(&self) -> Result<MeshId, MembershipError> {
        self.mesh_id()
            .ok_or(MembershipError::NotLeader { leader: None })
    }

    /// Promotes a learner to a voter. Call this once it has caught up, or commits will wait for it.
    ///
    /// # Errors
    /// [`MembershipError`]. Rejected for a non-member.
    pub async fn promote(&self, id: NodeId) -> Result<(), MembershipError> {
        self.change(ChangeMembers::AddVoterIds(BTreeSet::from([id])))
            .await
    }

    /// Removes the voter `old` and promotes the learner `new` in one change, so the number of
    /// voters stays the same. Earlier changes are preserved.
    ///
    /// # Errors
    /// [`MembershipError`]. Rejected if `new` is not a member or `old` is not a voter.
    pub async fn replace_voter(&self, old: NodeId, new: NodeId) -> Result<(), MembershipError> {
        if !self.status().voters.iter().any(|voter| voter.id == old) {
            return Err(MembershipError::Rejected(format!("{old} is not a voter")));
        }
        // Send a delta, not the final voter set, which would be based on possibly stale state and
        // could undo a concurrent change.
        self.change(ChangeMembers::Batch(vec![
            ChangeMembers::RemoveVoters(BTreeSet::from([old])),
            ChangeMembers::AddVoterIds(BTreeSet::from([new])),
        ]))
        .await
    }

    /// Leaves a joint configuration whose second step never happened, because the leader died or
    /// the caller gave up. Does nothing unless [`RaftStatus::joint`] is set.
    ///
    /// # Errors
    /// [`MembershipError`].
    ///
    /// [`RaftStatus::joint`]: crate::RaftStatus::joint
    pub async fn finish_change(&self) -> Result<(), MembershipError> {
        // An empty change is what openraft itself uses as the second step.
        self.change(ChangeMembers::AddVoterIds(BTreeSet::new()))
            .await
    }

    /// Removes a voter or a learner. A leader that removes itself transfers leadership first.
    ///
    /// # Errors
    /// [`MembershipError`]. The last voter cannot be removed.
    pub async fn remove(&self, id: NodeId) -> Result<(), MembershipError> {
        let votes = self.status().voters.iter().any(|voter| voter.id == id);
        let ids = BTreeSet::from([id]);
        let change = if votes {
            ChangeMembers::RemoveVoters(ids)
        } else {
            ChangeMembers::RemoveNodes(ids)
        };
        self.change(change).await
    }

    /// Waits until the newest membership is committed, or it is time for a last attempt. openraft
    /// logs an error for each attempt before that.
    async fn wait_for_other_change(&self, deadline: Instant) {
        let is_committed = || {
            let metrics = self.raft().metrics();
            let metrics = metrics.borrow_watched();
            *metrics.membership_config.log_id() <= metrics.local_committed
        };
        loop {
            tokio::time::sleep(RETRY_INTERVAL).await;
            if is_committed() || Instant::now() + RETRY_INTERVAL > deadline {
                return;
            }
        }
    }

    /// Applies a membership change, first waiting for any other change to finish.
    async fn change(
        &self,
        change: ChangeMembers<NodeId, MemberInfo>,
    ) -> Result<(), MembershipError> {
        let deadline = Instant::now() + self.request_timeout();
        let newest = || {
            let metrics = self.raft().metrics();
            *metrics.borrow_watched().membership_config.log_id()
        };
        loop {
            let before = newest();
            let attempt = self.raft().change_membership(change.clone(), false);
            let timed_out = |_| MembershipError::TimedOut("the membership change");
            let error = match tokio::time::timeout_at(deadline, attempt)
                .await
                .map_err(timed_out)?
            {
                Ok(_) => return Ok(()),
                // The only precondition is openraft's own for the second step: that no change
                // followed the first. A later change builds on the first step's target, so this one
                // took effect.
                Err(RaftError::APIError(ClientWriteError::PreconditionFailed(_))) => return Ok(()),
                // Leadership may have been lost between the two steps. The new leader then does the
                // second.
                Err(RaftError::APIError(ClientWriteError::ForwardToLeader(_)))
                    if newest() != before =>
                {
                    return Err(MembershipError::TimedOut("the membership change"));
                }
                Err(RaftError::APIError(error)) => error,
                Err(RaftError::Fatal(_)) => return Err(MembershipError::Stopped),
            };
            if !is_in_progress(&error) || Instant::now() + RETRY_INTERVAL > deadline {
                return Err(membership_error(error));
            }
            self.wait_for_other_change(deadline).await;
        }
    }
}

/// Whether another membership change, or a new leader's first entry, must commit first.
fn is_in_progress(error: &ClientWriteError<Types>) -> bool {
    matches!(
        error,
        ClientWriteError::ChangeMembershipError(
            ChangeMembershipError::InProgress(_) | ChangeMembershipError::UncommittedLeaderLog(_)
        )
    )
}

fn membership_error(error: ClientWriteError<Types>) -> MembershipError {
    match error {
        ClientWriteError::ForwardToLeader(forward) => MembershipError::NotLeader {
            leader: leader(forward),
        },
        ClientWriteError::LogEntryDiscarded(_) => {
            MembershipError::TimedOut("the membership change")
        }
        ClientWriteError::ChangeMembershipError(_) | ClientWriteError::PreconditionFailed(_) => {
            MembershipError::Rejected(error.to_string())
        }
    }
}

fn info(member: Member, mesh_id: MeshId) -> MemberInfo {
    let Member {
        id: _,
        name,
        peer_addr,
        client_addr,
    } = member;
    MemberInfo {
        name,
        peer_addr,
        client_addr,
        mesh_id,
    }
}

fn leader(forward: ForwardToLeader<Types>) -> Option<Leader> {
    let info = forward.leader_node?;
    Some(Leader {
        id: forward.leader_id?,
        peer_addr: info.peer_addr,
    })
}
