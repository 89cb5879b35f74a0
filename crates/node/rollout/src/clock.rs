//! A roll-out's own time, which survives leader changes and ignores wild wall clocks.
//!
//! A leader advances it by its monotonic clock, and stores it with each write. The next leader
//! continues from there, and adds the gap that the wall clocks show only if that is plausible. So a
//! deadline is not restarted, and a wrong clock moves it by no more than one plausible gap.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// The longest plausible time without a leader. A longer outage does not count towards deadlines.
const ELECTION_MAX_MS: u64 = 15_000;

/// The leader's clocks.
#[derive(Debug, Clone, Copy)]
pub struct Now {
    /// The wall clock.
    pub unix_ms: u64,
    /// A monotonic clock with any origin.
    pub monotonic: Duration,
}

/// The stored reading.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Checkpoint {
    /// The time since the roll-out began.
    pub(crate) elapsed_ms: u64,
    /// The writer's wall clock.
    pub(crate) unix_ms: u64,
}

impl Checkpoint {
    /// Estimates the roll-out's time, given that a leader writes a checkpoint every `interval_ms`.
    pub(crate) fn estimate(self, unix_ms: u64, interval_ms: u64) -> u64 {
        let gap = unix_ms.checked_sub(self.unix_ms);
        let plausible = gap.filter(|gap| *gap <= interval_ms + ELECTION_MAX_MS);
        self.elapsed_ms.saturating_add(plausible.unwrap_or(0))
    }
}

/// Ties the roll-out's time to one leader's monotonic clock.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Anchor {
    pub(crate) elapsed_ms: u64,
    pub(crate) monotonic: Duration,
}

impl Anchor {
    pub(crate) fn elapsed_ms(self, now: Now) -> u64 {
        let passed = now.monotonic.saturating_sub(self.monotonic).as_millis();
        let passed = u64::try_from(passed).unwrap_or(u64::MAX);
        self.elapsed_ms.saturating_add(passed)
    }
}
