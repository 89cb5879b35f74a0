//! The resources that one node needs, as a config of their own. This is what an agent receives.
//!
//! If the whole config is consistent, so is a selection from it, and both compile to the same
//! listeners, routes and clusters for that node, except for implicit clusters that it does not use.

use std::collections::{BTreeMap, BTreeSet};

use imbl::OrdMap;
use model::NodeName;

use crate::kind::resource::{Resource, ResourceId};
use crate::kind::virtual_host::service_hosts::is_service_host;
use crate::kind::{Kind, Spec};
use crate::pipeline::confinement;
use crate::pipeline::set::ConfigSet;
use crate::policy::tls::downstream::ListenerTlsSpec;
use crate::value::name::ResourceName;
use crate::value::selector::{NodeSelector, TargetNode};

/// The node names and labels that a config's selectors mention. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct SelectorTerms {
    source: ConfigSet,
    names: Counts<NodeName>,
    labels: Counts<(String, String)>,
    /// The migration has yet to write `nodes: all`, so no Service is confined to the servers.
    pub agents_get_all_secrets: bool,
}

/// What a config's selectors can tell about a node. Nodes of one class get the same [`Selection`].
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct NodeClass {
    /// `None` if no selector mentions the name.
    name: Option<NodeName>,
    labels: BTreeMap<String, String>,
    gets_all_secrets: bool,
}

/// The part of a config that the nodes of one class need. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Selection {
    class: NodeClass,
    source: ConfigSet,
    selected: ConfigSet,
    /// The selected HTTP listeners.
    http_listeners: BTreeSet<ResourceName>,
    /// The Secrets and Plugins that selected resources refer to.
    references: Counts<ResourceId>,
    /// The Services.
    services: Counts<ResourceName>,
    /// The services of the selected clusters, and those that the selected listeners route to.
    upstreams: Counts<ResourceName>,
    /// The Services whose Settings refer to a Secret, whether or not those are selected.
    secret_recipients: Counts<ResourceName>,
}

impl SelectorTerms {
    /// Moves to `config`, at a cost proportional to the change.
    pub fn advance(&mut self, config: &ConfigSet) {
        let before = std::mem::replace(&mut self.source, config.clone());
        for id in changed_or_moved(&before, config) {
            for (set, step) in [(&before, Step::Remove), (config, Step::Add)] {
                match set
                    .resource(&id)
                    .and_then(|resource| recipients(resource, set))
                {
                    Some(NodeSelector::Names(names)) => {
                        self.names.count(names.iter().cloned(), step);
                    }
                    Some(NodeSelector::Labels(labels)) => self.labels.count(labels.clone(), step),
                    None => {}
                }
            }
        }
    }

    /// Whether a selector names this node.
    pub fn mentions(&self, name: &NodeName) -> bool {
        self.names.contains(name)
    }

    /// The class of `node` under this config.
    pub fn class_of(&self, node: &TargetNode) -> NodeClass {
        let labels = node.labels.clone().into_iter();
        NodeClass {
            name: self.mentions(&node.node).then(|| node.node.clone()),
            labels: labels.filter(|label| self.labels.contains(label)).collect(),
            gets_all_secrets: self.agents_get_all_secrets,
        }
    }
}

/// `resource` without its `acme.dns`, if it has that. Only servers need it and its TSIG key.
fn without_acme_dns(resource: &Resource) -> Option<Resource> {
    let may_have_acme = matches!(resource.kind(), Kind::Defaults | Kind::Listener);
    let mut narrowed = may_have_acme.then(|| resource.clone())?;
    let acme = match &mut narrowed.spec {
        Spec::Defaults(defaults) => &mut defaults.acme,
        Spec::Listener(listener) => match listener.tls.as_mut()? {
            ListenerTlsSpec::Fields(tls) => &mut tls.acme,
            ListenerTlsSpec::Issuer(_) => return None,
        },
        _ => return None,
    };
    acme.as_mut()?.dns.take()?;
    Some(narrowed)
}

impl NodeClass {
    fn is_selected_by(&self, nodes: Option<&NodeSelector>) -> bool {
        match nodes {
            None => true,
            Some(NodeSelector::Names(names)) => {
                self.name.as_ref().is_some_and(|name| names.contains(name))
            }
            Some(NodeSelector::Labels(labels)) => labels
                .iter()
                .all(|(key, value)| self.labels.get(key) == Some(value)),
        }
    }
}

impl Selection {
    /// The selection from an empty config.
    pub fn new(class: NodeClass) -> Self {
        Self {
            class,
            source: ConfigSet::default(),
            selected: ConfigSet::default(),
            http_listeners: BTreeSet::new(),
            references: Counts::default(),
            services: Counts::default(),
            upstreams: Counts::default(),
            secret_recipients: Counts::default(),
        }
    }

    /// The selected resources. A virtual host names only the listeners that are among them.
    pub fn resources(&self) -> &ConfigSet {
        &self.selected
    }

    /// Whether a Service or a selected cluster uses the endpoints that are registered for `service`.
    pub fn uses_service(&self, service: &ResourceName) -> bool {
        self.services.contains(service) || self.is_upstream(service)
    }

    /// Whether a selected cluster or listener uses them.
    pub fn is_upstream(&self, service: &ResourceName) -> bool {
        self.upstreams.contains(service)
    }

    /// The services for which either of those may differ between the two selections.
    pub fn services_changed_since<'a>(
        &'a self,
        older: &'a Self,
    ) -> impl Iterator<Item = ResourceName> + 'a {
        let upstreams = self.upstreams.toggled_since(&older.upstreams);
        self.services
            .toggled_since(&older.services)
            .chain(upstreams)
    }

    /// Moves to `config`. The cost is proportional to the change, except that every virtual host is
    /// revisited when the nodes gain or lose an HTTP listener, or the mesh its only Service.
    pub fn advance(&mut self, config: &ConfigSet) {
        let before = std::mem::replace(&mut self.source, config.clone());
        let references_before = self.references.clone();
        let mut changed = changed_or_moved(&before, config);
        changed.extend(self.update_secret_recipients(&before, &changed));
        if self.update_http_listeners(&changed) || before.has_services() != config.has_services() {
            changed.extend(config.of_kind(Kind::VirtualHost).map(|host| host.id()));
        }
        for id in changed.iter().filter(|id| !is_on_demand(id.kind)) {
            self.update(id);
        }
        changed.extend(self.references.toggled_since(&references_before));
        for id in changed.iter().filter(|id| is_on_demand(id.kind)) {
            if !self.references.contains(id) {
                self.selected.remove(id);
            } else if !self.is_unreadable(id) {
                self.selected.adopt(id, config);
            }
        }
    }

    /// Returns the Services that gain their first Secret or lose their last.
    fn update_secret_recipients(
        &mut self,
        before: &ConfigSet,
        changed: &BTreeSet<ResourceId>,
    ) -> Vec<ResourceId> {
        let older = self.secret_recipients.clone();
        for id in changed.iter().filter(|id| id.kind == Kind::Settings) {
            for (set, step) in [(before, Step::Remove), (&self.source, Step::Add)] {
                let recipient = set.resource(id).and_then(|it| it.secret_recipient());
                self.secret_recipients.count(recipient, step);
            }
        }
        let toggled = self.secret_recipients.toggled_since(&older);
        toggled.map(|name| confinement::id_of(&name)).collect()
    }

    /// Whether `resource` is a Service whose Secrets and keys these nodes do not get.
    fn is_confined(&self, resource: &Resource) -> bool {
        !self.class.gets_all_secrets
            && resource.kind() == Kind::Service
            && resource.metadata.nodes.is_none()
            && (resource.has_keys() || self.secret_recipients.contains(&resource.name()))
    }

    /// Returns whether the set changed.
    fn update_http_listeners(&mut self, changed: &BTreeSet<ResourceId>) -> bool {
        let mut is_changed = false;
        for id in changed.iter().filter(|id| id.kind == Kind::Listener) {
            if self.is_unreadable(id) {
                continue;
            }
            let is_selected = self.source.resource(id).is_some_and(|listener| {
                matches!(&listener.spec, Spec::Listener(spec) if spec.is_http())
                    && self.class.is_selected_by(listener.nodes())
            });
            is_changed |= match is_selected {
                true => self.http_listeners.insert(id.name.clone()),
                false => self.http_listeners.remove(&id.name),
            };
        }
        is_changed
    }

    /// A stored value that does not parse keeps its previous version, as in linking.
    fn is_unreadable(&self, id: &ResourceId) -> bool {
        let entry = self.source.entry(id);
        entry.is_some_and(|entry| entry.content.is_err())
    }

    fn update(&mut self, id: &ResourceId) {
        if self.is_unreadable(id) {
            return;
        }
        self.count_uses(id, Step::Remove);
        match self.source.resource(id).cloned() {
            Some(resource) if self.is_needed(&resource) => self.select(&resource),
            _ => drop(self.selected.remove(id)),
        }
        self.count_uses(id, Step::Add);
    }

    /// Services are updated before Settings, whose Secrets go nowhere while the Service is unknown.
    fn is_needed(&self, resource: &Resource) -> bool {
        let is_usable = match resource.kind() {
            // Only the store uses it.
            Kind::KeyPolicy => false,
            Kind::Settings => service_of(resource, &self.selected)
                .is_some_and(|it| resource.secret_recipient().is_none() || !self.is_confined(it)),
            _ => true,
        };
        is_usable && (self.class).is_selected_by(recipients(resource, &self.selected))
    }

    fn select(&mut self, resource: &Resource) {
        if let Some(narrowed) = without_acme_dns(resource) {
            self.selected.insert(narrowed);
            return;
        }
        if self.is_confined(resource) {
            return self.selected.insert(resource.marked_as_confined());
        }
        let id = resource.id();
        let Spec::VirtualHost(host) = &resource.spec else {
            return self.selected.adopt(&id, &self.source);
        };
        if is_service_host(resource) && self.source.has_services() {
            return self.selected.adopt(&id, &self.source);
        }
        let mut listeners = host.listeners.clone();
        let is_served = match &mut listeners {
            None => !self.http_listeners.is_empty(),
            Some(named) => {
                let namespace = resource.namespace();
                named.retain(|name| self.http_listeners.contains(&name.resolve(namespace)));
                !named.is_empty()
            }
        };
        if !is_served {
            self.selected.remove(&id);
        } else if listeners == host.listeners {
            self.selected.adopt(&id, &self.source);
        } else {
            // Keeping the other listeners would pull in their Secrets.
            let mut narrowed = resource.clone();
            if let Spec::VirtualHost(host) = &mut narrowed.spec {
                host.listeners = listeners;
            }
            self.selected.insert(narrowed);
        }
    }

    /// Counts what the selected version of `id` uses.
    fn count_uses(&mut self, id: &ResourceId, step: Step) {
        let Some(resource) = self.selected.resource(id) else {
            return;
        };
        let references = resource.spec.references(resource.namespace());
        let targets = references.into_iter().map(|reference| reference.target);
        let (on_demand, others): (Vec<_>, Vec<_>) = targets.partition(|it| is_on_demand(it.kind));
        self.references.count(on_demand, step);
        if matches!(id.kind, Kind::Listener | Kind::VirtualHost) && !is_service_host(resource) {
            let services = others.into_iter().filter(|it| it.kind == Kind::Service);
            self.upstreams.count(services.map(|it| it.name), step);
        }
        if let Spec::Cluster(cluster) = &resource.spec {
            let service = cluster.service.as_ref();
            let service = service.map(|service| service.resolve(resource.namespace()));
            self.upstreams.count(service, step);
        } else if id.kind == Kind::Service {
            self.services.count([id.name.clone()], step);
        }
    }
}

/// The nodes that need a resource. Settings go to those that may run their Service.
fn recipients<'a>(resource: &'a Resource, set: &'a ConfigSet) -> Option<&'a NodeSelector> {
    match service_of(resource, set) {
        Some(service) => service.metadata.nodes.as_ref(),
        None => resource.nodes(),
    }
}

fn service_of<'a>(settings: &Resource, set: &'a ConfigSet) -> Option<&'a Resource> {
    let (kind, name) = (Kind::Service, settings.settings_service()?);
    set.resource(&ResourceId { kind, name }).map(|it| &**it)
}

/// The changed resources, and the Settings of each Service that may now run on other nodes.
fn changed_or_moved(before: &ConfigSet, after: &ConfigSet) -> BTreeSet<ResourceId> {
    let mut changed: BTreeSet<ResourceId> = after.changed_since(before).collect();
    let has_moved = |id: &&ResourceId| {
        let [old, new] = [before, after].map(|set| set.resource(id).map(|it| &it.metadata.nodes));
        old != new
    };
    let services = changed.iter().filter(|id| id.kind == Kind::Service);
    let moved: BTreeSet<_> = services
        .filter(has_moved)
        .map(|id| id.name.clone())
        .collect();
    if !moved.is_empty() {
        let all = after.of_kind(Kind::Settings);
        let theirs = all.filter(|it| it.settings_service().is_some_and(|it| moved.contains(&it)));
        changed.extend(theirs.map(|it| it.id()));
    }
    changed
}

/// Whether a kind has no selector, and is needed only where another resource refers to it.
fn is_on_demand(kind: Kind) -> bool {
    matches!(kind, Kind::Secret | Kind::Plugin)
}

/// A persistent multiset.
#[derive(Debug, Clone)]
struct Counts<K: Ord + Clone>(OrdMap<K, usize>);

#[derive(Clone, Copy)]
enum Step {
    Add,
    Remove,
}

impl<K: Ord + Clone> Default for Counts<K> {
    fn default() -> Self {
        Self(OrdMap::new())
    }
}

impl<K: Ord + Clone> Counts<K> {
    fn contains(&self, key: &K) -> bool {
        self.0.contains_key(key)
    }

    fn count(&mut self, keys: impl IntoIterator<Item = K>, step: Step) {
        for key in keys {
            let count = self.0.get(&key).copied().unwrap_or(0);
            match step {
                Step::Add => self.0.insert(key, count + 1),
                Step::Remove if count > 1 => self.0.insert(key, count - 1),
                Step::Remove => self.0.remove(&key),
            };
        }
    }

    /// The keys that only one of the two contains.
    fn toggled_since<'a>(&'a self, older: &'a Self) -> impl Iterator<Item = K> + 'a {
        let changed = super::set::changed(&older.0, &self.0);
        changed.filter(move |key| self.contains(key) != older.contains(key))
    }
}

#[cfg(test)]
mod tests;
