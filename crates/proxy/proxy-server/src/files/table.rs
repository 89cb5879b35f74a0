//! A bounded map that keeps the entries in use.

use std::collections::HashMap;
use std::hash::Hash;
use std::time::{Duration, Instant};

/// A table that lacks capacity ages at most this often. In between, it refuses new entries.
const PRESSURE_INTERVAL: Duration = Duration::from_secs(1);
/// An entry survives three agings after its last use, at most.
const USES_MAX: u8 = 7;

#[derive(Debug)]
pub(super) struct Table<K, V> {
    slots: HashMap<K, Slot<V>>,
    entries_max: usize,
    next_pressure: Option<Instant>,
}

#[derive(Debug)]
struct Slot<V> {
    value: V,
    uses: u8,
}

impl<K: Hash + Eq, V> Table<K, V> {
    pub(super) fn new(entries_max: usize) -> Self {
        Self {
            slots: HashMap::new(),
            entries_max,
            next_pressure: None,
        }
    }

    /// Counts as a use.
    pub(super) fn get(&mut self, key: &K) -> Option<&V> {
        let slot = self.slots.get_mut(key)?;
        slot.uses = USES_MAX.min(slot.uses + 1);
        Some(&slot.value)
    }

    /// Returns the stored value if its key has been used. A full table drops a value with a new key.
    pub(super) fn insert(&mut self, key: K, value: V, now: Instant) -> Option<&V> {
        let uses = self.slots.remove(&key).map_or(0, |it| it.uses);
        if self.slots.len() >= self.entries_max {
            self.relieve(now);
        }
        if self.slots.len() >= self.entries_max {
            return None;
        }
        let slot = self.slots.entry(key).or_insert(Slot { value, uses });
        (uses > 0).then_some(&slot.value)
    }

    pub(super) fn remove(&mut self, key: &K) {
        self.slots.remove(key);
    }

    /// Ages the table early, because a new entry found no capacity.
    pub(super) fn relieve(&mut self, now: Instant) {
        if self.next_pressure <= Some(now) {
            self.next_pressure = Some(now + PRESSURE_INTERVAL);
            self.age();
        }
    }

    /// Drops the entries without uses, and halves the uses of the others.
    pub(super) fn age(&mut self) {
        self.slots.retain(|_, slot| {
            let is_used = slot.uses > 0;
            slot.uses /= 2;
            is_used
        });
        self.slots.shrink_to(2 * self.slots.len());
    }

    #[cfg(test)]
    pub(super) fn len(&self) -> usize {
        self.slots.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_neither_evicts_a_used_entry_nor_keeps_one_out() {
        let (mut table, mut now) = (Table::new(10), Instant::now());
        for key in 1..10_000 {
            now += PRESSURE_INTERVAL / 100;
            table.insert(key, (), now);
            if key > 50 && table.get(&0).is_none() {
                assert!(key < 200);
                table.insert(0, (), now);
            }
            assert!(table.len() <= 10);
        }
        (0..4).for_each(|_| table.age());
        assert_eq!(table.len(), 0);
    }
}
