//! The one clock of a run.
//!
//! Owns what "now" means in every history. Never the time of day: that one may be a fault.

use std::time::Duration;

use tokio::time::{Instant, sleep_until};

/// Counts from the start of the run. A copy tells the same time.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Clock(Instant);

impl Clock {
    /// Begins now.
    pub(crate) fn start() -> Self {
        Self(Instant::now())
    }

    /// The time since the start.
    pub(crate) fn now(self) -> Duration {
        self.0.elapsed()
    }

    /// Waits until it is `at`.
    pub(crate) async fn sleep_until(self, at: Duration) {
        sleep_until(self.0 + at).await;
    }
}
