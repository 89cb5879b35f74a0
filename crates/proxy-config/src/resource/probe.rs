//! A cluster's active health check, as written.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::units::Time;
use crate::words::ProbePath;

/// An active health check: `http`, `grpc` or `tcp`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ProbeSpec {
    /// `GET` this path; any 2xx is healthy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub http: Option<ProbePath>,
    /// Ask gRPC's health service (`grpc.health.v1`) for this service, or for the whole server if it is
    /// `""`; SERVING is healthy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub grpc: Option<String>,
    /// `true`: it is enough that a connection can be made: with TLS, unless only requests have a name for that (`auto_sni`).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tcp: Option<bool>,
    /// For `http` and `grpc`: the `Host` header; left out: the endpoint's name, if it has one, or its
    /// address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host: Option<String>,
    /// The time between two probes; left out: 2s.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub every: Option<Time>,
    /// The time for an answer; left out: 1s.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timeout: Option<Time>,
    /// So many failures in a row make an endpoint unhealthy; left out: 2.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unhealthy_after: Option<u32>,
    /// So many successes in a row make it healthy again; left out: 2.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub healthy_after: Option<u32>,
}
