//! The identity, options and data directory of the running node.

use std::path::Path;
use std::sync::Arc;
use std::time::SystemTime;

use model::{ConfigRevision, HostPort, MeshId, NodeId};
use store_disk::DataDir;
use store_raft::Member;
use tokio::sync::watch;

use crate::audit::AuditLog;
use crate::blocking;
use crate::options::NodeOptions;
use crate::state::feed::FeedStatus;

/// The role that an agent gossips in place of `store`.
pub const AGENT_ROLE: &str = "agent";
/// All roles of an agent.
pub const AGENT_ROLES: [&str; 2] = [AGENT_ROLE, "proxy"];

/// What is fixed when the control plane starts.
pub struct NodeInfo {
    pub id: NodeId,
    pub options: NodeOptions,
    pub audit: AuditLog,
    /// Holds the directory's lock.
    pub data_dir: DataDir,
    /// The gossip generation.
    pub generation: u64,
    pub started: SystemTime,
    /// Whether an earlier run saved the addresses of any peers.
    pub has_known_peers: bool,
    /// Set only on an agent.
    pub feed: Option<watch::Receiver<FeedStatus>>,
}

impl NodeInfo {
    /// The mesh that this node belongs to, once it has bootstrapped or joined one.
    pub fn mesh_id(&self) -> Option<MeshId> {
        match &self.feed {
            Some(feed) => Some(feed.borrow().mesh_id),
            None => self.data_dir.mesh(),
        }
    }

    pub fn is_agent(&self) -> bool {
        self.feed.is_some()
    }

    /// The newest config revision that an agent has received since it started.
    pub fn received_revision(&self) -> Option<ConfigRevision> {
        self.feed.as_ref()?.borrow().config_revision
    }

    /// This node's record as a member of the store cluster.
    pub fn member(&self) -> Member {
        let addresses = &self.options.addresses;
        let is_tls = self.options.is_client_tls();
        Member {
            id: self.id,
            name: self.options.name.to_string(),
            peer_addr: addresses.peer.advertise.to_string(),
            client_addr: client_address(&addresses.client.advertise, is_tls),
        }
    }

    /// Runs blocking `work` with the path of the data directory. The directory stays locked until
    /// `work` returns, even if the caller is aborted, so a restart cannot overlap with it.
    pub async fn with_data_dir<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Path) -> T + Send + 'static,
    ) -> T {
        let info = Arc::clone(self);
        blocking::run(move || work(&info.options.data_dir)).await
    }
}

/// A client address as it appears in a member record: with a scheme only if it uses TLS.
pub fn client_address(address: &HostPort, is_tls: bool) -> String {
    if is_tls {
        format!("https://{address}")
    } else {
        address.to_string()
    }
}

/// The inverse of [`client_address`].
pub fn parse_client_address(text: &str) -> Option<HostPort> {
    text.trim_start_matches("https://").parse().ok()
}
