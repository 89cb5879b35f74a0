//! Circuit breaker limits of a cluster.

use std::fmt;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::validation::Validator;

/// The default of `connections`, `pending` and `requests`.
pub(crate) const DEFAULT_LIMIT: u32 = 65_536;
const DEFAULT_RETRIES: u32 = 3;
/// In Envoy the retry budget is opt-in. Here it is always on, to prevent retry storms.
const DEFAULT_RETRY_BUDGET: u8 = 20;
/// The default limits of a Service. A node runs out of connections first.
pub(crate) const SERVICE_LIMIT: u32 = 1 << 20;

/// Circuit breaker limits of a cluster, per node. A node with little memory or few open files
/// lowers the defaults.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct LimitsSpec {
    /// The maximum number of connections.
    ///
    /// Default: `65536`; for a Service, 1048576.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub connections: Option<u32>,
    /// The maximum number of requests waiting for a connection.
    ///
    /// Default: `65536`; for a Service, 1048576.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pending: Option<u32>,
    /// With `http: h2` or `auto`: the maximum number of requests in flight, including pending and
    /// mirrored ones. With `h1` each request needs a connection, so `connections` is the limit.
    ///
    /// Default: `65536`; for a Service, 1048576.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub requests: Option<u32>,
    /// The maximum number of WebSockets, other upgrades and CONNECT tunnels. An established tunnel
    /// does not count against the default `connections` and `requests`. It does count against
    /// explicit ones, unless this is set too.
    ///
    /// Default: `65536`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tunnels: Option<u32>,
    /// The number of concurrent retries that is always allowed.
    ///
    /// Default: `3`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retries: Option<u32>,
    /// Concurrent retries as a percentage of the active requests.
    ///
    /// Default: `20`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retry_budget: Option<u8>,
}

impl LimitsSpec {
    pub(crate) fn validate(&self, at: Validator<'_>) {
        let Self {
            connections,
            pending: _,
            requests: _,
            tunnels,
            retries: _,
            retry_budget,
        } = *self;
        at.field("connections").nonzero(connections);
        at.field("tunnels").nonzero(tunnels);
        at.field("retry_budget").percent(retry_budget);
    }

    /// The limits of a Service, which has no circuit breaker unless it sets one.
    pub(crate) fn for_service(&self) -> Limits {
        self.compile(SERVICE_LIMIT).0
    }

    pub(crate) fn compile(&self, default: u32) -> (Limits, TunnelLimits) {
        let Self {
            connections,
            pending,
            requests,
            tunnels,
            retries,
            retry_budget,
        } = *self;
        let limits = Limits {
            connections: connections.unwrap_or(default),
            pending: pending.unwrap_or(default),
            requests: requests.unwrap_or(default),
            retries: retries.unwrap_or(DEFAULT_RETRIES),
            retry_budget: retry_budget.unwrap_or(DEFAULT_RETRY_BUDGET),
            defaulted: DefaultedLimits {
                connections: connections.is_none(),
                pending: pending.is_none(),
                requests: requests.is_none(),
                tunnels: tunnels.is_none(),
            },
        };
        let default = TunnelLimits::default();
        let tunnels = match tunnels {
            Some(max) => TunnelLimits { max, ..default },
            // An explicit limit also covers tunnels, unless they have a limit of their own.
            None => TunnelLimits {
                max: default.max.max(connections.max(requests).unwrap_or(0)),
                count_as_connections: connections.is_some(),
                count_as_requests: requests.is_some(),
            },
        };
        (limits, tunnels)
    }
}

/// A cluster's circuit breaker limits. They apply per node, across all workers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Limits {
    /// The maximum number of connections.
    pub connections: u32,
    /// The maximum number of requests waiting for a connection.
    pub pending: u32,
    /// The maximum number of requests in flight.
    pub requests: u32,
    /// The number of concurrent retries that is always allowed.
    pub retries: u32,
    /// Concurrent retries as a percentage of the active requests. The larger of this and `retries`
    /// applies.
    pub retry_budget: u8,
    /// The limits that a node may lower to fit its resources.
    #[serde(skip)]
    pub defaulted: DefaultedLimits,
}

/// Which limits of a cluster its config leaves at their defaults.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct DefaultedLimits {
    /// [`Limits::connections`].
    pub connections: bool,
    /// [`Limits::pending`].
    pub pending: bool,
    /// [`Limits::requests`].
    pub requests: bool,
    /// [`TunnelLimits::max`].
    pub tunnels: bool,
}

/// How upgraded connections and CONNECT tunnels count against a cluster's limits, per node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct TunnelLimits {
    /// The most tunnels, including those still being set up.
    pub max: u32,
    /// An established tunnel still counts against the connection limit.
    pub count_as_connections: bool,
    /// An established tunnel still counts against the request limit.
    pub count_as_requests: bool,
}

impl Default for TunnelLimits {
    fn default() -> Self {
        Self {
            max: 65_536,
            count_as_connections: false,
            count_as_requests: false,
        }
    }
}

impl fmt::Display for TunnelLimits {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "at most {} tunnels", self.max)?;
        f.write_str(match (self.count_as_connections, self.count_as_requests) {
            (true, true) => ", which count as connections and requests too",
            (true, false) => ", which count as connections too",
            (false, true) => ", which count as requests too",
            (false, false) => "",
        })
    }
}
