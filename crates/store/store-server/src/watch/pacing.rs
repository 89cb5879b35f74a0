//! Pauses between dispatches under a large fan-out, so that one response carries several revisions.
//!
//! A response costs its stream and its client far more than an event in it. Without pauses,
//! hundreds of streams would take all of the node's CPU and slow the writers. A write after an idle
//! period is never delayed.

use std::time::Duration;

/// The pause for each stream that a dispatch woke. It must outlast what the responses cost a
/// client, which also has streams on the other members: while that client is busy it does not
/// write, so a shorter pause batches nothing and is given up.
const PAUSE_PER_STREAM: Duration = Duration::from_micros(80);
/// A smaller fan-out is not worth a delay.
const STREAMS_MIN: u32 = 125;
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
        if streams < STREAMS_MIN {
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
        assert_eq!(pauses(pacing, 5, 200), [Duration::from_millis(16); 1_000]);
        assert_eq!(pauses(pacing, 5, usize::MAX), [PAUSE_MAX; 1_000]);
    }

    #[test]
    fn batches_for_a_writer_that_first_reads_the_responses_of_three_members() {
        let (reading, put) = (1_000 * Duration::from_micros(15), Duration::from_millis(1));
        let (mut pacing, mut revisions) = (Pacing::default(), 1);
        for _ in 0..100 {
            let pause = pacing.pause_after(Dispatched {
                revisions,
                woken_streams: 333,
            });
            let writing = pause.unwrap_or_default().saturating_sub(reading);
            revisions = (writing.div_duration_f64(put) as i64).max(1);
            assert!(revisions > 5);
        }
    }

    #[test]
    fn backs_off_while_pauses_batch_nothing() {
        let pacing = &mut Pacing::default();
        assert!(pauses(pacing, 1, 1_000).len() < 20);
        assert!(pauses(pacing, 5, 1_000).len() >= 1_000 - BACKOFF_MAX as usize);
    }
}
