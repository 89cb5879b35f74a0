//! When the backend is written, and how much of the disk it may take. Takes the time as an argument.

use std::time::Duration;

use tokio::time::Instant;

/// Writes are light while no more than [`LIGHT_BYTES`] are applied within this time.
const WINDOW: Duration = Duration::from_secs(10);
const LIGHT_BYTES: u64 = 1 << 20;

/// This much is written within a second or two.
pub(super) const QUICK_BYTES: u64 = 64 << 20;

/// sled allocates 512 KiB at a time, and a small store should not be rebuilt often.
const BUDGET_SLACK_BYTES: u64 = 8 << 20;

/// The log needs two free segments to start, and may take one more between two checks.
const RESERVED_SEGMENTS: u64 = 3;

/// The sizes that decide whether there is a backend, in bytes.
#[derive(Debug, Clone, Copy)]
pub(super) struct Sizes {
    /// The state, as the quota counts it.
    pub(super) data: u64,
    /// What the backend lacks.
    pub(super) lag: u64,
    pub(super) free: u64,
    pub(super) segment: u64,
}

impl Sizes {
    pub(super) fn budget(self) -> u64 {
        self.data + self.data / 2 + BUDGET_SLACK_BYTES
    }

    /// What the next segments and the next snapshot need.
    fn reserved(self) -> u64 {
        RESERVED_SEGMENTS * self.segment + self.data
    }

    pub(super) fn is_disk_low(self) -> bool {
        self.free < self.reserved()
    }

    /// Whether the disk is not low after catching up. A new backend must fit with its whole budget.
    pub(super) fn can_write(self, is_new: bool) -> bool {
        self.free
            >= self.reserved()
                + if is_new {
                    self.budget()
                } else {
                    self.lag + self.lag / 2
                }
    }

    /// Such a backend would not shorten a restart, and its state keeps compacted values in memory.
    pub(super) fn is_far_behind(self) -> bool {
        self.lag > QUICK_BYTES.max(self.data / 4)
    }
}

/// The applied index, and the bytes that were applied up to it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Position {
    pub(super) index: u64,
    pub(super) bytes: u64,
}

/// Postpones the backend's work under sustained writes.
#[derive(Debug, Default)]
pub(super) struct Pacing {
    last: Position,
    /// The start of the current window, and the applied bytes at that time.
    window: Option<(Instant, u64)>,
}

impl Pacing {
    /// Called at each check while the backend lacks `lag` bytes. A little is written as soon as the
    /// store is idle, and anything after a window of light writes.
    pub(super) fn is_due(&mut self, position: Position, lag: u64, now: Instant) -> bool {
        let is_idle = std::mem::replace(&mut self.last, position) == position;
        let light = self
            .window
            .filter(|(_, bytes)| position.bytes.saturating_sub(*bytes) <= LIGHT_BYTES);
        let window = light.unwrap_or((now, position.bytes));
        let is_due = (is_idle && lag <= LIGHT_BYTES) || now - window.0 >= WINDOW;
        self.window = (!is_due).then_some(window);
        is_due
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// The seconds at which the backend is written, if `rate` bytes are applied in each of the first.
    fn writes(rate: u64, busy_seconds: u64) -> Vec<u64> {
        let (mut pacing, start, mut written) = (Pacing::default(), Instant::now(), 0);
        let is_written = |second: &u64| {
            let index = busy_seconds.min(*second);
            let (bytes, now) = (index * rate, start + Duration::from_secs(*second));
            let is_due =
                bytes > written && pacing.is_due(Position { index, bytes }, bytes - written, now);
            written = if is_due { bytes } else { written };
            is_due
        };
        (1..100).filter(is_written).collect()
    }

    #[test]
    fn light_writes_are_followed_and_sustained_ones_are_waited_out() {
        assert_eq!(writes(100, 1), [2]);
        assert_eq!(writes(100, 25), [11, 22, 26]);
        assert_eq!(writes(2 << 20, 60), [70]);
        assert_eq!(writes(200 << 10, 100), [0; 0]);
    }

    proptest! {
        #[test]
        fn a_new_backend_never_makes_the_disk_low(
            data in 0..1_u64 << 30, free in 0..1_u64 << 32, segment in 1..1_u64 << 27,
        ) {
            let sizes = Sizes { data, lag: data, free, segment };
            if sizes.can_write(true) {
                let after = Sizes { free: free - sizes.budget(), ..sizes };
                prop_assert!(!after.is_disk_low());
            }
        }
    }
}
