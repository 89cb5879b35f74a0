//! Holds new endpoints back until they first pass a health check (`probe.hold_new_endpoints`).
//!
//! Each node remembers in memory which endpoints have passed. Such an endpoint is never held again
//! while it stays in its cluster, so a verdict that lapses to unknown does not take it out of
//! rotation.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use mesh_health::{Health, HealthView};
use proxy_balance::Availability;
use proxy_config::compiled::{Cluster, Labels};

use crate::ProxyServer;

/// The endpoints of one cluster that have passed a health check, or `None` if the cluster holds
/// none back.
#[derive(Debug, Default)]
pub(crate) struct Hold(Option<BTreeSet<SocketAddr>>);

impl Hold {
    /// Adds the endpoints that are healthy now, and forgets those that left the cluster.
    pub(crate) fn update(&mut self, cluster: &Cluster, view: &HealthView) {
        let before = self.0.take().unwrap_or_default();
        if cluster
            .probe
            .as_ref()
            .is_some_and(|probe| probe.hold_new_endpoints)
        {
            let addresses = cluster.endpoints.iter().map(|endpoint| endpoint.address);
            let passed = addresses.filter(|address| {
                before.contains(address) || view.health(&cluster.key, *address) == Health::Healthy
            });
            self.0 = Some(passed.collect());
        }
    }

    /// `fitness` with all other endpoints held back.
    pub(crate) fn apply(&self, cluster: &Cluster, fitness: Availability) -> Availability {
        match &self.0 {
            Some(passed) => fitness.with_held(cluster, |address| !passed.contains(&address)),
            None => fitness,
        }
    }
}

impl ProxyServer {
    /// Whether an endpoint of `cluster` (`namespace/name`) gets none of the traffic for `subset`
    /// because it has not passed a health check yet.
    pub fn is_held(&self, cluster: &str, subset: Option<&Labels>, address: SocketAddr) -> bool {
        let shared = self.metrics().sources().clusters.get(cluster).cloned();
        let endpoint_set = shared.and_then(|shared| shared.endpoint_set.newest());
        endpoint_set.is_some_and(|endpoint_set| {
            let mut endpoints = endpoint_set.cluster.endpoints.iter();
            let index = endpoints.position(|endpoint| endpoint.address == address);
            index.is_some_and(|index| endpoint_set.groups.is_held(subset, index))
        })
    }
}
