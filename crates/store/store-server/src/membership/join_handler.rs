//! The leader's side of `Join`: adds a node as a learner, or updates a member's addresses.
//!
//! It enforces three rules: meshes never merge, an id, name or address belongs to one live node,
//! and the id of a removed member is never reused. Promotion and removal are left to the
//! autopilot.

use std::sync::Arc;

use model::{MeshId, NodeId, Version};
use store_api::errors;
use store_api::skeinpb as pb;
use store_raft::{Leader, Member, MembershipError, RaftStatus, ReadError, Role, Store, convert};
use tonic::Status;

use crate::membership::autopilot::{Liveness, MemberState};
use crate::membership::cluster_version::ClusterVersion;
use crate::membership::duplicate::is_duplicate;

/// Why a join request failed.
pub(crate) enum JoinRejection {
    /// This node is not the leader; nothing was changed.
    NotLeader(Option<Leader>),
    /// The node was removed from the cluster. Holds the cause and the remedy.
    Removed(String),
    /// Nothing was changed.
    Rejected(Status),
    /// The change may have been made.
    OutcomeUnknown(Status),
}

impl From<MembershipError> for JoinRejection {
    fn from(error: MembershipError) -> Self {
        match error {
            MembershipError::NotLeader { leader } => Self::NotLeader(leader),
            MembershipError::AlreadyFormed(text) | MembershipError::Rejected(text) => {
                rejected(&text)
            }
            MembershipError::TimedOut(_) => {
                Self::OutcomeUnknown(Status::unavailable(format!("skein: {error}")))
            }
            MembershipError::Stopped => Self::Rejected(errors::stopped()),
        }
    }
}

fn rejected(reason: &str) -> JoinRejection {
    JoinRejection::Rejected(Status::failed_precondition(format!("skein: {reason}")))
}

/// Handles join requests. Cheap to clone.
#[derive(Clone)]
pub(crate) struct JoinHandler {
    store: Store,
    liveness: Arc<dyn Liveness>,
    versions: ClusterVersion,
}

impl JoinHandler {
    pub(crate) fn new(store: Store, liveness: Arc<dyn Liveness>) -> Self {
        let versions = ClusterVersion::new(store.clone(), liveness.clone());
        Self {
            store,
            liveness,
            versions,
        }
    }

    /// Adds the node, or records a member's current addresses. Idempotent.
    pub(crate) async fn join(&self, request: pb::JoinRequest) -> Result<pb::Joined, JoinRejection> {
        let status = self.store.status();
        let mesh_id = check_mesh(&status, MeshId(request.mesh_id))?;
        if status.role != Role::Leader {
            return Err(JoinRejection::NotLeader(status.leader));
        }
        let version = request.version.map(convert::version_from_pb).transpose();
        let version = version.map_err(|error| rejected(&error.to_string()))?;
        let returning = request.returning;
        let member = member_from_request(request);
        match status.member(member.id) {
            None if returning => return Err(self.removed(&member, mesh_id).await),
            Some(recorded) if *recorded == member => {
                if returning {
                    self.confirm_leadership().await?;
                } else if !status.is_committed_member(member.id) {
                    // An earlier request has added it, but that entry can still be lost.
                    return Err(JoinRejection::NotLeader(None));
                }
            }
            recorded => {
                let state_of = |id| self.liveness.state(id);
                check_unique(&status, &member, state_of).map_err(|reason| rejected(&reason))?;
                if let Some(recorded) = recorded {
                    self.check_move(recorded, &member).await?;
                    self.store.update_member(member).await?;
                } else {
                    let compatible = self.versions.check_node(version.unwrap_or(Version::FIRST));
                    compatible.map_err(|reason| rejected(&reason))?;
                    self.store.add_learner(member).await?;
                }
            }
        }
        let status = self.store.status();
        let members = status.members();
        let members = members.map(|member| member_to_pb(member, mesh_id));
        Ok(pb::Joined {
            mesh_id: mesh_id.0,
            members: members.collect(),
        })
    }

    /// Refuses to give a running member's place to a copy of it.
    async fn check_move(&self, recorded: &Member, moved: &Member) -> Result<(), JoinRejection> {
        if is_duplicate(self.store.peer_tls(), recorded, &moved.peer_addr).await {
            return Err(rejected(&format!(
                "the member `{}` ({}) still responds at {}, so its data directory was copied; \
                 stop the copy and move its data directory aside",
                recorded.name, recorded.id, recorded.peer_addr
            )));
        }
        Ok(())
    }

    /// Confirms that a majority still follows this leader. A deposed leader may have a stale member
    /// list.
    async fn confirm_leadership(&self) -> Result<(), JoinRejection> {
        match self.store.read_index().await {
            Ok(_) => Ok(()),
            Err(ReadError::NotLeader { leader }) => Err(JoinRejection::NotLeader(leader)),
            Err(_) => Err(JoinRejection::NotLeader(None)),
        }
    }

    /// The response to a former member that is not in this leader's member list.
    ///
    /// Raft could take it back under its old id if its disk is intact. But the removal was
    /// deliberate, whether by an operator, the autopilot or a replacement. And an intact disk
    /// cannot be distinguished from a copy that was restored from before its last vote, which would
    /// vote twice. So an id is never reused: the node has to rejoin with an empty data directory.
    async fn removed(&self, member: &Member, mesh_id: MeshId) -> JoinRejection {
        if let Err(not_leader) = self.confirm_leadership().await {
            return not_leader;
        }
        let status = self.store.status();
        if status.member(member.id).is_some() {
            return JoinRejection::NotLeader(None);
        }
        let successor = status.members().find(|other| other.name == member.name);
        let cause = successor.map_or_else(
            || "was removed".to_owned(),
            |other| format!("was replaced by node {} at {}", other.id, other.peer_addr),
        );
        JoinRejection::Removed(format!(
            "this node is no longer a member of mesh {mesh_id}: while it was away, `{}` ({}) \
             {cause}. It keeps serving its last config; stop it and move its data directory aside to \
             let it join again",
            member.name, member.id
        ))
    }
}

pub(crate) fn member_from_request(request: pb::JoinRequest) -> Member {
    Member {
        id: NodeId(request.node_id),
        name: request.name,
        peer_addr: request.peer_addr,
        client_addr: request.client_addr,
    }
}

fn check_mesh(status: &RaftStatus, wanted: MeshId) -> Result<MeshId, JoinRejection> {
    let Some(mesh_id) = status.mesh_id else {
        // `Unavailable` makes the joining node try its next address.
        let none = Status::unavailable("skein: this node has not joined a mesh yet");
        return Err(JoinRejection::Rejected(none));
    };
    if wanted != MeshId(0) && wanted != mesh_id {
        return Err(rejected(&format!(
            "this is mesh {mesh_id} but the joining node belongs to mesh {wanted}, and meshes \
             never merge; start it with an empty data directory or a different --join"
        )));
    }
    Ok(mesh_id)
}

/// Checks that no other member has this name or these addresses. Those of a dead member can be
/// reused.
pub(crate) fn check_unique(
    status: &RaftStatus,
    member: &Member,
    state_of: impl Fn(NodeId) -> MemberState,
) -> Result<(), String> {
    let others = status.members().filter(|other| other.id != member.id);
    for other in others.filter(|other| state_of(other.id) != MemberState::Dead) {
        if other.name == member.name {
            return Err(format!(
                "a member named `{}` already exists ({}) and is not known to be dead; wait until \
                 it is detected as dead, or choose another --name",
                member.name, other.id
            ));
        }
        let addresses = [
            ("peer-addr", &member.peer_addr, &other.peer_addr),
            ("client-addr", &member.client_addr, &other.client_addr),
        ];
        if let Some((flag, address, _)) = addresses.iter().find(|(_, ours, theirs)| ours == theirs)
        {
            return Err(format!(
                "{address} is in use by the member `{}` ({}), which is not known to be dead; give \
                 the new node an address of its own, with --advertise or --{flag}",
                other.name, other.id
            ));
        }
    }
    Ok(())
}

pub(crate) fn member_to_pb(member: &Member, mesh_id: MeshId) -> pb::Member {
    pb::Member {
        node_id: member.id.0,
        name: member.name.clone(),
        peer_addr: member.peer_addr.clone(),
        client_addr: member.client_addr.clone(),
        mesh_id: mesh_id.0,
    }
}
