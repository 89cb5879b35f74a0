//! Which sections of Gateways, and which Services, a route attaches to.

use proxy_config::DEFAULT_NAMESPACE;

use super::gateway::{Gateways, Section};
use super::grants::kind_of;
use crate::field::Field;
use crate::finding::Impact::{self, Behavior, Routing};
use crate::kubernetes::builder::Builder;
use crate::kubernetes::certificates::Credential;
use crate::kubernetes::hosts::intersection;
use crate::kubernetes::inventory::Inventory;
use crate::kubernetes::listeners::{Server, Socket, Tls, Transport};
use crate::kubernetes::object::{GATEWAY_API_GROUP, Id, Object};
use crate::kubernetes::read::{Labels, labels, port, selects, text, texts};
use crate::value::unique;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Parent {
    /// With the hosts that both the route and the section accept.
    Section {
        index: usize,
        hostnames: Vec<String>,
    },
    Service {
        id: Id,
        port: Option<u16>,
    },
}

/// An entry of `parentRefs`.
#[derive(Debug)]
struct Reference<'a> {
    field: Field<'a>,
    kind: String,
    id: Id,
    section: Option<&'a str>,
    port: Option<u16>,
}

/// A route without parents gets one with an empty name.
fn references<'a>(route: &Object<'a>) -> Vec<Reference<'a>> {
    let read = |field: Field<'a>| Reference {
        field,
        kind: kind_of(field, "Gateway").replace(&format!(".{GATEWAY_API_GROUP}"), ""),
        id: Id::new(
            text(field, "namespace").unwrap_or(&route.id.namespace),
            text(field, "name").unwrap_or_default(),
        ),
        section: text(field, "section_name"),
        port: port(field, "port"),
    };
    let references: Vec<_> = route
        .field
        .list("spec.parent_refs")
        .into_iter()
        .map(read)
        .collect();
    if !references.is_empty() {
        return references;
    }
    let id = Id::new(DEFAULT_NAMESPACE, "");
    vec![Reference {
        field: route.field,
        kind: "Gateway".into(),
        id,
        section: None,
        port: None,
    }]
}

/// The parents of a route. Each reference that has none is reported.
pub(super) fn resolve(
    route: &Object<'_>,
    spec: Field<'_>,
    gateways: &Gateways<'_>,
    inventory: &Inventory<'_>,
) -> Vec<Parent> {
    let mut hostnames: Vec<_> = texts(spec, "hostnames")
        .into_iter()
        .map(str::to_ascii_lowercase)
        .collect();
    if hostnames.is_empty() {
        hostnames.push("*".into());
    }
    let mut parents = Vec::new();
    for reference in references(route) {
        let found = match &*reference.kind {
            "Gateway" => sections(route, &reference, &hostnames, gateways, inventory),
            "Service" => service(route, &reference, inventory),
            kind => Err((Routing, format!("a {kind} is not converted"))),
        };
        match found {
            Ok(found) => parents.extend(found),
            Err((impact, reason)) => reference
                .field
                .differs(impact, &format!("the route is not served here: {reason}")),
        }
    }
    unique(parents)
}

type Refusal = (Impact, String);

fn service(
    route: &Object<'_>,
    reference: &Reference<'_>,
    inventory: &Inventory<'_>,
) -> Result<Vec<Parent>, Refusal> {
    let refusal = |reason: &str| Err((Routing, reason.to_owned()));
    if reference.id.namespace != route.id.namespace {
        return refusal("a Service's routes cannot differ by the caller's namespace");
    }
    if !matches!(route.kind, "HTTPRoute" | "GRPCRoute") {
        return refusal(
            "connections within the mesh go to any instance of the Service that was called",
        );
    }
    let mut ports = inventory
        .services
        .get(&reference.id)
        .into_iter()
        .flat_map(|it| &it.ports);
    let named = ports.find(|port| port.name.is_some() && port.name == reference.section);
    let port = reference.port.or_else(|| named.map(|port| port.number));
    if reference.section.is_some() && port.is_none() {
        return refusal("the input has no Service with a port of this name");
    }
    Ok(vec![Parent::Service {
        id: reference.id.clone(),
        port,
    }])
}

fn sections(
    route: &Object<'_>,
    reference: &Reference<'_>,
    hostnames: &[String],
    gateways: &Gateways<'_>,
    inventory: &Inventory<'_>,
) -> Result<Vec<Parent>, Refusal> {
    let mut refusal = match &reference.id {
        id if gateways.known.contains(id) => (Routing, "the Gateway has no such listener".into()),
        id if id.name.is_empty() => (Routing, "it has no `parentRefs`; name its Gateway".into()),
        id => (
            Routing,
            format!("the Gateway `{id}` is not in the input; import it too"),
        ),
    };
    let is_assumed = gateways.known.is_empty();
    let (mut parents, mut lacks_namespace) = (Vec::new(), false);
    for (index, section) in gateways.sections.iter().enumerate() {
        let listener = section.listener.map(|it| &gateways.listeners.all[it]);
        let number = listener.map(|it| it.socket.port);
        let transport = listener.map_or(Transport::Http, |it| it.socket.transport);
        if section.gateway != reference.id
            || (reference.section.is_some() && reference.section != section.name)
            || (reference.port.is_some() && reference.port != number)
        {
            continue;
        }
        let shared = hostnames
            .iter()
            .filter_map(|name| intersection(&section.hostname, name));
        let hostnames = unique(shared.map(str::to_owned));
        let carries_kind = match route.kind {
            "TLSRoute" => {
                transport == Transport::Passthrough
                    || (transport == Transport::Tcp && listener.is_some_and(|it| it.tls.is_some()))
            }
            kind => transport == transport_of(kind),
        };
        let is_allowed = if is_assumed {
            Some(true)
        } else {
            allows(section, route, inventory)
        };
        match is_allowed {
            Some(true) if carries_kind && !hostnames.is_empty() => {
                parents.push(Parent::Section { index, hostnames })
            }
            None => {
                lacks_namespace = true;
                refusal = (
                    Routing,
                    format!(
                        "`allowedRoutes` selects by the labels of the Namespace `{}`; import it \
                         too",
                        route.id.namespace
                    ),
                )
            }
            _ if lacks_namespace => {}
            _ => {
                refusal = (
                    Behavior,
                    "no listener accepts its kind, namespace and hostnames, as in Kubernetes"
                        .into(),
                )
            }
        }
    }
    if parents.is_empty() {
        Err(refusal)
    } else {
        Ok(parents)
    }
}

fn transport_of(kind: &str) -> Transport {
    match kind {
        "TCPRoute" => Transport::Tcp,
        "TLSRoute" => Transport::Passthrough,
        "UDPRoute" => Transport::Udp,
        _ => Transport::Http,
    }
}

/// Whether `allowedRoutes` admits the route. `None` if that depends on a missing Namespace.
fn allows(section: &Section<'_>, route: &Object<'_>, inventory: &Inventory<'_>) -> Option<bool> {
    let namespace = &route.id.namespace;
    let Some(allowed) = section.allowed_routes else {
        return Some(section.gateway.namespace == *namespace);
    };
    let kinds = allowed.list("kinds");
    let is_ours = |it: &Field<'_>| {
        text(*it, "kind") == Some(route.kind)
            && it
                .get("group")
                .is_none_or(|group| group.text() == Some(GATEWAY_API_GROUP))
    };
    if !kinds.is_empty() && !kinds.iter().any(is_ours) {
        return Some(false);
    }
    match text(allowed, "namespaces.from") {
        Some("All") => Some(true),
        None | Some("Same") => Some(section.gateway.namespace == *namespace),
        Some("Selector") => {
            const NAME_LABEL: &str = "kubernetes.io/metadata.name";
            let selector = allowed.at("namespaces.selector")?;
            let (wanted, expressions) = (
                labels(selector, "match_labels"),
                selector.list("match_expressions"),
            );
            let is_by_name = wanted.keys().all(|key| key == NAME_LABEL)
                && expressions
                    .iter()
                    .all(|it| text(*it, "key") == Some(NAME_LABEL));
            let known = inventory.namespaces.get(namespace).cloned();
            let mut own = known.or_else(|| is_by_name.then(Labels::new))?;
            own.insert(NAME_LABEL.into(), namespace.clone());
            Some(selects(&wanted, &own) && expressions.iter().all(|it| holds(*it, &own)))
        }
        Some(_) => Some(false),
    }
}

fn holds(expression: Field<'_>, labels: &Labels) -> bool {
    let value = text(expression, "key").and_then(|key| labels.get(key));
    let is_listed = value.is_some_and(|value| texts(expression, "values").contains(&&**value));
    match text(expression, "operator") {
        Some("In") => is_listed,
        Some("NotIn") => !is_listed,
        Some("Exists") => value.is_some(),
        Some("DoesNotExist") => value.is_none(),
        _ => false,
    }
}

/// A file with the routes of one Gateway, but without it, is still useful. With several gateways
/// in play, guessing could expose the routes of one on another, so they are left out.
pub(super) fn assume_missing_gateway<'a>(
    routes: &[&Object<'a>],
    gateways: &mut Gateways<'a>,
    builder: &mut Builder<'a>,
) {
    let all = routes
        .iter()
        .flat_map(|route| references(route).into_iter().map(move |it| (route, it)));
    let all: Vec<_> = all
        .filter(|(_, reference)| reference.kind == "Gateway")
        .collect();
    if !gateways.known.is_empty() || all.iter().any(|(_, it)| it.id != all[0].1.id) {
        return;
    }
    for (route, reference) in all {
        let Reference {
            field,
            section: name,
            ..
        } = reference;
        let transport = transport_of(route.kind);
        let listener = if transport == Transport::Http && name.is_none() && reference.port.is_none()
        {
            field.differs(
                Behavior,
                "the input has no Gateway, so the virtual host attaches to every http listener; \
                 import it too, or set `listeners`",
            );
            None
        } else {
            let server = assumed_server(route, &reference, builder);
            match server.and_then(|server| gateways.listeners.add(server, builder.output)) {
                None => continue,
                index => index,
            }
        };
        if !gateways
            .sections
            .iter()
            .any(|it| it.listener == listener && it.name == name)
        {
            let (gateway, hostname) = (reference.id, "*".to_owned());
            gateways.sections.push(Section {
                origin: field,
                gateway,
                name,
                listener,
                hostname,
                allowed_routes: None,
            });
        }
    }
}

/// The listener that a reference suggests by its port or name.
fn assumed_server<'a>(
    route: &Object<'a>,
    reference: &Reference<'a>,
    builder: &mut Builder<'a>,
) -> Option<Server<'a>> {
    let transport = transport_of(route.kind);
    let name = reference.section.unwrap_or_default();
    let is_https = transport == Transport::Http
        && (name.contains("https") || matches!(reference.port, Some(443 | 8443)));
    let number = reference.port.or_else(|| match transport {
        Transport::Http if !is_https => Some(80),
        Transport::Http | Transport::Passthrough => Some(443),
        _ => port(
            *route
                .field
                .list("spec.rules")
                .first()?
                .list("backend_refs")
                .first()?,
            "port",
        ),
    })?;
    let is_evident = matches!(reference.port, Some(80 | 443))
        || matches!(name, "http" | "https")
        || transport == Transport::Passthrough;
    let text = format!(
        "the input has no Gateway, so its listener is taken to be on port {number}; import it too"
    );
    reference
        .field
        .differs(if is_evident { Behavior } else { Routing }, &text);
    let mut gateway = reference.id.clone();
    if gateway.name.is_empty() {
        gateway = route.id.clone();
    }
    let tls = is_https.then(|| {
        let credential = Credential {
            origin: reference.field,
            id: gateway.clone(),
            is_config_map: false,
        };
        Tls {
            certificates: vec![credential.certificate(&gateway.namespace, builder)],
            ..Tls::default()
        }
    });
    let socket = Socket {
        proxies: String::new(),
        port: number,
        transport,
    };
    Some(Server {
        origin: reference.field,
        gateway,
        socket,
        tls,
    })
}
