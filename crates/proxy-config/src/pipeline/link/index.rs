//! Who refers to what, who has which port, who serves which domain.
//!
//! Owns the way from a change to what it concerns. Never judges.

use std::ops::Bound;

use imbl::OrdSet;

use crate::resource::{Kind, NamedSecret, Resource, ResourceId, Spec, Targets};
use crate::value::Name;
use crate::value::host::Authority;

/// The indexes over the resources in force.
#[derive(Debug, Clone, Default)]
pub(super) struct Index {
    users: Pairs<ResourceId>,
    ports: Pairs<u16>,
    domains: Pairs<Authority>,
}

/// What there is of each key, in one set: most keys have one resource, and a set for each would take
/// as much as a dozen.
type Pairs<K> = OrdSet<(K, Option<ResourceId>)>;

/// The resources under a key.
fn under<K: Ord + Clone>(pairs: &Pairs<K>, key: K) -> impl Iterator<Item = &ResourceId> {
    // `None` comes before every resource.
    let begin = (key.clone(), None);
    let pairs = pairs.range((Bound::Included(begin), Bound::Unbounded));
    let pairs = pairs.take_while(move |(known, _)| *known == key);
    pairs.filter_map(|(_, id)| id.as_ref())
}

impl Index {
    /// The resources that refer to this one, whether it is there or not.
    pub(super) fn users(&self, id: &ResourceId) -> impl Iterator<Item = &ResourceId> {
        under(&self.users, id.clone())
    }

    /// The listeners on this port.
    pub(super) fn on_port(&self, port: u16) -> impl Iterator<Item = &ResourceId> {
        under(&self.ports, port)
    }

    /// The virtual hosts with this very domain.
    pub(super) fn serving(&self, domain: &Authority) -> impl Iterator<Item = &ResourceId> {
        under(&self.domains, domain.clone())
    }

    pub(super) fn insert(&mut self, resource: &Resource) {
        self.update(resource, true);
    }

    pub(super) fn remove(&mut self, resource: &Resource) {
        self.update(resource, false);
    }

    fn update(&mut self, resource: &Resource, is_there: bool) {
        let id = Some(resource.id());
        for used in references(resource) {
            set(&mut self.users, (used, id.clone()), is_there);
        }
        match &resource.spec {
            Spec::Listener(spec) => set(&mut self.ports, (spec.bind.port, id), is_there),
            Spec::VirtualHost(spec) => {
                for domain in &spec.domains {
                    set(&mut self.domains, (domain.clone(), id.clone()), is_there);
                }
            }
            Spec::Defaults(_) | Spec::Cluster(_) | Spec::Secret(_) => {}
        }
    }
}

fn set<K: Ord + Clone>(pairs: &mut Pairs<K>, pair: (K, Option<ResourceId>), is_there: bool) {
    if is_there {
        pairs.insert(pair);
    } else {
        pairs.remove(&pair);
    }
}

/// The resources that this one names, once or several times.
fn references(resource: &Resource) -> Vec<ResourceId> {
    let namespace = resource.namespace();
    let clusters = |targets: &Targets| -> Vec<ResourceId> {
        let id = |name| ResourceId {
            kind: Kind::Cluster,
            name,
        };
        targets
            .iter()
            .map(|target| id(target.cluster.resolve(namespace)))
            .collect()
    };
    let secrets = |named: Vec<NamedSecret<'_>>| -> Vec<ResourceId> {
        let id = |name: &Name| ResourceId {
            kind: Kind::Secret,
            name: name.within(namespace),
        };
        named.into_iter().map(|(_, name, _)| id(name)).collect()
    };
    match &resource.spec {
        Spec::VirtualHost(spec) => {
            let listeners = spec.listeners.iter().flatten().map(|listener| ResourceId {
                kind: Kind::Listener,
                name: listener.resolve(namespace),
            });
            let mirrors = spec.routes.iter().flat_map(|route| &route.mirror);
            let mirrors = mirrors.map(|mirror| ResourceId {
                kind: Kind::Cluster,
                name: mirror.to.resolve(namespace),
            });
            let mut all: Vec<_> = spec
                .routes
                .iter()
                .filter_map(|route| route.to.as_ref())
                .flat_map(clusters)
                .chain(listeners)
                .chain(mirrors)
                .collect();
            all.sort_unstable();
            all.dedup();
            all
        }
        Spec::Listener(spec) => {
            let routes = spec.routes.iter().map(|route| &route.to);
            let tls = spec.tls.iter().flat_map(|tls| secrets(tls.secrets()));
            let clusters = spec.to.iter().chain(routes).flat_map(clusters);
            clusters.chain(tls).collect()
        }
        Spec::Cluster(spec) => match &spec.tls {
            Some(tls) => secrets(tls.secrets()),
            None => Vec::new(),
        },
        Spec::Defaults(_) | Spec::Secret(_) => Vec::new(),
    }
}
