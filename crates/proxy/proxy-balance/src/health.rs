//! Combines health checks and outlier ejection into one availability flag per endpoint.

use std::net::SocketAddr;
use std::sync::Arc;

use mesh_health::{Health, HealthView};
use proxy_config::compiled::{Cluster, Endpoint};

/// Whether each endpoint of a cluster is healthy and not ejected. Cheap to clone and compare: a
/// balancer's tables need rebuilding only when this changes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Availability {
    available: Arc<[bool]>,
    /// The indices of new endpoints that have not passed a health check yet, ascending.
    held: Arc<[usize]>,
}

impl Availability {
    /// An endpoint is available unless `view` marks it unhealthy or it is `ejected`. In a cluster
    /// that fails closed, `view` must mark it healthy.
    pub fn new(cluster: &Cluster, view: &HealthView, ejected: impl Fn(SocketAddr) -> bool) -> Self {
        let known = view.clusters.get(&cluster.key);
        let is_available = |endpoint: &Endpoint| {
            let health = known.and_then(|endpoints| endpoints.get(&endpoint.address));
            let healthy = Self::admits(cluster, health.copied().unwrap_or_default());
            healthy && !ejected(endpoint.address)
        };
        Self {
            available: cluster.endpoints.iter().map(is_available).collect(),
            held: Arc::default(),
        }
    }

    /// Whether `cluster` counts an endpoint with this health as healthy.
    pub fn admits(cluster: &Cluster, health: Health) -> bool {
        match health {
            Health::Healthy => true,
            Health::Unknown => !cluster.fails_closed(),
            Health::Unhealthy => false,
        }
    }

    /// Holds back the endpoints for which `is_new` is true, until their first health check.
    pub fn with_held(self, cluster: &Cluster, is_new: impl Fn(SocketAddr) -> bool) -> Self {
        let endpoints = cluster.endpoints.iter().enumerate();
        let held = endpoints.filter(|(_, endpoint)| is_new(endpoint.address));
        Self {
            held: held.map(|(index, _)| index).collect(),
            ..self
        }
    }

    /// Whether the endpoint at `index` has yet to pass its first health check.
    pub fn is_held(&self, index: usize) -> bool {
        self.held.binary_search(&index).is_ok()
    }

    /// Whether the endpoint at `index` is healthy and not ejected.
    pub fn is_available(&self, index: usize) -> bool {
        self.available.get(index).copied().unwrap_or(false)
    }
}
