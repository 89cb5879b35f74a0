//! The proxy's parts of the node's report: traffic, endpoints and recent failures.

use std::collections::{BTreeMap, HashMap};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use mesh_health::{HealthView, Reports, Verdict};
use mesh_report::report::{
    Availability, Counters, Ejection, EndpointState, Failure, FailureQuery, Health,
    InstanceTraffic, ObservedCall, ReportRequest,
};
use proxy_config::compiled::EndpointSource;

use super::ProxyMetrics;
use crate::cluster::{ClusterShared, SharedClusters};

impl ProxyMetrics {
    /// The traffic since the proxy started. Expired series are removed here, so call it regularly.
    pub fn counters(&self) -> Counters {
        let mut counters = self.stats.flows.read(Instant::now());
        for (key, shared) in &self.clusters(&[]) {
            shared.attempts.read(key, &mut counters.endpoints);
        }
        let config = self.sources().config.clone();
        (self.stats.calls).retain(|name| config.services.get(name).is_some());
        counters.calls = self.stats.calls.read();
        counters
    }

    /// The calls to each of this node's instances, and the instances that it has ejected.
    pub fn instance_traffic(&self) -> InstanceTraffic {
        let mut traffic = InstanceTraffic {
            served: self.stats.instances.read(),
            ejected: BTreeMap::new(),
        };
        for (key, shared) in &self.clusters(&[]) {
            let ejected = ejections(shared);
            let Some(endpoint_set) = shared.endpoint_set.newest().filter(|_| !ejected.is_empty())
            else {
                continue;
            };
            let endpoints = endpoint_set.cluster.endpoints.iter();
            let ids = endpoints.filter_map(|it| match &it.source {
                EndpointSource::Registered(id) if ejected.contains_key(&it.address) => {
                    Some(id.to_string())
                }
                _ => None,
            });
            traffic.ejected.insert(key.to_string(), ids.collect());
        }
        traffic
    }

    /// The kinds of call that this node's service instances have received.
    pub fn observed_calls(&self) -> Vec<ObservedCall> {
        self.stats.calls.observed()
    }

    /// The recent failures that `query` selects, newest first.
    pub fn failures(&self, query: &FailureQuery) -> Vec<Failure> {
        self.stats.failures.find(query)
    }

    /// The endpoint counts of the clusters with these keys, or else of all but the local clusters
    /// of Services.
    pub fn availability(&self, keys: &[String]) -> BTreeMap<String, Availability> {
        let health = self.sources().health.clone();
        let mut all = BTreeMap::new();
        for (key, shared) in &self.clusters(keys) {
            let Some(endpoint_set) = shared.endpoint_set.newest() else {
                continue;
            };
            // The counts of a sample cannot be compared with those of other nodes.
            if endpoint_set.is_sample || (keys.is_empty() && endpoint_set.configured.is_local()) {
                continue;
            }
            let (endpoints, ejected) = (&endpoint_set.cluster.endpoints, ejections(shared));
            let healthy = endpoints.iter().filter(|endpoint| {
                let health = health.health(key, endpoint.address);
                proxy_balance::Availability::admits(&endpoint_set.cluster, health)
                    && !ejected.contains_key(&endpoint.address)
            });
            let healthy = healthy.count();
            // Where the probe selects a role, the other endpoints fail it on purpose.
            let expected = match endpoint_set.cluster.fails_closed() {
                true => endpoints.len().min(healthy.max(1)),
                false => endpoints.len(),
            };
            let availability = Availability {
                endpoints: expected as u32,
                healthy: healthy as u32,
                ejected: ejected.len() as u32,
            };
            all.insert(key.to_string(), availability);
        }
        all
    }

    /// The endpoints that `request` selects. `verdicts` are the results of this node's own probes.
    pub fn endpoints(
        &self,
        request: &ReportRequest,
        verdicts: &Reports,
    ) -> BTreeMap<String, Vec<EndpointState>> {
        let (health, now) = (self.sources().health.clone(), tokio::time::Instant::now());
        let mut all = BTreeMap::new();
        for (key, shared) in &self.clusters(&request.clusters) {
            let Some(endpoint_set) = shared.endpoint_set.newest() else {
                continue;
            };
            // A local cluster repeats instances that the Service's outbound cluster lists.
            if request.clusters.is_empty() && endpoint_set.configured.is_local() {
                continue;
            }
            let (probed, mut ejected) = (verdicts.get(key), ejections(shared));
            let states = endpoint_set
                .cluster
                .endpoints
                .iter()
                .enumerate()
                .filter_map(|(index, endpoint)| {
                    let address = endpoint.address;
                    let verdict = probed.and_then(|report| report.verdicts.get(&address));
                    let ejection = ejected.remove(&address);
                    let is_backing_off = shared.connect_backoffs.remaining(address, now).is_some()
                        || endpoint_set.groups.is_unreachable(index);
                    let is_notable = verdict.is_some() || ejection.is_some() || is_backing_off;
                    (is_notable || !request.notable_only).then(|| EndpointState {
                        address: endpoint.label(),
                        zone: endpoint.zone.as_deref().map(str::to_owned),
                        health: merged_health(&health, key, address),
                        verdict: verdict.map(|verdict| match verdict {
                            Verdict::Healthy => Health::Healthy,
                            Verdict::Unhealthy => Health::Unhealthy,
                        }),
                        ejection,
                        is_backing_off,
                    })
                });
            let states: Vec<_> = states.collect();
            if !(request.notable_only && states.is_empty()) {
                all.insert(key.to_string(), states);
            }
        }
        all
    }

    /// A copy, so that a report does not hold the lock that applying a config needs.
    pub(super) fn clusters(&self, keys: &[String]) -> SharedClusters {
        let all = self.sources().clusters.clone();
        if keys.is_empty() {
            return all;
        }
        let entry = |key: &String| Some((Arc::<str>::from(&**key), all.get(&**key)?.clone()));
        keys.iter().filter_map(entry).collect()
    }
}

fn merged_health(view: &HealthView, cluster: &str, address: SocketAddr) -> Health {
    match view.health(cluster, address) {
        mesh_health::Health::Unknown => Health::Unknown,
        mesh_health::Health::Healthy => Health::Healthy,
        mesh_health::Health::Unhealthy => Health::Unhealthy,
    }
}

fn ejections(shared: &ClusterShared) -> HashMap<SocketAddr, Ejection> {
    let active = shared.ejections.read().active.into_iter();
    let ejections = active.map(|(address, ejection)| {
        let remaining = ejection.until.saturating_duration_since(Instant::now());
        let ejection = Ejection {
            reason: ejection.kind.as_str().to_owned(),
            remaining_ms: remaining.as_millis() as u64,
        };
        (address, ejection)
    });
    ejections.collect()
}
