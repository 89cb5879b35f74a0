//! The runtime state that an explanation reads from a proxy.

use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;

use proxy_config::Time;
use proxy_config::compiled::{Cluster, Endpoint, HashPolicy, Labels, Route};
use serde::{Deserialize, Serialize};

/// The parts of an HTTP request that can be hashed, and the route's hash policies.
#[derive(Debug, Clone, Copy)]
pub struct HashInput<'a> {
    /// The route's `hash`.
    pub policies: &'a [HashPolicy],
    /// Whether the config mutates a header that the policies hash.
    pub hashes_mutated_header: bool,
    /// The `Host` header.
    pub host: &'a str,
    /// The other headers.
    pub headers: &'a [(String, String)],
    /// The query, without its question mark.
    pub query: &'a str,
    /// The client, if a trusted proxy names it.
    pub client: Option<IpAddr>,
}

/// A maintenance page on a node's disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PageState {
    /// The file does not exist.
    Absent,
    /// The file exists.
    Present {
        /// In bytes.
        size: u64,
    },
}

/// The runtime state of a proxy.
pub trait LiveState {
    /// The health of an endpoint.
    fn health(&self, cluster: &Cluster, endpoint: &Endpoint) -> EndpointHealth;

    /// The cluster with its discovered endpoints added.
    fn cluster(&self, cluster: &Arc<Cluster>) -> Arc<Cluster>;

    /// The cluster's discovery targets, each with its status.
    fn discovery_targets(&self, cluster: &Cluster) -> Vec<String> {
        let lookups = cluster.lookups.iter();
        lookups.map(ToString::to_string).collect()
    }

    /// Whether the cluster, or this subset of it, is below its panic threshold.
    fn is_in_panic_mode(&self, _cluster: &Cluster, _subset: Option<&Labels>) -> bool {
        false
    }

    /// Whether the endpoint gets none of this subset's traffic because no health check has passed
    /// yet.
    fn is_held(&self, _cluster: &Cluster, _subset: Option<&Labels>, _endpoint: &Endpoint) -> bool {
        false
    }

    /// The endpoint that a hashing cluster would pick for the request, or for a connection if there
    /// is no request.
    fn hashed_endpoint(
        &self,
        _cluster: &Cluster,
        _subset: Option<&Labels>,
        _request: Option<&HashInput<'_>>,
    ) -> Option<HashedEndpoint> {
        None
    }

    /// The state of the route's maintenance page, if that is known.
    fn maintenance_page(&self, _route: &Route) -> Option<PageState> {
        None
    }

    /// The status and the cause, if the node cannot serve the root of the route's `files`.
    fn root_failure(&self, _route: &Route) -> Option<String> {
        None
    }

    /// Discovered endpoints that are not used, each with the reason.
    fn unused(&self, cluster: &Cluster) -> Vec<String>;
}

/// A [`LiveState`] that knows only endpoint health.
pub(crate) struct HealthOnly<'a>(pub(crate) &'a dyn Fn(&Cluster, &Endpoint) -> EndpointHealth);

impl LiveState for HealthOnly<'_> {
    fn health(&self, cluster: &Cluster, endpoint: &Endpoint) -> EndpointHealth {
        self.0(cluster, endpoint)
    }

    fn cluster(&self, cluster: &Arc<Cluster>) -> Arc<Cluster> {
        cluster.clone()
    }

    fn unused(&self, _: &Cluster) -> Vec<String> {
        Vec::new()
    }
}
/// The endpoint that a request's hash selects.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum HashedEndpoint {
    /// The address of the endpoint.
    Endpoint(String),
    /// Why the endpoint cannot be determined.
    WhyNot(String),
}

/// The health of an endpoint, as the queried node sees it.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct EndpointHealth {
    /// The merged result of all health checkers.
    pub verdict: Verdict,
    /// The nodes that report the endpoint as unhealthy.
    pub unhealthy_by: Vec<String>,
    /// The ejection by this node's outlier detection, if any.
    #[serde(default)]
    pub ejected: Option<ExplainedEjection>,
    /// The percentage of its weight that the endpoint gets during slow start.
    pub slow_start_percent: Option<u8>,
    /// How much longer this node prefers other endpoints after a failed connect.
    pub connect_backoff: Option<Time>,
}

/// An active outlier ejection.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExplainedEjection {
    /// The cause, such as `consecutive_5xx`.
    pub reason: String,
    /// The time until the endpoint may return.
    pub remaining: Time,
}

/// The merged health status of an endpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Verdict {
    /// No node has reported on the endpoint; it gets traffic.
    #[default]
    Unknown,
    /// The endpoint gets traffic.
    Healthy,
    /// The endpoint gets no traffic, unless the cluster is in panic mode.
    Unhealthy,
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Unknown => "unknown",
            Self::Healthy => "healthy",
            Self::Unhealthy => "unhealthy",
        })
    }
}
