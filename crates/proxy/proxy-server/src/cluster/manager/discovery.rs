//! The endpoints discovered through service registration and DNS, by origin.
//!
//! An index of the clusters that use each origin limits an update to those clusters. Endpoints that
//! no cluster uses are kept, because the next config may use them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use proxy_config::compiled::{Cluster, DiscoveryTarget, Endpoint, EndpointLookup, ResourceName};

/// The discovered endpoints, and the clusters that use them.
#[derive(Debug, Default)]
pub(crate) struct Discovery {
    endpoints: BTreeMap<DiscoveryTarget, Arc<[Endpoint]>>,
    /// The keys of the clusters that use each origin.
    subscribers: BTreeMap<DiscoveryTarget, BTreeSet<Arc<str>>>,
    /// The Services of whose instances this node has only a sample.
    sampled: BTreeSet<ResourceName>,
}

impl Discovery {
    /// Replaces an origin's endpoints. Returns whether they changed.
    pub(crate) fn set(&mut self, origin: &DiscoveryTarget, endpoints: Arc<[Endpoint]>) -> bool {
        let current = self.endpoints.get(origin);
        if current.map_or(endpoints.is_empty(), |current| *current == endpoints) {
            return false;
        }
        if endpoints.is_empty() {
            self.endpoints.remove(origin);
        } else {
            self.endpoints.insert(origin.clone(), endpoints);
        }
        true
    }

    /// Returns the keys of the clusters that this may affect.
    pub(crate) fn set_sampled(&mut self, service: ResourceName, is_sample: bool) -> Vec<Arc<str>> {
        match is_sample {
            true => self.sampled.insert(service.clone()),
            false => self.sampled.remove(&service),
        };
        self.subscribers(&DiscoveryTarget::Service(service))
    }

    pub(crate) fn is_sample(&self, cluster: &Cluster) -> bool {
        let service = cluster.service.as_ref();
        service.is_some_and(|it| self.sampled.contains(&it.name))
    }

    /// The configured cluster with its discovered endpoints added.
    pub(crate) fn merge(&self, cluster: &Arc<Cluster>) -> Arc<Cluster> {
        let mut merged = cluster.with_discovered(|origin| self.endpoints.get(origin));
        if !merged.endpoints.is_empty() && cluster.stays_in_zone() {
            Arc::make_mut(&mut merged).overprovisioning_factor = Cluster::WITHOUT_PARTIAL_SPILLOVER;
        }
        merged
    }

    /// Records that `cluster` uses its origins.
    pub(crate) fn subscribe(&mut self, cluster: &Cluster) {
        for EndpointLookup { origin, .. } in &cluster.lookups {
            let subscribers = self.subscribers.entry(origin.clone()).or_default();
            subscribers.insert(cluster.key.clone());
        }
    }

    /// Reverts [`Self::subscribe`].
    pub(crate) fn unsubscribe(&mut self, cluster: &Cluster) {
        for EndpointLookup { origin, .. } in &cluster.lookups {
            if let Some(subscribers) = self.subscribers.get_mut(origin) {
                subscribers.remove(&cluster.key);
                if subscribers.is_empty() {
                    self.subscribers.remove(origin);
                }
            }
        }
    }

    /// The keys of the clusters that use `origin`.
    pub(crate) fn subscribers(&self, origin: &DiscoveryTarget) -> Vec<Arc<str>> {
        let subscribers = self.subscribers.get(origin).into_iter().flatten();
        subscribers.cloned().collect()
    }
}
