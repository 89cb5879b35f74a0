//! Pauses between dispatches under a large fan-out, so that one response carries several revisions.
//!
//! A response costs its stream and its client far more than an event in it. Without pauses,
//! hundreds of streams would take all of the node's CPU and slow the writers. A write after an idle
//! period is never delayed.

use std::time::Duration;

/// The pause for each stream that a dispatch woke: a few times what a response costs.
const PAUSE_PER_STREAM: Duration = Duration::from_micros(16);
/// A shorter pause is not worth a timer.
const PAUSE_MIN: Duration = Duration::from_millis(2);
/// The most that a pause adds to the latency of an event.
const PAUSE_MAX: Duration = Duration::from_millis(25);
/// While pauses batch nothing, one is still tried after at most this many dispatches.
const BACKOFF_MAX: u32 = 128;

/// What one dispatch did.
#[derive(Debug, Clone, Copy)]
pub(super) struct Dispatched {
    pub(super) revisions: i64,
    pub(super) woken_streams: usize,
}

#[derive(Debug, Default)]
pub(super) struct Pacing {
    has_paused: bool,
    /// Doubles with each pause that batched nothing, as when the writer waits for its watchers.
    backoff: u32,
    /// Dispatches left before the next pause.
    unpaced: u32,
}

impl Pacing {
    /// How long after the start of this dispatch the next one may start.
    pub(super) fn pause_after(&mut self, dispatched: Dispatched) -> Option<Duration> {
        if std::mem::take(&mut self.has_paused) {
            self.backoff = match dispatched.revisions {
                2.. => 0,
                _ => (2 * self.backoff).clamp(1, BACKOFF_MAX),
            };
            self.unpaced = self.backoff;
        }
        let streams = u32::try_from(dispatched.woken_streams).unwrap_or(u32::MAX);
        let pause = PAUSE_PER_STREAM.saturating_mul(streams);
        if pause < PAUSE_MIN {
            return None;
        }
        self.has_paused = self.unpaced == 0;
        self.unpaced = self.unpaced.saturating_sub(1);
        self.has_paused.then(|| pause.min(PAUSE_MAX))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The pauses among 1,000 equal dispatches.
    fn pauses(pacing: &mut Pacing, revisions: i64, woken_streams: usize) -> Vec<Duration> {
        let dispatched = Dispatched {
            revisions,
            woken_streams,
        };
        let pauses = (0..1_000).filter_map(|_| pacing.pause_after(dispatched));
        pauses.collect()
    }

    #[test]
    fn only_a_large_fan_out_is_paced_and_never_for_long() {
        let pacing = &mut Pacing::default();
        assert!(pauses(pacing, 5, 100).is_empty());
        assert_eq!(pauses(pacing, 5, 1_000), [Duration::from_millis(16); 1_000]);
        assert_eq!(pauses(pacing, 5, usize::MAX), [PAUSE_MAX; 1_000]);
    }

    #[test]
    fn backs_off_while_pauses_batch_nothing() {
        let pacing = &mut Pacing::default();
        assert!(pauses(pacing, 1, 1_000).len() < 20);
        assert!(pauses(pacing, 5, 1_000).len() >= 1_000 - BACKOFF_MAX as usize);
    }
}
