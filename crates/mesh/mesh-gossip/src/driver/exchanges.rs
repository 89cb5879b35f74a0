//! Decides when to exchange digests, and with which nodes. Does no I/O.
//!
//! A change is pushed at once. Every node that learns of it then gossips at each interval for a
//! short time, and falls silent again, much as in RFC 6206.

use std::collections::HashSet;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use rand::seq::IndexedRandom;

use crate::discovery::known_peers::KnownPeers;
use crate::peers::{Liveness, Peers, Via};
use crate::shares;

/// Maximum number of silent seeds (those with no live peer at their address) contacted per
/// interval, in round-robin order. Contacting a dead address costs one datagram.
pub const SEED_CALLS_MAX: usize = 8;

/// Local changes are pushed immediately to at most this many peers, which spread them further.
const PUSH_PEERS_MAX: usize = 32;

/// Maximum number of pushes per interval.
pub(super) const PUSHES_PER_INTERVAL: u32 = 5;

/// After a change, a node gossips with this many peers in each of this many intervals.
const FANOUT: usize = 3;
const ACTIVE_INTERVALS: u32 = 4;

#[derive(Debug)]
pub(super) struct Exchanges {
    interval: Duration,
    local: SocketAddr,
    /// The live members of the cell, including those of another mesh.
    alive: Vec<SocketAddr>,
    /// Those, and the nodes that are known to be in other cells.
    located: HashSet<SocketAddr>,
    /// Sorted.
    seeds: Vec<SocketAddr>,
    /// The seed that was contacted last.
    last_seed: Option<SocketAddr>,
    known_peers: KnownPeers,
    intervals_left: u32,
    last_push: Option<Instant>,
    is_push_due: bool,
}

impl Exchanges {
    pub(super) fn new(local: SocketAddr, interval: Duration) -> Self {
        Self {
            interval,
            local,
            alive: Vec::new(),
            located: HashSet::new(),
            seeds: Vec::new(),
            last_seed: None,
            known_peers: KnownPeers::default(),
            intervals_left: ACTIVE_INTERVALS,
            last_push: None,
            is_push_due: false,
        }
    }

    pub(super) fn set_peers(&mut self, peers: &Peers) {
        self.alive.clear();
        self.located.clear();
        let mut gone = HashSet::new();
        for peer in peers.iter() {
            let address = peer.metadata.identity.gossip_addr;
            if peer.via == Via::Relay {
                self.located.extend(address);
                gone.extend(address);
            } else if peer.liveness == Liveness::Alive {
                self.located.extend(address);
                self.alive.extend(address);
            } else if peer.liveness == Liveness::Left {
                gone.extend(address);
            }
        }
        self.known_peers.update(&self.alive, &gone);
    }

    /// Replaces the addresses that are contacted at each interval while they are silent. This joins
    /// the mesh, heals partitions, and reaches a node that starts at a seed's address before it
    /// bootstraps a second mesh.
    pub(super) fn set_seeds(&mut self, seeds: impl IntoIterator<Item = SocketAddr>) {
        self.seeds = seeds.into_iter().filter(|it| *it != self.local).collect();
        self.seeds.sort_unstable();
    }

    /// Replaces the addresses that are contacted now, and later in turn while they are silent.
    /// Returns those to contact now.
    pub(super) fn set_members(&mut self, members: &[SocketAddr]) -> Vec<SocketAddr> {
        let others = Vec::from_iter(members.iter().copied().filter(|it| *it != self.local));
        self.known_peers = KnownPeers::default();
        for addresses in [&others, &self.alive] {
            self.known_peers.update(addresses, &HashSet::new());
        }
        let silent = others.into_iter().filter(|it| !self.alive.contains(it));
        silent.take(PUSH_PEERS_MAX).collect()
    }

    /// Gossips at each interval for a short time.
    pub(super) fn activate(&mut self) {
        self.intervals_left = ACTIVE_INTERVALS;
    }

    /// Whether [`Exchanges::next_interval`] has anything to do.
    pub(super) fn is_active(&self) -> bool {
        self.intervals_left > 0 || self.silent_seeds().next().is_some()
    }

    /// The addresses to gossip with in this interval.
    pub(super) fn next_interval(&mut self) -> Vec<SocketAddr> {
        let silent = Vec::from_iter(self.silent_seeds());
        let mut addresses = Vec::from_iter(next_seeds(&silent, self.last_seed));
        self.last_seed = addresses.last().copied().or(self.last_seed);
        if self.intervals_left > 0 {
            self.intervals_left -= 1;
            addresses.extend(self.alive.sample(&mut rand::rng(), FANOUT));
        }
        addresses
    }

    /// A former peer, in case a long partition has made chitchat forget it.
    pub(super) fn next_former_peer(&mut self) -> Option<SocketAddr> {
        self.known_peers.next_silent(&self.alive)
    }

    pub(super) fn request_push(&mut self) {
        self.is_push_due = true;
        self.activate();
    }

    pub(super) fn next_push(&self, now: Instant) -> Option<Instant> {
        let spacing = self.interval / PUSHES_PER_INTERVAL;
        let due = self.last_push.map_or(now, |last| last + spacing);
        self.is_push_due.then_some(due)
    }

    pub(super) fn push(&mut self, now: Instant) -> Vec<SocketAddr> {
        (self.is_push_due, self.last_push) = (false, Some(now));
        let fanout = push_fanout(self.alive.len());
        self.alive
            .sample(&mut rand::rng(), fanout)
            .copied()
            .collect()
    }

    /// Shares have their own budget, so their pushes neither wait for others nor delay them.
    pub(super) fn push_shares(&mut self) -> Vec<SocketAddr> {
        self.activate();
        let is_small = self.alive.len() <= shares::PUSH_PEERS_MAX;
        self.alive.iter().copied().filter(|_| is_small).collect()
    }

    fn silent_seeds(&self) -> impl Iterator<Item = SocketAddr> {
        let seeds = self.seeds.iter().copied();
        seeds.filter(|seed| !self.located.contains(seed))
    }
}

/// The number of peers that a change is pushed to. A new config revision makes every node of cell 0
/// push at once, and each push costs two digests of the whole cell. So the number falls with the
/// square of its size, which keeps the total cost level.
fn push_fanout(peers: usize) -> usize {
    (PUSH_PEERS_MAX.pow(3) / peers.max(1).pow(2)).clamp(1, PUSH_PEERS_MAX)
}

/// Returns up to [`SEED_CALLS_MAX`] of the sorted `silent` seeds, starting after `last` and
/// wrapping around.
fn next_seeds(silent: &[SocketAddr], last: Option<SocketAddr>) -> impl Iterator<Item = SocketAddr> {
    let next = silent.partition_point(|seed| Some(*seed) <= last);
    let (before, after) = silent.split_at(next);
    after.iter().chain(before).take(SEED_CALLS_MAX).copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pushes_reach_all_of_a_small_mesh_and_few_of_a_large_one() {
        assert_eq!([0, 32, 50, 100, 1000].map(push_fanout), [32, 32, 13, 3, 1]);
    }

    #[test]
    fn silent_seeds_are_contacted_round_robin() {
        let seeds: Vec<SocketAddr> = (1..=10).map(|port| ([10, 0, 0, 1], port).into()).collect();
        let ports = |silent: &[SocketAddr], last| -> Vec<u16> {
            next_seeds(silent, last).map(|seed| seed.port()).collect()
        };
        assert_eq!(ports(&seeds, None), [1, 2, 3, 4, 5, 6, 7, 8]);
        assert_eq!(ports(&seeds, Some(seeds[7])), [9, 10, 1, 2, 3, 4, 5, 6]);
        // The last seed may no longer be silent, and no seed is contacted twice.
        assert_eq!(ports(&seeds[..2], Some(seeds[7])), [1, 2]);
        assert_eq!(ports(&seeds[..2], Some(seeds[0])), [2, 1]);
        assert!(ports(&[], Some(seeds[0])).is_empty());
    }
}
