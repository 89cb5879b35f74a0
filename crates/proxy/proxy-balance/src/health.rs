//! What health checks, outlier detection and this node's dials have found about each endpoint.

use std::net::SocketAddr;
use std::sync::Arc;

use mesh_health::{Health, HealthView};
use proxy_config::compiled::{Cluster, Endpoint};

/// Whether each endpoint of a cluster is healthy, ejected or unreachable. Cheap to clone and compare: a
/// balancer's tables need rebuilding only when this changes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Availability {
    states: Arc<[State]>,
    /// The indices of the endpoints that this node cannot reach, ascending.
    unreachable: Arc<[usize]>,
    /// The indices of new endpoints that have not passed a health check yet, ascending.
    held: Arc<[usize]>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    Available,
    /// It is healthy, but outlier detection has ejected it.
    Ejected,
    Unhealthy,
}

impl Availability {
    /// An endpoint is available unless `view` marks it unhealthy or it is `ejected`. In a cluster
    /// that fails closed, `view` must mark it healthy.
    pub fn new(cluster: &Cluster, view: &HealthView, ejected: impl Fn(SocketAddr) -> bool) -> Self {
        let known = view.clusters.get(&cluster.key);
        let state = |endpoint: &Endpoint| {
            let health = known.and_then(|endpoints| endpoints.get(&endpoint.address));
            if !Self::admits(cluster, health.copied().unwrap_or_default()) {
                State::Unhealthy
            } else if ejected(endpoint.address) {
                State::Ejected
            } else {
                State::Available
            }
        };
        Self {
            states: cluster.endpoints.iter().map(state).collect(),
            unreachable: Arc::default(),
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
        self.states.get(index) == Some(&State::Available)
    }

    /// Whether the endpoint at `index` is healthy but ejected.
    pub(crate) fn is_ejected(&self, index: usize) -> bool {
        self.states.get(index) == Some(&State::Ejected)
    }

    /// Marks the endpoints at these ascending indices as unreachable.
    pub fn with_unreachable(self, indices: &[usize]) -> Self {
        Self {
            unreachable: indices.into(),
            ..self
        }
    }

    /// Whether the endpoint at `index` is unreachable from this node.
    pub fn is_unreachable(&self, index: usize) -> bool {
        self.unreachable.binary_search(&index).is_ok()
    }
}
