//! The endpoints that were found for the clusters of a config, by where they were found.
//!
//! Owns the newest of them, and which clusters look where: a change concerns those alone. Keeps what
//! no cluster asks for yet: one may, with the next config.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use proxy_config::compiled::{Cluster, DiscoveryTarget, Endpoint, EndpointLookup};

/// What was found.
#[derive(Debug, Default)]
pub(crate) struct Discovery {
    endpoints: BTreeMap<DiscoveryTarget, Arc<[Endpoint]>>,
    /// The keys of the clusters with that origin.
    subscribers: BTreeMap<DiscoveryTarget, BTreeSet<Arc<str>>>,
}

impl Discovery {
    /// From now on that is what there is. Whether it is anything new.
    pub(crate) fn set(&mut self, origin: &DiscoveryTarget, endpoints: Arc<[Endpoint]>) -> bool {
        let current = self.endpoints.get(origin);
        if current.map_or(endpoints.is_empty(), |known| *known == endpoints) {
            return false;
        }
        if endpoints.is_empty() {
            self.endpoints.remove(origin);
        } else {
            self.endpoints.insert(origin.clone(), endpoints);
        }
        true
    }

    /// The cluster of the config with what was found for it.
    pub(crate) fn merge(&self, cluster: &Arc<Cluster>) -> Arc<Cluster> {
        cluster.with_discovered(|origin| self.endpoints.get(origin).map(|found| &**found))
    }

    /// A cluster of the config looks there.
    pub(crate) fn subscribe(&mut self, cluster: &Cluster) {
        for EndpointLookup { origin, .. } in &cluster.lookups {
            let users = self.subscribers.entry(origin.clone()).or_default();
            users.insert(cluster.key.clone());
        }
    }

    /// It does not any more.
    pub(crate) fn unsubscribe(&mut self, cluster: &Cluster) {
        for EndpointLookup { origin, .. } in &cluster.lookups {
            if let Some(users) = self.subscribers.get_mut(origin) {
                users.remove(&cluster.key);
                if users.is_empty() {
                    self.subscribers.remove(origin);
                }
            }
        }
    }

    /// The keys of the clusters that look there.
    pub(crate) fn subscribers(&self, origin: &DiscoveryTarget) -> Vec<Arc<str>> {
        let users = self.subscribers.get(origin).into_iter().flatten();
        users.cloned().collect()
    }
}
