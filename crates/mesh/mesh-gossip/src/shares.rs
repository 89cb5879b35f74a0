//! The gossip key that carries a node's usage of mesh-wide rate limits, and its budget.
//!
//! Gossip does not interpret the value. It is a single key, because chitchat sends the node with
//! the most changed keys first, and a node's keys in the order in which they were written. So
//! shares, however often they change, never outrank a health report. Version 0.1 relays the key
//! and otherwise ignores it.

use std::sync::Arc;
use std::time::Duration;

pub(crate) const SHARES_KEY: &str = "rate-limit-shares";

/// Shares are pushed immediately only to this many peers or fewer. In a larger mesh they travel
/// with the regular rounds, because a push costs two digests of the whole mesh for each peer.
pub(crate) const PUSH_PEERS_MAX: usize = 16;

/// The size of all nodes' shares together: half of a gossip message.
const MESH_BYTES_MAX: usize = 32 * 1024;

/// Bounds on the size of one node's shares.
const NODE_BYTES_MIN: usize = 1024;
const NODE_BYTES_MAX: usize = 12 * 1024;

/// The interval grows with the mesh, so that a node receives about 40 updates a second at most.
const INTERVAL_PER_PEER: Duration = Duration::from_millis(25);
const INTERVAL_MIN: Duration = Duration::from_millis(50);
const INTERVAL_MAX: Duration = Duration::from_millis(300);

/// The current shares of each live peer that has any.
pub type PeerShares = Vec<Arc<str>>;

/// How much a node may publish.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ShareBudget {
    /// The maximum size of the value.
    pub bytes: usize,
    /// The minimum average time between two values.
    pub interval: Duration,
}

impl ShareBudget {
    /// The budget of a node with `alive` peers, of which `publishing` currently have shares.
    pub(crate) fn new(alive: usize, publishing: usize) -> Self {
        let interval = INTERVAL_PER_PEER * u32::try_from(alive).unwrap_or(u32::MAX);
        Self {
            bytes: (MESH_BYTES_MAX / (publishing + 1)).clamp(NODE_BYTES_MIN, NODE_BYTES_MAX),
            interval: interval.clamp(INTERVAL_MIN, INTERVAL_MAX),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::transport::fragment::MESSAGE_MAX;

    #[test]
    fn the_shares_of_32_nodes_leave_half_of_a_message_free() {
        for nodes in 1..=32 {
            let budget = ShareBudget::new(nodes - 1, nodes - 1);
            assert!(budget.bytes * nodes <= MESSAGE_MAX / 2, "{nodes} nodes");
        }
    }
}
