//! Merges discovered endpoints into a cluster. The caller performs the lookups.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use foldhash::fast::RandomState;

use super::Cluster;
use crate::kind::cluster::endpoint::{DiscoveryTarget, Endpoint, EndpointLookup, EndpointSource};
use crate::policy::subset::Subsets;

/// The maximum number of endpoints in a cluster; further ones are ignored.
pub const ENDPOINTS_MAX: usize = 10_000;

type Found<'a> = (&'a EndpointLookup, &'a Arc<[Endpoint]>);

impl Cluster {
    /// The overprovisioning factor with which one healthy endpoint keeps all its level's traffic.
    pub const WITHOUT_PARTIAL_SPILLOVER: u32 = 100 * ENDPOINTS_MAX as u32;

    /// Whether calls stay in the caller's zone while any instance there is healthy. A panic
    /// threshold declares that a few instances cannot carry the load.
    pub fn stays_in_zone(&self) -> bool {
        self.service.is_some() && self.prefer_zone && self.panic_threshold == 0
    }

    /// This cluster with the endpoints that `found` returns for its discovery targets. For
    /// duplicate addresses, a static endpoint wins, then the earlier target.
    pub fn with_discovered<'a>(
        self: &Arc<Self>,
        found: impl Fn(&DiscoveryTarget) -> Option<&'a Arc<[Endpoint]>>,
    ) -> Arc<Self> {
        let lookups = self.lookups.iter();
        let all: Vec<Found<'_>> = lookups
            .filter_map(|lookup| Some((lookup, found(&lookup.origin)?)))
            .collect();
        if all.iter().all(|(_, endpoints)| endpoints.is_empty()) {
            return self.clone();
        }
        let endpoints = match all[..] {
            // The usual case of a registration, which then copies no endpoint.
            [(lookup, found)] if self.takes_unchanged(lookup, found) => Arc::clone(found),
            _ => self.merge(all),
        };
        let mut cluster = Self::clone(self);
        if let (Some(_), Some(subsets)) = (&cluster.service, &mut cluster.subsets) {
            add_label_keys(subsets, &endpoints);
        }
        cluster.endpoints = endpoints;
        Arc::new(cluster)
    }

    /// Whether [`Self::merge`] would return exactly these endpoints.
    fn takes_unchanged(&self, lookup: &EndpointLookup, found: &[Endpoint]) -> bool {
        let mut seen = HashSet::with_capacity_and_hasher(found.len(), RandomState::default());
        self.endpoints.is_empty()
            && found.len() <= ENDPOINTS_MAX
            && *lookup == EndpointLookup::unmodified(lookup.origin.clone())
            && found.iter().all(|endpoint| {
                matches!(endpoint.source, EndpointSource::Registered(_))
                    && self.accepts(endpoint)
                    && self.is_offered_by(endpoint)
                    && seen.insert(endpoint.address)
            })
    }

    fn merge(&self, all: Vec<Found<'_>>) -> Arc<[Endpoint]> {
        let count = self.endpoints.len() + all.iter().map(|it| it.1.len()).sum::<usize>();
        let mut seen = HashSet::with_capacity_and_hasher(count, RandomState::default());
        seen.extend(self.endpoints.iter().map(|endpoint| endpoint.address));
        let found = all
            .into_iter()
            .flat_map(|(lookup, found)| lookup.select(found));
        let found = found.filter(|endpoint| {
            self.accepts(endpoint) && self.is_offered_by(endpoint) && seen.insert(endpoint.address)
        });
        let merged = self.endpoints.iter().cloned().chain(found);
        let mut endpoints: Vec<Endpoint> = Vec::with_capacity(count);
        endpoints.extend(merged.take(ENDPOINTS_MAX));
        divide_shared_weights(&mut endpoints);
        endpoints.into()
    }

    fn is_offered_by(&self, endpoint: &Endpoint) -> bool {
        match (&self.port, &endpoint.instance, &endpoint.source) {
            (Some(port), Some(instance), _) => port.select(&instance.offers()).is_some(),
            (Some(port), None, EndpointSource::Local(local)) => {
                port.select(&local.offers) == Some(local.index)
            }
            _ => true,
        }
    }

    /// Whether this is the cluster of a Service's instances on this node.
    pub fn is_local(&self) -> bool {
        let mut origins = self.lookups.iter().map(|lookup| &lookup.origin);
        origins.any(|origin| matches!(origin, DiscoveryTarget::LocalInstances(_)))
    }

    /// Whether the cluster can use a discovered endpoint. A Service uses only instances, so that no
    /// call leaves a node in plaintext, and a Cluster has no identity with which to call one.
    pub fn accepts(&self, endpoint: &Endpoint) -> bool {
        endpoint.instance.is_some() == self.service.is_some()
    }
}

/// Makes each label of the endpoints a subset key. Labels with few values come first, so that one
/// that differs for every instance does not use up the cluster's subsets.
fn add_label_keys(subsets: &mut Subsets, endpoints: &[Endpoint]) {
    let mut values = BTreeMap::<_, HashSet<_, RandomState>>::new();
    for labels in endpoints.iter().map(|endpoint| &endpoint.labels) {
        for name in labels.names() {
            values.entry(name).or_default().insert(labels.value(name));
        }
    }
    let mut names: Vec<_> = values.into_iter().collect();
    names.sort_by_key(|(_, values)| values.len());
    let key = |name: &Arc<str>| -> Box<[_]> { [name.clone()].into() };
    let added = names.into_iter().map(|(name, _)| key(name));
    let added = added.filter(|key| !subsets.keys.contains(key));
    subsets.keys = subsets.keys.iter().cloned().chain(added).collect();
}

/// Divides the weight of each SRV target among its addresses (RFC 2782 weighs targets). Weights are
/// integers, so those of all endpoints are first multiplied by the smallest factor that makes every
/// division exact, or by the largest that does not overflow.
fn divide_shared_weights(endpoints: &mut [Endpoint]) {
    let sharers = |endpoint: &Endpoint| match endpoint.source {
        EndpointSource::SrvTarget { addresses, .. } => u64::from(addresses.total().max(1)),
        _ => 1,
    };
    if endpoints.iter().all(|endpoint| sharers(endpoint) == 1) {
        return;
    }
    let heaviest = endpoints.iter().map(|endpoint| endpoint.weight).max();
    let scale_max = u64::from(u32::MAX / heaviest.unwrap_or(1).max(1));
    let scale = endpoints.iter().fold(1, |scale, endpoint| {
        let needed = sharers(endpoint) / gcd(sharers(endpoint), endpoint.weight.into());
        (scale / gcd(scale, needed) * needed).min(scale_max)
    });
    for endpoint in endpoints {
        let weight = (u64::from(endpoint.weight) * scale).div_ceil(sharers(endpoint));
        endpoint.weight = u32::try_from(weight).unwrap_or(u32::MAX);
    }
}

fn gcd(a: u64, b: u64) -> u64 {
    if b == 0 { a } else { gcd(b, a % b) }
}
