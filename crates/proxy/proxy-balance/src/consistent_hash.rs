//! Consistent hash tables: the ketama ring and Maglev.
//!
//! A table depends only on addresses and weights, so every worker and node builds the same one. It
//! is rebuilt when the eligible endpoints change, never per request.

use std::collections::HashSet;
use std::fmt::Write as _;
use std::net::SocketAddr;

use crate::hash::hash;

/// The size of a Maglev table: a prime, and Envoy's default.
const MAGLEV_SLOTS: usize = 65_537;
/// A ring may grow beyond its minimum size up to this, so that the lightest endpoint gets a whole
/// number of points.
const RING_SIZE_LIMIT: u64 = 65_536;

/// An endpoint as input to a table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Entry {
    /// Its index in the cluster's endpoints.
    pub(crate) index: u32,
    pub(crate) address: SocketAddr,
    /// At least 1.
    pub(crate) weight: u32,
    /// Whether it may be picked. Ineligible endpoints still shape the table, so that only their own
    /// keys move while they are out.
    pub(crate) eligible: bool,
}

/// Maps hash keys to endpoint indices.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum HashTable {
    /// The points in ascending order, and the endpoint that owns each.
    Ring {
        points: Box<[u64]>,
        owners: Box<[u32]>,
    },
    /// The owner of each slot.
    Maglev { owners: Box<[u32]> },
}

impl HashTable {
    /// Builds a ring as in libketama (Jones, 2007): an endpoint owns points in proportion to its
    /// weight, and a key belongs to the owner of the next point.
    ///
    /// Point names and the minimum size follow Envoy's `RingHashLoadBalancer`. Unlike in Envoy, an
    /// endpoint's points do not depend on which others are eligible, and the lightest endpoint's
    /// point count is a power of two. Keys therefore move between remaining endpoints only when
    /// adding or removing one doubles or halves that count.
    pub(crate) fn ring(entries: &[Entry], minimum_size: u32) -> Self {
        let total: u64 = entries.iter().map(|entry| u64::from(entry.weight)).sum();
        let lightest = entries.iter().map(|entry| u64::from(entry.weight)).min();
        let lightest = lightest.unwrap_or(1);
        let minimum_size = u64::from(minimum_size);
        let maximum_size = (2 * minimum_size).max(RING_SIZE_LIMIT);
        let base = (minimum_size * lightest)
            .div_ceil(total.max(1))
            .max(1)
            .next_power_of_two();
        let fits = u128::from(base) * u128::from(total) <= u128::from(maximum_size * lightest);
        let count = |entry: &Entry| {
            let weight = u128::from(entry.weight);
            let points = if fits {
                (weight * u128::from(base) + u128::from(lightest) / 2) / u128::from(lightest)
            } else {
                weight * u128::from(maximum_size) / u128::from(total)
            };
            points.max(1)
        };
        let mut ring: Vec<(u64, u32)> = Vec::new();
        let mut name = String::new();
        for entry in entries.iter().filter(|entry| entry.eligible) {
            for point in 0..count(entry) {
                name.clear();
                // Writing to a string cannot fail.
                let _ = write!(name, "{}_{point}", entry.address);
                ring.push((hash(name.as_bytes(), 0), entry.index));
            }
        }
        ring.sort_unstable();
        Self::Ring {
            points: ring.iter().map(|(point, _)| *point).collect(),
            owners: ring.iter().map(|(_, owner)| *owner).collect(),
        }
    }

    /// Builds a Maglev table ("Maglev: A Fast and Reliable Software Network Load Balancer",
    /// Eisenbud et al., 2016, 3.4), weighted as in Envoy. Ineligible endpoints get slots too, which
    /// are then reassigned, so that only their own keys move.
    pub(crate) fn maglev(entries: &[Entry]) -> Self {
        // Sort by address, so that the order in the config does not matter.
        let mut sorted = entries.to_vec();
        sorted.sort_unstable_by_key(|entry| entry.address);
        let mut slots: Vec<Option<u32>> = vec![None; MAGLEV_SLOTS];
        populate(&mut slots, &sorted);
        if sorted.iter().any(|entry| !entry.eligible) {
            let ineligible = sorted.iter().filter(|entry| !entry.eligible);
            let ineligible: HashSet<u32> = ineligible.map(|entry| entry.index).collect();
            for slot in &mut slots {
                *slot = slot.filter(|owner| !ineligible.contains(owner));
            }
            sorted.retain(|entry| entry.eligible);
            populate(&mut slots, &sorted);
        }
        Self::Maglev {
            owners: slots.into_iter().flatten().collect(),
        }
    }

    /// Finds the endpoint for a hash key. If `accepts` rejects it, walks on to the next point or
    /// slot, which spreads that endpoint's keys over the others. Returns `None` if all are
    /// rejected.
    pub(crate) fn find(&self, key: u64, accepts: impl Fn(u32) -> bool) -> Option<u32> {
        let (owners, first) = match self {
            Self::Ring { points, owners } => {
                let next = points.partition_point(|point| *point < key);
                (owners, if next == points.len() { 0 } else { next })
            }
            Self::Maglev { owners } => (owners, slot(key)),
        };
        let (before, after) = owners.split_at_checked(first)?;
        let mut walk = after.iter().chain(before).copied();
        walk.find(|owner| accepts(*owner))
    }
}

/// Fills the free slots. In each round, every endpoint claims the next free slot in its own
/// permutation; lighter endpoints skip rounds.
fn populate(slots: &mut [Option<u32>], entries: &[Entry]) {
    struct Claim {
        next: usize,
        skip: usize,
        /// The endpoint skips rounds until round × weight reaches this.
        due: u64,
    }
    let heaviest = entries.iter().map(|entry| u64::from(entry.weight)).max();
    let Some(heaviest) = heaviest else { return };
    let new_claim = |entry: &Entry| {
        let name = entry.address.to_string();
        Claim {
            next: slot(hash(name.as_bytes(), 0)),
            skip: 1 + (hash(name.as_bytes(), 1) % (MAGLEV_SLOTS as u64 - 1)) as usize,
            due: 0,
        }
    };
    let mut claims: Vec<Claim> = entries.iter().map(new_claim).collect();
    let mut free = slots.iter().filter(|slot| slot.is_none()).count();
    let mut round = 0;
    while free > 0 {
        round += 1;
        for (entry, claim) in entries.iter().zip(&mut claims) {
            if free == 0 || round * u64::from(entry.weight) < claim.due {
                continue;
            }
            claim.due += heaviest;
            while slots[claim.next].is_some() {
                claim.next = (claim.next + claim.skip) % MAGLEV_SLOTS;
            }
            slots[claim.next] = Some(entry.index);
            free -= 1;
        }
    }
}

fn slot(key: u64) -> usize {
    (key % MAGLEV_SLOTS as u64) as usize
}
