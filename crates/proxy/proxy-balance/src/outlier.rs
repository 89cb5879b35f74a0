//! Outlier detection: which endpoints are ejected because of their responses, and for how long.
//!
//! Follows "Outlier detection" in Envoy's architecture overview. The caller counts requests and
//! supplies time and randomness. Unlike in Envoy, the last usable endpoint is never ejected.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use proxy_config::compiled::OutlierDetection;
use rand::{Rng, RngExt};

/// Why an endpoint is ejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum OutlierKind {
    /// Consecutive 5xx responses.
    Consecutive5xx,
    /// Consecutive 502, 503 or 504 responses.
    ConsecutiveGatewayFailure,
    /// Consecutive local failures, such as connect errors and timeouts.
    ConsecutiveLocalOriginFailure,
    /// Its success rate is far below that of the other endpoints.
    SuccessRate,
    /// Its failure percentage reached the threshold.
    FailurePercentage,
}

impl OutlierKind {
    /// All kinds, in the order of [`OutlierKind::index`].
    pub const ALL: [Self; 5] = [
        Self::Consecutive5xx,
        Self::ConsecutiveGatewayFailure,
        Self::ConsecutiveLocalOriginFailure,
        Self::SuccessRate,
        Self::FailurePercentage,
    ];

    /// The position in [`OutlierKind::ALL`].
    pub fn index(self) -> usize {
        self as usize
    }

    /// Envoy's name for this kind.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Consecutive5xx => "consecutive_5xx",
            Self::ConsecutiveGatewayFailure => "consecutive_gateway_failure",
            Self::ConsecutiveLocalOriginFailure => "consecutive_local_origin_failure",
            Self::SuccessRate => "success_rate",
            Self::FailurePercentage => "failure_percentage",
        }
    }
}

/// One endpoint's request counts for one interval.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct RequestCounts {
    /// Completed requests.
    pub requests: u64,
    /// Successful requests.
    pub successes: u64,
}

/// An active ejection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Ejection {
    /// The reason.
    pub kind: OutlierKind,
    /// The ejection ends at the first sweep at or after this time.
    pub until: Instant,
}

/// The ejected endpoints of one cluster.
#[derive(Debug, Default)]
pub struct Outliers {
    endpoints: BTreeMap<SocketAddr, EndpointState>,
    /// The number of ejected endpoints.
    active: usize,
    enforced: [u64; OutlierKind::ALL.len()],
    overflows: u64,
}

#[derive(Debug, Default)]
struct EndpointState {
    ejection: Option<Ejection>,
    /// Incremented by each ejection, and decremented by each sweep that finds the endpoint in
    /// service. The next ejection lasts `multiplier + 1` times the base ejection time.
    multiplier: u32,
    /// It could not take over the traffic of an ejected endpoint.
    is_unhealthy: bool,
}

impl Outliers {
    /// Replaces the set of endpoints, keeping the state of those that remain.
    pub fn set_endpoints(&mut self, endpoints: impl Iterator<Item = SocketAddr>) {
        let mut known = std::mem::take(&mut self.endpoints);
        for address in endpoints {
            let state = known.remove(&address).unwrap_or_default();
            self.endpoints.insert(address, state);
        }
        self.recount();
    }

    /// Updates which endpoints are healthy. Until then, all are.
    pub fn set_health(&mut self, is_healthy: impl Fn(SocketAddr) -> bool) {
        for (address, state) in &mut self.endpoints {
            state.is_unhealthy = !is_healthy(*address);
        }
    }

    /// Ejects an endpoint. Returns false if it is unknown or already ejected, if
    /// `max_ejection_percent` is reached, or if every other endpoint is unhealthy or ejected.
    pub fn try_eject(
        &mut self,
        policy: &OutlierDetection,
        address: SocketAddr,
        kind: OutlierKind,
        now: Instant,
        rng: &mut (impl Rng + ?Sized),
    ) -> bool {
        let (count, active) = (self.endpoints.len(), self.active);
        let has_substitute = self.endpoints.iter().any(|(other, state)| {
            *other != address && !state.is_unhealthy && state.ejection.is_none()
        });
        let Some(state) = self.endpoints.get_mut(&address) else {
            return false;
        };
        if state.ejection.is_some() {
            return false;
        }
        let percent = usize::from(policy.max_ejection_percent);
        if !has_substitute || (active > 0 && (active + 1) * 100 > count * percent) {
            self.overflows += 1;
            return false;
        }
        let until =
            now + state.next_ejection_time(policy) + jitter(policy.max_ejection_time_jitter, rng);
        state.ejection = Some(Ejection { kind, until });
        self.active += 1;
        self.enforced[kind.index()] += 1;
        true
    }

    /// Runs once per interval: ends expired ejections and ejects endpoints by this interval's
    /// rates. Returns whether anything changed.
    pub fn sweep(
        &mut self,
        policy: &OutlierDetection,
        counts: &[(SocketAddr, RequestCounts)],
        now: Instant,
        rng: &mut (impl Rng + ?Sized),
    ) -> bool {
        let mut changed = false;
        for state in self.endpoints.values_mut() {
            match state.ejection {
                Some(ejection) if ejection.until <= now => {
                    state.ejection = None;
                    changed = true;
                }
                Some(_) => {}
                None => state.multiplier = state.multiplier.saturating_sub(1),
            }
        }
        self.recount();
        let slow = policy.success_rate.iter().flat_map(|rule| {
            let volume = u64::from(rule.request_volume);
            let rates = rates(counts, volume, rule.minimum_hosts);
            let threshold = success_rate_threshold(&rates, f64::from(rule.stdev_factor) / 1000.0);
            let too_low = move |(_, rate): &(SocketAddr, f64)| *rate < threshold;
            let chosen = rates.into_iter().filter(too_low);
            chosen.map(|(address, _)| (address, OutlierKind::SuccessRate))
        });
        let failing = policy.failure_percentage.iter().flat_map(|rule| {
            let volume = u64::from(rule.request_volume);
            let rates = rates(counts, volume, rule.minimum_hosts);
            let limit = 100.0 - f64::from(rule.threshold);
            let too_low = move |(_, rate): &(SocketAddr, f64)| *rate <= limit;
            let chosen = rates.into_iter().filter(too_low);
            chosen.map(|(address, _)| (address, OutlierKind::FailurePercentage))
        });
        for (address, kind) in slow.chain(failing) {
            changed |= self.try_eject(policy, address, kind, now, rng);
        }
        changed
    }

    /// Ends an ejection early, because health checks saw the endpoint recover. Returns whether it
    /// was ejected.
    pub fn release(&mut self, address: SocketAddr) -> bool {
        let state = self.endpoints.get_mut(&address);
        let released = state.is_some_and(|state| state.ejection.take().is_some());
        self.recount();
        released
    }

    /// The active ejection of an endpoint, if any.
    pub fn ejection(&self, address: SocketAddr) -> Option<Ejection> {
        self.endpoints.get(&address)?.ejection
    }

    /// All active ejections.
    pub fn ejections(&self) -> impl Iterator<Item = (SocketAddr, Ejection)> + '_ {
        let ejected =
            |(address, state): (&SocketAddr, &EndpointState)| Some((*address, state.ejection?));
        self.endpoints.iter().filter_map(ejected)
    }

    /// The total number of ejections, by [`OutlierKind::index`].
    pub fn enforced(&self) -> [u64; OutlierKind::ALL.len()] {
        self.enforced
    }

    /// The number of ejections prevented by `max_ejection_percent`, or for want of another endpoint.
    pub fn overflows(&self) -> u64 {
        self.overflows
    }

    fn recount(&mut self) {
        let ejected = |state: &&EndpointState| state.ejection.is_some();
        self.active = self.endpoints.values().filter(ejected).count();
    }
}

impl EndpointState {
    /// Returns the duration of the next ejection and increments the multiplier.
    fn next_ejection_time(&mut self, policy: &OutlierDetection) -> Duration {
        let wanted = policy
            .base_ejection_time
            .saturating_mul(self.multiplier + 1);
        if wanted <= policy.max_ejection_time {
            self.multiplier += 1;
        }
        wanted.min(policy.max_ejection_time)
    }
}

fn jitter(max: Duration, rng: &mut (impl Rng + ?Sized)) -> Duration {
    if max.is_zero() {
        return max;
    }
    max.mul_f64(rng.random_range(0.0..1.0))
}

/// The success rates, in percent, of the endpoints with at least `volume` requests. Empty if there
/// are fewer than `hosts` of them.
fn rates(
    counts: &[(SocketAddr, RequestCounts)],
    volume: u64,
    hosts: u32,
) -> Vec<(SocketAddr, f64)> {
    let enough = counts
        .iter()
        .filter(|(_, count)| count.requests >= volume.max(1));
    let rate = |count: &RequestCounts| count.successes as f64 * 100.0 / count.requests as f64;
    let rates: Vec<_> = enough
        .map(|(address, count)| (*address, rate(count)))
        .collect();
    if rates.len() < hosts as usize {
        return Vec::new();
    }
    rates
}

/// The mean minus this many standard deviations.
fn success_rate_threshold(rates: &[(SocketAddr, f64)], deviations: f64) -> f64 {
    let count = rates.len().max(1) as f64;
    let mean = rates.iter().map(|(_, rate)| rate).sum::<f64>() / count;
    let variance = rates
        .iter()
        .map(|(_, rate)| (rate - mean).powi(2))
        .sum::<f64>()
        / count;
    mean - deviations * variance.sqrt()
}
