//! When the command must be stopped.
//!
//! Times count from boot. That clock is the same in every process, and like the lease it keeps
//! running while the machine is suspended.

use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};
use store_client::Lease;

/// The longest time between SIGTERM and SIGKILL.
const GRACE_MAX: Duration = Duration::from_secs(10);
/// tokio's timers do not count a suspend, so the clock is read at least this often.
const CLOCK_INTERVAL: Duration = Duration::from_millis(100);

/// The time until which a lease is guaranteed.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) struct Deadline {
    /// When the grant or the last acknowledged keep-alive was sent.
    pub(super) sent: Duration,
    /// From the response to it, which may promise less than the grant did.
    pub(super) ttl: Duration,
}

impl Deadline {
    /// The lease must have been requested with the clock [`now`].
    pub(super) fn of(lease: &Lease) -> Self {
        Self {
            sent: lease.renewed_at(),
            ttl: lease.ttl(),
        }
    }

    pub(super) fn terminate_at(self) -> Duration {
        self.last_moment() - self.grace()
    }

    /// The time for SIGKILL, if SIGTERM is sent at `terminated`.
    pub(super) fn kill_at(self, terminated: Duration) -> Duration {
        self.last_moment().min(terminated + self.grace())
    }

    /// The last tenth of the TTL allows for scheduling delays and clock drift.
    fn last_moment(self) -> Duration {
        self.sent + self.ttl * 9 / 10
    }

    fn grace(self) -> Duration {
        GRACE_MAX.min(self.ttl / 5)
    }
}

pub(super) fn now() -> Duration {
    let time = clock_gettime(ClockId::Boottime);
    Duration::try_from(time).expect("the time since boot is not negative")
}

pub(super) async fn sleep_until(time: Duration) {
    while let Some(left) = time.checked_sub(now()) {
        tokio::time::sleep(left.min(CLOCK_INTERVAL)).await;
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn both_signals_precede_the_expiry(sent: u32, ttl in 1..=86_400_u64, late: u32) {
            let (sent, ttl) = (Duration::from_millis(sent.into()), Duration::from_secs(ttl));
            let deadline = Deadline { sent, ttl };
            let terminated = deadline.terminate_at();
            let times = [
                sent,
                // The latest time at which `store-client` hands out a lock.
                sent + ttl * 2 / 5,
                terminated,
                deadline.kill_at(terminated + Duration::from_millis(late.into())),
                sent + ttl,
            ];
            prop_assert!(times.is_sorted_by(|a, b| a < b), "{:?}", times);
        }
    }
}
