//! The snapshots that a session works from.

use std::sync::Arc;

use xds_resources::{Resource, ResourceType};

use crate::snapshot::Snapshot;

/// A client is moved to one snapshot completely before it starts on the next, so that frequent
/// changes cannot starve the last step, the routes. Endpoints do not wait for that.
pub(super) struct View {
    pub(super) target: Arc<Snapshot>,
    pub(super) latest: Arc<Snapshot>,
}

impl View {
    pub(super) fn get(&self, kind: ResourceType, name: &str) -> Option<Arc<Resource>> {
        match kind {
            ResourceType::Endpoints => self.latest.get(kind, name),
            _ => self.target.get(kind, name),
        }
    }

    pub(super) fn is_latest(&self) -> bool {
        Arc::ptr_eq(&self.target, &self.latest)
    }
}
