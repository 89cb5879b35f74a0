//! Which resources are in force together: every reference resolves and nothing gets into another's
//! way.
//!
//! Owns the largest consistent set that a change of config allows: what is at fault keeps its
//! previous version, the rest comes into force. Cost follows the change, by indexes of who refers
//! to what. Never knows for which node this is: what holds here holds on every node.

mod index;
mod validate;

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;

use imbl::OrdMap;
use imbl::ordmap::DiffItem;

use crate::compiled::{Cluster, Defaults, ResourceName};
use crate::diagnostic::Diagnostic;
use crate::kind::virtual_host::router::VirtualHost;
use crate::pipeline::assemble::{self, Base};
use crate::pipeline::set::ConfigSet;
use crate::resource::{Kind, Resource, ResourceId, Spec};
use crate::value::DEFAULT_NAMESPACE;
use index::Index;
use validate::Rules;

/// The resources in force, linked, and what was refused. Cloning shares everything.
#[derive(Debug, Clone, Default)]
pub(crate) struct Linked {
    /// What was asked for.
    wanted: ConfigSet,
    /// What is in force: consistent always.
    pub(crate) applied: ConfigSet,
    index: Index,
    pub(crate) clusters: OrdMap<ResourceName, Shared<Cluster>>,
    pub(crate) hosts: OrdMap<ResourceName, Shared<VirtualHost>>,
    pub(crate) defaults: Arc<Defaults>,
    /// Why a resource is not in force as wanted.
    refused: OrdMap<ResourceId, Arc<[Diagnostic]>>,
    /// What is odd but harmless.
    warnings: OrdMap<ResourceId, Arc<[Diagnostic]>>,
}

/// A fault and the resource whose change brought it about.
struct Blame {
    on: ResourceId,
    error: Diagnostic,
}

impl Linked {
    /// Brings `wanted` into force as far as it is consistent.
    pub(crate) fn advance(&self, wanted: &ConfigSet) -> Self {
        let mut candidates: BTreeSet<_> = wanted.changed_since(&self.wanted).collect();
        candidates.extend(self.refused.keys().cloned());
        let mut refused: BTreeMap<ResourceId, Vec<Diagnostic>> = BTreeMap::new();
        candidates.retain(|id| match wanted.entry(id).map(|entry| &entry.content) {
            Some(Err(errors)) => {
                refused.insert(id.clone(), errors.to_vec());
                false
            }
            _ => true,
        });
        // Every round backs out at least one change; with none left, what was in force stays so.
        loop {
            let (mut trial, blames) = self.attempt(wanted, &candidates);
            if blames.is_empty() {
                let shared = |(id, errors): (ResourceId, Vec<Diagnostic>)| (id, Arc::from(errors));
                trial.refused = refused.into_iter().map(shared).collect();
                return trial;
            }
            let before = candidates.len();
            for Blame { on, error } in blames {
                candidates.remove(&on);
                refused.entry(on).or_default().push(error);
            }
            debug_assert!(candidates.len() < before, "every blame is on a change");
            if candidates.len() == before {
                candidates.clear();
            }
        }
    }

    /// Whether this is `wanted`, all of it in force.
    pub(crate) fn is(&self, wanted: &ConfigSet) -> bool {
        self.refused.is_empty() && wanted.is_same_as(&self.wanted)
    }

    /// The resources that are not compiled as in `older`. The cost follows the difference where one
    /// came from the other.
    pub(crate) fn changed_since(&self, older: &Self) -> BTreeSet<ResourceId> {
        let id = |kind| move |name: ResourceName| ResourceId { kind, name };
        let clusters = changed(&older.clusters, &self.clusters).map(id(Kind::Cluster));
        let hosts = changed(&older.hosts, &self.hosts).map(id(Kind::VirtualHost));
        let mut all: BTreeSet<_> = clusters.chain(hosts).collect();
        all.extend(self.applied.changed_since(&older.applied));
        // A listener is compiled for its node, of the clusters that it names.
        self.touched(&all, self.base() == older.base())
    }

    /// The faults of what is refused, keys that are none of a resource among them. Each is told
    /// once, also where it holds back two resources.
    pub(crate) fn errors(&self) -> Vec<Diagnostic> {
        let refused = self.refused.values().flat_map(|errors| errors.iter());
        let mut seen = HashSet::new();
        let all = refused.chain(self.wanted.invalid_key_errors());
        all.filter(|error| seen.insert(*error)).cloned().collect()
    }

    pub(crate) fn warnings(&self) -> Vec<Diagnostic> {
        self.warnings
            .values()
            .flat_map(|errors| errors.iter())
            .cloned()
            .collect()
    }

    /// Brings these changes into force, whatever comes of it.
    fn attempt(&self, wanted: &ConfigSet, candidates: &BTreeSet<ResourceId>) -> (Self, Vec<Blame>) {
        let mut trial = Self {
            wanted: wanted.clone(),
            ..self.clone()
        };
        for id in candidates {
            if let Some(old) = self.applied.resource(id) {
                trial.index.remove(old);
            }
            if let Some(new) = wanted.resource(id) {
                trial.index.insert(new);
            }
            trial.applied.adopt(id, wanted);
        }
        let base = trial.base();
        let touched = trial.touched(candidates, base == self.base());
        trial.defaults = match trial.defaults_resource() {
            Some(spec) => Arc::new(assemble::defaults(spec)),
            None => Arc::default(),
        };
        if *trial.defaults == *self.defaults {
            trial.defaults = self.defaults.clone();
        }
        // By kind: a cluster is there before the virtual host that it is compiled into.
        for id in &touched {
            match trial.applied.resource(id).cloned() {
                Some(resource) => trial.compile(&resource, &base, candidates.contains(id)),
                None => trial.forget(id),
            }
        }
        let listeners = candidates.iter().filter(|id| id.kind == Kind::Listener);
        let attached = listeners.flat_map(|id| trial.index.users(id)).cloned();
        let checked: BTreeSet<_> = attached.chain(touched.iter().cloned()).collect();
        let resources = checked.iter().filter_map(|id| trial.applied.resource(id));
        let blames = resources.flat_map(|resource| trial.rules(resource, candidates).check());
        let blames = blames.collect();
        (trial, blames)
    }

    /// What must be compiled anew after these changes.
    fn touched(&self, candidates: &BTreeSet<ResourceId>, same_base: bool) -> BTreeSet<ResourceId> {
        let mut touched = candidates.clone();
        // What is in a Secret comes into a cluster, and that into virtual hosts.
        for kind in [Kind::Secret, Kind::Cluster] {
            let used: Vec<_> = touched.iter().filter(|id| id.kind == kind).collect();
            let users = used.into_iter().flat_map(|id| self.index.users(id));
            let users: Vec<_> = users.cloned().collect();
            touched.extend(users);
        }
        if !same_base {
            let all = self.applied.resources().map(|resource| resource.id());
            touched.extend(all.filter(|id| id.kind != Kind::Defaults));
        }
        touched
    }

    /// Compiles a resource, which `is_new` or refers to something that is.
    fn compile(&mut self, resource: &Arc<Resource>, base: &Base, is_new: bool) {
        match &resource.spec {
            Spec::Cluster(spec) => {
                match assemble::cluster(resource, spec, base, &self.applied) {
                    Some(cluster) => {
                        let cluster = Shared(Arc::new(cluster));
                        self.clusters.insert(resource.name(), cluster);
                    }
                    // A Secret is missing: the rules say so.
                    None => drop(self.clusters.remove(&resource.name())),
                }
            }
            Spec::VirtualHost(spec) => {
                // What it matches does not depend on what it refers to, nor do the warnings.
                let known = self.hosts.get(&resource.name()).filter(|_| !is_new);
                let known = known.map(|host| host.0.clone());
                let from = (base, known.as_deref());
                match assemble::virtual_host(resource, spec, from, &self.clusters) {
                    Some(host) => {
                        self.hosts.insert(resource.name(), Shared(Arc::new(host)));
                    }
                    // A cluster is missing: the rules say so.
                    None => drop(self.hosts.remove(&resource.name())),
                }
                if known.is_none() {
                    self.warn(resource);
                }
            }
            // A listener is compiled for its node, and a Secret into who names it.
            Spec::Defaults(_) | Spec::Listener(_) | Spec::Secret(_) => {}
        }
    }

    fn forget(&mut self, id: &ResourceId) {
        match id.kind {
            Kind::Cluster => drop(self.clusters.remove(&id.name)),
            Kind::VirtualHost => {
                self.hosts.remove(&id.name);
                self.warnings.remove(id);
            }
            Kind::Defaults | Kind::Listener | Kind::Secret => {}
        }
    }

    /// Warns of what is odd in a virtual host, and of nothing that was.
    fn warn(&mut self, resource: &Resource) {
        match self.unreachable(resource) {
            none if none.is_empty() => drop(self.warnings.remove(&resource.id())),
            warnings => drop(self.warnings.insert(resource.id(), warnings.into())),
        }
    }

    fn unreachable(&self, resource: &Resource) -> Vec<Diagnostic> {
        let Some(host) = self.hosts.get(&resource.name()) else {
            return Vec::new();
        };
        let warning = |(index, by): (usize, usize)| {
            let text = format!(
                "this route can never match, for routes[{by}] takes all its requests before; move it \
                 before that one, or remove it"
            );
            Diagnostic::new(resource.id().to_string(), format!("routes[{index}]"), &text)
                .at(resource.location.clone())
        };
        host.0.unreachable().into_iter().map(warning).collect()
    }

    fn base(&self) -> Base {
        Base::new(self.defaults_resource())
    }

    fn defaults_resource(&self) -> Option<&crate::resource::DefaultsSpec> {
        let name = ResourceName {
            namespace: DEFAULT_NAMESPACE.into(),
            name: DEFAULT_NAMESPACE.into(),
        };
        match &self
            .applied
            .resource(&ResourceId {
                kind: Kind::Defaults,
                name,
            })?
            .spec
        {
            Spec::Defaults(spec) => Some(spec),
            _ => None,
        }
    }

    fn rules<'a>(
        &'a self,
        resource: &'a Resource,
        candidates: &'a BTreeSet<ResourceId>,
    ) -> Rules<'a> {
        Rules::new(self, resource, candidates)
    }
}

/// Whether a virtual host attaches to a listener: to those that it names, else to all.
pub(crate) fn attaches(resource: &Resource, listener: &ResourceName) -> bool {
    match &resource.spec {
        Spec::VirtualHost(spec) => spec.listeners.as_ref().is_none_or(|listeners| {
            listeners
                .iter()
                .any(|named| named.resolve(resource.namespace()) == *listener)
        }),
        _ => false,
    }
}

/// What is shared, and equal to itself alone: what is compiled anew differs, whatever came of it.
#[derive(Debug)]
pub(crate) struct Shared<T>(pub(crate) Arc<T>);

impl<T> Clone for Shared<T> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<T> PartialEq for Shared<T> {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

/// The keys of what differs.
pub(crate) fn changed<'a, K: Ord + Clone, V: PartialEq>(
    older: &'a OrdMap<K, V>,
    newer: &'a OrdMap<K, V>,
) -> impl Iterator<Item = K> + 'a {
    older.diff(newer).map(|item| match item {
        DiffItem::Add(key, _)
        | DiffItem::Remove(key, _)
        | DiffItem::Update { new: (key, _), .. } => key.clone(),
    })
}

#[cfg(test)]
mod tests;
