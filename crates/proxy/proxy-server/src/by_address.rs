//! A map keyed by the address of a compiled config object, so that a request finds the worker's
//! state for it without hashing a string.

use std::collections::HashMap;
use std::hash::{BuildHasherDefault, Hasher};

/// The owner must keep each address from being reused while it is a key.
pub(crate) type ByAddress<T> = HashMap<usize, T, BuildHasherDefault<PointerHasher>>;

/// Fibonacci hashing for pointers (Knuth, The Art of Computer Programming, 6.4). Clients cannot
/// choose them, so they cannot force collisions.
#[derive(Debug, Default)]
pub(crate) struct PointerHasher(u64);

impl Hasher for PointerHasher {
    fn write(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.write_usize(usize::from(*byte));
        }
    }

    fn write_usize(&mut self, address: usize) {
        self.0 = (self.0 ^ address as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        self.0 ^= self.0 >> 32;
    }

    fn finish(&self) -> u64 {
        self.0
    }
}
