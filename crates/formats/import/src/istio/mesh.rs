//! Applies VirtualServices to the calls within the mesh, as virtual hosts under `.skein`.

use std::collections::BTreeSet;

use serde_json::json;

use super::destinations::Destinations;
use super::host::resolve;
use super::http_route::{retry, with_proxy_defaults};
use super::protocols;
use super::virtual_service::VirtualService;
use crate::field::Field;
use crate::finding::Impact::{Behavior, Routing};
use crate::kubernetes::builder::{Builder, Host};
use crate::kubernetes::hosts::Site;
use crate::kubernetes::object::Id;
use crate::kubernetes::read::{port, text};
use crate::kubernetes::route::{REFUSES, Route, Target};
use crate::kubernetes::service::Protocol;

/// A host of a VirtualService that callers in the mesh can use.
struct MeshHost<'a, 's> {
    origin: Field<'a>,
    service: &'s VirtualService<'a>,
    id: Id,
    /// The real name, if the Service only stands in for a host outside the mesh.
    external: Option<String>,
}

pub(super) fn attach<'a>(
    services: &[VirtualService<'a>],
    destinations: &mut Destinations<'a>,
) -> Vec<Site<'a>> {
    let builder = &mut destinations.builder;
    let (mut hosts, mut routed) = (Vec::new(), BTreeSet::new());
    for service in services {
        report_streams(service, builder);
        for host in service
            .hosts
            .iter()
            .filter_map(|it| mesh_host(*it, service, builder))
        {
            match routed.insert(host.id.clone()) {
                true => hosts.push(host),
                false => host.origin.differs(
                    Behavior,
                    "an earlier VirtualService or host routes these calls; Istio does not merge \
                     them either",
                ),
            }
        }
    }
    // All ports exist only now.
    let mut sites: Vec<_> = hosts.iter().flat_map(|host| host.sites(builder)).collect();
    sites.extend(hashing_sites(&routed, destinations));
    sites
}

/// Adds the Service for a host, if the VirtualService has HTTP routes for the mesh.
fn mesh_host<'a, 's>(
    origin: Field<'a>,
    service: &'s VirtualService<'a>,
    builder: &mut Builder<'a>,
) -> Option<MeshHost<'a, 's>> {
    let routes = service
        .http
        .iter()
        .filter(|it| service.applies_on(&it.scope, None));
    let ports: Vec<_> = routes.map(|it| it.scope.port).collect();
    ports.first()?;
    let (id, external) = match resolve(origin.text()?, &service.id.namespace, builder.inventory) {
        Host::Service(id) => (id, None),
        Host::External(name) if name.contains('*') => {
            origin.dropped(
                Routing,
                "calls within the mesh are routed per Service, so a wildcard gets none; list the \
                 Services",
            );
            return None;
        }
        Host::External(name) => (Id::new(&service.id.namespace, &name), Some(name)),
    };
    for port in ports {
        let own = builder.service(origin, &id);
        let index = own.port(port);
        let domain = own.domain(index);
        if let Some(name) = &external {
            let text = format!(
                "calls to {name} itself bypass these routes, including any TLS that they add; \
                 change the callers to use {domain}"
            );
            origin.differs(Routing, &text);
        }
    }
    Some(MeshHost {
        origin,
        service,
        id,
        external,
    })
}

impl<'a> MeshHost<'a, '_> {
    fn sites(&self, builder: &Builder<'a>) -> Vec<Site<'a>> {
        let service = &builder.services[&self.id];
        let mut sites = Vec::new();
        for (index, port) in service.ports.iter().enumerate() {
            let routes = self.service.routes_on(None, port.number);
            if routes.is_empty() || protocols::known(port) == Some(Protocol::Tcp) {
                let text = format!(
                    "no HTTP rule applies to port {} of `{}`, so its calls go to any instance",
                    port.dialled(),
                    service.id.name
                );
                self.origin.differs(Behavior, &text);
                continue;
            }
            let adapt = |mut route: Route| {
                for target in route.targets_mut().filter(|it| it.follows_port) {
                    follow_port(target, port.dialled(), builder);
                }
                self.adapt(builder.route_for_port(route, index), &service.id)
            };
            sites.push(Site {
                origin: self.service.spec,
                owner: service.id.clone(),
                domain: service.domain(index),
                port: service.target(index).port,
                listener: None,
                routes: routes.into_iter().map(adapt).collect(),
            });
        }
        sites
    }

    /// Fits a route to the host of `own`.
    fn adapt(&self, mut route: Route, own: &Id) -> Route {
        let is_foreign = |it: &Target| it.is_service && it.id.namespace != own.namespace;
        let foreign = "calls cannot be routed to a Service in another namespace";
        if route.to.iter().any(is_foreign) {
            self.origin.differs(
                Routing,
                &format!("{foreign}, so {REFUSES}; let the callers use that Service's host"),
            );
            return route.refusing();
        }
        if route
            .mirrors
            .iter()
            .any(|mirror| is_foreign(&mirror.target))
        {
            self.origin
                .differs(Routing, &format!("{foreign}, so a mirror is left out"));
            route.mirrors.retain(|mirror| !is_foreign(&mirror.target));
        }
        if route.to.iter().all(|target| target.is_service) {
            return route;
        }
        // The upstream expects the name that callers used before.
        if let Some(name) = &self.external {
            let rewrite = route.fields.entry("rewrite").or_insert_with(|| json!({}));
            if rewrite.get("host").is_none() {
                rewrite["host"] = json!(name);
            }
        }
        with_proxy_defaults(route)
    }
}

/// Points a target at the port that was `called`, if its Service takes HTTP there.
fn follow_port(target: &mut Target, called: u16, builder: &Builder<'_>) {
    let Some(service) = builder.service_of(target) else {
        return;
    };
    let mut ports = service.ports.iter();
    if let Some(index) =
        ports.position(|it| it.dialled() == called && protocols::known(it) != Some(Protocol::Tcp))
    {
        target.port = service.target(index).port;
    }
}

/// Skein routes no TCP connection between Services. A rule that changes nothing is harmless.
fn report_streams<'a>(service: &VirtualService<'a>, builder: &mut Builder<'a>) {
    let inventory = builder.inventory;
    let host = |name| resolve(name, &service.id.namespace, inventory);
    for stream in service
        .streams
        .iter()
        .filter(|it| service.applies_on(&it.scope, None))
    {
        let destinations = stream
            .rule
            .list("route")
            .into_iter()
            .filter_map(|it| it.get("destination"));
        let destinations: Vec<_> = destinations.collect();
        let is_unchanged = |destination: &Field<'a>| {
            let target = text(*destination, "host").map(host);
            let ports = port(*destination, "port.number").zip(stream.scope.port);
            text(*destination, "subset").is_none()
                && ports.is_none_or(|(to, from)| to == from)
                && service
                    .hosts
                    .iter()
                    .all(|own| own.text().map(host) == target)
        };
        match destinations.iter().all(is_unchanged) {
            true => stream.rule.same(),
            false => stream.rule.dropped(
                Routing,
                "TCP connections within the mesh go to any instance of the Service that was \
                 called; use a tcp Listener to split them",
            ),
        }
        for destination in destinations {
            if let Some(Host::Service(id)) = text(destination, "host").map(host) {
                let number = port(destination, "port.number")
                    .or_else(|| protocols::first_port_for(Protocol::Tcp, &id, inventory));
                let target = builder.service(destination, &id);
                let index = target.port(number);
                target.ports[index].protocol.get_or_insert(Protocol::Tcp);
            }
        }
    }
}

/// In Skein the hash key belongs to a route, so a Service with consistent hashing needs one.
fn hashing_sites<'a>(routed: &BTreeSet<Id>, destinations: &Destinations<'a>) -> Vec<Site<'a>> {
    let mut sites = Vec::new();
    let builder = &destinations.builder;
    for (id, service) in builder
        .services
        .iter()
        .filter(|(id, _)| !routed.contains(id))
    {
        for (index, port) in service.ports.iter().enumerate() {
            let policy = destinations.port_policy(id, port.number);
            let hash = policy.hash().filter(|hash| match protocols::known(port) {
                Some(protocol) => protocol != Protocol::Tcp,
                // Any other key is part of a request, and so shows that this is HTTP.
                None => hash[0].get("source_ip").is_none(),
            });
            let Some((hash, origin)) = hash.zip(policy.sections().next()) else {
                continue;
            };
            let mut route = Route {
                to: vec![service.target(index)],
                ..Route::default()
            };
            route.set(json!({ "retry": retry(None), "hash": hash }));
            sites.push(Site {
                origin,
                owner: service.id.clone(),
                domain: service.domain(index),
                port: service.target(index).port,
                listener: None,
                routes: vec![route],
            });
        }
    }
    sites
}
