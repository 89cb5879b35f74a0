//! The clusters that this node could no longer use if another machine stopped.

use std::net::IpAddr;
use std::sync::Arc;

use mesh_report::report::{EndpointState, Health};
use proxy_config::compiled::Endpoint;

use super::ProxyMetrics;
use super::endpoints::EndpointEvidence;
use super::symptoms::{LISTED_MAX, used_clusters};

/// What is known about an endpoint, from worst to best.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Fitness {
    Down,
    /// It has no probe or no verdict, and has not failed.
    Presumed,
    Healthy,
}

impl Fitness {
    fn of(state: &EndpointState) -> Self {
        match state.health {
            _ if state.is_down() => Self::Down,
            Health::Healthy => Self::Healthy,
            Health::Unknown | Health::Unhealthy => Self::Presumed,
        }
    }
}

impl ProxyMetrics {
    /// The keys of the clusters in use that have an endpoint at one of the addresses `machine`, and
    /// none elsewhere that is as fit. A Service is never among them, because its instances have
    /// synthetic addresses.
    pub fn stranded_clusters(&self, machine: &[IpAddr]) -> Vec<String> {
        let config = Arc::clone(&self.sources().config);
        let health = self.sources().health.clone();
        let used = used_clusters(&config);
        let is_there = |it: &Endpoint| machine.contains(&it.address.ip().to_canonical());
        let mut stranded = Vec::new();
        for (key, shared) in &self.clusters(&[]) {
            let Some(set) = shared.endpoint_set.newest() else {
                continue;
            };
            let endpoints = &set.cluster.endpoints;
            if !used.contains(&**key) || !endpoints.iter().any(is_there) {
                continue;
            }
            let evidence = EndpointEvidence::new(shared, &health);
            let (mut lost, mut kept) = (Fitness::Down, Fitness::Down);
            for (endpoint, state) in endpoints.iter().zip(evidence.states(&set, None, |_| true)) {
                let best = if is_there(endpoint) {
                    &mut lost
                } else {
                    &mut kept
                };
                *best = Fitness::of(&state).max(*best);
            }
            if lost > kept {
                stranded.push(key.to_string());
            }
        }
        stranded.truncate(LISTED_MAX);
        stranded
    }
}
