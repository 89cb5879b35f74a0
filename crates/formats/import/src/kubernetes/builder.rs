//! The state of a conversion: the Services and Clusters that routes have asked for so far.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::json;

use super::inventory::Inventory;
use super::object::Id;
use super::read::{Map, compact};
use super::route::{REFUSES, Route, Target};
use super::service::Service;
use crate::field::Field;
use crate::finding::Impact::{Behavior, Routing};
use crate::options::Options;
use crate::output::Output;
use crate::value::unique;

/// What a route sends traffic to.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Host {
    /// A Kubernetes Service.
    Service(Id),
    External(String),
}

impl Host {
    pub(crate) fn dns_name(&self) -> String {
        match self {
            Self::Service(id) => format!("{}.{}.svc.cluster.local", id.name, id.namespace),
            Self::External(name) => name.clone(),
        }
    }

    /// Whether `--cluster-endpoint` may call it `name`.
    fn is_named(&self, name: &str) -> bool {
        let short = match self {
            Self::Service(id) => name == id.name || name == format!("{}.{}", id.name, id.namespace),
            Self::External(_) => false,
        };
        short || name == self.dns_name()
    }
}

/// Identifies a Cluster.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Upstream {
    pub(crate) host: Host,
    pub(crate) port: Option<u16>,
    pub(crate) subset: Option<String>,
    pub(crate) is_http2: bool,
}

#[derive(Debug)]
struct Cluster<'a> {
    origin: Field<'a>,
    id: Id,
    fields: Map,
}

#[derive(Debug)]
pub(crate) struct Builder<'a> {
    pub(crate) inventory: &'a Inventory<'a>,
    pub(crate) output: &'a mut Output,
    options: &'a Options,
    /// By the id of the Kubernetes Service.
    pub(crate) services: BTreeMap<Id, Service<'a>>,
    clusters: BTreeMap<Upstream, Cluster<'a>>,
    /// The name of the Secret that was written for a namespace and its content.
    pub(super) secrets: BTreeMap<(String, String), String>,
    pub(super) used_secrets: BTreeSet<Id>,
    used_endpoints: BTreeSet<&'a str>,
}

impl<'a> Builder<'a> {
    pub(crate) fn new(
        inventory: &'a Inventory<'a>,
        options: &'a Options,
        output: &'a mut Output,
    ) -> Self {
        Self {
            inventory,
            output,
            options,
            services: BTreeMap::new(),
            clusters: BTreeMap::new(),
            secrets: BTreeMap::new(),
            used_secrets: BTreeSet::new(),
            used_endpoints: BTreeSet::new(),
        }
    }

    /// The Service for the Kubernetes Service `id`.
    pub(crate) fn service(&mut self, origin: Field<'a>, id: &Id) -> &mut Service<'a> {
        self.services.entry(id.clone()).or_insert_with(|| {
            let name = self
                .output
                .name("Service", &id.namespace, &service_name(&id.name));
            if name != id.name {
                let text = format!(
                    "this becomes the Service `{name}`, which callers and `skein run` must name \
                     instead"
                );
                origin.differs(Behavior, &text);
            }
            Service::new(origin, Id::new(&id.namespace, &name), id, self.inventory)
        })
    }

    /// The Service that a target leads to, unless that is a Cluster.
    pub(crate) fn service_of(&self, target: &Target) -> Option<&Service<'a>> {
        self.services
            .values()
            .find(|it| target.is_service && it.id == target.id)
    }

    /// Lets a listener or an edge route in `namespace` call the target.
    pub(crate) fn admit_edge(&mut self, namespace: &str, target: &Target) {
        if let Some(service) = self
            .services
            .values_mut()
            .find(|it| target.is_service && it.id == target.id)
        {
            service.edge_namespaces.insert(namespace.to_owned());
        }
    }

    /// Fits a route to the host of the port at `index`. Except at the default port, a target
    /// without a port would keep the number that was called.
    pub(crate) fn route_for_port(&self, mut route: Route, index: usize) -> Route {
        for target in route
            .targets_mut()
            .filter(|it| index > 0 && it.port.is_none())
        {
            target.port = self.service_of(target).map(|it| it.ports[0].dialled());
        }
        route
    }

    /// The endpoints that `--cluster-endpoint HOST[:PORT][/SUBSET]=…` gives.
    pub(crate) fn given_endpoints(&mut self, upstream: &Upstream) -> Vec<&'a str> {
        let mut endpoints = Vec::new();
        for (key, endpoint) in &self.options.cluster_endpoints {
            let (name, subset) = split(key, '/');
            let (name, port) = split(name, ':');
            let ports = port.zip(upstream.port);
            if upstream.host.is_named(name)
                && ports.is_none_or(|(given, port)| given.parse() == Ok(port))
                && (upstream.subset.is_none() || upstream.subset.as_deref() == subset)
            {
                self.used_endpoints.insert(key);
                endpoints.push(endpoint.as_str());
            }
        }
        unique(endpoints)
    }

    /// An upstream's addresses, or else its DNS name. `None` after reporting that it has neither.
    pub(crate) fn endpoints(&self, origin: Field<'_>, upstream: &Upstream) -> Option<Vec<String>> {
        let (mut name, mut port) = (upstream.host.dns_name(), upstream.port);
        if let Host::Service(id) = &upstream.host {
            port = port.or_else(|| Some(self.inventory.port(id, None)?.number));
            let fixed = self.inventory.fixed_addresses(id, port);
            if !fixed.is_empty() {
                return Some(fixed);
            }
            let service = self.inventory.services.get(id);
            if service.is_some_and(|it| it.is_headless) {
                let pod_port = self.inventory.pod_port(id, port);
                if pod_port.is_none() {
                    let text = "the headless Service names a port of its pods, whose number is \
                                not in the input; import its workload too";
                    origin.differs(Routing, text);
                }
                port = pod_port.or(port);
            }
            match service.and_then(|it| it.external_name) {
                Some(external) => name = external.trim_end_matches('.').to_owned(),
                None => origin.differs(
                    Behavior,
                    &format!(
                        "only Kubernetes' DNS resolves {name}; elsewhere, pass --cluster-endpoint \
                         {}=HOST:PORT",
                        id.name
                    ),
                ),
            }
        }
        if name.contains('*') {
            let text = format!("a wildcard has no address, so {REFUSES}; pass --cluster-endpoint");
            origin.dropped(Routing, &text);
            return None;
        }
        Some(vec![format!("{name}:{}", port.unwrap_or(80))])
    }

    pub(crate) fn cluster(&self, upstream: &Upstream) -> Option<Id> {
        self.clusters.get(upstream).map(|it| it.id.clone())
    }

    pub(crate) fn has_cluster(&self, host: &Host) -> bool {
        self.clusters.keys().any(|upstream| upstream.host == *host)
    }

    /// The Kubernetes Services that became Clusters.
    pub(crate) fn clustered_services(&self) -> impl Iterator<Item = &Id> {
        self.clusters
            .keys()
            .filter_map(|upstream| match &upstream.host {
                Host::Service(id) => Some(id),
                Host::External(_) => None,
            })
    }

    pub(crate) fn add_cluster(
        &mut self,
        origin: Field<'a>,
        namespace: &str,
        upstream: Upstream,
        fields: Map,
    ) -> Id {
        let mut wanted = match &upstream.host {
            Host::Service(id) => id.name.clone(),
            Host::External(name) => name.clone(),
        };
        let mut others = self.clusters.keys();
        if let Some(port) = upstream.port
            && others.any(|it| it.host == upstream.host && it.port != upstream.port)
        {
            wanted += &format!("-{port}");
        }
        if let Some(subset) = &upstream.subset {
            wanted += &format!("-{subset}");
        }
        let id = Id::new(namespace, &self.output.name("Cluster", namespace, &wanted));
        self.clusters.insert(
            upstream,
            Cluster {
                origin,
                id: id.clone(),
                fields,
            },
        );
        id
    }

    /// Writes the Clusters and Services. `origin` gets the findings about the command line.
    pub(crate) fn finish(self, origin: Option<Field<'_>>) -> &'a mut Output {
        self.report_unused(origin);
        for Cluster { origin, id, fields } in self.clusters.into_values() {
            let mut cluster = compact(
                json!({ "kind": "Cluster", "namespace": id.namespace_field(), "name": id.name }),
            );
            cluster.extend(fields);
            self.output.add(origin, cluster.into());
        }
        for (source, service) in &self.services {
            service.report(source, self.inventory);
            self.output.add(service.origin, service.to_json().into());
        }
        self.output
    }

    fn report_unused(&self, origin: Option<Field<'_>>) {
        for (name, _) in &self.options.cluster_endpoints {
            if let Some(origin) = origin.filter(|_| !self.used_endpoints.contains(&**name)) {
                let text =
                    format!("no route leads to `{name}` of --cluster-endpoint; check the name");
                origin.differs(Routing, &text);
            }
        }
        let Inventory {
            secrets,
            config_maps,
            services,
            ..
        } = self.inventory;
        for (id, field) in secrets.iter().chain(config_maps) {
            if !self.used_secrets.contains(id) {
                field.dropped(
                    Behavior,
                    &format!("`{}` is left out, because no TLS setting uses it", id.name),
                );
            }
        }
        for (id, service) in services {
            let is_cluster = self.has_cluster(&Host::Service(id.clone()));
            if !is_cluster && !self.services.contains_key(id) {
                let text = format!(
                    "Service `{}` is left out, because no route leads to it",
                    id.name
                );
                service.field.differs(Behavior, &text);
            }
        }
    }
}

/// A DNS label that starts with a letter, is not reserved, and leaves space for a suffix.
fn service_name(name: &str) -> String {
    const BYTES_MAX: usize = 50;
    let name = name.to_ascii_lowercase();
    let words = name.split(|c: char| !c.is_ascii_alphanumeric() && c != '-');
    let mut name = words.collect::<Vec<_>>().join("-");
    if name == "edge" || !name.starts_with(|c: char| c.is_ascii_lowercase()) {
        name.insert_str(0, "service-");
    }
    name.truncate(BYTES_MAX);
    name.trim_end_matches('-').to_owned()
}

fn split(text: &str, separator: char) -> (&str, Option<&str>) {
    let parts = text.split_once(separator);
    parts.map_or((text, None), |(first, rest)| (first, Some(rest)))
}
