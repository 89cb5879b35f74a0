//! Decides when a node may dial. Does no I/O.
//!
//! A node dials once in each period, at a random phase. The period grows with the mesh, so the
//! servers see the same rate of handshakes whatever its size.

use std::time::Duration;

use tokio::time::Instant;

/// A whole mesh makes 400 dials a second.
const PERIOD_PER_NODE: Duration = Duration::from_micros(2500);
const PERIOD_MIN: Duration = Duration::from_millis(20);
/// A dial that takes longer suggests that many nodes are starting at once.
const QUICK: Duration = Duration::from_secs(2);

#[derive(Debug)]
pub(crate) struct Budget {
    /// The dials that need not wait, so that a node which starts alone connects at once.
    burst: usize,
    last_dial: Option<Instant>,
    /// A handshake has timed out since the last success.
    is_congested: bool,
}

impl Budget {
    pub(crate) fn new(burst: usize) -> Self {
        Self {
            burst,
            last_dial: None,
            is_congested: false,
        }
    }

    pub(crate) fn period(&self, nodes: u32) -> Duration {
        PERIOD_MIN.max(PERIOD_PER_NODE * nodes) * (1 + u32::from(self.is_congested))
    }

    /// Returns the time of the next dial. `jitter` is between 0 and 1.
    pub(crate) fn reserve(&mut self, now: Instant, nodes: u32, jitter: f64) -> Instant {
        if self.burst > 0 {
            self.burst -= 1;
            return now;
        }
        let period = self.period(nodes);
        let next = self.last_dial.map(|at| at + period).filter(|at| *at >= now);
        *self
            .last_dial
            .insert(next.unwrap_or_else(|| now + period.mul_f64(jitter)))
    }

    pub(crate) fn record_success(&mut self, took: Duration) {
        self.is_congested = false;
        if took > QUICK {
            self.burst = 0;
        }
    }

    /// The server's machine accepted a connection, but its process had no time for it.
    pub(crate) fn record_stall(&mut self) {
        (self.burst, self.is_congested) = (0, true);
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    #[test]
    fn a_mesh_reconnects_at_an_even_rate_after_any_outage() {
        let (lost, mut rng) = (Instant::now(), StdRng::seed_from_u64(1));
        for (nodes, seconds) in [(5, 1), (1000, 8), (10_000, 76)] {
            for outage in [0, 7, 100] {
                let back = lost + Duration::from_secs(outage);
                let mut dials = vec![0; seconds];
                for _ in 0..nodes {
                    let (mut budget, mut now, mut open) = (Budget::new(0), lost, 0);
                    while open < 3 {
                        now = budget.reserve(now, nodes, rng.random());
                        if now >= back {
                            dials[(now - back).as_secs() as usize] += 1;
                            open += 1;
                        }
                    }
                }
                assert!(dials.iter().all(|it| *it < 500), "{dials:?}");
            }
        }
    }

    #[test]
    fn a_stall_ends_the_burst_and_halves_the_rate_until_a_success() {
        let (now, mut budget) = (Instant::now(), Budget::new(3));
        let period = budget.period(10_000);
        assert_eq!(budget.reserve(now, 10_000, 0.5), now);
        budget.record_stall();
        assert_eq!(budget.reserve(now, 10_000, 0.5), now + period);
        assert_eq!(budget.reserve(now, 10_000, 0.5), now + 3 * period);
        budget.record_success(Duration::ZERO);
        assert_eq!(budget.reserve(now, 10_000, 0.5), now + 4 * period);
    }
}
