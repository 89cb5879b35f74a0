//! A map that grows through a shared reference, so that references to its values stay valid.

use std::cell::OnceCell;
use std::hash::{BuildHasher, Hash};

use foldhash::fast::FixedState;

/// A binary tree whose branches follow the bits of a key's hash. No entry ever moves.
pub(super) struct AppendMap<K, V>(OnceCell<Box<Entry<K, V>>>);

struct Entry<K, V> {
    key: K,
    value: V,
    children: [AppendMap<K, V>; 2],
}

impl<K: Hash + Eq + Clone, V> AppendMap<K, V> {
    pub(super) fn new() -> Self {
        Self(OnceCell::new())
    }

    pub(super) fn get_or_insert_with(&self, key: &K, value: impl Fn() -> V) -> &V {
        let (mut tree, mut bits) = (self, FixedState::default().hash_one(key));
        loop {
            let entry = tree.0.get_or_init(|| {
                Box::new(Entry {
                    key: key.clone(),
                    value: value(),
                    children: [Self::new(), Self::new()],
                })
            });
            if entry.key == *key {
                return &entry.value;
            }
            tree = &entry.children[usize::from(bits & 1 == 1)];
            bits = bits.rotate_right(1);
        }
    }
}
