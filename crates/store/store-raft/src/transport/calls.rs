//! Clients for the peer calls that are not part of Raft: the corruption check and repair.
//!
//! These calls are rare, so each gets a new connection. The caller sets the timeout.

use std::sync::Arc;

use rpc::Channel;
use store_api::skeinpb::raft_client::RaftClient;

use super::Links;
use crate::status::Member;
use crate::transport::identity::PeerMetadata;

/// Creates clients for other members.
#[derive(Clone)]
pub(crate) struct PeerClients {
    links: Arc<Links>,
}

impl PeerClients {
    pub(crate) fn new(links: Arc<Links>) -> Self {
        Self { links }
    }

    /// Returns a client for the member's peer port, and the metadata for its requests.
    ///
    /// # Errors
    /// The member's address is invalid, or this node has not joined a mesh.
    pub(crate) fn connect(
        &self,
        member: &Member,
    ) -> Result<(RaftClient<Channel>, PeerMetadata), String> {
        let mesh = self
            .links
            .identity
            .mesh()
            .ok_or("this node has not joined a mesh")?;
        let current = self.links.addresses.of(member.id);
        let peer_addr = current.unwrap_or_else(|| member.peer_addr.clone());
        let client = self.links.connect(&peer_addr)?;
        Ok((client, PeerMetadata::new(mesh, member.id)))
    }
}
