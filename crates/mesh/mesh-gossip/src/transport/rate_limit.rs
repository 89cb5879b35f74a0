//! A token bucket that limits rejects and log lines about dropped datagrams.

use std::time::{Duration, Instant};

/// Holds up to `burst` tokens and gains one per `interval`.
#[derive(Debug)]
pub(crate) struct TokenBucket {
    interval: Duration,
    burst: u32,
    tokens: u32,
    refilled_at: Instant,
    denied: u64,
}

impl TokenBucket {
    pub(crate) fn new(burst: u32, interval: Duration, now: Instant) -> Self {
        Self {
            interval,
            burst,
            tokens: burst,
            refilled_at: now,
            denied: 0,
        }
    }

    /// Takes a token if one is available, and returns how many requests were denied since the last
    /// success.
    pub(crate) fn try_take(&mut self, now: Instant) -> Option<u64> {
        let gained =
            now.duration_since(self.refilled_at).as_nanos() / self.interval.as_nanos().max(1);
        let gained = u32::try_from(gained).unwrap_or(u32::MAX);
        if gained > 0 {
            self.tokens = self.tokens.saturating_add(gained).min(self.burst);
            self.refilled_at = now;
        }
        if self.tokens == 0 {
            self.denied += 1;
            return None;
        }
        self.tokens -= 1;
        Some(std::mem::take(&mut self.denied))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_burst_passes_then_the_rate_holds() {
        let start = Instant::now();
        let second = Duration::from_secs(1);
        let mut bucket = TokenBucket::new(2, second, start);
        assert_eq!(bucket.try_take(start), Some(0));
        assert_eq!(bucket.try_take(start), Some(0));
        assert_eq!(bucket.try_take(start), None);
        assert_eq!(bucket.try_take(start + second / 2), None);
        assert_eq!(
            bucket.try_take(start + second),
            Some(2),
            "two were denied in between"
        );
        assert_eq!(bucket.try_take(start + second), None);
        assert_eq!(bucket.try_take(start + 100 * second), Some(1));
        assert_eq!(
            bucket.try_take(start + 100 * second),
            Some(0),
            "no more than the burst is saved"
        );
        assert_eq!(bucket.try_take(start + 100 * second), None);
    }
}
