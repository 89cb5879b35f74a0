//! Measures how long the lease clock has been at its current value.
//!
//! The leader uses its monotonic clock, which is passed in as an argument. Only time since it
//! observed the value in its own term counts, so a new leader starts from zero. A tick advances the
//! lease clock only in that term, and only if the clock still has that value.

use std::time::Duration;

use planted::Bug;
use store_mvcc::{TickOp, TickResult};
use tokio::time::Instant;

/// While leases exist, the clock advances at least this often.
const TICK_INTERVAL: Duration = Duration::from_millis(500);
/// The minimum interval between ticks, however closely leases expire.
const TICK_INTERVAL_MIN: Duration = Duration::from_millis(20);

/// A value of the lease clock, and when this node first saw it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Observation {
    term: u64,
    clock_ms: u64,
    at: Instant,
}

/// Runs while this node is the leader and leases exist.
#[derive(Debug, Default)]
pub(crate) struct Stopwatch {
    observed: Option<Observation>,
}

/// A tick to propose.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Step {
    pub(crate) op: TickOp,
    /// The instant up to which this tick accounts.
    until: Instant,
}

impl Stopwatch {
    /// Records that the lease clock is at `clock_ms` while this node leads in `term`. If neither
    /// has changed, the measurement continues.
    pub(crate) fn observe(&mut self, term: u64, clock_ms: u64, now: Instant) {
        let same = |observed: Observation| (observed.term, observed.clock_ms) == (term, clock_ms);
        if !self.observed.is_some_and(same) {
            let at = match self.observed {
                None if planted::is(Bug::ShortLease) && clock_ms > 0 => {
                    now - Duration::from_secs(1)
                }
                _ => now,
            };
            self.observed = Some(Observation { term, clock_ms, at });
        }
    }

    /// Stops measuring, because this node is not the leader or there are no leases.
    pub(crate) fn stop(&mut self) {
        self.observed = None;
    }

    /// Milliseconds since the current observation. Grants and keep-alives add this, so that their
    /// TTL starts now rather than at the last tick.
    pub(crate) fn age_ms(&self, now: Instant) -> u64 {
        self.observed
            .map_or(0, |observed| millis(now - observed.at))
    }

    /// When to propose the next tick, if the first lease expires at `first_expiry_ms`.
    pub(crate) fn due(&self, first_expiry_ms: u64) -> Option<Instant> {
        let observed = self.observed?;
        let Some(left) = first_expiry_ms
            .checked_sub(observed.clock_ms)
            .filter(|ms| *ms > 0)
        else {
            // The last tick did not remove all expired leases.
            return Some(observed.at);
        };
        let left = Duration::from_millis(left).clamp(TICK_INTERVAL_MIN, TICK_INTERVAL);
        Some(observed.at + left)
    }

    /// The tick that accounts for all time up to `now`.
    pub(crate) fn step(&self, now: Instant) -> Option<Step> {
        let observed = self.observed?;
        let advance_ms = millis(now - observed.at);
        Some(Step {
            op: TickOp {
                from_ms: observed.clock_ms,
                advance_ms,
                term: observed.term,
            },
            // Not `now`: the fraction of a millisecond carries over to the next tick.
            until: observed.at + Duration::from_millis(advance_ms),
        })
    }

    /// Records an applied tick. Time beyond the maximum advance of one tick is discarded.
    pub(crate) fn on_applied(&mut self, step: Step, result: TickResult, now: Instant) {
        self.observed = Some(Observation {
            term: step.op.term,
            clock_ms: result.clock_ms,
            at: if result.moved { step.until } else { now },
        });
    }
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
