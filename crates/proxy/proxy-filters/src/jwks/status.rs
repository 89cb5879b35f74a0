//! The state of a fetched key set, and when to fetch it next.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use lifecycle::Backoff;
use proxy_config::filter::jwt::KeySet;
use tokio::time::Instant;

/// The minimum interval between the fetches that requests cause. Any client can invent a key id.
const DEMAND_INTERVAL: Duration = Duration::from_secs(5);
/// The delay after a failed fetch.
const BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));

/// The result of a successful fetch.
#[derive(Clone)]
pub(super) struct Fetched {
    pub(super) keys: Arc<KeySet>,
    pub(super) time: SystemTime,
}

#[derive(Clone)]
pub(super) struct Status {
    pub(super) fetched: Option<Fetched>,
    /// A fetch is in flight, or about to start.
    pub(super) is_fetching: bool,
    pub(super) successes: u64,
    pub(super) failures: u64,
    consecutive_failures: u32,
    last_demand: Option<Instant>,
}

impl Status {
    /// The status during the first fetch, with the keys that an earlier process saved.
    pub(super) fn new(saved: Option<Fetched>) -> Self {
        Self {
            fetched: saved,
            is_fetching: true,
            successes: 0,
            failures: 0,
            consecutive_failures: 0,
            last_demand: None,
        }
    }

    /// The number of finished fetches.
    pub(super) fn attempts(&self) -> u64 {
        self.successes + self.failures
    }

    pub(super) fn is_failing(&self) -> bool {
        self.consecutive_failures > 0
    }

    /// Starts a fetch for a request, if the rate limit allows it and none is in flight.
    pub(super) fn demand_fetch(&mut self, now: Instant) -> bool {
        if self.is_fetching
            || self
                .last_demand
                .is_some_and(|last| now < last + DEMAND_INTERVAL)
        {
            return false;
        }
        self.is_fetching = true;
        self.last_demand = Some(now);
        true
    }

    /// Returns whether the keys have changed.
    pub(super) fn succeed(&mut self, fetched: Fetched) -> bool {
        let has_changed = self
            .fetched
            .as_ref()
            .is_none_or(|old| old.keys != fetched.keys);
        self.fetched = Some(fetched);
        self.is_fetching = false;
        self.successes += 1;
        self.consecutive_failures = 0;
        has_changed
    }

    pub(super) fn fail(&mut self) {
        self.is_fetching = false;
        self.failures += 1;
        self.consecutive_failures = self.consecutive_failures.saturating_add(1);
    }

    pub(super) fn next_fetch_in(&self, refresh: Duration, jitter: f64) -> Duration {
        let Some(retry) = self.consecutive_failures.checked_sub(1) else {
            return refresh;
        };
        BACKOFF.delay(retry, jitter).min(refresh)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_cause_one_fetch_per_interval() {
        let (mut status, start) = (Status::new(None), Instant::now());
        assert!(!status.demand_fetch(start), "the first fetch is in flight");
        let mut started = Vec::new();
        for second in 0..12 {
            status.fail();
            if status.demand_fetch(start + Duration::from_secs(second)) {
                started.push(second);
            }
        }
        assert_eq!(started, [0, 5, 10]);
    }

    #[test]
    fn failed_fetches_are_retried_with_backoff() {
        let (mut status, refresh) = (Status::new(None), Duration::from_secs(600));
        assert_eq!(status.next_fetch_in(refresh, 1.0), refresh);
        for seconds in [1, 2, 4, 8, 16].into_iter().chain([30; 100]) {
            status.fail();
            assert_eq!(status.next_fetch_in(refresh, 1.0).as_secs(), seconds);
        }
        assert_eq!(
            status.next_fetch_in(Duration::from_secs(3), 1.0).as_secs(),
            3
        );
    }
}
