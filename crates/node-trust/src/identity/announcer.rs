//! The leader's task that announces its address to the nodes that may be looking for the servers.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use mesh_gossip::{Gossip, Liveness, Peers};
use mesh_identity::{Announcement, IdentityRecord, record_key};
use model::HostPort;
use node_base::leader::{Term, while_leader};
use rand::seq::IteratorRandom as _;
use tokio::net::lookup_host;
use tokio::time::timeout;

use crate::identity::authority::Authority;
use crate::records;

const INTERVAL: Duration = Duration::from_secs(2);
/// The nodes that are called in one interval, chosen at random.
const NODES_MAX: usize = 128;

/// Announces the client address `server` while this server leads. Never returns.
pub async fn run(authority: Authority, gossip: Arc<Gossip>, server: HostPort) {
    let task = |term| announce(term, &authority, &gossip, &server);
    while_leader(authority.server.store(), task).await;
}

async fn announce(term: Term, authority: &Authority, gossip: &Gossip, server: &HostPort) {
    while term.sleep(INTERVAL).await {
        let Ok(registry) = authority.registry() else {
            continue;
        };
        let Some(keys) = &registry.gossip_keys else {
            continue;
        };
        let (peers, own) = (
            gossip.peers().borrow().clone(),
            authority.server.store().id(),
        );
        let others = registry.nodes().filter(|node| node.node_id != Some(own));
        let lost = others.filter_map(|node| address_if_lost(node, &peers));
        let lost = lost.sample(&mut rand::rng(), NODES_MAX);
        let restoration = records::get(&authority.records.local_image(), record_key::RESTORATION);
        let announcement = Announcement {
            server: server.clone(),
            mesh_id: registry.trust.mesh_id,
            restoration: restoration.and_then(|record| record.decode()),
        };
        let payload = &announcement.encode(keys);
        let sends = lost.into_iter().map(|node| async move {
            for address in lookup_host(node.to_string()).await.into_iter().flatten() {
                gossip.send_beacon(address, payload);
            }
        });
        // A name that does not resolve must not delay the next round.
        let _ = timeout(INTERVAL, join_all(sends)).await;
    }
}

/// The gossip address of `node`, unless it is in this mesh and reports no problem.
fn address_if_lost(node: &IdentityRecord, peers: &Peers) -> Option<HostPort> {
    match node.node_id.and_then(|id| peers.peer(id)) {
        Some(peer) if peer.liveness == Liveness::Alive => {
            let is_lost = peer.foreign || peer.metadata.state.store_fault.is_some();
            peer.metadata
                .identity
                .gossip_addr
                .filter(|_| is_lost)
                .map(HostPort::from)
        }
        _ => node.addresses.gossip.clone(),
    }
}
