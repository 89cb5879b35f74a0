//! Counts the connections or requests that each client has open, across all workers.
//!
//! A key has an entry only while it holds a permit, so the node's limits on connections and streams
//! bound the memory, and no count is ever evicted.

use std::collections::hash_map::{Entry, HashMap};
use std::hash::{BuildHasher as _, Hash, RandomState};
use std::net::IpAddr;
use std::sync::Arc;

use parking_lot::Mutex;

/// Workers rarely need the same shard at once.
const SHARDS: usize = 32;

/// A shard does not shrink below this capacity.
const CAPACITY_MIN: usize = 32;

/// The number of permits that each key holds.
#[derive(Debug, Default)]
pub struct KeyCounts {
    hasher: RandomState,
    shards: [Arc<Shard>; SHARDS],
}

type Shard = Mutex<HashMap<u64, u32>>;

/// Counts against its key until it is dropped.
#[derive(Debug)]
pub struct CountPermit {
    shard: Arc<Shard>,
    key: u64,
}

impl KeyCounts {
    /// Returns `None` if the key holds `max` permits already. The first one is always granted.
    pub fn acquire(&self, key: impl Hash, max: u32) -> Option<CountPermit> {
        let key = self.hasher.hash_one(key);
        let shard = self.shards[key as usize % SHARDS].clone();
        match shard.lock().entry(key) {
            Entry::Occupied(count) if *count.get() >= max => return None,
            entry => *entry.or_default() += 1,
        }
        Some(CountPermit { shard, key })
    }

    /// The permits of all keys.
    pub(crate) fn total(&self) -> u32 {
        self.shards
            .iter()
            .map(|it| it.lock().values().sum::<u32>())
            .sum()
    }
}

impl Drop for CountPermit {
    fn drop(&mut self) {
        let mut counts = self.shard.lock();
        if let Entry::Occupied(mut count) = counts.entry(self.key) {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }
        let needed = counts.len().max(CAPACITY_MIN);
        if counts.capacity() > 8 * needed {
            counts.shrink_to(2 * needed);
        }
    }
}

/// Identifies a client for a limit. An IPv6 client usually has a whole /64. IPv4 addresses get the
/// numbers of multicast networks, which are never a source.
pub fn client_network(address: IpAddr) -> u64 {
    match address.to_canonical() {
        IpAddr::V4(address) => (0xff << 56) | u64::from(address.to_bits()),
        IpAddr::V6(address) => (address.to_bits() >> 64) as u64,
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn memory_is_returned_after_a_flood_of_keys() {
        let counts = KeyCounts::default();
        let permits = Vec::from_iter((0..30_000).map(|key| counts.acquire(key, 1).unwrap()));
        drop(permits);
        for shard in counts.shards.iter().map(|it| it.lock()) {
            assert!(shard.is_empty() && shard.capacity() <= 8 * CAPACITY_MIN);
        }
    }

    proptest! {
        #[test]
        fn a_key_gets_a_permit_exactly_while_it_is_below_the_limit(
            steps in prop::collection::vec((0..3usize, any::<bool>()), 0..60),
        ) {
            let (counts, mut held) = (KeyCounts::default(), [vec![], vec![], vec![]]);
            for (key, acquires) in steps {
                if acquires {
                    let permit = counts.acquire(key, 2);
                    prop_assert_eq!(permit.is_some(), held[key].len() < 2);
                    held[key].extend(permit);
                } else {
                    held[key].pop();
                }
            }
            prop_assert_eq!(counts.total() as usize, held.iter().flatten().count());
        }
    }
}
