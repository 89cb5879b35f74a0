//! The snapshots that a session works from.

use std::sync::Arc;

use xds_resources::{Resource, ResourceType, Resources};

use crate::snapshot::Snapshot;

/// A client is moved to one snapshot completely before it starts on the next, so that frequent
/// changes cannot starve the last step, the routes. Endpoints do not wait for that.
pub(super) struct View {
    pub(super) target: Arc<Snapshot>,
    pub(super) latest: Arc<Snapshot>,
    /// The removed clusters of the config revisions that the client had on an earlier stream.
    pub(super) restored: Resources,
}

impl View {
    pub(super) fn get(&self, kind: ResourceType, name: &str) -> Option<Arc<Resource>> {
        match kind {
            ResourceType::Endpoints => self.latest.get(kind, name),
            _ => self.target.get(kind, name),
        }
    }

    /// The last version of a removed cluster, or of its endpoints.
    pub(super) fn retired(&self, kind: ResourceType, name: &str) -> Option<Arc<Resource>> {
        let restored = self.restored.get(kind, name).cloned();
        restored.or_else(|| self.latest.retired(kind, name))
    }

    pub(super) fn is_latest(&self) -> bool {
        Arc::ptr_eq(&self.target, &self.latest)
    }
}
