//! What the server knows about a client's copy of one resource.

use std::sync::Arc;

use xds_resources::{Reference, Resource};

/// Versions remembered since the client last accepted one. At the limit, the oldest is forgotten.
const UNCONFIRMED_MAX: usize = 8;

#[derive(Default)]
pub(super) struct Entry {
    /// The last version that the client accepted.
    pub(super) accepted: Option<Arc<Resource>>,
    /// The versions sent since. The client may use any of them, because Envoy applies the valid
    /// part of a response that it rejects.
    unconfirmed: Vec<Arc<Resource>>,
    /// The nonce of the last response about this resource, until the client replies to it.
    pub(super) in_flight: Option<u64>,
    /// The last response about this resource removed it.
    pub(super) is_removed: bool,
    /// The client may have had the resource before this stream began.
    pub(super) is_inherited: bool,
}

impl Entry {
    /// The version that was sent last.
    pub(super) fn sent(&self) -> Option<&Arc<Resource>> {
        let last = self.unconfirmed.last().or(self.accepted.as_ref());
        last.filter(|_| !self.is_removed)
    }

    pub(super) fn was_sent(&self, resource: &Resource) -> bool {
        self.sent()
            .is_some_and(|sent| sent.version == resource.version)
    }

    /// Whether the client may use a version from an earlier stream, which could refer to anything.
    pub(super) fn is_unknown(&self) -> bool {
        self.is_inherited && self.accepted.is_none()
    }

    /// The references of every known version that the client may use.
    pub(super) fn references(&self) -> impl Iterator<Item = &Reference> {
        let versions = self.accepted.iter().chain(&self.unconfirmed);
        versions.flat_map(|resource| resource.references.iter())
    }

    pub(super) fn send(&mut self, resource: Arc<Resource>, nonce: u64) {
        self.unconfirmed.retain(|it| it.version != resource.version);
        if self.unconfirmed.len() == UNCONFIRMED_MAX {
            self.unconfirmed.remove(0);
        }
        self.unconfirmed.push(resource);
        self.is_removed = false;
        self.in_flight = Some(nonce);
    }

    pub(super) fn accept(&mut self) {
        if let Some(last) = std::mem::take(&mut self.unconfirmed).pop() {
            self.accepted = Some(last);
        }
    }
}
