//! Exponential back-off with jitter.

use std::time::Duration;

/// The delays between the attempts of one operation.
///
/// Each delay is between half of its limit and all of it, so that nodes which failed together do not
/// retry together. The limit doubles with every failure, up to a maximum.
#[derive(Debug, Clone)]
pub struct Backoff {
    first: Duration,
    max: Duration,
    failures: u32,
}

impl Backoff {
    /// A back-off whose limit grows from `first` to `max`.
    pub const fn new(first: Duration, max: Duration) -> Self {
        Self {
            first,
            max,
            failures: 0,
        }
    }

    /// Counts a failure, and returns the time until the next attempt.
    pub fn next_delay(&mut self) -> Duration {
        let delay = self.delay(self.failures, rand::random());
        self.failures = self.failures.saturating_add(1);
        delay
    }

    /// Counts a failure, and sleeps until the next attempt.
    pub async fn wait(&mut self) {
        tokio::time::sleep(self.next_delay()).await;
    }

    /// Starts again from the first delay.
    pub fn reset(&mut self) {
        self.failures = 0;
    }

    /// The failures since the last reset.
    pub fn failures(&self) -> u32 {
        self.failures
    }

    /// The delay before retry number `retry`, from 0, for callers that draw `jitter` (0 to 1) themselves.
    pub fn delay(&self, retry: u32, jitter: f64) -> Duration {
        self.limit(retry).mul_f64(0.5 + jitter / 2.0)
    }

    /// The longest delay before retry number `retry`, from 0.
    pub fn limit(&self, retry: u32) -> Duration {
        let factor = 2_u32.saturating_pow(retry);
        self.first.saturating_mul(factor).min(self.max)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    const BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(10));

    #[test]
    fn delays_double_up_to_the_maximum_until_a_reset() {
        let mut backoff = BACKOFF;
        for _ in 0..2 {
            for seconds in [1, 2, 4, 8].into_iter().chain([10; 100]) {
                let limit = Duration::from_secs(seconds);
                assert_eq!(backoff.limit(backoff.failures()), limit);
                assert!((limit / 2..=limit).contains(&backoff.next_delay()));
            }
            backoff.reset();
        }
        assert_eq!(backoff.limit(u32::MAX), Duration::from_secs(10));
    }

    #[test]
    fn callers_that_failed_together_retry_apart() {
        let delays = BTreeSet::from([BACKOFF; 20].map(|mut it| it.next_delay()));
        assert!(delays.len() > 10, "{delays:?}");
    }
}
