//! Bootstrapping the store cluster, joining it and staying a member.

pub mod bootstrap;
pub mod generation;
pub mod known_peers;
pub mod last_address;
pub mod liveness;
mod record;
pub mod rejoin;
pub mod secure;

use std::sync::Arc;

use mesh_gossip::Gossip;
use node_base::state::info::NodeInfo;
use store_raft::Store;
use tokio::sync::watch;

use crate::membership::secure::Enrolled;

/// The progress and problems of the membership task.
#[derive(Debug, Default)]
pub struct MembershipStatus {
    /// Why the store cluster rejects this node: it was removed, or its new addresses were refused.
    pub error: Option<String>,
    /// Whether that error is a removal.
    pub is_removed: bool,
    /// The number of bootstrap promises saved since the start. Each must be gossiped.
    pub(crate) promises: u64,
    /// The store cluster has dropped this server, whose identity is still valid. It can return only
    /// with a new node id.
    pub(crate) needs_new_id: bool,
}

/// The task that makes this node a member of the store cluster.
pub struct Membership {
    pub info: Arc<NodeInfo>,
    pub gossip: Arc<Gossip>,
    pub store: Store,
    /// Set in a mesh with the built-in CA.
    pub enrolled: Option<Enrolled>,
    /// The output.
    pub status: watch::Sender<MembershipStatus>,
}

impl Membership {
    /// Bootstraps, joins or resumes membership, then keeps the member record up to date. Never
    /// returns.
    pub async fn run(self) {
        let stay_member = async {
            self.become_member().await;
            self.maintain_record().await;
        };
        match self.enrolled {
            // Agents can forge gossip, so `liveness` verifies an address before Raft uses it.
            Some(_) => stay_member.await,
            None => drop(tokio::join!(self.sync_addresses(), stay_member)),
        }
        std::future::pending().await
    }
}
