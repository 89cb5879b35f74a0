//! Which endpoints of a cluster nothing speaks against.
//!
//! Owns the sum of what is known against them. Never decides what follows from it: that is
//! `eligible`'s.

use std::net::SocketAddr;
use std::sync::Arc;

use mesh_health::{Health, HealthView};
use proxy_config::compiled::{Cluster, Endpoint};

/// For each endpoint of a cluster, in the cluster's order: whether nothing speaks against it. Cheap
/// to clone, and to compare: a balancer's tables need be made anew only if this differs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Availability {
    available: Arc<[bool]>,
    /// The places of the new endpoints that have not passed a probe yet, ascending.
    held: Arc<[usize]>,
}

impl Availability {
    /// The endpoints of `cluster` that `view` does not call unhealthy, without those that are
    /// `ejected`.
    pub fn new(cluster: &Cluster, view: &HealthView, ejected: impl Fn(SocketAddr) -> bool) -> Self {
        let known = view.clusters.get(&cluster.key);
        let is_available = |endpoint: &Endpoint| {
            let health = known.and_then(|endpoints| endpoints.get(&endpoint.address));
            let healthy = health.copied().unwrap_or_default() != Health::Unhealthy;
            healthy && !ejected(endpoint.address)
        };
        Self {
            available: cluster.endpoints.iter().map(is_available).collect(),
            held: Arc::default(),
        }
    }

    /// The same, with the endpoints of `cluster` that `is_new` picks held back.
    pub fn with_held(self, cluster: &Cluster, is_new: impl Fn(SocketAddr) -> bool) -> Self {
        let endpoints = cluster.endpoints.iter().enumerate();
        let held = endpoints.filter(|(_, endpoint)| is_new(endpoint.address));
        Self {
            held: held.map(|(index, _)| index).collect(),
            ..self
        }
    }

    /// Whether the endpoint at this place has yet to pass its first probe.
    pub fn is_held(&self, index: usize) -> bool {
        self.held.binary_search(&index).is_ok()
    }

    /// Whether nothing speaks against the endpoint at this place.
    pub fn is_available(&self, index: usize) -> bool {
        self.available.get(index).copied().unwrap_or(false)
    }
}
