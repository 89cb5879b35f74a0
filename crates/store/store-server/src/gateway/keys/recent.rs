//! A map with a limit in bytes, at which it drops its oldest entries.

use std::collections::{BTreeMap, HashMap};
use std::hash::Hash;

/// Taking a value and inserting it again makes it the newest.
pub(super) struct Recent<K, V, const BYTES_MAX: usize> {
    entries: HashMap<K, Entry<V>>,
    by_age: BTreeMap<u64, K>,
    bytes: usize,
}

struct Entry<V> {
    value: V,
    bytes: usize,
    serial: u64,
}

impl<K, V, const BYTES_MAX: usize> Default for Recent<K, V, BYTES_MAX> {
    fn default() -> Self {
        Self {
            entries: HashMap::new(),
            by_age: BTreeMap::new(),
            bytes: 0,
        }
    }
}

impl<K: Clone + Eq + Hash, V, const BYTES_MAX: usize> Recent<K, V, BYTES_MAX> {
    pub(super) fn take(&mut self, key: &K) -> Option<V> {
        let entry = self.entries.remove(key)?;
        self.by_age.remove(&entry.serial);
        self.bytes -= entry.bytes;
        Some(entry.value)
    }

    /// A value that exceeds the limit by itself is dropped, and displaces no other key.
    pub(super) fn insert(&mut self, key: K, value: V, bytes: usize) {
        self.take(&key);
        if bytes > BYTES_MAX {
            return;
        }
        while self.bytes + bytes > BYTES_MAX
            && let Some((_, oldest)) = self.by_age.pop_first()
        {
            self.take(&oldest);
        }
        let serial = self.by_age.last_key_value().map_or(0, |(it, _)| it + 1);
        self.by_age.insert(serial, key.clone());
        self.bytes += bytes;
        let entry = Entry {
            value,
            bytes,
            serial,
        };
        self.entries.insert(key, entry);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn it_holds_the_newest_entries_that_fit(
            steps in prop::collection::vec((0..8_u8, prop::option::of(0..120_usize)), 0..60),
        ) {
            let (mut recent, mut list) = (Recent::<u8, usize, 100>::default(), Vec::new());
            for (key, bytes) in steps {
                let expected = list.extract_if(.., |(it, _)| *it == key).next();
                let Some(bytes) = bytes else {
                    prop_assert_eq!(recent.take(&key), expected.map(|(_, bytes)| bytes));
                    continue;
                };
                recent.insert(key, bytes, bytes);
                list.extend((bytes <= 100).then_some((key, bytes)));
                while list.iter().map(|(_, bytes)| bytes).sum::<usize>() > 100 {
                    list.remove(0);
                }
                prop_assert!(recent.by_age.values().eq(list.iter().map(|(key, _)| key)));
                prop_assert_eq!(recent.entries.len(), list.len());
            }
        }
    }
}
