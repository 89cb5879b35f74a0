//! Attaches VirtualServices to the servers of their Gateways.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::json;

use super::destinations::Destinations;
use super::gateway::{Gateways, Server, ServerHost};
use super::http_route::with_proxy_defaults;
use super::matches::Scope;
use super::virtual_service::{StreamRoute, VirtualService};
use crate::field::Field;
use crate::finding::Impact::{Behavior, Routing};
use crate::kubernetes::hosts::{Site, intersection};
use crate::kubernetes::listeners::{self, Socket, Transport};
use crate::kubernetes::object::Id;
use crate::kubernetes::read::Labels;
use crate::kubernetes::route::Route;
use crate::kubernetes::service::Protocol;
use crate::output::Output;
use crate::value::unique;

pub(super) fn attach<'a>(
    services: &[VirtualService<'a>],
    gateways: &mut Gateways<'a>,
    destinations: &mut Destinations<'a>,
) -> Vec<Site<'a>> {
    handle_missing_gateways(services, gateways, destinations.builder.output);
    for service in services {
        for stream in &service.streams {
            attach_stream(service, stream, gateways, destinations);
        }
    }
    let sites = http_sites(services, gateways);
    for site in &sites {
        for target in site.routes.iter().flat_map(Route::targets) {
            destinations
                .builder
                .admit_edge(&site.owner.namespace, target);
        }
    }
    sites
}

fn http_sites<'a>(services: &[VirtualService<'a>], gateways: &Gateways<'a>) -> Vec<Site<'a>> {
    let mut sites: BTreeMap<(Option<usize>, String), Site<'a>> = BTreeMap::new();
    let mut attached = BTreeSet::new();
    let listener_of = |server: &Server<'_>| server.listener.map(|it| &gateways.listeners.all[it]);
    let is_http =
        |it: &&Server<'a>| listener_of(it).is_none_or(|it| it.socket.transport == Transport::Http);
    for service in services {
        let mut is_served = false;
        for server in gateways.servers.iter().filter(is_http) {
            let listener = listener_of(server);
            let routes =
                service.routes_on(Some(&server.gateway), listener.map(|it| it.socket.port));
            for domain in service
                .shared_hosts(server)
                .into_iter()
                .filter(|_| !routes.is_empty())
            {
                is_served = true;
                let key = (server.listener, domain.clone());
                if !attached.insert((&service.id, key.clone())) {
                    continue;
                }
                let site = sites.entry(key).or_insert_with(|| Site {
                    origin: service.spec,
                    owner: service.id.clone(),
                    domain,
                    port: None,
                    listener: listener.map(|it| it.id.clone()),
                    routes: Vec::new(),
                });
                site.routes
                    .extend(routes.iter().map(|it| on_server(it, server)));
                // When Istio merges VirtualServices, it moves their catch-all routes to the end.
                site.routes.sort_by_key(|route| route.matches.is_empty());
                if server.redirects_to_https {
                    site.routes = vec![https_redirect()];
                }
            }
        }
        let mut wanted = service
            .http
            .iter()
            .flat_map(|it| service.gateways(&it.scope))
            .flatten();
        if !is_served && wanted.any(|id| gateways.known.contains(id)) {
            service.spec.differs(
                Behavior,
                "no HTTP server of its Gateways accepts these hosts and ports, so its routes are \
                 not served there",
            );
        }
    }
    let http_servers = gateways.servers.iter().filter(is_http);
    for server in http_servers.filter(|it| it.redirects_to_https) {
        for host in &server.hosts {
            let site = Site {
                origin: server.origin,
                owner: Id::new(
                    &server.gateway.namespace,
                    &format!("{}-redirect", server.gateway.name),
                ),
                domain: host.name.clone(),
                port: None,
                listener: listener_of(server).map(|it| it.id.clone()),
                routes: vec![https_redirect()],
            };
            sites.insert((server.listener, host.name.clone()), site);
        }
    }
    sites.into_values().collect()
}

fn on_server(route: &Route, server: &Server<'_>) -> Route {
    let mut route = with_proxy_defaults(route.clone());
    if server.translates_grpc_web() {
        route.add_filter(json!({ "grpc_web": {} }));
    }
    route
}

fn https_redirect() -> Route {
    let mut route = Route::default();
    route.set(json!({ "redirect": { "scheme": "https", "code": 301 } }));
    route
}

fn attach_stream<'a>(
    service: &VirtualService<'a>,
    stream: &StreamRoute<'a>,
    gateways: &mut Gateways<'a>,
    destinations: &mut Destinations<'a>,
) {
    let is_tls = !stream.server_names.is_empty();
    let mut is_served = false;
    for server in &gateways.servers {
        let Some(listener) = server.listener.map(|it| &mut gateways.listeners.all[it]) else {
            continue;
        };
        let hosts = service.shared_hosts(server);
        let names: Vec<&str> = match listener.socket.transport {
            Transport::Passthrough => {
                let pairs = stream
                    .server_names
                    .iter()
                    .flat_map(|it| hosts.iter().map(move |host| (it, host)));
                pairs
                    .filter_map(|(name, host)| intersection(name, host))
                    .collect()
            }
            Transport::Tcp if !is_tls && !hosts.is_empty() => vec!["*"],
            _ => continue,
        };
        if names.is_empty()
            || !service.applies_on(&stream.scope, Some(&server.gateway))
            || stream
                .scope
                .port
                .is_some_and(|port| port != listener.socket.port)
        {
            continue;
        }
        is_served = true;
        let split = destinations.split(
            &stream.rule.list("route"),
            &service.id.namespace,
            Protocol::Tcp,
        );
        let targets = split.unwrap_or_default().targets;
        for target in &targets {
            destinations
                .builder
                .admit_edge(&listener.id.namespace, target);
        }
        for name in names {
            listener.forward(stream.rule, name, &targets);
        }
    }
    if !is_served && service.gateways(&stream.scope).iter().any(Option::is_some) {
        stream.rule.dropped(
            Routing,
            "no server of a Gateway in the input has this protocol, port and host, so the rule is \
             left out",
        );
    }
}

/// A file with the routes of one Gateway, but without it, is still useful. With several gateways
/// in play, guessing could expose the routes of one on another, so they are left out.
fn handle_missing_gateways<'a>(
    services: &[VirtualService<'a>],
    gateways: &mut Gateways<'a>,
    output: &mut Output,
) {
    let named = |service: &VirtualService<'a>| {
        let scopes = service
            .http
            .iter()
            .map(|it| &it.scope)
            .chain(service.streams.iter().map(|it| &it.scope));
        let ids = scopes.flat_map(|scope| service.gateways(scope)).flatten();
        unique(ids.filter(|id| !gateways.known.contains(id)).cloned())
    };
    let missing: Vec<_> = services
        .iter()
        .flat_map(|it| named(it).into_iter().map(move |id| (it, id)))
        .collect();
    let is_only = gateways.known.is_empty() && missing.iter().all(|(_, id)| *id == missing[0].1);
    for (service, id) in missing {
        let origin = service.spec.get("gateways").unwrap_or(service.spec);
        if !is_only {
            origin.differs(
                Routing,
                &format!(
                    "the Gateway `{id}` is not in the input, so these routes are not served on \
                     it; import it too"
                ),
            );
            continue;
        }
        assume_gateway(service, &id, origin, gateways, output);
    }
}

/// Adds the servers that the routes of `service` need on the missing Gateway `id`.
fn assume_gateway<'a>(
    service: &VirtualService<'a>,
    id: &Id,
    origin: Field<'a>,
    gateways: &mut Gateways<'a>,
    output: &mut Output,
) {
    let absent = format!("the Gateway `{id}` is not in the input");
    let applies = |scope: &Scope| service.applies_on(scope, Some(id));
    let mut listeners = Vec::new();
    for route in service.http.iter().filter(|it| applies(&it.scope)) {
        match route.scope.port {
            Some(port) => route.origin.differs(
                Routing,
                &format!("{absent}, so this rule for its port {port} is left out; import it too"),
            ),
            None => origin.differs(
                Behavior,
                &format!(
                    "{absent}, so the virtual host attaches to every http listener; import it \
                     too, or set `listeners`"
                ),
            ),
        }
        listeners.push(None);
    }
    for stream in service.streams.iter().filter(|it| applies(&it.scope)) {
        let is_tls = !stream.server_names.is_empty();
        if let Some(port) = stream.scope.port.or_else(|| is_tls.then_some(443)) {
            origin.differs(
                Behavior,
                &format!(
                    "{absent}, so port {port} forwards connections without terminating TLS; \
                     import it too"
                ),
            );
            let transport = if is_tls {
                Transport::Passthrough
            } else {
                Transport::Tcp
            };
            let socket = Socket {
                proxies: String::new(),
                port,
                transport,
            };
            let server = listeners::Server {
                origin,
                gateway: id.clone(),
                socket,
                tls: None,
            };
            listeners.extend(gateways.listeners.add(server, output).map(Some));
        }
    }
    for listener in listeners {
        if gateways
            .servers
            .iter()
            .all(|server| server.listener != listener)
        {
            let hosts = vec![ServerHost::parse("*", id)];
            let (gateway, selector) = (id.clone(), Labels::new());
            gateways.servers.push(Server {
                origin,
                gateway,
                selector,
                listener,
                hosts,
                redirects_to_https: false,
            });
        }
    }
}
