//! The merged health of every probed endpoint, as load balancers read it.
//!
//! The view never adds or removes endpoints. An endpoint that is not in it is unknown, and unknown
//! endpoints are eligible for traffic.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use crate::ClusterMap;

/// Identifies an endpoint in health reports.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct EndpointKey {
    /// The cluster as `namespace/name`.
    pub cluster: Arc<str>,
    /// The endpoint's address.
    pub address: SocketAddr,
}

/// The merged health of an endpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Health {
    /// There is no fresh verdict. The endpoint is eligible for traffic.
    #[default]
    Unknown,
    /// The endpoint passes its health checks.
    Healthy,
    /// The endpoint fails its health checks.
    Unhealthy,
}

/// An immutable snapshot of the health of every probed endpoint, shared by all workers.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HealthView {
    /// Increases with every change.
    pub version: u64,
    /// By cluster (`namespace/name`), then by address.
    pub clusters: ClusterMap<BTreeMap<SocketAddr, Health>>,
}

impl HealthView {
    /// The health of `address` in `cluster` (`namespace/name`).
    pub fn health(&self, cluster: &str, address: SocketAddr) -> Health {
        self.clusters
            .get(cluster)
            .and_then(|endpoints| endpoints.get(&address))
            .copied()
            .unwrap_or_default()
    }
}
