//! A token bucket for events that are normal now and then, and an attack in bulk.

use std::time::{Duration, Instant};

/// One more event is allowed after this time, which makes 100 a second.
const REFILL: Duration = Duration::from_millis(10);

/// How many more events a peer may cause.
#[derive(Debug)]
pub struct TokenBucket {
    spent: u32,
    burst: u32,
    /// The time up to which tokens were refilled.
    refilled: Option<Instant>,
}

impl TokenBucket {
    /// The events that a proxy allows at once.
    pub const BURST: u32 = 1000;

    /// A bucket that allows `burst` events at once.
    pub fn with_burst(burst: u32) -> Self {
        Self {
            spent: 0,
            burst,
            refilled: None,
        }
    }

    /// Takes a token; false if there is none.
    pub fn try_take(&mut self, now: Instant) -> bool {
        let since = self.refilled.unwrap_or(now);
        let due = now.saturating_duration_since(since).as_nanos() / REFILL.as_nanos();
        let due = u32::try_from(due).unwrap_or(u32::MAX);
        self.spent = self.spent.saturating_sub(due);
        self.refilled = Some(match self.spent {
            0 => now,
            _ => since + REFILL * due,
        });
        let is_allowed = self.spent < self.burst;
        self.spent += u32::from(is_allowed);
        is_allowed
    }

    /// Returns a token for useful work, so that the rate grows with a connection's traffic.
    pub fn refund(&mut self) {
        self.spent = self.spent.saturating_sub(1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn drain(bucket: &mut TokenBucket, now: Instant) -> usize {
        (0..).take_while(|_| bucket.try_take(now)).count()
    }

    #[test]
    fn a_burst_is_allowed_and_then_the_rate() {
        let (mut bucket, start) = (TokenBucket::with_burst(1000), Instant::now());
        let after = |millis| start + Duration::from_millis(millis);
        assert_eq!(drain(&mut bucket, start), 1000);
        assert_eq!(drain(&mut bucket, after(1005)), 100);
        assert_eq!(drain(&mut bucket, after(1010)), 1);
        bucket.refund();
        assert_eq!(drain(&mut bucket, after(1010)), 1);
        assert_eq!(drain(&mut bucket, after(3_600_000)), 1000);
    }

    #[test]
    fn a_steady_rate_is_allowed_for_ever() {
        let (mut bucket, start) = (TokenBucket::with_burst(1000), Instant::now());
        assert!((0..100_000).all(|event| bucket.try_take(start + REFILL * event)));
    }
}
