//! Shares what is compiled from a key among all configs of the process that have that key.
//!
//! An interner owns no value. An entry is removed with its last handle, so the limits of the live
//! configs are its limit, and nothing is evicted.

use std::collections::HashMap;
use std::fmt;
use std::hash::Hash;
use std::ops::Deref;
use std::sync::{Arc, LazyLock, Weak};

use parking_lot::Mutex;

type Entries<K, V> = Mutex<HashMap<Arc<K>, Weak<Entry<K, V>>>>;

/// The values that are in use, by key.
pub(crate) struct Interner<K: Eq + Hash + ?Sized + 'static, V: 'static>(LazyLock<Entries<K, V>>);

/// A handle of a shared value. Using the value takes no lock.
pub(crate) struct Interned<K: Eq + Hash + ?Sized + 'static, V: 'static>(Arc<Entry<K, V>>);

struct Entry<K: Eq + Hash + ?Sized + 'static, V: 'static> {
    key: Arc<K>,
    value: V,
    interner: &'static Interner<K, V>,
}

impl<K: Eq + Hash + ?Sized, V> Interner<K, V> {
    pub(crate) const fn new() -> Self {
        Self(LazyLock::new(Mutex::default))
    }

    /// The value for `key`. Unless it is in use, `compile` builds it, without the lock.
    pub(crate) fn get_or_compile<'k, E>(
        &'static self,
        key: &'k K,
        compile: impl FnOnce() -> Result<V, E>,
    ) -> Result<Interned<K, V>, E>
    where
        Arc<K>: From<&'k K>,
    {
        if let Some(entry) = self.0.lock().get(key).and_then(Weak::upgrade) {
            return Ok(Interned(entry));
        }
        let value = compile()?;
        let mut entries = self.0.lock();
        // Another thread may have been faster.
        if let Some(entry) = entries.get(key).and_then(Weak::upgrade) {
            return Ok(Interned(entry));
        }
        let entry = Arc::new(Entry {
            key: key.into(),
            value,
            interner: self,
        });
        entries.insert(Arc::clone(&entry.key), Arc::downgrade(&entry));
        Ok(Interned(entry))
    }

    #[cfg(test)]
    pub(crate) fn contains(&self, key: &K) -> bool {
        self.0.lock().contains_key(key)
    }
}

impl<K: Eq + Hash + ?Sized, V> Drop for Entry<K, V> {
    fn drop(&mut self) {
        let mut entries = self.interner.0.lock();
        // The key may already have a new entry.
        let listed = entries.get(&*self.key);
        if listed.is_some_and(|it| it.strong_count() == 0) {
            entries.remove(&*self.key);
        }
        let length = entries.len();
        if length < entries.capacity() / 8 {
            entries.shrink_to(2 * length);
        }
    }
}

impl<K: Eq + Hash + ?Sized, V> Interned<K, V> {
    pub(crate) fn key(&self) -> &Arc<K> {
        &self.0.key
    }
}

impl<K: Eq + Hash + ?Sized, V> Deref for Interned<K, V> {
    type Target = V;

    fn deref(&self) -> &V {
        &self.0.value
    }
}

impl<K: Eq + Hash + ?Sized, V> Clone for Interned<K, V> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

/// Handles of one interner are equal if their keys are.
impl<K: Eq + Hash + ?Sized, V> PartialEq for Interned<K, V> {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl<K: Eq + Hash + ?Sized, V> Eq for Interned<K, V> {}

impl<K: Eq + Hash + fmt::Debug + ?Sized, V> fmt::Debug for Interned<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.key().fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    type Lengths = Interner<str, usize>;

    fn intern(interner: &'static Lengths, key: &str) -> Interned<str, usize> {
        let compile = || Ok::<_, ()>(key.len());
        interner.get_or_compile(key, compile).unwrap()
    }

    #[test]
    fn a_value_is_compiled_once_and_released_with_its_last_handle() {
        static LENGTHS: Lengths = Interner::new();
        let first = intern(&LENGTHS, "a");
        let second = LENGTHS.get_or_compile("a", || Err(())).unwrap();
        assert_eq!(first, second);
        drop(first);
        assert!(LENGTHS.contains("a"));
        drop(second);
        assert!(LENGTHS.get_or_compile("a", || Err(())).is_err());
        assert!(!LENGTHS.contains("a"));

        let many = Vec::from_iter((0..5000).map(|at| intern(&LENGTHS, &at.to_string())));
        drop(many);
        assert!(LENGTHS.0.lock().capacity() < 16);
    }

    #[test]
    fn threads_that_race_share_one_value_and_leave_nothing() {
        static LENGTHS: Lengths = Interner::new();
        std::thread::scope(|scope| {
            for _ in 0..4 {
                scope.spawn(|| {
                    for _ in 0..5000 {
                        assert_eq!(intern(&LENGTHS, "a"), intern(&LENGTHS, "a"));
                    }
                });
            }
        });
        assert!(!LENGTHS.contains("a"));
    }
}
