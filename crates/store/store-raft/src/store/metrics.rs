//! Accessors for the store's timings and its network and disk statistics.

use std::collections::BTreeMap;

use model::NodeId;
use store_disk::Histogram;

use super::Store;
use crate::config::timings::Timings;
use crate::transport::PeerStats;

impl Store {
    /// The timings that this store was started with.
    pub fn timings(&self) -> Timings {
        self.inner.links.timings
    }

    /// The traffic with each member that this node has been in contact with.
    pub fn peer_stats(&self) -> BTreeMap<NodeId, PeerStats> {
        self.inner.links.stats()
    }

    /// Whether the last probe of a member reported that it has stalled.
    pub(crate) fn is_peer_stalled(&self, id: NodeId) -> bool {
        self.inner
            .links
            .evidence
            .peers
            .borrow()
            .get(&id)
            .is_some_and(|it| it.is_stalled)
    }

    /// The backend's commit latency.
    pub fn commit_times(&self) -> Histogram {
        self.inner.commit_times.snapshot()
    }
}
