//! Distinguishes a member that has moved from a second process with its node id.

use std::time::Duration;

use model::NodeId;
use store_api::skeinpb as pb;
use store_raft::Member;
use tls::Dialer;
use tokio::time::timeout;

use crate::forward::client::{client, connect};

/// Allows for a TLS handshake on a slow link, and leaves a `Join` time to commit.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);

/// The peer address that node `id` advertises, if that node responds at `address`.
pub async fn advertised_at(tls: Option<&Dialer>, address: &str, id: NodeId) -> Option<String> {
    let mut forward = client(connect(address, tls).ok()?);
    let reply = timeout(CALL_TIMEOUT, forward.introduce(pb::IntroduceRequest {})).await;
    let node = reply.ok()?.ok()?.into_inner().node?;
    (node.node_id == id.0).then_some(node.peer_addr)
}

/// Whether the process that advertises `peer_addr` duplicates a member that still responds at its
/// `recorded` address. A member whose address only has a new name responds there with that name.
pub async fn is_duplicate(tls: Option<&Dialer>, recorded: &Member, peer_addr: &str) -> bool {
    if recorded.peer_addr == peer_addr {
        return false;
    }
    let advertised = Box::pin(advertised_at(tls, &recorded.peer_addr, recorded.id)).await;
    advertised.is_some_and(|advertised| advertised != peer_addr)
}
