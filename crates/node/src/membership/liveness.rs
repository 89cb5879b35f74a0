//! Supplies the store's autopilot with each member's liveness and version, from gossip.

use std::sync::Arc;
use std::time::{Duration, Instant};

use mesh_gossip::Peers;
use model::{NodeId, Version};
use store_server::{Liveness, MemberState};
use tokio::sync::watch;

/// After this long, gossip has reached every live node, so a member that was never seen is dead.
const CONVERGENCE_TIME: Duration = Duration::from_secs(20);

pub(crate) struct GossipLiveness {
    peers: watch::Receiver<Arc<Peers>>,
    started: Instant,
}

impl GossipLiveness {
    pub(crate) fn new(peers: watch::Receiver<Arc<Peers>>) -> Self {
        Self {
            peers,
            started: Instant::now(),
        }
    }
}

impl Liveness for GossipLiveness {
    fn state(&self, id: NodeId) -> MemberState {
        match self.peers.borrow().peer(id).map(|peer| peer.liveness) {
            Some(mesh_gossip::Liveness::Alive) => MemberState::Alive,
            Some(mesh_gossip::Liveness::Down | mesh_gossip::Liveness::Left) => MemberState::Dead,
            None if self.started.elapsed() < CONVERGENCE_TIME => MemberState::Unknown,
            None => MemberState::Dead,
        }
    }

    fn version(&self, id: NodeId) -> Option<Version> {
        let peers = self.peers.borrow();
        peers.peer(id)?.metadata.identity.version.parse().ok()
    }
}
