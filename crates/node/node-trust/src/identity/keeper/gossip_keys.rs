//! Fetches the gossip keys from other servers while there is no leader to replicate them.
//!
//! A server that has moved needs them first, because the others learn its address by gossip.

use control_api::identity::WatchRequest;
use control_api::identity::identity_client::IdentityClient;
use futures_util::future::join_all;
use mesh_identity::{GossipKeys, Trust};
use model::HostPort;
use tokio::time::timeout;

use crate::identity::keeper::servers::{ATTEMPT_TIMEOUT, other_servers};
use crate::identity::local::LocalIdentity;

/// Takes the newest keys. A server that knows of this node's removal sends none.
pub(super) async fn catch_up(identity: &LocalIdentity) {
    let attempts = other_servers(identity)
        .into_iter()
        .map(|server| async move {
            let fetching = Box::pin(fetch(identity, &server));
            if let Ok(Some(keys)) = timeout(ATTEMPT_TIMEOUT, fetching).await {
                identity.update_gossip_keys(keys);
            }
        });
    join_all(attempts).await;
}

async fn fetch(identity: &LocalIdentity, server: &HostPort) -> Option<GossipKeys> {
    let mut client = IdentityClient::new(identity.link().connect(server).await.ok()?);
    let mut stream = client
        .watch(WatchRequest::default())
        .await
        .ok()?
        .into_inner();
    let response = stream.message().await.ok()??;
    // A copy of the mesh has the same CA.
    let is_own = Trust::from_json(&response.trust).ok()?.mesh_id == identity.trust().mesh_id;
    GossipKeys::from_api(&response.gossip_keys.filter(|_| is_own)?)
}
