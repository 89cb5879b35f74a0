//! The monotonic clock of a run, used for all times in histories. The nemesis may change wall time.

use std::time::Duration;

use tokio::time::{Instant, sleep_until};

/// Measures time since the start of the run. Copies agree.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Clock(Instant);

impl Clock {
    /// Starts the clock.
    pub(crate) fn start() -> Self {
        Self(Instant::now())
    }

    /// The time since the start.
    pub(crate) fn now(self) -> Duration {
        self.0.elapsed()
    }

    /// Sleeps until the clock reads `at`.
    pub(crate) async fn sleep_until(self, at: Duration) {
        sleep_until(self.0 + at).await;
    }
}
