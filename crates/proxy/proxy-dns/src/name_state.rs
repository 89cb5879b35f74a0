//! The last good result for one name, and when to resolve it again.
//!
//! Decides which results replace it. Time and randomness are arguments.

use std::time::{Duration, Instant};

use lifecycle::Backoff;

use crate::resolver::{Resolution, ResolveError, ResolvedEndpoint, normalize};

/// The intervals at which names are resolved again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RefreshTimings {
    /// The minimum refresh interval, however short the TTL.
    pub min_ttl: Duration,
    /// The maximum refresh interval, however long the TTL.
    pub max_ttl: Duration,
    /// The delay after the first failure, which doubles with each further one. Also the least time
    /// between the lookups of a name whose endpoints fail.
    pub retry: Duration,
    /// The maximum delay after a failure.
    pub max_retry: Duration,
    /// How long DNS must keep returning no records before the endpoints are dropped.
    pub empty_grace: Duration,
}

impl Default for RefreshTimings {
    fn default() -> Self {
        Self {
            // Envoy's default refresh rate.
            min_ttl: Duration::from_secs(5),
            max_ttl: Duration::from_secs(300),
            retry: Duration::from_secs(1),
            max_retry: Duration::from_secs(30),
            empty_grace: Duration::from_secs(30),
        }
    }
}

/// Each refresh happens up to this many percent early, so that names resolved together drift apart.
const JITTER_PERCENT: u32 = 10;

/// Why a name currently fails to resolve.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Failure {
    pub(crate) since: Instant,
    pub(crate) text: String,
    /// DNS responded, but with no records.
    is_empty: bool,
}

/// The resolution state of one name.
#[derive(Debug, Default)]
pub(crate) struct NameState {
    /// The last good result.
    pub(crate) endpoints: Vec<ResolvedEndpoint>,
    /// The fully qualified name that produced it.
    pub(crate) fqdn: Box<str>,
    pub(crate) failure: Option<Failure>,
    failures: u32,
    /// When the last lookup since startup succeeded or failed.
    pub(crate) queried: Option<Instant>,
    /// When one of the endpoints last failed, unless DNS has returned others since.
    doubted: Option<Instant>,
}

impl NameState {
    /// The state saved before a restart.
    pub(crate) fn restored(endpoints: Vec<ResolvedEndpoint>, fqdn: Box<str>) -> Self {
        Self {
            endpoints,
            fqdn,
            ..Self::default()
        }
    }

    /// Records that one of the endpoints has failed. Returns when the next lookup is due at the
    /// latest.
    pub(crate) fn doubt(&mut self, times: &RefreshTimings, now: Instant) -> Instant {
        self.doubted = Some(now);
        let allowed = self.queried.map(|time| time + self.least_delay(times));
        allowed.map_or(now, |allowed| allowed.max(now))
    }

    /// The limit on the rate of lookups, which is lower while DNS itself fails.
    fn least_delay(&self, times: &RefreshTimings) -> Duration {
        match &self.failure {
            Some(failure) if !failure.is_empty => times.min_ttl,
            _ => times.retry,
        }
    }

    /// Records the outcome of a lookup and returns the delay until the next one. `draw` is uniform
    /// in 0..1.
    pub(crate) fn update(
        &mut self,
        outcome: Result<Resolution, ResolveError>,
        times: &RefreshTimings,
        now: Instant,
        draw: f64,
    ) -> Duration {
        self.queried = Some(now);
        let delay = match outcome.and_then(|resolution| self.check_search_failures(resolution)) {
            Ok(resolution) => self.on_success(resolution, times, now),
            Err(error) => {
                let since = self.failure.take().map_or(now, |failure| failure.since);
                self.failure = Some(Failure {
                    since,
                    text: error.0,
                    is_empty: false,
                });
                let delay = Backoff::new(times.retry, times.max_retry).limit(self.failures);
                self.failures += 1;
                delay
            }
        };
        let delay = delay.mul_f64(1.0 - draw * f64::from(JITTER_PERCENT) / 100.0);
        // The record may change long after the endpoint has failed, when no request tries it any
        // more. So the lookups go on, at intervals that double.
        self.doubted.map_or(delay, |doubted| {
            delay.min((now - doubted).max(self.least_delay(times)))
        })
    }

    /// Turns a result into a failure if DNS failed for a candidate that matters. While it fails for
    /// the name in use, a later name of the search list must not take its traffic.
    fn check_search_failures(&self, resolution: Resolution) -> Result<Resolution, ResolveError> {
        let is_in_use = |name: &str| !self.endpoints.is_empty() && *name == *self.fqdn;
        let is_gone = resolution.nonexistent.iter().any(|name| is_in_use(name));
        let is_undecided = resolution.endpoints.is_empty() && !is_gone;
        let mut failed = resolution.failed.iter();
        match failed.find(|(name, _)| is_undecided || is_in_use(name)) {
            Some((_, error)) => Err(error.clone()),
            None => Ok(resolution),
        }
    }

    fn on_success(
        &mut self,
        resolution: Resolution,
        times: &RefreshTimings,
        now: Instant,
    ) -> Duration {
        // Once a name is gone, the search list may match an unrelated one, such as a wildcard.
        if resolution.endpoints.is_empty() || resolution.nonexistent.contains(&self.fqdn) {
            let delay = self.on_empty(resolution.ttl, times, now);
            if resolution.endpoints.is_empty() || !self.endpoints.is_empty() {
                return delay;
            }
        }
        self.failure = None;
        self.failures = 0;
        let ttl = resolution.ttl.unwrap_or_default();
        if resolution
            .endpoints
            .iter()
            .any(|it| !self.endpoints.contains(it))
        {
            self.doubted = None;
        }
        self.store(resolution);
        ttl.clamp(times.min_ttl, times.max_ttl)
    }

    /// Keeps the last good result until DNS has returned no records for the whole grace period.
    fn on_empty(
        &mut self,
        ttl: Option<Duration>,
        times: &RefreshTimings,
        now: Instant,
    ) -> Duration {
        self.failures = 0;
        let previous = self.failure.take().filter(|failure| failure.is_empty);
        let since = previous.map_or(now, |failure| failure.since);
        self.failure = Some(Failure {
            since,
            text: "DNS returned no records".to_owned(),
            is_empty: true,
        });
        let empty_for = now.saturating_duration_since(since);
        let delay = ttl.unwrap_or_default().clamp(times.min_ttl, times.max_ttl);
        if self.endpoints.is_empty() {
            return delay;
        }
        if empty_for >= times.empty_grace {
            self.endpoints.clear();
            return delay;
        }
        delay.min(times.empty_grace - empty_for)
    }

    /// Stores a result, keeping the previous addresses of the targets that failed to resolve.
    fn store(&mut self, resolution: Resolution) {
        let Resolution {
            endpoints: found,
            unresolved,
            fqdn,
            ..
        } = resolution;
        let is_same = self.fqdn == fqdn;
        self.fqdn = fqdn;
        let before = std::mem::take(&mut self.endpoints).into_iter();
        let retained = before.filter(|endpoint| {
            let is_v6 = endpoint.address.is_ipv6();
            is_same && unresolved.contains(&(endpoint.target.clone(), is_v6))
        });
        self.endpoints = if unresolved.is_empty() {
            found
        } else {
            normalize(found.into_iter().chain(retained))
        };
    }
}

#[cfg(test)]
mod tests;
