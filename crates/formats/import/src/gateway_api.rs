//! Converts the resources of the Kubernetes Gateway API.
//!
//! A Gateway becomes a Listener for each port, and the backends of its routes become Clusters. The
//! API orders rules by precedence and Skein by position, so each domain gets a virtual host with
//! the rules that apply to it in that order. A route whose parent is a Service applies under
//! `.skein`, and leads to Services.

mod backends;
mod filters;
mod gateway;
mod grants;
mod matches;
mod parents;
mod rules;
mod sites;

use self::backends::Backends;
use self::gateway::Gateways;
use self::grants::Grants;
use self::parents::Parent;
use self::sites::Attachment;
use crate::field::Field;
use crate::finding::Impact;
use crate::kubernetes::builder::Builder;
use crate::kubernetes::hosts::write_sites;
use crate::kubernetes::inventory::Inventory;
use crate::kubernetes::listeners::Transport;
use crate::kubernetes::namespaces;
use crate::kubernetes::object::{Object, objects};
use crate::kubernetes::read::required;
use crate::options::Options;
use crate::output::Output;

const ROUTE_KINDS: [&str; 5] = ["HTTPRoute", "GRPCRoute", "TCPRoute", "TLSRoute", "UDPRoute"];
const OTHER_KINDS: [&str; 3] = ["Gateway", "ReferenceGrant", "BackendTLSPolicy"];

pub(crate) fn convert(documents: &[Field<'_>], options: &Options, output: &mut Output) {
    let objects = objects(documents, options);
    namespaces::suggest(&objects, options);
    let (inventory, objects) = Inventory::collect(objects);
    let is_converted = |object: &Object<'_>| {
        object.is_gateway_api()
            && ROUTE_KINDS
                .iter()
                .chain(&OTHER_KINDS)
                .any(|it| *it == object.kind)
    };
    let (objects, others): (Vec<_>, Vec<_>) = objects.into_iter().partition(is_converted);
    others.iter().for_each(Object::report_unconverted);
    let of = |kinds: &[&str]| {
        objects
            .iter()
            .filter(|it| kinds.contains(&it.kind))
            .collect::<Vec<_>>()
    };

    let grants = Grants::read(&of(&["ReferenceGrant"]), &others);
    let mut builder = Builder::new(&inventory, options, output);
    let mut gateways = Gateways::read(&of(&["Gateway"]), &grants, &mut builder);
    let routes = of(&ROUTE_KINDS);
    parents::assume_missing_gateway(&routes, &mut gateways, &mut builder);
    let certificate = gateways.client_certificate.take();
    let mut backends = Backends::new(&of(&["BackendTLSPolicy"]), &grants, certificate, builder);
    let mut attachments = Vec::new();
    for route in routes {
        attachments.extend(attach(route, &mut gateways, &mut backends));
    }

    close_unrouted_names(&mut gateways, &mut backends);
    let sites = sites::build(&attachments, &gateways, &mut backends.builder);
    gateways.listeners.write(backends.builder.output);
    write_sites(&sites, backends.builder.output);
    backends.finish(documents.first().copied());
}

/// Attaches a route to its parents. Connections are forwarded at once, and HTTP rules are returned.
fn attach<'a>(
    route: &Object<'a>,
    gateways: &mut Gateways<'a>,
    backends: &mut Backends<'a>,
) -> Vec<Attachment<'a>> {
    let Some(spec) = required(route.field, "spec", route.spec(&[])) else {
        return Vec::new();
    };
    let parents = parents::resolve(route, spec, gateways, backends.builder.inventory);
    if parents.is_empty() {
        // Each parent has been reported.
        spec.same();
    }
    let is_closed = backends.grants.lacks_protection(route.kind, &route.id);
    if is_closed {
        spec.differs(
            Impact::Security,
            "a policy that protects this route is not converted, so it refuses all traffic",
        );
    }
    let mut attachments = Vec::new();
    for parent in parents {
        if matches!(route.kind, "HTTPRoute" | "GRPCRoute") {
            let is_mesh = matches!(parent, Parent::Service { .. });
            let listener = match &parent {
                Parent::Section { index, .. } => gateways.sections[*index].listener,
                Parent::Service { .. } => None,
            };
            let scheme = listener.map(|it| gateways.listeners.all[it].scheme());
            let mut rules = rules::read(route, spec, is_mesh, scheme, backends);
            if is_closed {
                rules = rules.into_iter().map(rules::Rule::refusing).collect();
            }
            attachments.push(Attachment {
                origin: spec,
                id: route.id.clone(),
                parent,
                rules,
            });
        } else if let Parent::Section { index, hostnames } = parent
            && let Some(listener) = gateways.sections[index].listener
        {
            let mut targets = rules::stream_targets(route, spec, backends);
            if is_closed {
                targets = vec![backends.no_backend(spec, 1)];
            }
            for name in hostnames {
                gateways.listeners.all[listener].forward(spec, &name, &targets);
            }
        }
    }
    attachments
}

/// The API closes a connection whose server name has no route, where Skein would send a TLS alert.
fn close_unrouted_names(gateways: &mut Gateways<'_>, backends: &mut Backends<'_>) {
    for section in &gateways.sections {
        if let Some(listener) = section.listener.map(|it| &mut gateways.listeners.all[it])
            && listener.socket.transport == Transport::Passthrough
            && !listener.has_default_route()
        {
            listener.forward(
                section.origin,
                "*",
                &[backends.no_backend(section.origin, 1)],
            );
        }
    }
}
