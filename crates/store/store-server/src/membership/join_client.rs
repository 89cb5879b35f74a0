//! The joining node's side of `Join`: finds the leader among the known peers and sends the request.

use std::collections::VecDeque;

use model::{MeshId, NodeId, Version};
use store_api::skeinpb as pb;
use store_api::skeinpb::join_reply::Result as Reply;
use store_raft::{Member, convert};
use tls::Dialer;
use tokio::time::timeout;
use tonic::{Code, Status};

use crate::forward::client::{RESPONSE_TIMEOUT, client, connect, leader_of, status_of};

/// The limit of calls in one search, including redirects to the leader.
const ATTEMPTS_MAX: usize = 16;

/// The result of a successful join.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Joined {
    /// The mesh that the node joined.
    pub mesh_id: MeshId,
    /// All members, including the new one.
    pub members: Vec<Member>,
}

/// Why a join failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum JoinError {
    /// The leader rejected the node. Retrying will not help until the cause is fixed.
    #[error("{0}")]
    Refused(String),
    /// The node was removed from the cluster and cannot rejoin under its id.
    #[error("{0}")]
    Removed(String),
    /// A peer port denied the call, because the mesh has removed this node's identity.
    #[error("{0}")]
    Revoked(String),
    /// No leader responded; retry later.
    #[error("no leader responded ({0}); retrying until one does")]
    Unavailable(String),
}

/// Requests that `me`, running `version`, becomes a member of `mesh_id`, or of any mesh if that is
/// `None`. Tries `peer_addrs` (`HOST:PORT` of peer ports) and follows redirects to the leader.
/// Idempotent.
///
/// # Errors
/// [`JoinError`].
pub async fn request_join(
    tls: Option<&Dialer>,
    peer_addrs: &[String],
    me: &Member,
    version: Version,
    mesh_id: Option<MeshId>,
) -> Result<Joined, JoinError> {
    let request = pb::JoinRequest {
        version: Some(convert::version_to_pb(version)),
        ..join_request(me, mesh_id.unwrap_or_default(), false)
    };
    join_via_leader(tls, peer_addrs, &request).await
}

/// Like [`request_join`], for a node that is already a member of `mesh_id`. The leader updates the
/// record of `me`, or reports that the node was removed. A success also proves that the leader has
/// a quorum.
///
/// # Errors
/// [`JoinError`].
pub async fn request_rejoin(
    tls: Option<&Dialer>,
    peer_addrs: &[String],
    me: &Member,
    mesh_id: MeshId,
) -> Result<Joined, JoinError> {
    join_via_leader(tls, peer_addrs, &join_request(me, mesh_id, true)).await
}

pub(crate) fn join_request(me: &Member, mesh_id: MeshId, returning: bool) -> pb::JoinRequest {
    pb::JoinRequest {
        node_id: me.id.0,
        name: me.name.clone(),
        peer_addr: me.peer_addr.clone(),
        client_addr: me.client_addr.clone(),
        mesh_id: mesh_id.0,
        returning,
        version: None,
    }
}

async fn join_via_leader(
    tls: Option<&Dialer>,
    peer_addrs: &[String],
    request: &pb::JoinRequest,
) -> Result<Joined, JoinError> {
    let mut candidates: VecDeque<String> = peer_addrs.iter().cloned().collect();
    let mut reasons = Vec::new();
    for _ in 0..ATTEMPTS_MAX {
        let Some(peer_addr) = candidates.pop_front() else {
            break;
        };
        let failure = match send_join(tls, &peer_addr, request.clone()).await {
            Ok(Reply::Joined(joined)) => return Ok(joined_from_pb(joined)),
            Ok(Reply::Removed(removed)) => return Err(JoinError::Removed(removed.message)),
            Ok(Reply::Failure(failure)) => failure,
            Err(status) if status.code() == Code::PermissionDenied => {
                return Err(JoinError::Revoked(status.message().to_owned()));
            }
            Err(status) => {
                reasons.push(format!("{peer_addr}: {}", status.message()));
                continue;
            }
        };
        let status = status_of(&failure);
        if status.code() != Code::Unavailable {
            return Err(JoinError::Refused(failure.message));
        }
        reasons.push(format!("{peer_addr}: {}", failure.message));
        if let Some(leader) = leader_of(&failure) {
            candidates.push_front(leader.peer_addr);
        }
    }
    Err(JoinError::Unavailable(reasons.join("; ")))
}

async fn send_join(
    tls: Option<&Dialer>,
    peer_addr: &str,
    request: pb::JoinRequest,
) -> Result<Reply, Status> {
    let mut forward = client(connect(peer_addr, tls)?);
    let reply = timeout(RESPONSE_TIMEOUT, forward.join(request)).await;
    let reply = reply.map_err(|_| Status::unavailable("no response"))??;
    let result = reply.into_inner().result;
    result.ok_or_else(|| Status::unimplemented("unknown kind of response"))
}

pub(crate) fn joined_from_pb(joined: pb::Joined) -> Joined {
    let member = |member: pb::Member| Member {
        id: NodeId(member.node_id),
        name: member.name,
        peer_addr: member.peer_addr,
        client_addr: member.client_addr,
    };
    Joined {
        mesh_id: MeshId(joined.mesh_id),
        members: joined.members.into_iter().map(member).collect(),
    }
}
