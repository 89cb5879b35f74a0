//! Where peers were that this node once knew.
//!
//! Owns the addresses by which two halves of a mesh find each other after they forgot each other: the seeds
//! of a node's start may be gone by then. Never sends a datagram.

use std::collections::VecDeque;
use std::net::SocketAddr;

/// So many addresses are remembered; of a larger mesh, some. Half of the places are for those who are silent: when a
/// mesh parts, all who are left would take them else.
const KNOWN_PEERS_MAX: usize = 64;

/// Those who were alive, the next to be called first.
#[derive(Debug, Default)]
pub(crate) struct KnownPeers(VecDeque<SocketAddr>);

impl KnownPeers {
    /// Takes in who is alive, and who said that it leaves.
    pub(crate) fn update(&mut self, alive: &[SocketAddr], left: &[SocketAddr]) {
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

    /// The next one who is not alive, as far as is known. All of them have their turn.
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
    fn who_falls_silent_is_called_until_it_leaves() {
        let mut known = KnownPeers::default();
        known.update(&at(1..=4), &[]);
        assert_eq!(known.next_silent(&at(1..=4)), None);
        let called = |known: &mut KnownPeers| -> Vec<u16> {
            let next = (0..4).filter_map(|_| known.next_silent(&at([2])));
            next.map(|address| address.port()).collect()
        };
        assert_eq!(called(&mut known), [1, 3, 4, 1]);
        known.update(&at([2]), &at([3]));
        assert_eq!(called(&mut known), [4, 1, 4, 1]);
    }

    #[test]
    fn those_who_are_alive_leave_half_of_the_places_to_those_who_are_not() {
        let mut known = KnownPeers::default();
        known.update(&at(1..=200), &[]);
        assert_eq!(known.0.len(), KNOWN_PEERS_MAX);
        let rest = at(101..=200);
        known.update(&rest, &[]);
        assert_eq!(known.0.len(), KNOWN_PEERS_MAX);
        let silent = known.0.iter().filter(|known| !rest.contains(known));
        assert_eq!(silent.count(), KNOWN_PEERS_MAX / 2);
        assert!(known.next_silent(&rest).is_some());
    }
}
