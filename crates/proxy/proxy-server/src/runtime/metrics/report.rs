//! The proxy's parts of the node's report: traffic, endpoints and recent failures.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use mesh_health::Reports;
use mesh_report::report::{
    Availability, Counters, EndpointState, Failure, FailureQuery, InstanceTraffic, ObservedCall,
    ReportRequest,
};
use proxy_config::compiled::EndpointSource;

use super::ProxyMetrics;
use super::endpoints::{EndpointEvidence, ejections};
use crate::cluster::SharedClusters;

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
        let health = self.sources().health.clone();
        let is_listed = |it: &EndpointState| {
            let has_cause = it.probe_cause.or(it.attempt_cause).is_some();
            let is_avoided = it.ejection.is_some() || it.is_backing_off || it.is_failing;
            !request.notable_only || it.verdict.is_some() || is_avoided || has_cause
        };
        let mut all = BTreeMap::new();
        for (key, shared) in &self.clusters(&request.clusters) {
            let Some(endpoint_set) = shared.endpoint_set.newest() else {
                continue;
            };
            // A local cluster repeats instances that the Service's outbound cluster lists.
            if request.clusters.is_empty() && endpoint_set.configured.is_local() {
                continue;
            }
            let evidence = EndpointEvidence::new(shared, &health);
            let states = evidence.states(&endpoint_set, verdicts.get(key), is_listed);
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
