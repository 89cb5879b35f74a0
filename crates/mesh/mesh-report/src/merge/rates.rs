//! Converts counts to rates, and rates to health.

use crate::report::{self, POINT_INTERVAL, Point};
use crate::view::{Health, Sample, Traffic};

/// The share of errors from which traffic is degraded.
const DEGRADED_ERRORS: f64 = 0.01;
/// The share of errors from which traffic is failing.
const FAILING_ERRORS: f64 = 0.1;
/// The share of client errors from which traffic is degraded. Clients alone can cause them, so
/// they never make it failing.
const DEGRADED_CLIENT_ERRORS: f64 = 0.2;

/// The rates of what was counted in `span_ms`.
pub fn rates(counts: &report::Traffic, span_ms: u64) -> Traffic {
    // Three decimals keep the JSON short.
    let per_second = |count: u64| match span_ms {
        0 => 0.0,
        _ => (count as f64 * 1e6 / span_ms as f64).round() / 1e3,
    };
    let quantile_ms = |quantile| Some(counts.latency.quantile(quantile)?.as_micros() as f64 / 1e3);
    Traffic {
        requests_per_second: per_second(counts.requests),
        errors_per_second: per_second(counts.errors),
        client_errors_per_second: per_second(counts.client_errors),
        p50_ms: quantile_ms(0.5),
        p99_ms: quantile_ms(0.99),
    }
}

/// The rates of each point of a timeline.
pub fn samples(points: &[Point]) -> Vec<Sample> {
    let interval_ms = POINT_INTERVAL.as_millis() as u64;
    let sample = |point: &Point| Sample {
        time_ms: point.time_ms.saturating_sub(interval_ms),
        traffic: rates(&point.traffic, interval_ms),
    };
    points.iter().map(sample).collect()
}

impl Traffic {
    /// The health that the errors indicate.
    pub fn health(&self) -> Health {
        let (errors, client_errors) = self.error_shares();
        if errors >= FAILING_ERRORS {
            Health::Failing
        } else if errors >= DEGRADED_ERRORS || client_errors >= DEGRADED_CLIENT_ERRORS {
            Health::Degraded
        } else if self.is_idle() {
            Health::Idle
        } else {
            Health::Healthy
        }
    }

    /// Why it is degraded or failing, if it is.
    pub fn problem(&self) -> Option<String> {
        let (errors, client_errors) = self.error_shares();
        let (share, outcome) = if errors >= DEGRADED_ERRORS {
            (errors, "fail")
        } else if client_errors >= DEGRADED_CLIENT_ERRORS {
            (client_errors, "end in a client error")
        } else {
            return None;
        };
        Some(format!("{:.0} % of the requests {outcome}", share * 100.0))
    }

    /// Whether nothing was counted.
    pub fn is_idle(&self) -> bool {
        self.requests_per_second == 0.0 && self.errors_per_second == 0.0
    }

    fn error_shares(&self) -> (f64, f64) {
        let share = |rate: f64| match rate > 0.0 {
            true => rate / self.requests_per_second.max(rate),
            false => 0.0,
        };
        (
            share(self.errors_per_second),
            share(self.client_errors_per_second),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn traffic(requests: u64, errors: u64, client_errors: u64) -> Traffic {
        let counts = report::Traffic {
            requests,
            errors,
            client_errors,
            ..report::Traffic::default()
        };
        rates(&counts, 10_000)
    }

    #[test]
    fn health_follows_the_share_of_errors() {
        for (traffic, health) in [
            (traffic(0, 0, 0), Health::Idle),
            (traffic(1000, 9, 190), Health::Healthy),
            (traffic(1000, 11, 0), Health::Degraded),
            (traffic(1000, 0, 1000), Health::Degraded),
            (traffic(1000, 101, 0), Health::Failing),
            (traffic(0, 3, 0), Health::Failing),
        ] {
            assert_eq!(traffic.health(), health, "{traffic:?}");
            assert_eq!(traffic.problem().is_some(), health >= Health::Degraded);
        }
        let problem = traffic(200, 50, 0).problem();
        assert_eq!(problem.unwrap(), "25 % of the requests fail");
    }

    #[test]
    fn an_empty_span_has_no_rates() {
        let counts = report::Traffic {
            requests: u64::MAX,
            ..report::Traffic::default()
        };
        assert_eq!(rates(&counts, 0), Traffic::default());
        assert_eq!(traffic(25, 0, 0).requests_per_second, 2.5);
    }
}
