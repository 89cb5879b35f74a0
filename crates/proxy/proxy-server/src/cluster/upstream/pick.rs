//! Picks the endpoint for a request.
//!
//! This module supplies the load balancer with a worker's view of each endpoint: eligibility,
//! in-flight requests, latency and age. The algorithms are in `proxy-balance`.

pub(crate) mod abandoned;

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use mesh_report::cause::Cause;
use proxy_balance::{Ewma, Load, PickContext};
use proxy_config::compiled::{Balance, Labels};
use rand::RngExt as _;
use rand::rngs::SmallRng;
use smallvec::SmallVec;
use tokio::time::Instant;

use super::Upstream;
use crate::cluster::attempts::EndpointAttempts;
use crate::cluster::endpoint_set::EndpointSet;
use crate::cluster::outlier::counters::AttemptOutcome;
use crate::cluster::pool::client_session::ClientSession;

/// How many endpoints in connect back-off are skipped one pick at a time.
const SKIP_ONE_BY_ONE_MAX: usize = 8;
/// How many more are then skipped at once. A load balancer compares every candidate with each of
/// them.
const AVOIDED_MAX: usize = 64;

impl ClientSession {
    /// The endpoint of `group` that this session is pinned to, unless it is ineligible or in
    /// connect back-off.
    pub(crate) fn endpoint_in(&self, upstream: &Upstream, group: usize) -> Option<usize> {
        self.find_pinned(|pin| {
            let groups = upstream.groups.borrow();
            let mut eligible = groups.group(group)?.indices();
            let found =
                eligible.find(|index| Rc::as_ptr(&upstream.endpoints[*index]) == pin.as_ptr());
            found.filter(|index| !upstream.endpoints[*index].backoff.should_skip())
        })
    }
}

impl Upstream {
    /// Picks up the latest endpoint set. Eligibility changes are applied in place. If the endpoints
    /// themselves changed, returns the successor to use from now on.
    pub(crate) fn refresh(&self) -> Option<Self> {
        let version = self.shared.endpoint_set.version();
        if version == self.version.get() {
            return None;
        }
        let endpoint_set = self.shared.endpoint_set.newest()?;
        if !Arc::ptr_eq(&endpoint_set.configured, &self.configured) {
            // The set belongs to a config that this worker has not received yet.
            return None;
        }
        if !Arc::ptr_eq(&endpoint_set.cluster, &self.cluster) {
            return Some(self.with_endpoint_set(&endpoint_set, version));
        }
        self.version.set(version);
        self.is_sample.set(endpoint_set.is_sample);
        *self.groups.borrow_mut() = endpoint_set.groups.clone();
        self.update_ages(&endpoint_set);
        None
    }

    /// Records since when each endpoint has been eligible. One that returns starts with a new latency
    /// estimate, whatever had taken it out of service.
    pub(crate) fn update_ages(&self, endpoint_set: &EndpointSet) {
        let since = endpoint_set.eligible_since.iter();
        let since = since.map(|since| since.map(Instant::from_std));
        let (mut returned, mut others) = (Vec::new(), Vec::new());
        for (endpoint, since) in self.endpoints.iter().zip(since.clone()) {
            let has_changed = endpoint.eligible_since.replace(since) != since;
            if !self.tracks_latency() || since.is_none() || endpoint.attempts.get().is_none() {
                continue;
            }
            if has_changed {
                returned.push(endpoint);
            } else {
                others.push(endpoint.ewma.get());
            }
        }
        if !returned.is_empty() {
            let now = Instant::now().into_std();
            let fresh = Ewma::new(&others, now).ignoring_before(now);
            returned
                .iter()
                .for_each(|endpoint| endpoint.ewma.set(fresh));
        }
        self.youngest_since.set(since.max().flatten());
    }

    /// The indices of the eligible endpoints.
    #[cfg(test)]
    pub(crate) fn eligible_now(&self) -> Vec<usize> {
        let groups = self.groups.borrow();
        groups
            .group(proxy_balance::EndpointGroups::ALL)
            .unwrap()
            .indices()
            .collect()
    }

    /// The index of the endpoint group for this subset, or `None` if no endpoint serves it.
    pub(crate) fn group(&self, subset: Option<&Labels>) -> Option<usize> {
        self.groups.borrow().index_of(subset)
    }

    /// Picks an endpoint of `group` for the next attempt.
    ///
    /// An endpoint in connect back-off is picked only if no other is left. It has no in-flight
    /// requests, so load-aware balancers would otherwise prefer it.
    pub(crate) fn pick(
        &self,
        rng: &mut SmallRng,
        group: usize,
        context: PickContext<'_>,
    ) -> Option<usize> {
        let first = self.draw(rng, group, context)?;
        if !self.endpoints[first].backoff.should_skip() {
            return Some(first);
        }
        let mut avoid: SmallVec<usize, SKIP_ONE_BY_ONE_MAX> = context.avoid.into();
        avoid.push(first);
        for _ in 0..SKIP_ONE_BY_ONE_MAX {
            let context = PickContext {
                avoid: &avoid,
                ..context
            };
            let other = self.draw(rng, group, context)?;
            if avoid.contains(&other) {
                return Some(first);
            }
            if !self.endpoints[other].backoff.should_skip() {
                return Some(other);
            }
            avoid.push(other);
        }
        // Many endpoints are in back-off, so avoid them in bulk.
        let now = Instant::now();
        let indexed = self.endpoints.iter().enumerate();
        let in_backoff =
            indexed.filter_map(|(at, endpoint)| endpoint.backoff.is_active(now).then_some(at));
        avoid.extend(in_backoff.take(AVOIDED_MAX));
        let avoid = &avoid;
        let other = self.draw(rng, group, PickContext { avoid, ..context })?;
        if avoid.contains(&other) {
            return Some(first);
        }
        if !self.endpoints[other].backoff.is_active(now) {
            return Some(other);
        }
        let key = context.key.unwrap_or_else(|| rng.random());
        self.pick_reachable(group, avoid, key, now).or(Some(other))
    }

    /// Picks by `key` among the endpoints of the best priority that are not in back-off. It ignores
    /// weights and load, but takes linear time however many are in back-off.
    fn pick_reachable(
        &self,
        group: usize,
        avoid: &[usize],
        key: u64,
        now: Instant,
    ) -> Option<usize> {
        let groups = self.groups.borrow();
        let mut reachable: Vec<usize> = groups.group(group)?.indices().collect();
        reachable.retain(|at| !self.endpoints[*at].backoff.is_active(now) && !avoid.contains(at));
        let priority = |at: usize| self.cluster.endpoints[at].priority;
        let best = priority(*reachable.first()?);
        reachable.retain(|at| priority(*at) == best);
        Some(reachable[key as usize % reachable.len()])
    }

    /// Whether `group` has an eligible endpoint besides those at `indices`.
    pub(crate) fn has_other_than(&self, group: usize, indices: &[usize]) -> bool {
        let groups = self.groups.borrow();
        let group = groups.group(group);
        group.is_some_and(|group| group.indices().any(|at| !indices.contains(&at)))
    }

    fn draw(&self, rng: &mut SmallRng, group: usize, context: PickContext<'_>) -> Option<usize> {
        let timed = self.tracks_latency() || self.cluster.slow_start.is_some();
        let load = LoadView {
            upstream: self,
            now: timed.then(Instant::now),
        };
        let (groups, mut balancers) = (self.groups.borrow(), self.balancers.borrow_mut());
        let balancer = balancers.get_mut(group)?;
        balancer.pick(groups.group(group)?, &load, rng, context)
    }

    /// Whether the load balancer uses response times.
    fn tracks_latency(&self) -> bool {
        self.cluster.balance == Balance::PeakEwma
    }

    #[inline(always)]
    pub(super) fn attempts(&self, endpoint: usize) -> &EndpointAttempts {
        let (shared, attempted) = (&self.shared, &self.endpoints[endpoint]);
        let register = || (shared.attempts).counters(&attempted.label, shared.workers.len());
        attempted.attempts.get_or_init(register)
    }

    #[inline(always)]
    fn record_outcome(&self, endpoint: usize, seen: AttemptOutcome) {
        let attempts = &self.attempts(endpoint).workers[self.worker];
        if let AttemptOutcome::Status(status) = seen {
            attempts.responses.increment();
            if status >= 500 {
                attempts.error_responses.increment();
                self.note_cause(endpoint, Cause::Status(status));
            }
        } else {
            attempts.failures.increment();
        }
        if let Some(policy) = &self.cluster.outlier
            && let Some(counters) = self.outlier_counters.get(endpoint)
        {
            counters.record(self.worker, policy, seen);
        }
    }

    /// Records why an attempt at `endpoint` has failed.
    #[cold]
    pub(crate) fn note_cause(&self, endpoint: usize, cause: Cause) {
        *self.attempts(endpoint).last_failure.lock() = Some((cause, Instant::now()));
    }

    /// Why the latest attempt that failed at `endpoint` did, on any worker.
    pub(crate) fn last_cause(&self, endpoint: usize) -> Option<Cause> {
        let attempts = self.endpoints[endpoint].attempts.get()?;
        let last = *attempts.last_failure.lock();
        last.map(|(cause, _)| cause)
    }

    /// Records the start of a response to a request sent at `sent`. Protocols without a status pass
    /// 200.
    pub(crate) fn record_response(&self, endpoint: usize, status: u16, sent: Instant) {
        self.endpoints[endpoint].backoff.record(true);
        self.record_outcome(endpoint, AttemptOutcome::Status(status));
        if self.tracks_latency() {
            let now = Instant::now();
            let cell = &self.endpoints[endpoint].ewma;
            let mut ewma = cell.get();
            match status {
                500.. => ewma.observe_error(now - sent, now.into_std()),
                _ => ewma.observe(now - sent, now.into_std()),
            }
            cell.set(ewma);
        }
    }

    /// Records an attempt that failed without a response after `elapsed`.
    pub(crate) fn record_failure(
        &self,
        endpoint: usize,
        seen: AttemptOutcome,
        elapsed: impl FnOnce() -> Duration,
    ) {
        self.record_outcome(endpoint, seen);
        // A caller that knows more notes its own cause afterwards.
        let cause = match seen {
            AttemptOutcome::Status(status) => Cause::Status(status),
            AttemptOutcome::Broken => Cause::ConnectionReset,
            AttemptOutcome::LocalFailure => Cause::ResponseTimeout,
        };
        self.note_cause(endpoint, cause);
        self.update_ewma(endpoint, |ewma, now| ewma.fail(elapsed(), now));
    }

    /// Records an attempt that got no connection, and so has lost no request.
    pub(crate) fn record_connect_failure(&self, endpoint: usize) {
        self.record_outcome(endpoint, AttemptOutcome::LocalFailure);
        self.update_ewma(endpoint, Ewma::fail_to_connect);
    }

    fn update_ewma(&self, endpoint: usize, change: impl FnOnce(&mut Ewma, std::time::Instant)) {
        if self.tracks_latency() {
            let cell = &self.endpoints[endpoint].ewma;
            let mut ewma = cell.get();
            change(&mut ewma, Instant::now().into_std());
            cell.set(ewma);
        }
    }
}

/// The load of an upstream's endpoints at one instant. `now` is read only if the balancer needs it.
struct LoadView<'a> {
    upstream: &'a Upstream,
    now: Option<Instant>,
}

impl LoadView<'_> {
    fn since(&self, then: Option<Instant>) -> Duration {
        match (self.now, then) {
            (Some(now), Some(then)) => now.saturating_duration_since(then),
            _ => Duration::MAX,
        }
    }
}

impl Load for LoadView<'_> {
    fn active(&self, index: usize) -> u32 {
        self.upstream.endpoints[index].active()
    }

    fn response_time(&self, index: usize) -> f64 {
        let endpoint = &self.upstream.endpoints[index];
        let idle = endpoint.active() == 0;
        let Some(now) = self.now.map(Instant::into_std) else {
            return 1.0;
        };
        let ewma = endpoint.ewma.get();
        if let Some(compared) = ewma.after_comparison(now, idle) {
            endpoint.ewma.set(compared);
        }
        ewma.seconds(now, idle)
    }

    fn age(&self, index: usize) -> Duration {
        self.since(self.upstream.endpoints[index].eligible_since.get())
    }

    fn youngest(&self) -> Duration {
        self.since(self.upstream.youngest_since.get())
    }
}

#[cfg(test)]
mod tests;
