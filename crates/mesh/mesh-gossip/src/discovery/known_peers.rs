//! Addresses of peers that this node has seen alive.
//!
//! After a long partition both sides have forgotten each other, and the seeds may be gone. These
//! addresses let them reconnect.

use std::collections::{HashSet, VecDeque};
use std::net::SocketAddr;

/// Maximum number of remembered addresses. Half of the slots are reserved for silent peers:
/// otherwise the peers on this side of a partition would take them all.
const KNOWN_PEERS_MAX: usize = 64;

/// Peers that were alive at some time, in the order in which they will be contacted.
#[derive(Debug, Default)]
pub(crate) struct KnownPeers(VecDeque<SocketAddr>);

impl KnownPeers {
    /// Adds the peers that are alive and removes those that have left the cell.
    pub(crate) fn update(&mut self, alive: &[SocketAddr], left: &HashSet<SocketAddr>) {
        self.0.retain(|known| !left.contains(known));
        for address in alive {
            if self.0.contains(address) {
                continue;
            }
            if self.0.len() >= KNOWN_PEERS_MAX {
                let silent = |known: &&SocketAddr| !alive.contains(known);
                if self.0.iter().filter(silent).count() <= KNOWN_PEERS_MAX / 2 {
                    return;
                }
                let first = self.0.iter().position(|known| !alive.contains(known));
                first.map(|first| self.0.remove(first));
            }
            self.0.push_back(*address);
        }
    }

    /// Returns the next peer that is not alive, in round-robin order.
    pub(crate) fn next_silent(&mut self, alive: &[SocketAddr]) -> Option<SocketAddr> {
        let silent = self.0.iter().position(|known| !alive.contains(known))?;
        self.0.rotate_left(silent + 1);
        self.0.back().copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ports: impl IntoIterator<Item = u16>) -> Vec<SocketAddr> {
        let address = |port| SocketAddr::from(([10, 0, 0, 1], port));
        ports.into_iter().map(address).collect()
    }

    #[test]
    fn silent_peers_are_contacted_until_they_leave() {
        let mut known = KnownPeers::default();
        known.update(&at(1..=4), &HashSet::new());
        assert_eq!(known.next_silent(&at(1..=4)), None);
        let called = |known: &mut KnownPeers| -> Vec<u16> {
            let next = (0..4).filter_map(|_| known.next_silent(&at([2])));
            next.map(|address| address.port()).collect()
        };
        assert_eq!(called(&mut known), [1, 3, 4, 1]);
        known.update(&at([2]), &HashSet::from_iter(at([3])));
        assert_eq!(called(&mut known), [4, 1, 4, 1]);
    }

    #[test]
    fn half_of_the_slots_are_reserved_for_silent_peers() {
        let mut known = KnownPeers::default();
        known.update(&at(1..=200), &HashSet::new());
        assert_eq!(known.0.len(), KNOWN_PEERS_MAX);
        let rest = at(101..=200);
        known.update(&rest, &HashSet::new());
        assert_eq!(known.0.len(), KNOWN_PEERS_MAX);
        let silent = known.0.iter().filter(|known| !rest.contains(known));
        assert_eq!(silent.count(), KNOWN_PEERS_MAX / 2);
        assert!(known.next_silent(&rest).is_some());
    }
}
