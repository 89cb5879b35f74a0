//! The state of an agent's stream from the servers.

use model::{ConfigRevision, MeshId};

/// What an agent knows from its feed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FeedStatus {
    /// Unlike a server's, this changes when the mesh is restored from a snapshot.
    pub mesh_id: MeshId,
    /// The newest config revision received; `None` until the first update since the start.
    pub config_revision: Option<ConfigRevision>,
    /// The version of a roll-out that has not reached all nodes.
    pub staged_version: Option<ConfigRevision>,
    /// Set while every server has failed.
    pub error: Option<String>,
}

impl FeedStatus {
    pub fn new(mesh_id: MeshId) -> Self {
        Self {
            mesh_id,
            config_revision: None,
            staged_version: None,
            error: None,
        }
    }
}
