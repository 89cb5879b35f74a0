//! The peer address of each member: the one from gossip if known, otherwise the one in the
//! membership.
//!
//! A member that moved is reachable before its new address is committed, so a leader can be elected
//! even if all members moved at once. A wrong address is harmless, because every call names its
//! target node.

use std::collections::BTreeMap;

use model::NodeId;
use parking_lot::RwLock;

/// The peer addresses of the members, `HOST:PORT`.
#[derive(Debug, Default)]
pub(crate) struct Addresses {
    known: RwLock<Known>,
}

#[derive(Debug, Default)]
struct Known {
    recorded: BTreeMap<NodeId, String>,
    gossiped: BTreeMap<NodeId, String>,
}

impl Addresses {
    /// Replaces the addresses from the membership.
    pub(crate) fn record(&self, recorded: BTreeMap<NodeId, String>) {
        let mut known = self.known.write();
        known.recorded = recorded;
    }

    /// Replaces the addresses that live members advertise through gossip.
    pub(crate) fn set_gossiped(&self, gossiped: BTreeMap<NodeId, String>) {
        let mut known = self.known.write();
        known.gossiped = gossiped;
    }

    /// The node's current address, if known.
    pub(crate) fn of(&self, id: NodeId) -> Option<String> {
        let known = self.known.read();
        let gossiped = known.gossiped.get(&id);
        gossiped.or_else(|| known.recorded.get(&id)).cloned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(address: &str) -> BTreeMap<NodeId, String> {
        BTreeMap::from([(NodeId(1), address.to_owned())])
    }

    #[test]
    fn prefers_the_gossiped_address_to_the_recorded_one() {
        let addresses = Addresses::default();
        assert_eq!(addresses.of(NodeId(1)), None);
        addresses.record(at("old:1"));
        assert_eq!(addresses.of(NodeId(1)).as_deref(), Some("old:1"));
        addresses.set_gossiped(at("new:1"));
        assert_eq!(addresses.of(NodeId(1)).as_deref(), Some("new:1"));
        assert_eq!(addresses.of(NodeId(2)), None);
        addresses.set_gossiped(BTreeMap::new());
        assert_eq!(addresses.of(NodeId(1)).as_deref(), Some("old:1"));
    }
}
