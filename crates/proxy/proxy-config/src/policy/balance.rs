//! Load balancing policies and slow start. The balancers themselves are in `proxy-balance`.

use std::time::Duration;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::validation::Validator;
use crate::value::units::Time;

const AGGRESSION_MAX: u32 = 100;
// Envoy's defaults.
const DEFAULT_AGGRESSION: u32 = 1;
const DEFAULT_MIN_WEIGHT_PERCENT: u8 = 10;

/// The load balancing policy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Balance {
    /// Smooth weighted round robin.
    RoundRobin,
    /// Weighted random.
    Random,
    /// Picks two endpoints at random and uses the one with fewer requests in flight.
    #[default]
    LeastRequest,
    /// Picks two endpoints at random and uses the one with the lower product of recent latency (to
    /// the response headers) and requests in flight. A slow response counts immediately and decays
    /// over about 10s.
    PeakEwma,
    /// Consistent hashing on a ketama ring, keyed by the route's `hash`. A request without a hash
    /// gets a random endpoint. TCP and UDP listeners hash the client address.
    RingHash,
    /// Consistent hashing with a Maglev table of 65537 slots, keyed by the route's `hash`. Faster
    /// and more even than a ring, but slightly more keys move when endpoints change. A request
    /// without a hash gets a random endpoint. TCP and UDP listeners hash the client address.
    Maglev,
    /// Maglev keyed by the client address. The route's `hash` is ignored.
    IpHash,
}

impl Balance {
    /// Whether endpoints are chosen by a hash.
    pub fn is_hashing(self) -> bool {
        matches!(self, Self::RingHash | Self::Maglev | Self::IpHash)
    }

    /// The keyword in the config.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::RoundRobin => "round_robin",
            Self::Random => "random",
            Self::LeastRequest => "least_request",
            Self::PeakEwma => "peak_ewma",
            Self::RingHash => "ring_hash",
            Self::Maglev => "maglev",
            Self::IpHash => "ip_hash",
        }
    }
}
/// Slow start. At time t, an endpoint gets max(`min_weight_percent`, (t / `window`)^(1 /
/// `aggression`)) of its weight.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct SlowStartSpec {
    /// The duration of the ramp.
    pub window: Time,
    /// The shape of the ramp, 1 to 100. 1 is linear; higher values ramp up faster at the start.
    ///
    /// Default: `1`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub aggression: Option<u32>,
    /// The initial percentage of the weight, 1 to 100.
    ///
    /// Default: `10`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub min_weight_percent: Option<u8>,
}
/// How new and recovered endpoints ramp up to their full weight.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SlowStart {
    /// The duration of the ramp; never zero.
    pub window: Duration,
    /// The share of the weight is (age / window)^(1 / aggression); at least 1.
    pub aggression: u32,
    /// The lowest share of the weight, in percent.
    pub min_weight_percent: u8,
}

impl SlowStartSpec {
    pub(crate) fn validate(&self, balance: Balance, at: Validator<'_>) {
        let Self {
            window,
            aggression,
            min_weight_percent,
        } = *self;
        at.reject_if(
            !matches!(balance, Balance::RoundRobin | Balance::LeastRequest),
            "applies only to round_robin and least_request; remove it, or use one of these",
        );
        at.field("window").nonzero_time(Some(window));
        at.field("aggression")
            .in_range(aggression, 1..=AGGRESSION_MAX);
        at.field("min_weight_percent")
            .in_range(min_weight_percent, 1..=100);
    }

    pub(crate) fn compile(&self) -> SlowStart {
        let Self {
            window,
            aggression,
            min_weight_percent,
        } = *self;
        SlowStart {
            window: window.0,
            aggression: aggression.unwrap_or(DEFAULT_AGGRESSION),
            min_weight_percent: min_weight_percent.unwrap_or(DEFAULT_MIN_WEIGHT_PERCENT),
        }
    }
}
