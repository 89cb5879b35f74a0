//! When a node attempts to renew a certificate, whether its own or a service's.
//!
//! [`Certificate::renew_at`](crate::Certificate::renew_at) decides when a certificate is due.

use std::time::Duration;

use lifecycle::Backoff;
use tokio::time::Instant;

/// The attempts to renew one certificate.
#[derive(Debug)]
pub struct RenewalSchedule {
    backoff: Backoff,
    retry_at: Option<Instant>,
}

impl RenewalSchedule {
    /// How often to read the wall clock, which can jump, and which runs while the machine is suspended.
    pub const CLOCK_INTERVAL: Duration = Duration::from_secs(1);
    /// The error for a renewal that would have to be repeated at once.
    pub const ALREADY_DUE: &str = "the new certificate is already due for renewal; check that the \
                                   clocks of this machine and of the servers agree";

    /// Whether a certificate that is due may be requested now.
    pub fn may_attempt(&self, now: Instant) -> bool {
        self.retry_at.is_none_or(|at| at <= now)
    }

    /// When to look at the certificate again.
    pub fn next_check(&self, now: Instant) -> Instant {
        let tick = now + Self::CLOCK_INTERVAL;
        self.retry_at.map_or(tick, |at| at.min(tick))
    }

    /// Records a failed attempt, and returns the time of the next.
    pub fn fail(&mut self, now: Instant) -> Instant {
        *self.retry_at.insert(now + self.backoff.next_delay())
    }

    /// The number of failed attempts.
    pub fn failures(&self) -> u32 {
        self.backoff.failures()
    }
}

impl Default for RenewalSchedule {
    fn default() -> Self {
        Self {
            // The maximum bounds the time that a renewal takes once a server is reachable again.
            backoff: Backoff::new(Duration::from_millis(100), Duration::from_secs(5)),
            retry_at: None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failure_delays_the_next_attempt_but_not_the_reading_of_the_clock() {
        let (mut schedule, mut now) = (RenewalSchedule::default(), Instant::now());
        for failures in 0..50 {
            assert!(schedule.may_attempt(now));
            assert_eq!(schedule.failures(), failures);
            let retry_at = schedule.fail(now);
            assert!(!schedule.may_attempt(now) && retry_at <= now + Duration::from_secs(5));
            let tick = now + RenewalSchedule::CLOCK_INTERVAL;
            assert_eq!(schedule.next_check(now), retry_at.min(tick));
            now = retry_at;
        }
    }
}
