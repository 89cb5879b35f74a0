//! The state of a cluster's endpoints, as one node sees it.

use serde::{Deserialize, Serialize};

use super::traffic::is_default;
use crate::cause::Cause;

/// How many endpoints of a cluster a node can use.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Availability {
    /// The configured, registered and resolved endpoints.
    pub endpoints: u32,
    /// Those that neither fail their health checks nor are ejected.
    pub healthy: u32,
    /// Those that outlier detection has ejected.
    #[serde(skip_serializing_if = "is_default")]
    pub ejected: u32,
}

/// One endpoint of a cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct EndpointState {
    /// The address, as in access logs.
    pub address: String,
    /// The endpoint's zone, if it has one.
    #[serde(skip_serializing_if = "is_default")]
    pub zone: Option<String>,
    /// The merged result of all probers, which this node's load balancer uses.
    #[serde(skip_serializing_if = "is_default")]
    pub health: Health,
    /// This node's own verdict, if it is one of the endpoint's probers and has reached one.
    #[serde(skip_serializing_if = "is_default")]
    pub verdict: Option<Health>,
    /// Set while this node's outlier detection ejects the endpoint.
    #[serde(skip_serializing_if = "is_default")]
    pub ejection: Option<Ejection>,
    /// This node avoids the endpoint because connecting to it failed.
    #[serde(skip_serializing_if = "is_default")]
    pub is_backing_off: bool,
    /// This node has recently failed to connect to it, or finds that it hangs. 0.6 reports neither
    /// this nor the causes.
    #[serde(skip_serializing_if = "is_default")]
    pub is_failing: bool,
    /// Why this node finds it unhealthy, other than by its traffic.
    #[serde(skip_serializing_if = "is_default")]
    pub probe_cause: Option<Cause>,
    /// Why this node's latest failed attempt at it failed, if that was recent or it is down.
    #[serde(skip_serializing_if = "is_default")]
    pub attempt_cause: Option<Cause>,
}

impl EndpointState {
    /// Whether the node does not use the endpoint, or fails to.
    pub fn is_down(&self) -> bool {
        self.health == Health::Unhealthy
            || self.ejection.is_some()
            || self.is_backing_off
            || self.is_failing
    }
}

/// The result of an endpoint's health checks.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Health {
    /// It passes them.
    Healthy,
    /// It fails them.
    Unhealthy,
    /// It has none, or no fresh result. It gets traffic.
    #[default]
    #[serde(other)]
    Unknown,
}

/// An ejection by outlier detection.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Ejection {
    /// The detection type, such as `consecutive_5xx`.
    pub reason: String,
    /// The time until the endpoint returns, in milliseconds.
    pub remaining_ms: u64,
}
