//! What every view shares: its errors, its origin and its traffic figures.

use std::fmt;

use serde::{Deserialize, Serialize};

/// Why a view cannot be produced. Each variant holds the message for the user.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ViewError {
    /// A parameter is invalid: HTTP 400, gRPC `INVALID_ARGUMENT`.
    Invalid(String),
    /// The view, version or resource does not exist: HTTP 404, gRPC `NOT_FOUND`.
    NotFound(String),
    /// This node cannot produce the view, but another may: HTTP 503, gRPC `UNAVAILABLE`.
    Unavailable(String),
}

impl fmt::Display for ViewError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (Self::Invalid(message) | Self::NotFound(message) | Self::Unavailable(message)) = self;
        f.write_str(message)
    }
}

impl std::error::Error for ViewError {}

/// Which node produced a view, and which nodes it lacks.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct Origin {
    /// The name of the node that produced the view.
    pub reported_by: String,
    /// When the data was collected.
    pub time_ms: u64,
    /// How long to wait before the next query; an earlier one may return the same data.
    pub refresh_ms: u64,
    /// The nodes whose reports are not included.
    pub missing: Vec<MissingNode>,
    /// Set while too many voters are down for a quorum, as `cause; remedy`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub quorum_loss: Option<String>,
}

/// A node that did not send its report.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct MissingNode {
    /// Its name.
    pub node: String,
    /// Why the report is missing, as words that follow the name, such as `is down`.
    pub reason: String,
    /// Whether it counts as live, but did not respond. Version 0.6 does not send this.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unresponsive: Option<bool>,
}

impl MissingNode {
    /// Whether it counts as live, but did not respond.
    pub fn is_unresponsive(&self) -> bool {
        self.unresponsive
            .unwrap_or_else(|| model::reason::is_unresponsive(&self.reason))
    }
}

/// Traffic over the last few seconds. A TCP connection or UDP session counts as one request.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct Traffic {
    /// All requests.
    pub requests_per_second: f64,
    /// 5xx responses, gRPC errors and failed connections.
    pub errors_per_second: f64,
    /// 4xx responses.
    pub client_errors_per_second: f64,
    /// The median latency; `None` without requests, or where it is not measured.
    pub p50_ms: Option<f64>,
    /// The 99th percentile of the latency.
    pub p99_ms: Option<f64>,
}

/// How well something works, from best to worst.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum Health {
    /// There is no traffic and no health check to judge by.
    #[default]
    Idle,
    /// Nothing is wrong.
    Healthy,
    /// Some requests or endpoints fail.
    Degraded,
    /// Many requests fail, or no endpoint is healthy.
    Failing,
}

/// Endpoints by state. Each is counted once.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct EndpointCounts {
    /// Those that pass their health checks.
    pub healthy: usize,
    /// Those that fail their health checks, or have none and fail every request.
    pub unhealthy: usize,
    /// Those that at least one node has ejected, unless they are unhealthy.
    pub ejected: usize,
    /// Those without a verdict, which get traffic.
    pub unknown: usize,
}
