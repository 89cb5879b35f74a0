//! When to renew a certificate, and when to retry a failed attempt.
//!
//! `jitter` is a random number from 0 to 1.

use std::time::Duration;

use crate::certificate::Validity;
use crate::error::{Error, ErrorKind, LimitScope};

/// The delays after consecutive failures, in seconds. The first is short, because the next attempt
/// uses another challenge type. Let's Encrypt allows five failed validations an hour.
const BACK_OFF: [u64; 8] = [3, 60, 300, 1200, 3600, 7200, 14_400, 21_600];
const LOCAL_BACK_OFF_MAX: u64 = 60;
const UNAVAILABLE_BACK_OFF_MAX: u64 = 1200;
/// The shortest delay after a rate limit that specifies none.
const RATE_LIMIT_BACK_OFF_MIN: u64 = 3600;
/// The pauses of an issuer after consecutive limits of unknown scope, in seconds. The more hosts are
/// refused in a row, the likelier it is that all would be.
const PAUSES: [u64; 6] = [0, 3, 60, 300, 1200, 3600];

/// When to renew a certificate that was obtained at `now`: after 60 to 67 % of the time that it has
/// left. Counting from `now` keeps a backdated certificate from being due immediately.
pub fn renewal_time(validity: Validity, now: u64, jitter: f64) -> u64 {
    let remaining = validity.not_after.saturating_sub(now);
    let delay = remaining as f64 * (0.6 + jitter / 15.0);
    now + (delay as u64).max(BACK_OFF[0])
}

/// How long to wait after `error`, the last of `failures` consecutive ones.
pub fn retry_delay(error: &Error, failures: u32, jitter: f64) -> Duration {
    let step = (failures.saturating_sub(1) as usize).min(BACK_OFF.len() - 1);
    let seconds = match (error.kind(), error.retry_after()) {
        (ErrorKind::Local, _) => BACK_OFF[step].min(LOCAL_BACK_OFF_MAX),
        (ErrorKind::Unavailable, _) => BACK_OFF[step].min(UNAVAILABLE_BACK_OFF_MAX),
        (ErrorKind::RateLimited, None) => BACK_OFF[step].max(RATE_LIMIT_BACK_OFF_MIN),
        _ => BACK_OFF[step],
    };
    let back_off = Duration::from_secs(seconds).mul_f64(1.0 + jitter / 4.0);
    back_off.max(error.retry_after().unwrap_or_default())
}

/// How long no host may order after the limit `error`, the last of `refusals` consecutive ones.
pub fn pause_length(error: &Error, scope: LimitScope, refusals: u32) -> Duration {
    let step = |index: u32| Duration::from_secs(PAUSES[(index as usize).min(PAUSES.len() - 1)]);
    match (scope, error.retry_after()) {
        (LimitScope::Host, _) => Duration::ZERO,
        (LimitScope::Issuer, Some(asked)) => asked,
        (LimitScope::Issuer, None) => step(refusals.saturating_add(1)),
        (LimitScope::Unknown, asked) => {
            step(refusals.saturating_sub(1)).min(asked.unwrap_or(Duration::MAX))
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn renews_with_a_third_of_the_time_left(
            now in 0..1u64 << 33, left in 10..1u64 << 28, jitter in 0.0..1.0,
        ) {
            let validity = Validity { not_before: 0, not_after: now + left };
            let delay = renewal_time(validity, now, jitter) - now;
            prop_assert!(delay >= left / 2 && delay <= left * 2 / 3 + 1);
        }

        #[test]
        fn never_retries_before_retry_after(
            failures: u32, seconds in 0..600_000u64, jitter in 0.0..1.0,
        ) {
            let asked = Duration::from_secs(seconds);
            for kind in [ErrorKind::RateLimited, ErrorKind::Unavailable] {
                let error = Error::new(kind, "").with_retry_after(Some(asked));
                let delay = retry_delay(&error, failures, jitter);
                prop_assert!(delay >= asked && delay >= Duration::from_secs(3));
            }
        }
    }

    #[test]
    fn a_pause_grows_with_the_evidence_that_all_hosts_are_limited() {
        let pauses = |scope, asked: Option<u64>| {
            let error = Error::local("").with_retry_after(asked.map(Duration::from_secs));
            [1, 2, 3, u32::MAX].map(|refusals| pause_length(&error, scope, refusals).as_secs())
        };
        assert_eq!(pauses(LimitScope::Issuer, Some(9000)), [9000; 4]);
        assert_eq!(pauses(LimitScope::Issuer, None), [60, 300, 1200, 3600]);
        assert_eq!(pauses(LimitScope::Unknown, Some(9000)), [0, 3, 60, 3600]);
        assert_eq!(pauses(LimitScope::Unknown, Some(10)), [0, 3, 10, 10]);
    }

    #[test]
    fn stays_within_five_failed_validations_an_hour() {
        let error = Error::new(ErrorKind::Validation, "");
        let sixth_attempt: Duration = (1..=5).map(|n| retry_delay(&error, n, 0.0)).sum();
        assert!(sixth_attempt > Duration::from_secs(3600));
    }

    #[test]
    fn the_longest_delay_depends_on_the_cause() {
        let delay = |kind, failures| retry_delay(&Error::new(kind, ""), failures, 0.0).as_secs();
        assert_eq!(delay(ErrorKind::Local, u32::MAX), 60);
        assert_eq!(delay(ErrorKind::Unavailable, u32::MAX), 1200);
        assert_eq!(delay(ErrorKind::Rejected, u32::MAX), 21_600);
        assert_eq!(delay(ErrorKind::RateLimited, 1), 3600);
    }
}
