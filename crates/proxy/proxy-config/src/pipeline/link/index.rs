//! Reverse indexes of references and claims, which lead from a change to the resources it affects.

use std::collections::BTreeSet;
use std::ops::Bound;
use std::sync::Arc;

use imbl::OrdSet;

use crate::kind::Spec;
use crate::kind::dependency::ClaimKey;
use crate::kind::resource::{Resource, ResourceId};
use crate::kind::virtual_host::service_hosts::{is_service_host, routed_services};
use crate::value::host::{Authority, Domain};
use crate::value::name::ResourceName;

/// The indexes over a set of resources. Cheap to clone.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Index {
    referrers: MultiMap<ResourceId>,
    claimants: MultiMap<ClaimKey>,
    /// The virtual hosts that have a domain under `.skein`.
    service_hosts: OrdSet<ResourceId>,
    /// The same, by the Services that their domains name.
    by_service: MultiMap<ResourceName>,
    authorizations: MultiMap<PolicyKey>,
}

/// What an Authorization is found by.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum PolicyKey {
    /// It covers this Service.
    Service(ResourceName),
    /// It covers every Service of this namespace.
    Namespace(Arc<str>),
    /// One of its rules names this caller, which need not exist.
    Caller(ResourceName),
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
    pub(crate) fn referrers(&self, id: &ResourceId) -> impl Iterator<Item = &ResourceId> + use<'_> {
        values(&self.referrers, id.clone())
    }

    /// The resources that claim `key`.
    pub(crate) fn claimants(&self, key: ClaimKey) -> impl Iterator<Item = &ResourceId> {
        values(&self.claimants, key)
    }

    /// The virtual hosts that list `domain`, with any port or none.
    pub(crate) fn hosts_with(
        &self,
        domain: Domain,
    ) -> impl Iterator<Item = (&Authority, &ResourceId)> {
        let start = (ClaimKey::Domain(domain.clone().into()), None);
        self.claimants
            .range(start..)
            .map_while(move |pair| match pair {
                (ClaimKey::Domain(it), Some(id)) if it.domain == domain => Some((it, id)),
                _ => None,
            })
    }

    /// The Authorizations that cover `service`: its own, then those of its namespace.
    pub(crate) fn authorizations_of(
        &self,
        service: &ResourceName,
    ) -> impl Iterator<Item = &ResourceId> + use<'_> {
        let own = PolicyKey::Service(service.clone());
        let shared = PolicyKey::Namespace(service.namespace.clone());
        values(&self.authorizations, own).chain(values(&self.authorizations, shared))
    }

    /// The Authorizations that name `caller` in a rule.
    pub(crate) fn authorizations_naming(
        &self,
        caller: &ResourceName,
    ) -> impl Iterator<Item = &ResourceId> + use<'_> {
        values(&self.authorizations, PolicyKey::Caller(caller.clone()))
    }

    pub(crate) fn service_hosts(&self) -> impl Iterator<Item = &ResourceId> {
        self.service_hosts.iter()
    }

    pub(crate) fn virtual_hosts_of(
        &self,
        service: &ResourceName,
    ) -> impl Iterator<Item = &ResourceId> + use<'_> {
        values(&self.by_service, service.clone())
    }

    pub(crate) fn insert(&mut self, resource: &Resource) {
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
        for key in policy_keys(resource) {
            self.authorizations.insert((key, id.clone()));
        }
    }

    pub(crate) fn remove(&mut self, resource: &Resource) {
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
        for key in policy_keys(resource) {
            self.authorizations.remove(&(key, id.clone()));
        }
    }
}

fn policy_keys(resource: &Resource) -> Vec<PolicyKey> {
    let Spec::Authorization(spec) = &resource.spec else {
        return Vec::new();
    };
    let namespace = resource.namespace();
    let covered = match &spec.service {
        Some(service) => PolicyKey::Service(service.within(namespace)),
        None => PolicyKey::Namespace(namespace.clone()),
    };
    let patterns = spec
        .rules()
        .flat_map(|(_, _, rule)| rule.from.iter().flatten());
    let callers = patterns.filter_map(|it| it.service(namespace));
    callers.map(PolicyKey::Caller).chain([covered]).collect()
}

/// The distinct resources that `resource` refers to.
fn targets(resource: &Resource) -> BTreeSet<ResourceId> {
    let references = resource.spec.references(resource.namespace());
    references
        .into_iter()
        .map(|dependency| dependency.target)
        .collect()
}
