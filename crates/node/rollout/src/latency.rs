//! A latency histogram.

use serde::{Deserialize, Serialize};

/// The upper bounds of all buckets but the last. They are among the proxy's own bounds.
const BOUNDS_MS: [u64; 12] = [1, 5, 10, 25, 50, 100, 250, 500, 1000, 2500, 5000, 10_000];

/// The number of requests by duration.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Latency([u64; BOUNDS_MS.len() + 1]);

impl Latency {
    /// Collects buckets, each an upper bound in milliseconds and the count of that bucket alone.
    pub fn from_buckets(buckets: impl IntoIterator<Item = (f64, u64)>) -> Self {
        let mut latency = Self::default();
        for (upper_ms, count) in buckets {
            let index = BOUNDS_MS.partition_point(|bound| (*bound as f64) < upper_ms);
            latency.0[index] = latency.0[index].saturating_add(count);
        }
        latency
    }

    /// Adds the requests of another histogram.
    pub fn add(&mut self, other: &Self) {
        *self = self.combine(*other, u64::saturating_add);
    }

    pub(crate) fn combine(self, other: Self, operation: impl Fn(u64, u64) -> u64) -> Self {
        Self(std::array::from_fn(|at| operation(self.0[at], other.0[at])))
    }

    pub(crate) fn count(&self) -> u64 {
        self.slower_than(0)
    }

    /// The requests that took long enough to show in a gauge of old requests.
    pub(crate) fn old(&self) -> u64 {
        self.slower_than(2500)
    }

    /// The requests that certainly took longer than `limit_ms`.
    pub(crate) fn slower_than(&self, limit_ms: u64) -> u64 {
        let lower_bounds = [0].into_iter().chain(BOUNDS_MS);
        let buckets = lower_bounds.zip(self.0);
        let slow = buckets.filter(|(lower_ms, _)| *lower_ms >= limit_ms);
        slow.fold(0, |sum, (_, count)| sum.saturating_add(count))
    }

    /// The upper bound of the bucket that holds the 90th percentile, or the highest bound.
    pub(crate) fn p90_ms(&self) -> Option<u64> {
        let count = self.count();
        let mut bounds = BOUNDS_MS.into_iter();
        let bound = bounds.find(|bound| self.slower_than(*bound) <= count / 10);
        (count > 0).then_some(bound.unwrap_or(BOUNDS_MS[BOUNDS_MS.len() - 1]))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bucket_is_slow_only_if_all_of_it_is() {
        let latency =
            Latency::from_buckets([(0.5, 80), (100.0, 10), (250.0, 7), (f64::INFINITY, 3)]);
        assert_eq!(latency.count(), 100);
        assert_eq!(latency.p90_ms(), Some(100));
        assert_eq!(latency.slower_than(100), 10);
        assert_eq!(latency.slower_than(101), 3);
        assert_eq!(Latency::default().p90_ms(), None);
    }
}
