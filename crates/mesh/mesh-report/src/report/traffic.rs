//! Counts of requests by outcome, with their latency histogram.

mod outcomes;

use std::time::Duration;

use serde::{Deserialize, Serialize};

pub use self::outcomes::Outcomes;

/// The upper bounds of the latency buckets: Envoy's, without its largest ones.
pub const LATENCY_BOUNDS_MICROS: [u64; 13] = [
    500, 1_000, 5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 500_000, 1_000_000, 2_500_000,
    5_000_000, 10_000_000,
];

/// Finished HTTP requests, and TCP connections and UDP sessions that were opened or failed to open.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Traffic {
    /// All of them, whatever their outcome.
    pub requests: u64,
    /// 5xx and the gRPC statuses that correspond to it, responses that the upstream broke off, and
    /// connections that reached no endpoint.
    #[serde(skip_serializing_if = "is_default")]
    pub errors: u64,
    /// 4xx and the other gRPC errors, requests that the client abandoned before their response, and
    /// connections that were denied or had no route.
    #[serde(skip_serializing_if = "is_default")]
    pub client_errors: u64,
    /// The durations of the HTTP requests, except tunnels.
    #[serde(skip_serializing_if = "is_default")]
    pub latency: Latency,
    /// The same traffic in more detail, which 0.2 does not report.
    #[serde(skip_serializing_if = "is_default")]
    pub outcomes: Outcomes,
}

/// A count for each of [`LATENCY_BOUNDS_MICROS`], and one for everything slower.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Latency(pub [u64; LATENCY_BOUNDS_MICROS.len() + 1]);

impl Traffic {
    /// Adds `other` to this.
    pub fn add(&mut self, other: &Self) {
        *self = self.combine(other, u64::saturating_add);
    }

    /// What was counted after `earlier`. If the count has restarted, that is all of it.
    pub fn since(&self, earlier: &Self) -> Self {
        match self.requests < earlier.requests {
            true => *self,
            false => self.combine(earlier, u64::saturating_sub),
        }
    }

    /// Whether nothing was counted.
    pub fn is_empty(&self) -> bool {
        is_default(self)
    }

    /// The share of errors, from 0 to 1.
    pub fn error_ratio(&self) -> f64 {
        self.share(self.errors)
    }

    /// The share of client errors, from 0 to 1.
    pub fn client_error_ratio(&self) -> f64 {
        self.share(self.client_errors)
    }

    fn share(&self, count: u64) -> f64 {
        (count as f64 / self.requests.max(1) as f64).min(1.0)
    }

    pub(super) fn combine(&self, other: &Self, operation: impl Fn(u64, u64) -> u64) -> Self {
        let bucket = |index: usize| operation(self.latency.0[index], other.latency.0[index]);
        Self {
            requests: operation(self.requests, other.requests),
            errors: operation(self.errors, other.errors),
            client_errors: operation(self.client_errors, other.client_errors),
            latency: Latency(std::array::from_fn(bucket)),
            outcomes: self.outcomes.combine(&other.outcomes, &operation),
        }
    }
}

impl Latency {
    /// The number of durations.
    pub fn count(&self) -> u64 {
        self.0.into_iter().fold(0, u64::saturating_add)
    }

    /// Estimates a quantile from 0 to 1 by interpolating within its bucket, as Prometheus does. The
    /// result is at most the largest bound, and `None` if nothing was counted.
    pub fn quantile(&self, quantile: f64) -> Option<Duration> {
        let total = self.count();
        if total == 0 {
            return None;
        }
        let mut rank = quantile.clamp(0.0, 1.0) * total as f64;
        let mut lower = 0;
        for (count, upper) in self.0.into_iter().zip(LATENCY_BOUNDS_MICROS) {
            if count > 0 && rank <= count as f64 {
                let offset = (upper - lower) as f64 * rank / count as f64;
                return Some(Duration::from_micros(lower + offset as u64));
            }
            rank -= count as f64;
            lower = upper;
        }
        Some(Duration::from_micros(lower))
    }
}

/// Lets serde omit the fields that most entries leave at their default.
pub(super) fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}
