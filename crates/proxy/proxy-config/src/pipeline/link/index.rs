//! Reverse indexes of references and claims, which lead from a change to the resources it affects.

use std::collections::BTreeSet;
use std::ops::Bound;

use imbl::OrdSet;

use crate::kind::dependency::ClaimKey;
use crate::kind::resource::{Resource, ResourceId};
use crate::kind::virtual_host::service_hosts::{is_service_host, routed_services};
use crate::value::name::ResourceName;

/// The indexes over the applied resources.
#[derive(Debug, Clone, Default)]
pub(super) struct Index {
    referrers: MultiMap<ResourceId>,
    claimants: MultiMap<ClaimKey>,
    /// The virtual hosts that have a domain under `.skein`.
    service_hosts: OrdSet<ResourceId>,
    /// The same, by the Services that their domains name.
    by_service: MultiMap<ResourceName>,
}

/// A multimap as one set of pairs. Most keys have a single resource, and a set per key would take a
/// dozen times the memory. `None` is never stored; it is the lower bound of a key's range.
type MultiMap<K> = OrdSet<(K, Option<ResourceId>)>;

fn values<K: Ord + Clone>(map: &MultiMap<K>, key: K) -> impl Iterator<Item = &ResourceId> {
    let start = (key.clone(), None);
    let pairs = map.range((Bound::Included(start), Bound::Unbounded));
    let pairs = pairs.take_while(move |(known, _)| *known == key);
    pairs.filter_map(|(_, id)| id.as_ref())
}

impl Index {
    /// The resources that refer to `id`, whether or not it exists.
    pub(super) fn referrers(&self, id: &ResourceId) -> impl Iterator<Item = &ResourceId> + use<'_> {
        values(&self.referrers, id.clone())
    }

    /// The resources that claim `key`.
    pub(super) fn claimants(&self, key: ClaimKey) -> impl Iterator<Item = &ResourceId> {
        values(&self.claimants, key)
    }

    pub(super) fn service_hosts(&self) -> impl Iterator<Item = &ResourceId> {
        self.service_hosts.iter()
    }

    pub(super) fn virtual_hosts_of(
        &self,
        service: &ResourceName,
    ) -> impl Iterator<Item = &ResourceId> + use<'_> {
        values(&self.by_service, service.clone())
    }

    pub(super) fn insert(&mut self, resource: &Resource) {
        let id = Some(resource.id());
        for target in targets(resource) {
            self.referrers.insert((target, id.clone()));
        }
        for claim in resource.spec.claims() {
            self.claimants.insert((claim.key, id.clone()));
        }
        if is_service_host(resource) {
            self.service_hosts.insert(resource.id());
        }
        for service in routed_services(resource) {
            self.by_service.insert((service, id.clone()));
        }
    }

    pub(super) fn remove(&mut self, resource: &Resource) {
        let id = Some(resource.id());
        for target in targets(resource) {
            self.referrers.remove(&(target, id.clone()));
        }
        for claim in resource.spec.claims() {
            self.claimants.remove(&(claim.key, id.clone()));
        }
        self.service_hosts.remove(&resource.id());
        for service in routed_services(resource) {
            self.by_service.remove(&(service, id.clone()));
        }
    }
}

/// The distinct resources that `resource` refers to.
fn targets(resource: &Resource) -> BTreeSet<ResourceId> {
    let references = resource.spec.references(resource.namespace());
    references
        .into_iter()
        .map(|dependency| dependency.target)
        .collect()
}
