//! How long an instance may run before its worker does something else.

use std::mem::replace;
use std::time::{Duration, Instant};

const LENGTH: Duration = Duration::from_millis(1);
/// A slice has at least this many short steps, such as callbacks or copies of a page.
const STEPS_MIN: u32 = 16;

pub(crate) struct TimeSlice {
    started: Instant,
    lap_started: Instant,
    steps: u32,
}

impl TimeSlice {
    pub(crate) fn start() -> Self {
        let now = Instant::now();
        Self {
            started: now,
            lap_started: now,
            steps: 0,
        }
    }

    pub(super) fn has_expired(&self) -> bool {
        self.started.elapsed() >= LENGTH
    }

    /// Counts a short step, and returns whether there is time for it.
    pub(crate) fn admits_step(&mut self) -> bool {
        self.steps += 1;
        self.steps <= STEPS_MIN || !self.has_expired()
    }

    /// The time since the last call, or since the start.
    pub(super) fn lap(&mut self) -> Duration {
        let now = Instant::now();
        now - replace(&mut self.lap_started, now)
    }
}
