//! A Skein Service with the ports of a Kubernetes Service.

use std::collections::BTreeSet;

use proxy_config::DEFAULT_NAMESPACE;
use proxy_config::compiled::is_dns_label;
use serde_json::{Value, json};

use super::inventory::{Inventory, ServicePort};
use super::object::Id;
use super::read::{Map, compact};
use super::route::Target;
use crate::field::Field;
use crate::finding::Impact::{Behavior, Routing};
use crate::value::unique;

/// The most ports that a Service can have.
const PORTS_MAX: usize = 16;
const HTTP_PORT: u16 = 80;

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

    fn keyword(self) -> &'static str {
        match self {
            Self::Http => "http",
            Self::Http2 => "http2",
            Self::Tcp => "tcp",
        }
    }
}

#[derive(Debug)]
pub(crate) struct Service<'a> {
    pub(crate) origin: Field<'a>,
    pub(crate) id: Id,
    /// At least one. The first is the default port.
    pub(crate) ports: Vec<Port<'a>>,
    pub(crate) settings: Map,
    /// The names of the labels of each subset that a route selects.
    pub(crate) subset_keys: BTreeSet<Vec<String>>,
    /// The namespaces of the listeners and edge routes that lead here.
    pub(crate) edge_namespaces: BTreeSet<String>,
}

#[derive(Debug, Default)]
pub(crate) struct Port<'a> {
    /// `None` until the input names one.
    pub(crate) number: Option<u16>,
    pub(crate) declared: Option<&'a ServicePort<'a>>,
    /// The port of the pods, if it is known.
    pub(crate) target: Option<u16>,
    /// Set by the first route that leads here.
    pub(crate) protocol: Option<Protocol>,
}

impl Port<'_> {
    /// The number that callers dial.
    pub(crate) fn dialled(&self) -> u16 {
        self.number.unwrap_or(HTTP_PORT)
    }

    /// The protocol that a route or the input has given it.
    pub(crate) fn known_protocol(&self) -> Option<Protocol> {
        self.protocol
            .or_else(|| self.declared.and_then(Protocol::of_port))
    }

    fn name(&self) -> String {
        let is_valid =
            |it: &&str| is_dns_label(it) && it.starts_with(|c: char| c.is_ascii_lowercase());
        let declared = self.declared.and_then(|it| it.name).filter(is_valid);
        declared.map_or_else(|| format!("port-{}", self.dialled()), str::to_owned)
    }
}

impl<'a> Service<'a> {
    /// The Service `id`, with the TCP ports of the Kubernetes Service `source`.
    pub(super) fn new(
        origin: Field<'a>,
        id: Id,
        source: &Id,
        inventory: &'a Inventory<'a>,
    ) -> Self {
        let mut ports: Vec<Port<'a>> = Vec::new();
        if let Some(service) = inventory.services.get(source) {
            for declared in &service.ports {
                let number = declared.number;
                if !declared.is_tcp {
                    let text = format!(
                        "a Service carries only TCP, so port {number} of `{}` gets no datagrams; \
                         use a udp Listener",
                        id.name
                    );
                    service.field.differs(Routing, &text);
                }
                if ports.is_empty()
                    || (declared.is_tcp && ports.iter().all(|it| it.dialled() != number))
                {
                    ports.push(Port {
                        number: Some(number),
                        declared: Some(declared),
                        target: inventory.pod_port(source, Some(number)),
                        protocol: None,
                    });
                }
            }
        }
        if ports.is_empty() {
            ports.push(Port::default());
        }
        Self {
            origin,
            id,
            ports,
            settings: Map::new(),
            subset_keys: BTreeSet::new(),
            edge_namespaces: BTreeSet::new(),
        }
    }

    /// The index of the port `number`, which is added if it is new; without one, of the first.
    pub(crate) fn port(&mut self, number: Option<u16>) -> usize {
        let fits = |it: &Port<'_>| number.is_none() || it.number.is_none() || it.number == number;
        let index = self.ports.iter().position(fits).unwrap_or(self.ports.len());
        if index == self.ports.len() {
            self.ports.push(Port::default());
        }
        let port = &mut self.ports[index];
        port.number = port.number.or(number);
        index
    }

    /// The host that routes the calls to the port at `index`.
    pub(crate) fn domain(&self, index: usize) -> String {
        let host = match &*self.id.namespace {
            DEFAULT_NAMESPACE => format!("{}.skein", self.id.name),
            namespace => format!("{}.{namespace}.skein", self.id.name),
        };
        match index {
            0 => host,
            _ => format!("{host}:{}", self.ports[index].dialled()),
        }
    }

    /// The target for the port at `index`.
    pub(crate) fn target(&self, index: usize) -> Target {
        Target {
            port: (index > 0).then(|| self.ports[index].dialled()),
            ..Target::service(self.id.clone())
        }
    }

    /// Fixes the protocol of a port, and returns its target. Reports `origin` if another route
    /// needs an incompatible protocol.
    pub(crate) fn route_to(
        &mut self,
        origin: Field<'_>,
        number: Option<u16>,
        wanted: Protocol,
    ) -> Option<Target> {
        let index = self.port(number);
        let current = self.ports[index].protocol.get_or_insert(wanted);
        if (*current == Protocol::Tcp) != (wanted == Protocol::Tcp) {
            let text = format!(
                "a port takes either HTTP or TCP, and another route uses that of `{}` for the \
                 other, so this one gets no traffic; use separate ports",
                self.id.name
            );
            origin.dropped(Routing, &text);
            return None;
        }
        *current = wanted.max(*current);
        Some(self.target(index))
    }

    /// Reports what the operator must know to run the instances.
    pub(super) fn report(&self, source: &Id, inventory: &Inventory<'_>) {
        let declared = inventory.services.get(source);
        let (origin, name) = (declared.map_or(self.origin, |it| it.field), &self.id.name);
        for number in self.ports.iter().skip(PORTS_MAX).map(Port::dialled) {
            let text =
                format!("a Service has at most {PORTS_MAX} ports, so `{name}` lacks {number}");
            origin.differs(Routing, &text);
        }
        if declared.is_some_and(|it| !it.ports.is_empty()) || self.ports.len() > 1 {
            origin.differs(
                Behavior,
                &format!("start each instance with `{}`", self.run_command()),
            );
        }
        if declared.is_some_and(|it| it.is_headless) {
            self.report_headless(origin);
        }
    }

    fn report_headless(&self, origin: Field<'_>) {
        let Id { namespace, name } = &self.id;
        let text = format!(
            "the headless Service `{name}` resolves to one address for all instances, which \
             {name}.{namespace}.instances.skein lists; to keep the name POD.{name}, start that \
             instance with `--name POD`"
        );
        origin.differs(Behavior, &text);
        let is_kept = |port: &Port<'_>| {
            port.declared.is_some()
                && port
                    .target
                    .is_none_or(|target| self.ports.iter().any(|it| it.dialled() == target))
        };
        if !self.ports.iter().all(is_kept) {
            let text = "callers of a headless Service dial the ports of its pods, and only those \
                        in `ports` are reachable; list each as a `port`";
            origin.differs(Routing, text);
        }
    }

    fn run_command(&self) -> String {
        let mut command = format!(
            "skein run {} --isolate",
            self.id.reference_from(DEFAULT_NAMESPACE)
        );
        let offers = self
            .ports
            .iter()
            .take(PORTS_MAX)
            .map(|port| match port.target {
                Some(target) => format!(" --port {target}"),
                None if self.ports.len() == 1 => " --port PORT".to_owned(),
                None => format!(" --port {}=PORT", port.name()),
            });
        command.extend(unique(offers));
        let labels = self.subset_keys.iter().flatten();
        command.extend(unique(
            labels.map(|label| format!(" --label {label}=VALUE")),
        ));
        command + " -- COMMAND"
    }

    pub(super) fn to_json(&self) -> Map {
        let protocol = self.ports[0].known_protocol().unwrap_or(Protocol::Http);
        let named = |(index, port): (usize, &Port<'_>)| {
            // TCP carries whatever an unrouted port speaks.
            let own = port.known_protocol().unwrap_or(Protocol::Tcp);
            Value::from(compact(json!({
                "name": port.name(),
                "port": port.dialled(),
                "target": port.target.filter(|it| *it != port.dialled()),
                "protocol": (index > 0 && own != protocol).then(|| own.keyword()),
            })))
        };
        let ports: Value = match &self.ports[..] {
            [only] if only.dialled() == HTTP_PORT && protocol != Protocol::Tcp => Value::Null,
            [only] => json!([only.dialled()]),
            all => all.iter().take(PORTS_MAX).enumerate().map(named).collect(),
        };
        // A Service has a subset for every single label without asking.
        let keys = Vec::from_iter(self.subset_keys.iter().filter(|keys| keys.len() > 1));
        let is_foreign = |it: &&String| **it != self.id.namespace && *it != DEFAULT_NAMESPACE;
        let edge_namespaces = Vec::from_iter(self.edge_namespaces.iter().filter(is_foreign));
        let mut fields = compact(json!({
            "kind": "Service",
            "namespace": self.id.namespace_field(),
            "name": self.id.name,
            "protocol": (protocol != Protocol::Http).then(|| protocol.keyword()),
            "ports": ports,
            "subsets": compact(json!({ "keys": keys })),
            "edge_namespaces": edge_namespaces,
        }));
        fields.extend(self.settings.clone());
        fields
    }
}
