//! The nodes that a mesh with the built-in CA has besides the members of its store cluster.

use cli_base::client::session::Session;
use cli_base::error::CommandError;
use cli_base::output::Output;
use cli_trust::service;
use control_api::identity::identity_client::IdentityClient;
use control_api::identity::{
    IdentityInfo, ListIdentitiesRequest, ListTokensRequest, Role, TokenState,
};
use store_api::etcdserverpb::Member;
use store_client::ClientError;
use tonic::Code;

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

/// Warns if `node` could join again with the token that it may still have.
pub(super) async fn warn_of_usable_token(
    session: &Session,
    node: &IdentityInfo,
    output: &mut Output<'_>,
) {
    let listed = service::read(session, async |mut it| {
        it.list_tokens(ListTokensRequest {}).await
    });
    // The removal reports a failure of its own.
    let tokens = listed.await.unwrap_or_default().tokens;
    let IdentityInfo { name, token_id, .. } = node;
    if tokens
        .iter()
        .any(|it| it.id == *token_id && it.state() == TokenState::Active)
    {
        output.note(&format!(
            "the token that {name} joined with is still usable; to keep that machine out, also run \
             `skein token revoke {token_id}`"
        ));
    }
}
