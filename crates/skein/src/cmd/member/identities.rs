//! The nodes that a mesh with the built-in CA has besides the members of its store cluster.

use control_api::identity::identity_client::IdentityClient;
use control_api::identity::{IdentityInfo, ListIdentitiesRequest, RemoveIdentityRequest, Role};
use store_api::etcdserverpb::Member;
use store_client::ClientError;
use tonic::Code;

use crate::client::session::Session;
use crate::cmd::identity::service;
use crate::error::CommandError;

/// The agents, and the servers that are not among `members`. There are none without the built-in
/// CA, and an etcd user cannot see them.
pub(super) async fn non_members(
    session: &Session,
    members: &[Member],
) -> Result<Vec<IdentityInfo>, CommandError> {
    Ok(without_members(nodes(session).await?, members))
}

/// The identities of all servers and agents.
pub(super) async fn nodes(session: &Session) -> Result<Vec<IdentityInfo>, CommandError> {
    let list = async |channel| {
        let mut client = IdentityClient::new(channel);
        client.list_identities(ListIdentitiesRequest {}).await
    };
    let mut identities = match session.store().read(list).await {
        Ok(response) => response.into_inner().identities,
        Err(ClientError::Answered {
            code: Code::Unimplemented | Code::PermissionDenied,
            ..
        }) => Vec::new(),
        Err(error) => return Err(error.into()),
    };
    identities.retain(|identity| matches!(identity.role(), Role::Server | Role::Agent));
    Ok(identities)
}

pub(super) fn without_members(
    mut nodes: Vec<IdentityInfo>,
    members: &[Member],
) -> Vec<IdentityInfo> {
    nodes.retain(|node| members.iter().all(|member| member.name != node.name));
    nodes
}

pub(super) async fn remove(session: &Session, node: &IdentityInfo) -> Result<(), CommandError> {
    let removed = service::write(session, async |mut client| {
        let id = node.id.clone();
        client.remove_identity(RemoveIdentityRequest { id }).await
    });
    removed.await.map(drop)
}
