//! An agent's subscription to the trust document and the gossip keys.

use std::convert::Infallible;
use std::time::Duration;

use control_api::identity::identity_client::IdentityClient;
use control_api::identity::{WatchRequest, WatchResponse};
use mesh_identity::{GossipKeys, Trust};
use model::NodeId;
use tokio::time::timeout;
use tonic::transport::Endpoint;

use crate::identity::keeper::renewal;
use crate::identity::keeper::servers::{ATTEMPT_TIMEOUT, BACKOFF, Target, pause, shuffled_servers};
use crate::identity::local::LocalIdentity;

/// How often the server is pinged, and how long it has to respond.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(3);

/// Follows one server for as long as it responds, and then the next.
pub(super) async fn run(identity: &LocalIdentity, node_id: NodeId) {
    let mut backoff = BACKOFF;
    let mut last_tried = None;
    loop {
        let (mut was_subscribed, trust) = (false, identity.trust());
        let mut servers = shuffled_servers(identity);
        servers.sort_by_key(|server| (server.id.is_none(), server.id == last_tried));
        for server in servers {
            last_tried = server.id;
            let Err(error) = follow(identity, node_id, &server, &mut was_subscribed).await;
            tracing::debug!(server = %server.address, why = error, "the identity watch ended");
            // Former servers would each take a timeout.
            if trust.servers != identity.trust().servers {
                break;
            }
        }
        if was_subscribed {
            backoff.reset();
        } else {
            // The servers may have dropped this agent's root, or removed the agent.
            renewal::catch_up(identity).await;
        }
        pause(identity, backoff.next_delay()).await;
    }
}

/// Applies one server's responses until the stream fails, and returns the reason.
async fn follow(
    identity: &LocalIdentity,
    node_id: NodeId,
    server: &Target,
    was_subscribed: &mut bool,
) -> Result<Infallible, String> {
    let endpoint = Endpoint::from_shared(format!("https://{}", server.address));
    let channel = endpoint
        .map_err(|error| error.to_string())?
        .http2_keep_alive_interval(KEEP_ALIVE_INTERVAL)
        .keep_alive_timeout(KEEP_ALIVE_INTERVAL)
        .connect_with_connector_lazy(identity.dialer());
    let mut client = IdentityClient::new(channel);
    let request = WatchRequest { node_id: node_id.0 };
    let response = timeout(ATTEMPT_TIMEOUT, client.watch(request)).await;
    let response = response.map_err(|_| "no response".to_owned())?;
    let mut stream = response
        .map_err(|status| status.message().to_owned())?
        .into_inner();
    loop {
        let message = stream
            .message()
            .await
            .map_err(|status| status.message().to_owned())?;
        apply(identity, &message.ok_or("the server closed the stream")?)?;
        *was_subscribed = true;
        if server
            .id
            .is_some_and(|id| identity.trust().removals.get(id).is_some())
        {
            return Err("the server was removed".to_owned());
        }
    }
}

fn apply(identity: &LocalIdentity, response: &WatchResponse) -> Result<(), String> {
    // The document comes first, because a restored mesh's lets older gossip keys through.
    if !response.trust.is_empty() {
        let trust = Trust::from_json(&response.trust).map_err(|error| error.to_string())?;
        identity.update_trust(trust);
    }
    if let Some(keys) = &response.gossip_keys {
        identity.update_gossip_keys(GossipKeys::from_api(keys).ok_or("invalid gossip keys")?);
    }
    Ok(())
}
