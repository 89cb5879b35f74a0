//! Supplies the store's autopilot with each member's liveness and version.
//!
//! Gossip is the source only while every holder of the gossip key is a member. A secure mesh has
//! agents, which could forge any node's gossip, so its servers ask each other's peer ports.

mod peer_port;

use std::sync::Arc;
use std::time::{Duration, Instant};

use mesh_gossip::Peers;
use model::{NodeId, Version};
use store_raft::{Role, Store};
use store_server::{Liveness, MemberState, PeerChannels};
use tokio::sync::watch;

use self::peer_port::PeerPortLiveness;

/// The time between calls to the peer ports on the leader, and on any member while there is none.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The same on a follower, which only needs the members' last versions in case it is elected.
const FOLLOWER_POLL_INTERVAL: Duration = Duration::from_secs(2);

/// After this long, gossip has reached every live node, so a member that was never seen is dead.
const CONVERGENCE_TIME: Duration = Duration::from_secs(20);

/// The members' liveness and versions, from the source that suits the mesh.
pub struct MemberLiveness {
    gossip: GossipLiveness,
    peer_port: PeerPortLiveness,
    /// Asked every time, because a running mesh can adopt the built-in CA.
    is_secure: Box<dyn Fn() -> bool + Send + Sync>,
}

impl MemberLiveness {
    pub fn new(
        peers: watch::Receiver<Arc<Peers>>,
        is_secure: impl Fn() -> bool + Send + Sync + 'static,
    ) -> Arc<Self> {
        Arc::new(Self {
            gossip: GossipLiveness::new(peers),
            peer_port: PeerPortLiveness::default(),
            is_secure: Box::new(is_secure),
        })
    }

    /// Polls the peer ports while the mesh is secure. Never returns.
    pub async fn run(self: Arc<Self>, store: Store, channels: PeerChannels) {
        let mut statuses = store.status_watch();
        loop {
            if (self.is_secure)() {
                let peers = Arc::clone(&self.gossip.peers.borrow());
                self.peer_port.poll(&store, &channels, &peers).await;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
            let is_urgent = statuses.wait_for(|it| it.role == Role::Leader || it.leader.is_none());
            let _ = tokio::time::timeout(FOLLOWER_POLL_INTERVAL - POLL_INTERVAL, is_urgent).await;
        }
    }

    fn source(&self) -> &dyn Liveness {
        if (self.is_secure)() {
            &self.peer_port
        } else {
            &self.gossip
        }
    }
}

impl Liveness for MemberLiveness {
    fn state(&self, id: NodeId) -> MemberState {
        self.source().state(id)
    }

    fn version(&self, id: NodeId) -> Option<Version> {
        self.source().version(id)
    }
}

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
