//! An agent's subscription to the trust document and the gossip keys.

use std::convert::Infallible;
use std::time::Duration;

use control_api::identity::identity_client::IdentityClient;
use control_api::identity::{WatchRequest, WatchResponse};
use mesh_identity::{GossipKeys, Trust};
use mesh_link::{Failover, Session};
use model::NodeId;
use tokio::time::{sleep, timeout};
use tonic::{Code, Status};

use crate::identity::keeper::renewal;
use crate::identity::keeper::servers::{ATTEMPT_TIMEOUT, pause};
use crate::identity::local::LocalIdentity;

/// A silent server is pinged after this long, and left after as long again.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(3);

/// Follows one server for as long as it responds, and then the next.
pub(super) async fn run(identity: &LocalIdentity, node_id: NodeId) {
    let (mut failover, mut was_denied) = (identity.link().failover(), false);
    loop {
        if let Ok(connection) = failover.select().await {
            let following = follow(identity, node_id, connection.session.clone(), &mut failover);
            let status = tokio::select! {
                Err(status) = following => status,
                () = connection.session.silence(KEEP_ALIVE_INTERVAL) => no_response(),
            };
            was_denied |= matches!(
                status.code(),
                Code::PermissionDenied | Code::Unauthenticated
            );
            let reason = status.message();
            tracing::debug!(server = %connection.server, reason, "the identity watch ended");
        }
        let delay = failover.failed();
        if !failover.has_exhausted() {
            sleep(delay).await;
            continue;
        }
        // The servers may have removed this agent, or dropped its root.
        if std::mem::take(&mut was_denied)
            || identity.is_removed()
            || identity.link().has_failed_handshake()
        {
            renewal::catch_up(identity).await;
        }
        pause(identity, delay).await;
    }
}

/// Applies one server's responses until the stream fails, and returns the reason.
async fn follow(
    identity: &LocalIdentity,
    node_id: NodeId,
    session: Session,
    failover: &mut Failover,
) -> Result<Infallible, Status> {
    let mut client = IdentityClient::new(session);
    let request = WatchRequest { node_id: node_id.0 };
    let response = timeout(ATTEMPT_TIMEOUT, client.watch(request)).await;
    let mut stream = response.map_err(|_| no_response())??.into_inner();
    while let Some(message) = stream.message().await? {
        apply(identity, &message).map_err(Status::internal)?;
        failover.succeeded();
    }
    Err(Status::unavailable("the server closed the stream"))
}

fn no_response() -> Status {
    Status::unavailable("no response")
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
