//! What a server of a mesh with the built-in CA knows about the store cluster before it is a member.

use std::sync::Arc;

use mesh_identity::Trust;
use model::MeshId;
use tokio::sync::watch;

/// A server that has an identity.
#[derive(Clone)]
pub struct Enrolled {
    pub trust: watch::Receiver<Arc<Trust>>,
    /// Whether this server is founding the mesh, and so bootstraps the store cluster alone.
    pub is_founder: bool,
}

impl Enrolled {
    pub(super) fn mesh_id(&self) -> MeshId {
        self.trust.borrow().mesh_id
    }

    /// The peer addresses of the servers other than `own_name`.
    pub(super) fn other_peers(&self, own_name: &str) -> Vec<String> {
        let trust = self.trust.borrow();
        let others = trust
            .servers
            .iter()
            .filter(|it| it.name.as_str() != own_name);
        let addresses = others.filter_map(|server| server.addresses.peer.as_ref());
        addresses.map(ToString::to_string).collect()
    }
}
