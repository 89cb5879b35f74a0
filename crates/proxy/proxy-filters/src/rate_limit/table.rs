//! The buckets of one limit, in bounded memory.
//!
//! The table is a set-associative cache of hashed keys, so the length of a key does not matter. It
//! starts empty and doubles until it reaches its limit. From then on a new key evicts the bucket of
//! its set whose loss matters least. A new client is therefore always admitted, and a flood of new
//! keys evicts other new keys rather than a client that is being limited.

use std::time::Instant;

use parking_lot::{Mutex, MutexGuard};

use super::bucket::{Bucket, Nanos, SECOND, nanos};

/// The maximum number of buckets of one limit.
const KEYS_MAX: usize = 1 << 18;

/// Workers rarely need the same shard at once, and growing one takes well under a millisecond.
const SHARDS: usize = 32;

/// The number of slots that a key can be in.
const WAYS: usize = 8;

/// How long a full bucket keeps its slot, because it may have usage to report.
const GRACE: Nanos = SECOND;

/// A bucket with its key, and the state `S` that the scope of the limit needs.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Slot<S> {
    key: u64,
    pub(super) bucket: Bucket,
    pub(super) state: S,
}

impl<S> Slot<S> {
    fn is_free(&self, now: Nanos) -> bool {
        self.bucket.full_at + GRACE <= now
    }

    /// The slot of a set with the lowest value is replaced first.
    fn value(&self, now: Nanos) -> Nanos {
        let is_limited = self.bucket.has_rejected && self.bucket.full_at > now;
        self.bucket.full_at | if is_limited { 1 << 63 } else { 0 }
    }
}

/// Keys must be uniformly distributed, and unpredictable to clients.
#[derive(Debug)]
pub(super) struct Table<S> {
    epoch: Instant,
    shards: Box<[Mutex<Shard<S>>]>,
}

#[derive(Debug, Default)]
struct Shard<S> {
    /// Empty, or a power of two of sets with [`WAYS`] slots each.
    slots: Vec<Slot<S>>,
    /// The latest time seen. Workers read the clock before they get the lock, and a time that went
    /// backwards would withhold a token.
    now: Nanos,
    evictions: u64,
}

/// The figures for a limit's metrics.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct TableStats {
    /// Buckets that are not full.
    pub(super) keys: usize,
    /// Buckets that were replaced before they were full.
    pub(super) evictions: u64,
}

impl<S: Copy + Default> Table<S> {
    pub(super) fn new(epoch: Instant) -> Self {
        Self {
            epoch,
            shards: (0..SHARDS).map(|_| Mutex::default()).collect(),
        }
    }

    /// Calls `update` with the key's slot and the current time. A new key gets a full bucket.
    pub(super) fn update<T>(
        &self,
        key: u64,
        now: Instant,
        update: impl FnOnce(&mut Slot<S>, Nanos) -> T,
    ) -> T {
        let mut shard = self.lock(key, now);
        let index = shard.find(key).unwrap_or_else(|| shard.insert(key));
        let now = shard.now;
        update(&mut shard.slots[index], now)
    }

    /// Like [`Table::update`], but returns `None` for a key that has no slot.
    pub(super) fn update_existing<T>(
        &self,
        key: u64,
        now: Instant,
        update: impl FnOnce(&mut Slot<S>, Nanos) -> Option<T>,
    ) -> Option<T> {
        let mut shard = self.lock(key, now);
        let (index, now) = (shard.find(key)?, shard.now);
        update(&mut shard.slots[index], now)
    }

    pub(super) fn stats(&self, now: Instant) -> TableStats {
        let mut stats = TableStats::default();
        for index in 0..SHARDS {
            let shard = self.lock(index as u64, now);
            let slots = shard.slots.iter();
            stats.keys += slots.filter(|slot| slot.bucket.full_at > shard.now).count();
            stats.evictions += shard.evictions;
        }
        stats
    }

    fn lock(&self, key: u64, now: Instant) -> MutexGuard<'_, Shard<S>> {
        // Time starts at `GRACE`, so that a slot that was never used is free.
        let now = GRACE + nanos(now.saturating_duration_since(self.epoch));
        let shard = &self.shards[key as usize % SHARDS];
        let mut shard = shard.lock();
        shard.now = shard.now.max(now);
        shard
    }
}

impl<S: Copy + Default> Shard<S> {
    /// The index of the first slot of the key's set. The shard must have slots.
    fn set_start(&self, key: u64) -> usize {
        ((key as usize / SHARDS) & (self.slots.len() / WAYS - 1)) * WAYS
    }

    fn find(&self, key: u64) -> Option<usize> {
        if self.slots.is_empty() {
            return None;
        }
        let start = self.set_start(key);
        let mut set = self.slots[start..start + WAYS].iter();
        set.position(|slot| slot.key == key).map(|way| start + way)
    }

    fn insert(&mut self, key: u64) -> usize {
        if self.slots.is_empty() {
            self.grow();
        }
        let mut index = self.least_valuable(key);
        while !self.slots[index].is_free(self.now) && self.slots.len() < KEYS_MAX / SHARDS {
            self.grow();
            index = self.least_valuable(key);
        }
        let slot = &mut self.slots[index];
        self.evictions += u64::from(slot.bucket.full_at > self.now);
        *slot = Slot::default();
        slot.key = key;
        slot.bucket.full_at = self.now;
        index
    }

    fn least_valuable(&self, key: u64) -> usize {
        let start = self.set_start(key);
        let (mut least, mut least_value) = (start, Nanos::MAX);
        for (way, slot) in self.slots[start..start + WAYS].iter().enumerate() {
            let value = slot.value(self.now);
            if value < least_value {
                (least, least_value) = (start + way, value);
            }
        }
        least
    }

    /// Splits every set in two, so all slots in use find a place.
    fn grow(&mut self) {
        let grown = vec![Slot::default(); (self.slots.len() * 2).max(WAYS)];
        for slot in std::mem::replace(&mut self.slots, grown) {
            if !slot.is_free(self.now) {
                let index = self.least_valuable(slot.key);
                self.slots[index] = slot;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::super::bucket::Rate;
    use super::*;

    const HOUR: Duration = Duration::from_secs(3600);

    fn admits(table: &Table<()>, rate: Rate, client: u64, now: Instant) -> bool {
        let key = client.wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let key = key ^ (key >> 32);
        table.update(key, now, |slot, now| {
            slot.bucket.try_take(rate, now).is_ok()
        })
    }

    fn slots(table: &Table<()>) -> usize {
        let shards = table.shards.iter();
        shards.map(|shard| shard.lock().slots.capacity()).sum()
    }

    #[test]
    fn a_million_keys_neither_reset_an_offender_nor_lock_out_new_clients() {
        // With a burst of 1, the offender's bucket is fuller than that of any later key.
        let (rate, start) = (Rate::new(1, HOUR, 1), Instant::now());
        let table = Table::new(start);
        assert!(admits(&table, rate, 1, start));
        assert!(!admits(&table, rate, 1, start));
        let later = start + Duration::from_secs(1);
        assert!((2..1_000_002).all(|client| admits(&table, rate, client, later)));
        assert!(!admits(&table, rate, 1, later));
        assert!(admits(&table, rate, 2_000_000, later));
        assert!(!admits(&table, rate, 2_000_000, later));

        assert_eq!(slots(&table) * size_of::<Slot<()>>(), 6 << 20);
        let stats = table.stats(later);
        assert_eq!(stats.keys as u64 + stats.evictions, 1_000_002);
    }

    #[test]
    fn growing_keeps_every_bucket() {
        let (rate, now) = (Rate::new(1, HOUR, 1), Instant::now());
        let table = Table::new(now);
        assert!((1..=10_000).all(|client| admits(&table, rate, client, now)));
        assert!((1..=10_000).all(|client| !admits(&table, rate, client, now)));
    }

    #[test]
    fn the_slots_of_full_buckets_are_reused() {
        let (rate, start) = (Rate::new(1, Duration::from_secs(1), 1), Instant::now());
        let table = Table::new(start);
        assert_eq!(slots(&table), 0);
        for client in 1..10_000 {
            admits(&table, rate, client, start + Duration::from_secs(client));
        }
        assert_eq!(slots(&table), SHARDS * WAYS);
    }

    #[test]
    fn workers_with_different_clock_readings_admit_exactly_the_burst() {
        let (rate, start) = (Rate::new(1, HOUR, 1000), Instant::now());
        let table = Table::new(start);
        assert!(admits(&table, rate, 1, start + Duration::from_secs(1)));
        let worker = || (0..500).filter(|_| admits(&table, rate, 1, start)).count();
        let admitted: usize = std::thread::scope(|scope| {
            let workers = [(); 4].map(|()| scope.spawn(worker));
            workers.map(|it| it.join().unwrap()).iter().sum()
        });
        assert_eq!(admitted, 999);
    }
}
