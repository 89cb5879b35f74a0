//! The traffic that a config change may affect, and the nodes that carry it.
//!
//! The result errs towards too much. Nothing is compiled. A change to a Cluster, Secret or Plugin
//! costs one pass over the references of the config.

mod hosts;
mod result;
mod settings;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::sync::Arc;

use proxy_config::analysis::{domains, header_dependencies, is_service_host};
use proxy_config::authorization::routed_services;
use proxy_config::filter::FilterSpec;
use proxy_config::resource::{
    HeadersSpec, ListenerSpec, NodeSelector, ServiceSpec, Spec, VirtualHostSpec,
};
use proxy_config::{Authority, ConfigSet, Kind, Resource, ResourceId};

pub use result::{NodeSet, Reach, Scope, TrafficPart};

/// With more changed domains, every virtual host is assumed to overlap with one.
const COMPARED_DOMAINS_MAX: usize = 256;

impl Scope {
    /// What the change from `before` to `after` may affect.
    pub fn between(before: &ConfigSet, after: &ConfigSet) -> Self {
        let changed = Changed::new(before, after);
        let mut scope = Self::default();
        if changed.ids.contains(&ResourceId::defaults()) {
            scope.add(TrafficPart::All, &[NodeSet::default()]);
        }
        for (own, other, is_old) in [(before, after, true), (after, before, false)] {
            let listeners = own.of_kind(Kind::Listener);
            let http =
                listeners.filter(|it| matches!(&it.spec, Spec::Listener(it) if it.is_http()));
            let http_nodes = result::union(http.map(|it| NodeSet::of(it.nodes())));
            Side {
                own,
                other,
                is_old,
                changed: &changed,
                http_nodes,
            }
            .add_to(&mut scope);
            if changed.has(&[Kind::Settings, Kind::Secret]) {
                settings::add(own, other, &changed.ids, &mut scope);
            }
        }
        scope
    }
}

/// The resources that behave differently after the change.
struct Changed {
    ids: BTreeSet<ResourceId>,
    /// The namespaces of the Clusters among them.
    cluster_namespaces: BTreeSet<Arc<str>>,
}

impl Changed {
    fn new(before: &ConfigSet, after: &ConfigSet) -> Self {
        let differs = |id: &ResourceId| match (before.resource(id), after.resource(id)) {
            (Some(old), Some(new)) => {
                old.spec != new.spec
                    || old.metadata.nodes != new.metadata.nodes
                    || (id.kind == Kind::Service && old.metadata.labels != new.metadata.labels)
            }
            _ => true,
        };
        let mut ids: BTreeSet<_> = after.changed_since(before).filter(differs).collect();
        if ids.iter().any(|id| id.kind == Kind::Secret) {
            for user in after
                .of_kind(Kind::Cluster)
                .chain(after.of_kind(Kind::Defaults))
            {
                let secrets = user.spec.references(user.namespace());
                if secrets.iter().any(|it| ids.contains(&it.target)) {
                    ids.insert(user.id());
                }
            }
        }
        // Hosts under `.skein` leave the listeners with the first Service.
        if before.has_services() != after.has_services() {
            let hosts = after.of_kind(Kind::VirtualHost);
            ids.extend(hosts.filter(|it| is_service_host(it)).map(|it| it.id()));
        }
        let clusters = ids.iter().filter(|id| id.kind == Kind::Cluster);
        let cluster_namespaces = clusters.map(|id| id.name.namespace.clone()).collect();
        Self {
            ids,
            cluster_namespaces,
        }
    }

    fn has(&self, kinds: &[Kind]) -> bool {
        self.ids.iter().any(|id| kinds.contains(&id.kind))
    }

    fn is_sent_by(&self, headers: &HeadersSpec, namespace: &Arc<str>) -> bool {
        header_dependencies(headers.secrets(""), namespace).any(|it| self.ids.contains(&it.target))
    }

    fn is_used_by(&self, filters: &[FilterSpec], namespace: &Arc<str>) -> bool {
        // A plugin without a list of clusters may call any in its namespace.
        let mut plugins = filters.iter().filter_map(|it| it.wasm.as_ref());
        let references = FilterSpec::references_of_all(filters, namespace, "");
        references.iter().any(|it| self.ids.contains(&it.target))
            || (plugins.any(|it| it.clusters.is_none())
                && self.cluster_namespaces.contains(namespace))
    }
}

/// One of the two configs, compared with the other. Deleting mirrors adding, so both sides follow
/// the same rules.
struct Side<'a> {
    own: &'a ConfigSet,
    other: &'a ConfigSet,
    is_old: bool,
    changed: &'a Changed,
    /// The nodes that have an HTTP listener.
    http_nodes: Vec<NodeSet>,
}

impl<'a> Side<'a> {
    fn add_to(&self, scope: &mut Scope) {
        let (mut moved_domains, mut has_changed_caller) = (Vec::new(), false);
        for resource in self
            .changed
            .ids
            .iter()
            .filter_map(|id| self.own.resource(id))
        {
            match &resource.spec {
                Spec::Listener(spec) => self.add_listener(resource, spec, scope),
                Spec::VirtualHost(spec) => {
                    moved_domains.extend(self.add_host(resource, spec, scope))
                }
                Spec::Service(spec) => {
                    has_changed_caller |= self.add_service(resource, spec, scope)
                }
                Spec::Authorization(spec) => {
                    let namespace = resource.namespace();
                    let covered: Vec<_> = match &spec.service {
                        Some(name) => {
                            let (kind, name) = (Kind::Service, name.within(namespace));
                            Vec::from_iter(self.own.resource(&ResourceId { kind, name }))
                        }
                        None => self
                            .services()
                            .filter(|it| it.namespace() == namespace)
                            .collect(),
                    };
                    for service in covered {
                        scope.add(
                            TrafficPart::Service(service.name()),
                            &serving_nodes(service),
                        );
                    }
                }
                Spec::Defaults(_)
                | Spec::Secret(_)
                | Spec::Plugin(_)
                | Spec::Cluster(_)
                | Spec::Segment(_)
                | Spec::Settings(_)
                | Spec::KeyPolicy(_)
                | Spec::RolloutPolicy(_) => {}
            }
        }
        // A segment also restricts the calls that leave it, to any service.
        let has_changed_segment = self.changed.has(&[Kind::Segment]);
        for service in self.services() {
            let part = TrafficPart::Service(service.name());
            if has_changed_segment {
                scope.add(part, &serving_nodes(service));
            } else if has_changed_caller {
                scope.add_indirect(part, &[NodeSet::default()]);
            }
        }
        if !moved_domains.is_empty() {
            self.add_fallback_hosts(&moved_domains, scope);
        }
        // A reference that only the old config has is part of a changed listener or route.
        if !self.is_old
            && self
                .changed
                .has(&[Kind::Cluster, Kind::Secret, Kind::Plugin])
        {
            for resource in self.own.resources() {
                match &resource.spec {
                    Spec::Listener(spec) => self.follow_listener(resource, spec, scope),
                    Spec::VirtualHost(spec) => self.follow_host(resource, spec, scope),
                    _ => {}
                }
            }
        }
    }

    fn services(&self) -> impl Iterator<Item = &'a Arc<Resource>> {
        self.own.of_kind(Kind::Service)
    }

    fn other_version(&self, resource: &Resource) -> Option<&'a Resource> {
        self.other.resource(&resource.id()).map(|it| &**it)
    }

    /// The nodes on which a listener or virtual host gets traffic.
    fn nodes(&self, resource: &Resource) -> Vec<NodeSet> {
        let routes_calls = is_service_host(resource) && self.own.has_services();
        let listening = match &resource.spec {
            Spec::VirtualHost(VirtualHostSpec {
                listeners: Some(listeners),
                ..
            }) => result::union(listeners.iter().map(|name| {
                let (kind, name) = (Kind::Listener, name.resolve(resource.namespace()));
                let listener = self.own.resource(&ResourceId { kind, name });
                NodeSet::of(listener.and_then(|it| it.nodes()))
            })),
            Spec::VirtualHost(_) if !routes_calls => self.http_nodes.clone(),
            _ => vec![NodeSet::default()],
        };
        listening
            .into_iter()
            .filter_map(|it| it.within(resource.nodes()))
            .collect()
    }

    /// Like [`Self::nodes`], without those that run the same spec in the other config.
    fn changed_nodes(&self, resource: &Resource) -> Vec<NodeSet> {
        let nodes = self.nodes(resource).into_iter();
        match self.other_version(resource) {
            Some(other) if other.spec == resource.spec && !self.changes_role(resource) => {
                nodes.filter_map(|it| it.without(other.nodes())).collect()
            }
            _ => nodes.collect(),
        }
    }

    /// Whether a virtual host routes service calls in only one of the configs.
    fn changes_role(&self, host: &Resource) -> bool {
        is_service_host(host) && self.own.has_services() != self.other.has_services()
    }

    fn add_listener(&self, listener: &Resource, spec: &ListenerSpec, scope: &mut Scope) {
        let nodes = self.changed_nodes(listener);
        scope.add(TrafficPart::Listener(listener.name()), &nodes);
        let handshakes = TrafficPart::Handshakes(listener.name());
        match self.other_version(listener).map(|it| &it.spec) {
            _ if spec.tls.is_none() => {}
            Some(Spec::Listener(other)) if other.tls == spec.tls => {
                scope.add_indirect(handshakes, &nodes)
            }
            _ => scope.add(handshakes, &nodes),
        }
    }

    /// Returns the domains that another host may serve in the other config.
    fn add_host(
        &self,
        host: &Resource,
        spec: &VirtualHostSpec,
        scope: &mut Scope,
    ) -> Vec<Authority> {
        let nodes = self.changed_nodes(host);
        let other = self.other_version(host);
        let other = other.filter(|it| it.nodes() == host.nodes() && !self.changes_role(host));
        let other = match other.map(|it| &it.spec) {
            Some(Spec::VirtualHost(other)) if other.listeners == spec.listeners => Some(other),
            _ => None,
        };
        if let Some(routes) = other.and_then(|other| hosts::changed_routes(spec, other)) {
            for index in routes.changed {
                scope.add(self.route(host, index), &nodes);
            }
            for index in routes.fallbacks {
                scope.add_indirect(self.route(host, index), &nodes);
            }
            return Vec::new();
        }
        scope.add(TrafficPart::Host(host.name()), &nodes);
        for service in routed_services(host) {
            scope.add_indirect(TrafficPart::Service(service), &nodes);
        }
        let kept = BTreeSet::from_iter(other.iter().flat_map(|it| &it.domains));
        spec.domains
            .iter()
            .filter(|it| !kept.contains(it))
            .cloned()
            .collect()
    }

    /// Adds the hosts that serve these domains in the other config.
    fn add_fallback_hosts(&self, moved: &[Authority], scope: &mut Scope) {
        let is_fallback = |domain: &Authority| {
            moved.len() > COMPARED_DOMAINS_MAX
                || moved.iter().any(|it| hosts::falls_back_to(it, domain))
        };
        for host in self.own.of_kind(Kind::VirtualHost) {
            if domains(host).iter().any(is_fallback) {
                scope.add_indirect(TrafficPart::Host(host.name()), &self.nodes(host));
            }
        }
    }

    /// Returns whether the calls that the Service itself makes may be affected.
    fn add_service(&self, service: &Resource, spec: &ServiceSpec, scope: &mut Scope) -> bool {
        let part = TrafficPart::Service(service.name());
        let Some(Resource {
            metadata,
            spec: Spec::Service(other),
            ..
        }) = self.other_version(service)
        else {
            scope.add(part, &[NodeSet::default()]);
            return self.is_old;
        };
        let as_callers_see_it = |spec: &ServiceSpec| ServiceSpec {
            user: None,
            instances: Vec::new(),
            probe: None,
            probe_port: None,
            ..spec.clone()
        };
        let is_relabelled = metadata.labels != service.metadata.labels;
        let [serving] = serving_nodes(service);
        let nodes = if is_relabelled || as_callers_see_it(spec) != as_callers_see_it(other) {
            vec![NodeSet::default()]
        } else if (&spec.user, &spec.probe, &spec.probe_port)
            != (&other.user, &other.probe, &other.probe_port)
        {
            vec![serving]
        } else {
            let instances = spec
                .instances
                .iter()
                .filter(|it| !other.instances.contains(it));
            let hosts: Option<BTreeSet<_>> = instances.map(|it| it.node.clone()).collect();
            let hosting = match hosts {
                Some(names) if names.is_empty() => None,
                names => serving
                    .clone()
                    .within(names.map(NodeSelector::Names).as_ref()),
            };
            hosting
                .into_iter()
                .chain(serving.without(metadata.nodes.as_ref()))
                .collect()
        };
        scope.add(part, &nodes);
        is_relabelled || spec.user != other.user || metadata.nodes != service.metadata.nodes
    }

    /// Adds the traffic of a listener that uses a changed resource.
    fn follow_listener(&self, listener: &Resource, spec: &ListenerSpec, scope: &mut Scope) {
        if self.changed.is_used_by(&spec.filters, listener.namespace())
            || self.changed.is_sent_by(&spec.headers, listener.namespace())
        {
            scope.add(
                TrafficPart::Listener(listener.name()),
                &self.nodes(listener),
            );
        }
        for reference in listener.spec.references(listener.namespace()) {
            let part = match reference.target.kind {
                _ if !self.changed.ids.contains(&reference.target) => continue,
                Kind::Secret if reference.path.starts_with("headers") => continue,
                Kind::Secret if spec.tls.is_some() => TrafficPart::Handshakes(listener.name()),
                Kind::Cluster if !spec.is_http() => TrafficPart::Cluster(reference.target.name),
                _ => continue,
            };
            scope.add(part, &self.nodes(listener));
        }
    }

    /// Adds the traffic of a virtual host that uses a changed resource.
    fn follow_host(&self, host: &Resource, spec: &VirtualHostSpec, scope: &mut Scope) {
        let (namespace, changed) = (host.namespace(), self.changed);
        if changed.is_used_by(&spec.filters, namespace)
            || changed.is_sent_by(&spec.headers, namespace)
        {
            scope.add(TrafficPart::Host(host.name()), &self.nodes(host));
        }
        for (index, route) in spec.routes.iter().enumerate() {
            let mut mirrors = route
                .mirror
                .iter()
                .filter_map(|it| it.reference(namespace, ""));
            if changed.is_used_by(&route.filters, namespace)
                || changed.is_sent_by(&route.headers, namespace)
                || mirrors.any(|it| changed.ids.contains(&it.target))
            {
                scope.add(self.route(host, index), &self.nodes(host));
            }
            let targets = route.to.iter().flat_map(|to| to.iter());
            for cluster in targets.filter_map(|it| it.cluster_reference()) {
                let id = ResourceId {
                    kind: Kind::Cluster,
                    name: cluster.resolve(namespace),
                };
                if changed.ids.contains(&id) {
                    scope.add(TrafficPart::Cluster(id.name), &self.nodes(host));
                }
            }
        }
    }

    fn route(&self, host: &Resource, index: usize) -> TrafficPart {
        TrafficPart::Route {
            host: host.name(),
            index,
            is_old: self.is_old,
        }
    }
}

/// The nodes that may run instances of a Service.
fn serving_nodes(service: &Resource) -> [NodeSet; 1] {
    [NodeSet::of(service.metadata.nodes.as_ref())]
}
