//! The defence against rapid resets (CVE-2023-44487): a token bucket per connection.
//!
//! A call that is cancelled before its response begins takes a token. Time and responses refill the
//! bucket, so that the count over a connection's lifetime never matters.

use tokio::time::Instant;

/// The minimum refill rate. A port with a high stream limit refills a tenth of that limit per
/// second.
const PER_SECOND_MIN: f64 = 1_000.0;

pub(super) struct ResetRate {
    tokens: f64,
    /// A client may cancel all the calls that it can have open, twice in a row.
    burst: f64,
    per_second: f64,
    refilled: Instant,
}

impl ResetRate {
    pub(super) fn new(calls_max: u32, now: Instant) -> Self {
        let per_second = (f64::from(calls_max) / 10.0).max(PER_SECOND_MIN);
        let burst = 2.0 * f64::from(calls_max).max(per_second);
        Self {
            tokens: burst,
            burst,
            per_second,
            refilled: now,
        }
    }

    pub(super) fn note_response(&mut self) {
        self.refill(1.0);
    }

    /// Counts a cancelled call. Returns false if it exceeds the allowed rate.
    pub(super) fn allow(&mut self, now: Instant) -> bool {
        let elapsed = now - std::mem::replace(&mut self.refilled, now);
        self.refill(elapsed.as_secs_f64() * self.per_second);
        self.tokens -= 1.0;
        self.tokens >= 0.0
    }

    fn refill(&mut self, tokens: f64) {
        self.tokens = (self.tokens + tokens).min(self.burst);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn bursts_up_to_the_stream_limit_can_repeat_for_ever() {
        for (calls_max, pause) in [(200, 1), (100_000, 10)] {
            let mut now = Instant::now();
            let mut rate = ResetRate::new(calls_max, now);
            for _ in 0..20 {
                assert!((0..calls_max).all(|_| rate.allow(now)));
                now += Duration::from_secs(pause);
            }
        }
    }

    #[test]
    fn idle_time_does_not_add_to_the_burst() {
        let start = Instant::now();
        let mut rate = ResetRate::new(5_000, start);
        let later = start + Duration::from_secs(86_400);
        assert_eq!((0..).take_while(|_| rate.allow(later)).count(), 10_000);
    }

    #[test]
    fn a_client_may_cancel_every_other_call_at_any_rate() {
        let now = Instant::now();
        let mut rate = ResetRate::new(200, now);
        for _ in 0..100_000 {
            rate.note_response();
            assert!(rate.allow(now));
        }
    }
}
