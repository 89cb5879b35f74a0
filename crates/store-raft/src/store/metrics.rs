//! The settings of a store and the measurements of its network and disk.
//!
//! Owns the accessors. Measures nothing itself.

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

    /// How long each write of applied changes to the rows on disk took.
    pub fn commit_times(&self) -> Histogram {
        self.inner.commit_times.snapshot()
    }
}
