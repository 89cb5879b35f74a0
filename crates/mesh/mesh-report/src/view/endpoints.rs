//! The `endpoints` view: the health of each endpoint.
//!
//! Parameters: `cluster` (`name` or `namespace/name`), `search` (text in a cluster's name or an
//! address), `state` (an [`EndpointState`], or `problems` for unhealthy and ejected) and `limit`.

use serde::{Deserialize, Serialize};

use crate::cause::CauseRow;
use crate::view::common::{EndpointCounts, Origin, Traffic};

/// The endpoints that match a query.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct Endpoints {
    /// Where the view comes from.
    pub origin: Origin,
    /// The endpoints that match, regardless of `state` and `limit`.
    pub counts: EndpointCounts,
    /// The unhealthy and the ejected first, then by cluster and address.
    pub endpoints: Vec<EndpointRow>,
    /// The number of rows over the limit.
    pub omitted: usize,
}

/// One endpoint of one cluster.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct EndpointRow {
    /// The cluster, as `namespace/name`.
    pub cluster: String,
    /// The address.
    pub address: String,
    /// Its zone, or empty.
    pub zone: String,
    /// The merged state.
    pub state: EndpointState,
    /// Why it fails, and from which nodes. The most common cause comes first.
    pub causes: Vec<CauseRow>,
    /// The verdict of each node that checks it.
    pub probes: Vec<ProbeVerdict>,
    /// The nodes that have ejected it.
    pub ejections: Vec<Ejection>,
    /// The attempts that all nodes send to it.
    pub traffic: Traffic,
}

/// The state of an endpoint in the mesh.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum EndpointState {
    /// It has no health check or no verdict yet, and gets traffic.
    #[default]
    Unknown,
    /// It passes its health checks.
    Healthy,
    /// At least one node's outlier detection has ejected it.
    Ejected,
    /// It fails its health checks, or has none and fails every request.
    Unhealthy,
}

/// The result of one node's health checks.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct ProbeVerdict {
    /// The prober.
    pub node: String,
    /// Whether the endpoint passes.
    pub healthy: bool,
}

/// An active ejection by one node.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct Ejection {
    /// The node that sends it no traffic.
    pub node: String,
    /// The cause, such as `consecutive_5xx`.
    pub reason: String,
    /// The time until it may return.
    pub remaining_ms: u64,
}
