//! Compares the observed requests of one key with a proposed rate limit.

use serde::{Deserialize, Serialize};

/// Traffic is expected to continue if it has lasted this long, and had this many requests.
const STEADY_SECS_MIN: u32 = 5;
const STEADY_REQUESTS_MIN: u64 = 10;

/// It is expected to continue for this many times as long as it has lasted.
const HORIZON: f64 = 60.0;

/// The requests of some period.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Arrivals {
    /// Their number.
    pub count: u64,
    /// The whole seconds since the first one.
    pub first_secs: u32,
    /// The whole seconds since the last one.
    pub last_secs: u32,
}

/// A token bucket, and the requests that would have taken from it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Demand {
    /// The size of the bucket.
    pub burst: u32,
    /// The time to add one token.
    pub token_nanos: u64,
    /// Those of the whole sample, and those of its last one or two minutes.
    pub arrivals: [Arrivals; 2],
}

impl Demand {
    /// Adds other requests of the same periods.
    pub fn include(&mut self, others: [Arrivals; 2]) {
        for (own, other) in self.arrivals.iter_mut().zip(others) {
            if own.count == 0 {
                *own = other;
            } else if other.count > 0 {
                own.count = own.count.saturating_add(other.count);
                own.first_secs = own.first_secs.max(other.first_secs);
                own.last_secs = own.last_secs.min(other.last_secs);
            }
        }
    }

    /// Whether the requests would have emptied the bucket, or will if they continue.
    pub fn is_exceeded(&self) -> bool {
        let (burst, refill) = (f64::from(self.burst), 1e9 / self.token_nanos as f64);
        self.arrivals.iter().any(|it| {
            let (count, lasted) = (it.count as f64, it.first_secs.saturating_sub(it.last_secs));
            let refilled = |secs: u32| refill * (f64::from(secs) + 1.0);
            let is_steady = it.count >= STEADY_REQUESTS_MIN
                && lasted >= STEADY_SECS_MIN
                && it.last_secs <= lasted / 2;
            // Chance explains one standard deviation.
            let excess = count - count.sqrt() - refilled(it.first_secs);
            count > burst + refilled(lasted) || (is_steady && excess * HORIZON > burst)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn steady_traffic_is_compared_with_the_refill_and_a_burst_with_the_bucket() {
        for (requests, per_secs, count, first_secs, last_secs, is_exceeded) in [
            (600, 60, 90, 20, 0, false),
            (300, 60, 90, 20, 0, false),
            (120, 60, 90, 20, 0, true),
            (600, 3600, 90, 20, 0, true),
            (100_000, 86_400, 90, 20, 0, false),
            (600, 3600, 90, 1, 0, false),
            (600, 3600, 90, 60, 40, false),
            (60, 60, 90, 600, 599, true),
        ] {
            let demand = Demand {
                burst: requests,
                token_nanos: per_secs * 1_000_000_000 / u64::from(requests),
                arrivals: [Arrivals {
                    count,
                    first_secs,
                    last_secs,
                }; 2],
            };
            assert_eq!(demand.is_exceeded(), is_exceeded, "{demand:?}");
        }
    }
}
