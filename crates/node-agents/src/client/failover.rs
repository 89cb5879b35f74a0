//! Decides which server an agent tries next, and when.

use std::time::Duration;

use lifecycle::Backoff;
use model::HostPort;
use rand::seq::IndexedRandom;
use rand::{Rng, RngExt};

/// The longest wait before an attempt, until every server has failed. It spreads out the agents of
/// a server that died.
const JITTER: Duration = Duration::from_millis(250);
/// The longest wait however often all servers have failed.
const DELAY_MAX: Duration = Duration::from_secs(5);

/// Tries the servers in rounds, each in random order.
#[derive(Debug, Default)]
pub(super) struct Failover {
    /// The servers that have failed in this round.
    failed: Vec<HostPort>,
    /// The rounds since the last success in which every server failed.
    failed_rounds: u32,
}

impl Failover {
    /// The server to try; `None` if there is none at all.
    pub(super) fn pick(&self, servers: &[HostPort], rng: &mut impl Rng) -> Option<HostPort> {
        let untried = servers.iter().filter(|it| !self.failed.contains(it));
        let untried: Vec<&HostPort> = untried.collect();
        let picked = untried.choose(rng).copied().or_else(|| servers.choose(rng));
        picked.cloned()
    }

    pub(super) fn succeeded(&mut self) {
        *self = Self::default();
    }

    /// Records a failure of `server`, and returns the wait before the next attempt.
    pub(super) fn failed(
        &mut self,
        server: Option<HostPort>,
        servers: &[HostPort],
        rng: &mut impl Rng,
    ) -> Duration {
        self.failed.extend(server);
        let mut limit = JITTER;
        if servers.iter().all(|server| self.failed.contains(server)) {
            self.failed.clear();
            self.failed_rounds = self.failed_rounds.saturating_add(1);
            limit = Backoff::new(JITTER, DELAY_MAX).limit(self.failed_rounds);
        }
        limit.mul_f64(rng.random_range(0.1..=1.0))
    }

    /// Whether every server has failed since the last success.
    pub(super) fn has_exhausted(&self) -> bool {
        self.failed_rounds > 0
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use rand::SeedableRng;
    use rand::rngs::StdRng;

    use super::*;

    #[test]
    fn each_round_tries_every_server_and_only_a_failed_round_backs_off() {
        let servers = ["a:1", "b:1", "c:1"].map(|it| it.parse::<HostPort>().unwrap());
        let mut first_picks = BTreeSet::new();
        for seed in 0..32 {
            let (mut failover, mut rng) = (Failover::default(), StdRng::seed_from_u64(seed));
            let mut longest = Duration::ZERO;
            for round in 0..40 {
                let mut tried = BTreeSet::new();
                for attempt in 1..=servers.len() {
                    assert_eq!(failover.has_exhausted(), round > 0);
                    let server = failover.pick(&servers, &mut rng).unwrap();
                    assert!(tried.insert(server.to_string()));
                    if (round, attempt) == (0, 1) {
                        first_picks.insert(server.to_string());
                    }
                    let delay = failover.failed(Some(server), &servers, &mut rng);
                    assert!(delay <= JITTER || attempt == servers.len());
                    longest = longest.max(delay);
                }
            }
            assert!(DELAY_MAX / 2 < longest && longest <= DELAY_MAX);
            failover.succeeded();
            assert!(!failover.has_exhausted());
        }
        assert_eq!(first_picks.len(), servers.len());
    }
}
