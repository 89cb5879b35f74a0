//! Converts the monotonic times of spans to Unix times.

use std::time::{Duration, Instant, SystemTime};

/// A smaller difference between the clocks is ignored.
const DRIFT_MAX: Duration = Duration::from_millis(10);

/// The Unix time of one instant.
///
/// The two clocks cannot be read at the same moment. Keeping one reading for as long as it holds
/// keeps a child span within its parent, even if they are exported separately.
#[derive(Debug, Clone, Copy)]
pub(super) struct Clock {
    pub(super) instant: Instant,
    pub(super) unix_time: Duration,
}

impl Clock {
    pub(super) fn now() -> Self {
        Self {
            instant: Instant::now(),
            unix_time: SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default(),
        }
    }

    /// Follows the system's clock if it has been set.
    pub(super) fn adjust(&mut self, now: Self) {
        if self.unix_time(now.instant).abs_diff(now.unix_time) > DRIFT_MAX {
            *self = now;
        }
    }

    pub(super) fn unix_nanos(&self, at: Instant) -> u64 {
        u64::try_from(self.unix_time(at).as_nanos()).unwrap_or(u64::MAX)
    }

    fn unix_time(&self, at: Instant) -> Duration {
        match at.checked_duration_since(self.instant) {
            Some(later) => self.unix_time + later,
            None => self.unix_time.saturating_sub(self.instant - at),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ignores_jitter_but_follows_a_step() {
        let start = Instant::now();
        let reading = |elapsed, unix_millis| Clock {
            instant: start + Duration::from_secs(elapsed),
            unix_time: Duration::from_millis(unix_millis),
        };
        let mut clock = reading(0, 100_000);
        clock.adjust(reading(1, 101_002));
        assert_eq!(clock.unix_nanos(start), 100_000_000_000);
        clock.adjust(reading(2, 52_000));
        assert_eq!(clock.unix_nanos(start), 50_000_000_000);
    }
}
