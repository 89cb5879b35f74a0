//! Calls to other members that are not openraft's.
//!
//! Owns the way to a member: where it is now, and how it is called. A connection lasts for one call:
//! these are rare. Never sets a deadline: the caller knows how long its answer may take.

use std::sync::Arc;

use store_api::skeinpb::raft_client::RaftClient;
use tonic::transport::Channel;

use super::Links;
use crate::status::Member;
use crate::transport::identity::PeerMetadata;

/// Calls from one node. Clones share everything.
#[derive(Clone)]
pub(crate) struct PeerClients {
    links: Arc<Links>,
}

impl PeerClients {
    pub(crate) fn new(links: Arc<Links>) -> Self {
        Self { links }
    }

    /// A client of a member's peer port, and what its requests are addressed with.
    ///
    /// # Errors
    /// What is wrong with its address, or that this node is of no mesh.
    pub(crate) fn connect(
        &self,
        member: &Member,
    ) -> Result<(RaftClient<Channel>, PeerMetadata), String> {
        let mesh = self
            .links
            .identity
            .mesh()
            .ok_or("this node is of no mesh")?;
        let current = self.links.addresses.of(member.id);
        let peer_addr = current.unwrap_or_else(|| member.peer_addr.clone());
        let client = self.links.connect(&peer_addr)?;
        Ok((client, PeerMetadata::new(mesh, member.id)))
    }
}
