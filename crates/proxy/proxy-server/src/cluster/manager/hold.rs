//! Holds new endpoints back until they first pass a health check (`probe.hold_new_endpoints`).
//!
//! Each node remembers in memory which endpoints have passed. Such an endpoint is never held again
//! while it stays in its cluster, so a verdict that lapses to unknown does not take it out of
//! rotation.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use mesh_health::{Health, HealthView};
use proxy_balance::Availability;
use proxy_config::compiled::Cluster;

/// The endpoints of one cluster that have passed a health check, or `None` if the cluster holds
/// none back.
#[derive(Debug, Default)]
pub(crate) struct Hold(Option<BTreeSet<SocketAddr>>);

impl Hold {
    /// Adds the endpoints that are healthy now, and forgets those that left the cluster.
    pub(crate) fn update(&mut self, cluster: &Cluster, view: &HealthView) {
        let before = self.0.take().unwrap_or_default();
        let addresses = cluster.endpoints.iter().map(|it| it.address);
        if cluster.fails_closed() {
            // Earlier results do not count, and an endpoint that fails is unhealthy, not held.
            let judged = addresses.filter(|it| view.health(&cluster.key, *it) != Health::Unknown);
            self.0 = Some(judged.collect());
        } else if cluster
            .probe
            .as_ref()
            .is_some_and(|probe| probe.hold_new_endpoints)
        {
            let passed = addresses.filter(|address| {
                before.contains(address) || view.health(&cluster.key, *address) == Health::Healthy
            });
            self.0 = Some(passed.collect());
        }
    }

    /// Marks the endpoints that have not passed yet as held.
    pub(crate) fn apply(&self, cluster: &Cluster, availability: Availability) -> Availability {
        match &self.0 {
            Some(passed) => availability.with_held(cluster, |address| !passed.contains(&address)),
            None => availability,
        }
    }
}
