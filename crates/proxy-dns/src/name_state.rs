//! What is known of one name, and when to ask again.
//!
//! Owns the rule which answers count. Pure: the time and the draw are arguments.

use std::time::{Duration, Instant};

use crate::resolver::{Resolution, ResolveError, ResolvedEndpoint, normalize};

/// When names are asked again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RefreshTimings {
    /// Not before, however short the records live.
    pub min_ttl: Duration,
    /// At the latest, however long they live.
    pub max_ttl: Duration,
    /// After a first failure; twice as long after each further one...
    pub retry: Duration,
    /// ...up to this.
    pub max_retry: Duration,
    /// So long DNS must have said that there is nothing before it is believed.
    pub empty_grace: Duration,
}

impl Default for RefreshTimings {
    fn default() -> Self {
        Self {
            // Envoy asks so often.
            min_ttl: Duration::from_secs(5),
            max_ttl: Duration::from_secs(300),
            retry: Duration::from_secs(1),
            max_retry: Duration::from_secs(30),
            empty_grace: Duration::from_secs(30),
        }
    }
}

/// All asks are a random share of this, in percent, earlier than they need to be, so that names that were
/// asked together are not for ever.
const JITTER_PERCENT: u32 = 10;

/// What is wrong with a name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Failure {
    pub(crate) since: Instant,
    pub(crate) text: String,
    /// DNS answers, and says that there is nothing.
    is_empty: bool,
}

/// What is known of a name.
#[derive(Debug, Default)]
pub(crate) struct NameState {
    /// The last good answer.
    pub(crate) endpoints: Vec<ResolvedEndpoint>,
    /// The whole name that it is of.
    pub(crate) fqdn: Box<str>,
    /// DNS spoke, or did not, since the start.
    pub(crate) was_queried: bool,
    pub(crate) failure: Option<Failure>,
    failures: u32,
}

impl NameState {
    /// What was known before a restart.
    pub(crate) fn restored(endpoints: Vec<ResolvedEndpoint>, fqdn: Box<str>) -> Self {
        Self {
            endpoints,
            fqdn,
            ..Self::default()
        }
    }

    /// Takes in what came of asking. `draw` is uniform in 0..1. The time until the next ask.
    pub(crate) fn update(
        &mut self,
        outcome: Result<Resolution, ResolveError>,
        times: &RefreshTimings,
        (now, draw): (Instant, f64),
    ) -> Duration {
        self.was_queried = true;
        let pause = match outcome.and_then(|response| self.check_search_failures(response)) {
            Ok(response) => self.on_success(response, times, now),
            Err(error) => {
                let since = self.failure.take().map_or(now, |trouble| trouble.since);
                self.failure = Some(Failure {
                    since,
                    text: error.0,
                    is_empty: false,
                });
                let pause = times.retry * 2_u32.saturating_pow(self.failures.min(16));
                self.failures += 1;
                pause.min(times.max_retry)
            }
        };
        pause.mul_f64(1.0 - draw * f64::from(JITTER_PERCENT) / 100.0)
    }

    /// Turns an answer into a failure if DNS failed for a candidate that matters. While it fails for
    /// the name in use, a later name of the search list must not take its traffic.
    fn check_search_failures(&self, response: Resolution) -> Result<Resolution, ResolveError> {
        let is_in_use = |name: &str| !self.endpoints.is_empty() && *name == *self.fqdn;
        let is_gone = response.nonexistent.iter().any(|name| is_in_use(name));
        let is_undecided = response.endpoints.is_empty() && !is_gone;
        let mut failed = response.failed.iter();
        match failed.find(|(name, _)| is_undecided || is_in_use(name)) {
            Some((_, error)) => Err(error.clone()),
            None => Ok(response),
        }
    }

    fn on_success(
        &mut self,
        response: Resolution,
        times: &RefreshTimings,
        now: Instant,
    ) -> Duration {
        // Where a name is gone, the search list may lead to somebody else's, by a wildcard say.
        if response.endpoints.is_empty() || response.nonexistent.contains(&self.fqdn) {
            let pause = self.on_empty(response.ttl, times, now);
            if response.endpoints.is_empty() || !self.endpoints.is_empty() {
                return pause;
            }
        }
        self.failure = None;
        self.failures = 0;
        let ttl = response.ttl.unwrap_or_default();
        self.store(response);
        ttl.clamp(times.min_ttl, times.max_ttl)
    }

    /// The last good answer stands until it is sure that there is nothing any more.
    fn on_empty(
        &mut self,
        ttl: Option<Duration>,
        times: &RefreshTimings,
        now: Instant,
    ) -> Duration {
        self.failures = 0;
        let previous = self.failure.take().filter(|trouble| trouble.is_empty);
        let since = previous.map_or(now, |trouble| trouble.since);
        self.failure = Some(Failure {
            since,
            text: "DNS says that there is none".to_owned(),
            is_empty: true,
        });
        let empty_for = now.saturating_duration_since(since);
        let pause = ttl.unwrap_or_default().clamp(times.min_ttl, times.max_ttl);
        if self.endpoints.is_empty() {
            return pause;
        }
        if empty_for >= times.empty_grace {
            self.endpoints.clear();
            return pause;
        }
        pause.min(times.empty_grace - empty_for)
    }

    /// What DNS failed to say stays as it was.
    fn store(&mut self, response: Resolution) {
        let Resolution {
            endpoints: found,
            unresolved: silent,
            fqdn: whole,
            ..
        } = response;
        let is_same = self.fqdn == whole;
        self.fqdn = whole;
        let before = std::mem::take(&mut self.endpoints).into_iter();
        let retained = before.filter(|item| {
            let is_v6 = item.address.is_ipv6();
            is_same && silent.contains(&(item.target.clone(), is_v6))
        });
        self.endpoints = if silent.is_empty() {
            found
        } else {
            normalize(found.into_iter().chain(retained))
        };
    }
}

#[cfg(test)]
mod tests;
