//! The protocol of a Service's port. If the port declares none, Istio detects it for each
//! connection, whereas Skein needs it in advance. TCP carries every protocol, so it is the guess
//! unless the input has HTTP rules for the port.

use std::collections::BTreeSet;

use super::host::resolve;
use super::traffic_policy::Policy;
use crate::field::Field;
use crate::finding::Impact::{Behavior, Routing};
use crate::kubernetes::builder::{Builder, Host};
use crate::kubernetes::hosts::Site;
use crate::kubernetes::inventory::{Inventory, ServicePort};
use crate::kubernetes::object::Id;
use crate::kubernetes::read::{Map, port, text};
use crate::kubernetes::route::Route;
use crate::kubernetes::service::{Port, Protocol};

/// The usual ports of TLS, mail servers, databases, caches and message brokers.
const TCP_PORTS: [u16; 18] = [
    25, 443, 1433, 1521, 1883, 2181, 3306, 4222, 5432, 5671, 5672, 6379, 6380, 8443, 9042, 9092,
    11211, 27017,
];
const GRPC_PORT: u16 = 50051;

/// The protocol that a port declares, or TCP if its number rules out HTTP.
pub(super) fn of_port(port: &ServicePort<'_>) -> Option<Protocol> {
    Protocol::of_port(port).or_else(|| TCP_PORTS.contains(&port.number).then_some(Protocol::Tcp))
}

/// The same, unless a route has fixed the protocol.
pub(super) fn known(port: &Port<'_>) -> Option<Protocol> {
    port.protocol.or_else(|| port.declared.and_then(of_port))
}

/// The port of a Service in the input that best fits a destination without one.
pub(super) fn first_port_for(wanted: Protocol, id: &Id, inventory: &Inventory<'_>) -> Option<u16> {
    let ports = inventory
        .services
        .get(id)?
        .ports
        .iter()
        .filter(|it| it.is_tcp);
    let best = ports.min_by_key(|port| match of_port(port) {
        Some(own) if (own == Protocol::Tcp) == (wanted == Protocol::Tcp) => 0,
        None => 1,
        Some(_) => 2,
    });
    best.map(|it| it.number)
}

/// Whether a host is a Service in the input that has no HTTP port.
pub(super) fn is_tcp_only(host: Field<'_>, namespace: &str, inventory: &Inventory<'_>) -> bool {
    let Some(Host::Service(id)) = host.text().map(|it| resolve(it, namespace, inventory)) else {
        return false;
    };
    let ports = inventory.services.get(&id).map_or(&[][..], |it| &it.ports);
    !ports.is_empty() && ports.iter().all(|it| of_port(it) == Some(Protocol::Tcp))
}

/// Whether an entry of `route` leads to a port whose sidecar translates gRPC-Web.
pub(super) fn is_grpc_web(entry: Field<'_>, namespace: &str, inventory: &Inventory<'_>) -> bool {
    let Some(Host::Service(id)) =
        text(entry, "destination.host").map(|it| resolve(it, namespace, inventory))
    else {
        return false;
    };
    let declared = inventory.port(&id, port(entry, "destination.port.number"));
    let name = declared.and_then(|it| it.app_protocol.or(it.name));
    name.is_some_and(|it| it.to_ascii_lowercase().starts_with("grpc-web"))
}

/// Takes the ports that have HTTP routes or their own Authorization on requests to use HTTP.
pub(super) fn apply_http_rules(
    sites: &[Site<'_>],
    authorizations: &[(Field<'_>, Map)],
    builder: &mut Builder<'_>,
) {
    let routes = sites.iter().flat_map(|it| &it.routes);
    let targets = routes.flat_map(Route::targets).filter(|it| it.is_service);
    let routed = BTreeSet::from_iter(targets.map(|it| (&it.id, it.port)));
    for service in builder.services.values_mut() {
        for index in 0..service.ports.len() {
            let (domain, target) = (service.domain(index), service.target(index));
            let port = &mut service.ports[index];
            if known(port).is_some() {
                continue;
            }
            let number = port.dialled();
            let covers = |authorization: &&Map| {
                let field = |name| authorization.get(name).and_then(|it| it.as_str());
                field("namespace") == target.id.namespace_field()
                    && field("service").is_none_or(|name| name == target.id.name)
                    && checks_requests(authorization, number)
            };
            let applying = Vec::from_iter(authorizations.iter().map(|(_, it)| it).filter(covers));
            if sites.iter().any(|it| it.domain == domain)
                || [target.port, Some(number)]
                    .iter()
                    .any(|it| routed.contains(&(&target.id, *it)))
                || applying.iter().any(|it| it.contains_key("service"))
            {
                port.protocol = Some(Protocol::Http);
            } else if !applying.is_empty() && port.declared.is_some() {
                // A rule for the whole namespace says nothing about this port, and either guess
                // can break its calls.
                let text = "the namespace has rules on methods or paths, which may deny all calls \
                            to a port that is taken to be TCP; set the port's `appProtocol`";
                service.origin.differs(Routing, text);
            }
        }
    }
}

fn checks_requests(authorization: &Map, port: u16) -> bool {
    let lists = ["allow", "deny"]
        .into_iter()
        .filter_map(|it| authorization.get(it)?.as_array());
    lists.flatten().any(|rule| {
        let ports = rule.get("ports").and_then(|it| it.as_array());
        ports.is_none_or(|it| it.contains(&port.into()))
            && ["methods", "path", "path_prefix"]
                .iter()
                .any(|it| rule.get(it).is_some())
    })
}

/// The final protocol of a port. A guess is reported.
pub(super) fn choose(origin: Field<'_>, port: &Port<'_>, policy: &Policy<'_>) -> Protocol {
    if port.declared.is_some_and(|it| !it.is_tcp) {
        return Protocol::Tcp;
    }
    let is_declared = port.declared.and_then(Protocol::of_port).is_some();
    let number = port.number;
    let protocol = match known(port) {
        Some(Protocol::Http) | None if policy.upgrades_to_http2() => return Protocol::Http2,
        Some(Protocol::Http) if !is_declared && number == Some(GRPC_PORT) => Protocol::Http2,
        Some(protocol) => protocol,
        // A tcp Service needs the port that callers dial.
        None if number.is_none() => Protocol::Http,
        None => Protocol::Tcp,
    };
    if !is_declared {
        let guess = match protocol {
            Protocol::Tcp => "TCP, without retries, limits or metrics for single requests",
            Protocol::Http => "HTTP/1.1, which gRPC and databases do not accept",
            Protocol::Http2 => "HTTP/2",
        };
        let remedy = match port.declared {
            Some(_) => "set the port's `appProtocol`",
            None => "import its Kubernetes Service too",
        };
        let subject = number.map_or_else(|| "the Service".to_owned(), |it| format!("port {it}"));
        let text = format!(
            "the protocol of {subject} is not declared, so it is taken to be {guess}; {remedy}"
        );
        origin.differs(Behavior, &text);
    }
    protocol
}
