//! How many keys a subtree has now, and how many it had at an earlier revision.

use std::ops::Range;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

/// The revision that deletes a live key.
pub(super) const NEVER: i64 = i64::MAX;

/// The cache holds a count in this many bits, and its revision in the rest. Larger numbers are not
/// cached.
const COUNT_BITS: u32 = 20;

/// A summary of the lifetimes of a subtree's keys.
#[derive(Debug)]
pub(super) struct Counts {
    live: usize,
    first_created: i64,
    last_created_or_deleted: i64,
    /// The latest count that needed a scan, since the next page of a list asks for the same
    /// revision. It depends only on the subtree, so it is valid in every image that shares it.
    cache: AtomicU64,
}

impl Counts {
    /// The summary of one key.
    pub(super) fn of(lifetime: &Range<i64>) -> Self {
        let is_live = lifetime.end == NEVER;
        Self {
            live: usize::from(is_live),
            first_created: lifetime.start,
            last_created_or_deleted: if is_live {
                lifetime.start
            } else {
                lifetime.end
            },
            ..Self::default()
        }
    }

    /// The summary of both sets of keys.
    pub(super) fn plus(self, other: &Self) -> Self {
        Self {
            live: self.live + other.live,
            first_created: self.first_created.min(other.first_created),
            last_created_or_deleted: self
                .last_created_or_deleted
                .max(other.last_created_or_deleted),
            ..Self::default()
        }
    }

    pub(super) fn live(&self) -> usize {
        self.live
    }

    /// The number of keys at `revision`, if it is known without a scan.
    pub(super) fn at(&self, revision: i64) -> Option<usize> {
        if revision >= self.last_created_or_deleted {
            return Some(self.live);
        }
        if revision < self.first_created {
            return Some(0);
        }
        let cache = self.cache.load(Relaxed);
        let count = cache % (1 << COUNT_BITS);
        (cache >> COUNT_BITS == revision as u64).then_some(count as usize)
    }

    pub(super) fn cache(&self, revision: i64, count: usize) {
        if let Some(shifted) = (revision as u64).checked_mul(1 << COUNT_BITS)
            && count < 1 << COUNT_BITS
        {
            self.cache.store(shifted | count as u64, Relaxed);
        }
    }
}

impl Default for Counts {
    /// The summary of no keys.
    fn default() -> Self {
        Self {
            live: 0,
            first_created: NEVER,
            last_created_or_deleted: 0,
            // No key exists at revision 0.
            cache: AtomicU64::new(0),
        }
    }
}

impl Clone for Counts {
    fn clone(&self) -> Self {
        Self {
            cache: AtomicU64::new(self.cache.load(Relaxed)),
            ..*self
        }
    }
}
