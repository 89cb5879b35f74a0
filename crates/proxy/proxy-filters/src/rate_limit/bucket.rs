//! A token bucket, stored as the time at which it will be full (the generic cell rate algorithm).
//!
//! Tokens are measured in the time that it takes to add them, so all arithmetic is exact.

use std::time::Duration;

/// A time or a duration, in nanoseconds.
pub(super) type Nanos = u64;

pub(super) const MILLISECOND: Nanos = 1_000_000;
pub(super) const SECOND: Nanos = 1_000_000_000;

pub(super) fn nanos(duration: Duration) -> Nanos {
    duration.as_nanos().try_into().unwrap_or(Nanos::MAX)
}

/// The size and refill rate of a limit's buckets.
#[derive(Debug, Clone, Copy)]
pub(super) struct Rate {
    /// The time to add one token.
    pub(super) token: Nanos,
    /// The time to fill an empty bucket.
    pub(super) capacity: Nanos,
}

impl Rate {
    pub(super) fn new(requests: u32, per: Duration, burst: u32) -> Self {
        let token = (nanos(per) / Nanos::from(requests)).max(1);
        Self {
            token,
            capacity: token.saturating_mul(burst.into()),
        }
    }
}

/// A request exceeds the limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Exceeded {
    /// The time until the bucket has a token.
    pub(super) wait: Nanos,
}

impl Exceeded {
    /// The value of `Retry-After`.
    pub(super) fn retry_after_seconds(self) -> u64 {
        self.wait.div_ceil(SECOND).max(1)
    }
}

/// The default is a full bucket.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Bucket {
    pub(super) full_at: Nanos,
    /// Whether it has rejected a request since it was last full.
    pub(super) has_rejected: bool,
}

impl Bucket {
    /// The time until the bucket is full. It exceeds the capacity if the bucket is overdrawn.
    pub(super) fn debt(&self, now: Nanos) -> Nanos {
        self.full_at.saturating_sub(now)
    }

    /// The time until the bucket has a token.
    pub(super) fn wait(&self, rate: Rate, now: Nanos) -> Nanos {
        (self.debt(now) + rate.token).saturating_sub(rate.capacity)
    }

    /// Takes one token, if there is one.
    pub(super) fn try_take(&mut self, rate: Rate, now: Nanos) -> Result<(), Exceeded> {
        if self.wait(rate, now) > 0 {
            return Err(self.reject(rate, now));
        }
        self.take(rate.token, now);
        Ok(())
    }

    /// Takes tokens whether or not the bucket has them.
    pub(super) fn take(&mut self, tokens: Nanos, now: Nanos) {
        self.has_rejected &= self.full_at > now;
        self.full_at = self.full_at.max(now) + tokens;
    }

    pub(super) fn reject(&mut self, rate: Rate, now: Nanos) -> Exceeded {
        self.has_rejected = true;
        Exceeded {
            wait: self.wait(rate, now),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_burst_passes_and_then_one_request_per_token() {
        let rate = Rate::new(5, Duration::from_secs(60), 3);
        let mut bucket = Bucket::default();
        for _ in 0..3 {
            assert_eq!(bucket.try_take(rate, 0), Ok(()));
        }
        let mut retry_after = |now| {
            let result = bucket.try_take(rate, now);
            result.err().map(Exceeded::retry_after_seconds)
        };
        assert_eq!(retry_after(0), Some(12));
        assert_eq!(retry_after(SECOND / 2), Some(12));
        assert_eq!(retry_after(12 * SECOND - 1), Some(1));
        assert_eq!(retry_after(12 * SECOND), None);
        assert_eq!(retry_after(12 * SECOND), Some(12));
    }

    proptest! {
        #[test]
        fn it_decides_like_a_counter_of_tokens(
            burst in 1..20u32,
            pauses in prop::collection::vec(0..30u64, 1..200),
        ) {
            let rate = Rate::new(50, Duration::from_secs(1), burst);
            // Each millisecond adds one twentieth of a token.
            let capacity = u64::from(burst) * 20;
            let (mut bucket, mut twentieths, mut now) = (Bucket::default(), capacity, 0);
            for pause in pauses {
                now += pause * MILLISECOND;
                twentieths = (twentieths + pause).min(capacity);
                let has_token = twentieths >= 20;
                twentieths -= if has_token { 20 } else { 0 };
                prop_assert_eq!(bucket.try_take(rate, now).is_ok(), has_token);
            }
        }
    }
}
