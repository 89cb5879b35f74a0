//! A worker's cache of verified tokens. A signature check costs more than the rest of a request.

use std::collections::HashMap;
use std::mem;

/// The end of a token, which is part of its signature. That is as good as a hash of the whole.
type Tail = [u8; 16];

/// Keeps the recently used tokens, in two halves. When the newer half is full, the older one is
/// dropped; a token that is used again moves to the newer half.
pub(crate) struct TokenCache<T> {
    newer: HashMap<Tail, Entry<T>>,
    older: HashMap<Tail, Entry<T>>,
    newer_bytes: usize,
    half_bytes_max: usize,
}

struct Entry<T> {
    token: Box<[u8]>,
    value: T,
}

impl<T: Clone> TokenCache<T> {
    /// `bytes_max` limits the total length of the tokens.
    pub(crate) fn new(bytes_max: usize) -> Self {
        Self {
            newer: HashMap::new(),
            older: HashMap::new(),
            newer_bytes: 0,
            half_bytes_max: bytes_max / 2,
        }
    }

    pub(crate) fn get(&mut self, token: &[u8]) -> Option<T> {
        let tail: &Tail = token.last_chunk()?;
        // Only the holder of a token knows its tail, so the time that this takes reveals nothing.
        let is_same = |entry: &&Entry<T>| *entry.token == *token;
        if let Some(entry) = self.newer.get(tail).filter(is_same) {
            return Some(entry.value.clone());
        }
        let value = self.older.get(tail).filter(is_same)?.value.clone();
        self.older.remove(tail);
        self.insert(token, value.clone());
        Some(value)
    }

    pub(crate) fn insert(&mut self, token: &[u8], value: T) {
        let Some(tail) = token
            .last_chunk()
            .filter(|_| token.len() <= self.half_bytes_max)
        else {
            return;
        };
        if self.newer_bytes + token.len() > self.half_bytes_max {
            self.older = mem::take(&mut self.newer);
            self.newer_bytes = 0;
        }
        self.newer_bytes += token.len();
        if let Some(replaced) = self.newer.insert(
            *tail,
            Entry {
                token: token.into(),
                value,
            },
        ) {
            self.newer_bytes -= replaced.token.len();
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_token_in_use_survives_any_number_of_others() {
        let mut cache = TokenCache::new(200);
        cache.insert(b"the token that is in use", 0);
        for number in 1..100 {
            cache.insert(format!("{number:020}").as_bytes(), number);
            assert_eq!(cache.get(b"the token that is in use"), Some(0));
        }
        assert_eq!(cache.get(format!("{:020}", 1).as_bytes()), None);
    }

    proptest! {
        /// Many of these tokens share a tail.
        #[test]
        fn the_cache_is_bounded_and_never_confuses_tokens(
            tokens in prop::collection::vec("[ab]{0,2}x{0,60}0{14}[01]{2}", 0..60),
        ) {
            let mut cache = TokenCache::new(128);
            for token in &tokens {
                match cache.get(token.as_bytes()) {
                    Some(found) => prop_assert_eq!(found, token),
                    None => cache.insert(token.as_bytes(), token),
                }
                let entries = cache.newer.values().chain(cache.older.values());
                prop_assert!(entries.map(|entry| entry.token.len()).sum::<usize>() <= 128);
            }
        }
    }
}
