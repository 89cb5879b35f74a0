//! Converts Istio's resources.
//!
//! Kubernetes Services become Services, and hosts outside the mesh become Clusters. A
//! VirtualService becomes virtual hosts on the listeners of its Gateways, and under `.skein` for
//! calls within the mesh.

mod authorization;
mod destinations;
mod edge;
mod gateway;
mod host;
mod http_route;
mod matches;
mod mesh;
mod peer_authentication;
mod protocols;
mod service_entry;
mod service_policy;
mod traffic_policy;
mod virtual_service;

use self::destinations::Destinations;
use self::gateway::Gateways;
use crate::field::Field;
use crate::kubernetes::builder::Builder;
use crate::kubernetes::hosts::write_sites;
use crate::kubernetes::inventory::Inventory;
use crate::kubernetes::namespaces;
use crate::kubernetes::object::{Object, objects};
use crate::options::Options;
use crate::output::Output;

const KINDS: [&str; 6] = [
    "Gateway",
    "VirtualService",
    "DestinationRule",
    "ServiceEntry",
    "AuthorizationPolicy",
    "PeerAuthentication",
];

pub(crate) fn convert(documents: &[Field<'_>], options: &Options, output: &mut Output) {
    let objects = objects(documents, options);
    namespaces::suggest(&objects, options);
    let (inventory, objects) = Inventory::collect(objects);
    let is_converted = |object: &Object<'_>| object.is_istio() && KINDS.contains(&object.kind);
    let (objects, others): (Vec<_>, Vec<_>) = objects.into_iter().partition(is_converted);
    others.iter().for_each(Object::report_unconverted);
    let of = |kind: &str| {
        objects
            .iter()
            .filter(|it| it.kind == kind)
            .collect::<Vec<_>>()
    };

    let builder = Builder::new(&inventory, options, output);
    let mut destinations = Destinations::read(&of("DestinationRule"), &of("ServiceEntry"), builder);
    let mut gateways = Gateways::read(&of("Gateway"), &mut destinations.builder);
    let services = virtual_service::read_all(&of("VirtualService"), &gateways, &mut destinations);
    let mut sites = edge::attach(&services, &mut gateways, &mut destinations);
    destinations.add_unrouted(&gateways.selectors);
    sites.extend(mesh::attach(&services, &mut destinations));

    let builder = &mut destinations.builder;
    let policies = authorization::convert(&of("AuthorizationPolicy"), &mut gateways, builder);
    for object in of("PeerAuthentication") {
        peer_authentication::check(object, builder);
    }

    protocols::apply_http_rules(&sites, &policies, builder);
    gateways.listeners.write(builder.output);
    write_sites(&sites, builder.output);
    let output = destinations.finish(documents.first().copied());
    for (origin, policy) in policies {
        output.add(origin, policy.into());
    }
}
