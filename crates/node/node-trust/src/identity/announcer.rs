//! Announces this server's address to the nodes that may be looking for the servers.
//!
//! The leader calls every such node. Without a quorum each server calls the other servers, since one
//! that was away may know none of those that it needs for a majority.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use mesh_gossip::{Gossip, Liveness, Peers};
use mesh_identity::{Announcement, IdentityRecord, Role, record_key};
use model::HostPort;
use rand::seq::IteratorRandom as _;
use tokio::net::lookup_host;
use tokio::time::{sleep, timeout};

use crate::identity::authority::Authority;
use crate::records;

const INTERVAL: Duration = Duration::from_secs(2);
/// The nodes that are called in one interval, chosen at random.
const NODES_MAX: usize = 128;

/// Announces the client address `server`. Never returns.
pub async fn run(authority: Authority, gossip: Arc<Gossip>, server: HostPort) {
    let gossip = &gossip;
    loop {
        sleep(INTERVAL).await;
        let status = authority.server.store().status();
        let is_leader = status.role == store_raft::Role::Leader;
        if status.quorum && !is_leader {
            continue;
        }
        let Ok(registry) = authority.registry() else {
            continue;
        };
        let Some(keys) = &registry.gossip_keys else {
            continue;
        };
        let peers = gossip.peers().borrow().clone();
        let others = registry.nodes().filter(|node| {
            node.node_id != Some(status.id) && (is_leader || node.role == Role::Server)
        });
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
