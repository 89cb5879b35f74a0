//! A histogram of durations with exponential buckets, independent of any metrics library.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

/// Sixteen bounded buckets and one overflow bucket.
const BUCKETS: usize = 17;

/// A histogram of durations.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Histogram {
    first_bound: Duration,
    counts: [u64; BUCKETS],
    sum: Duration,
}

impl Histogram {
    /// An empty histogram whose first bucket ends at `first_bound`.
    pub const fn new(first_bound: Duration) -> Self {
        Self {
            first_bound,
            counts: [0; BUCKETS],
            sum: Duration::ZERO,
        }
    }

    fn bounds(&self) -> impl Iterator<Item = Duration> {
        (0..BUCKETS - 1).map(|n| self.first_bound.saturating_mul(1 << n))
    }

    /// Records one duration.
    pub fn observe(&mut self, duration: Duration) {
        let bucket = self.bounds().take_while(|bound| *bound < duration).count();
        self.counts[bucket] += 1;
        self.sum = self.sum.saturating_add(duration);
    }

    /// The number of recorded durations.
    pub fn count(&self) -> u64 {
        self.counts.iter().sum()
    }

    /// Their sum, in seconds.
    pub fn seconds(&self) -> f64 {
        self.sum.as_secs_f64()
    }

    /// Each bucket's upper bound in seconds, and its own count (not a cumulative one).
    pub fn buckets(&self) -> Vec<(f64, u64)> {
        let bounds = self.bounds().map(|bound| bound.as_secs_f64());
        bounds.chain([f64::INFINITY]).zip(self.counts).collect()
    }
}

/// A [`Histogram`] that one thread writes and others read. Clones share it.
#[derive(Debug, Clone)]
pub struct SharedHistogram(Arc<Mutex<Histogram>>);

impl SharedHistogram {
    /// See [`Histogram::new`].
    pub fn new(first_bound: Duration) -> Self {
        Self(Arc::new(Mutex::new(Histogram::new(first_bound))))
    }

    /// Records one duration.
    pub fn observe(&self, duration: Duration) {
        let mut histogram = self.0.lock();
        histogram.observe(duration);
    }

    /// The counts so far.
    pub fn snapshot(&self) -> Histogram {
        *self.0.lock()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_a_duration_in_the_first_bucket_that_fits() {
        let mut histogram = Histogram::new(Duration::from_secs(1));
        for millis in [0, 1000, 1001, 4000, 40_000_000] {
            histogram.observe(Duration::from_millis(millis));
        }
        let mut used = histogram.buckets();
        used.retain(|(_, count)| *count > 0);
        assert_eq!(used, [(1.0, 2), (2.0, 1), (4.0, 1), (f64::INFINITY, 1)]);
        assert_eq!(histogram.count(), 5);
        assert!((histogram.seconds() - 40_006.001).abs() < 1e-6);
    }
}
