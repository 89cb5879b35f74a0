//! The state of a conversion: the Services and Clusters that routes have asked for so far.

use std::collections::{BTreeMap, BTreeSet};

use proxy_config::DEFAULT_NAMESPACE;
use serde_json::json;

use super::inventory::{Inventory, ServicePort};
use super::object::Id;
use super::read::{Map, compact};
use super::route::REFUSES;
use crate::field::Field;
use crate::finding::Impact::{Behavior, Routing};
use crate::options::Options;
use crate::output::Output;
use crate::value::unique;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Protocol {
    Http,
    Http2,
    Tcp,
}

impl Protocol {
    /// By Istio's names for protocols, and the standard values of `appProtocol`.
    pub(crate) fn named(name: &str) -> Option<Self> {
        let name = name.to_ascii_lowercase();
        let name = name.trim_start_matches("kubernetes.io/");
        match name.split('-').next()? {
            "http" | "ws" => Some(Self::Http),
            "http2" | "h2c" | "grpc" => Some(Self::Http2),
            "tcp" | "tls" | "https" | "mongo" | "mysql" | "redis" => Some(Self::Tcp),
            _ => None,
        }
    }

    pub(crate) fn of_port(port: &ServicePort<'_>) -> Option<Self> {
        port.app_protocol.or(port.name).and_then(Self::named)
    }
}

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

/// A Skein Service. It stands for one port of a Kubernetes Service, because all ports of a Skein
/// Service lead to the same instances.
#[derive(Debug)]
pub(crate) struct Service<'a> {
    origin: Field<'a>,
    pub(crate) id: Id,
    pub(crate) port: Option<u16>,
    /// Set by the first route that leads here.
    pub(crate) protocol: Option<Protocol>,
    pub(crate) settings: Map,
    /// The names of the labels of each subset that a route selects.
    pub(crate) subset_keys: BTreeSet<Vec<String>>,
}

impl Service<'_> {
    /// The host that callers use.
    pub(crate) fn domain(&self) -> String {
        match &*self.id.namespace {
            DEFAULT_NAMESPACE => format!("{}.skein", self.id.name),
            namespace => format!("{}.{namespace}.skein", self.id.name),
        }
    }

    /// Fixes the protocol, and reports `origin` if another route needs an incompatible one.
    pub(crate) fn accepts(&mut self, origin: Field<'_>, wanted: Protocol) -> bool {
        let current = *self.protocol.get_or_insert(wanted);
        if (current == Protocol::Tcp) != (wanted == Protocol::Tcp) {
            let text = format!(
                "a Service takes either HTTP or TCP, and another route uses `{}` for the other, \
                 so this one gets no traffic; use separate ports",
                self.id.name
            );
            origin.dropped(Routing, &text);
            return false;
        }
        self.protocol = Some(current.max(wanted));
        true
    }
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
    /// The Services of each Kubernetes Service. The first keeps its name.
    pub(crate) services: BTreeMap<Id, Vec<Service<'a>>>,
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

    /// The Service for a port of the Kubernetes Service `id`; without a port, its first.
    pub(crate) fn service(
        &mut self,
        origin: Field<'a>,
        id: &Id,
        port: Option<u16>,
    ) -> &mut Service<'a> {
        let services = self.services.entry(id.clone()).or_default();
        let fits = |it: &Service<'_>| port.is_none() || it.port.is_none() || it.port == port;
        let index = services.iter().position(fits).unwrap_or(services.len());
        if index == services.len() {
            let suffix = port.filter(|_| index > 0).map(|port| format!("-{port}"));
            let wanted = service_name(&id.name) + &suffix.unwrap_or_default();
            let name = self.output.name("Service", &id.namespace, &wanted);
            if name != id.name {
                let text = format!(
                    "this becomes the Service `{name}`, which callers and `skein run` must name \
                     instead"
                );
                origin.differs(Behavior, &text);
            }
            services.push(Service {
                origin,
                id: Id::new(&id.namespace, &name),
                port,
                protocol: None,
                settings: Map::new(),
                subset_keys: BTreeSet::new(),
            });
        }
        let service = &mut services[index];
        service.port = service.port.or(port);
        service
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

    /// The endpoint by which DNS finds an upstream, or `None` after reporting that there is none.
    pub(crate) fn dns_endpoint(&self, origin: Field<'_>, upstream: &Upstream) -> Option<String> {
        let (mut name, mut port) = (upstream.host.dns_name(), upstream.port);
        if let Host::Service(id) = &upstream.host {
            port = port.or_else(|| Some(self.inventory.port(id, None)?.number));
            match self
                .inventory
                .services
                .get(id)
                .and_then(|it| it.external_name)
            {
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
        Some(format!("{name}:{}", port.unwrap_or(80)))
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
        for (source, services) in &self.services {
            for service in services {
                let port = self.inventory.port(source, service.port);
                self.output
                    .add(service.origin, service_json(service, port).into());
            }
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
            let text = match self.services.get(id) {
                None if !is_cluster => "is left out, because no route leads to it",
                Some(converted) if converted.len() < service.ports.len() => {
                    "keeps only the ports that routes name, or else its first; add a Service for \
                     each other port"
                }
                _ => continue,
            };
            service
                .field
                .differs(Behavior, &format!("Service `{}` {text}", id.name));
        }
    }
}

fn service_json(service: &Service<'_>, declared: Option<&ServicePort<'_>>) -> Map {
    let protocol = service
        .protocol
        .or_else(|| declared.and_then(Protocol::of_port));
    let port = service.port.or_else(|| declared.map(|port| port.number));
    let ports = match protocol {
        Some(Protocol::Tcp) => port.or(Some(80)),
        _ => port.filter(|port| *port != 80),
    };
    // A Service has a subset for every single label without asking.
    let keys: Vec<_> = service
        .subset_keys
        .iter()
        .filter(|keys| keys.len() > 1)
        .collect();
    let mut fields = compact(json!({
        "kind": "Service",
        "namespace": service.id.namespace_field(),
        "name": service.id.name,
        "protocol": match protocol {
            None | Some(Protocol::Http) => None,
            Some(Protocol::Http2) => Some("http2"),
            Some(Protocol::Tcp) => Some("tcp"),
        },
        "ports": ports.map(|port| [port]),
        "subsets": compact(json!({ "keys": keys })),
    }));
    fields.extend(service.settings.clone());
    fields
}

/// A DNS label that starts with a letter, is not reserved, and leaves space for a port.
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
