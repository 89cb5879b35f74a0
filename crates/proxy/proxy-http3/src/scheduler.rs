//! The order in which streams get the send window: small output first, and then the oldest.

/// Output up to this size may overtake older output.
const SMALL_BYTES_MAX: usize = 8 << 10;
/// How far small output may get ahead. Beyond this it has half of the window, so that it cannot
/// starve large bodies.
const LEAD_BYTES_MAX: usize = 32 << 10;

/// Shares the send window of one connection.
#[derive(Debug, Default)]
pub(crate) struct Scheduler {
    /// The bytes that were sent first, less those sent in order since.
    lead: usize,
}

impl Scheduler {
    /// Serves `queue`, which is oldest first. `flush` skips a stream that has more than the given
    /// number of bytes to send, and returns how many it wrote.
    pub(crate) fn run<S: Copy>(&mut self, queue: &[S], mut flush: impl FnMut(S, usize) -> usize) {
        for &stream in queue {
            if self.lead < LEAD_BYTES_MAX {
                self.lead += flush(stream, SMALL_BYTES_MAX);
            }
        }
        for &stream in queue {
            self.lead = self.lead.saturating_sub(flush(stream, usize::MAX));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_responses_overtake_a_body_without_starving_it() {
        let (mut scheduler, mut sent) = (Scheduler::default(), [0_usize; 2]);
        let pending: [usize; 2] = [32 << 10, 1024];
        for round in 0..1000 {
            let mut window = 1024_usize;
            scheduler.run(&[0_usize, 1], |stream, bytes_max| {
                if pending[stream] > bytes_max {
                    return 0;
                }
                sent[stream] += window;
                std::mem::take(&mut window)
            });
            assert!(round > 0 || sent == [0, 1024]);
        }
        assert!(sent[0].abs_diff(sent[1]) <= LEAD_BYTES_MAX, "{sent:?}");
    }
}
