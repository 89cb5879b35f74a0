//! VirtualServices: their hosts, gateways and routes, with the rules of their delegates in place.

use std::collections::BTreeSet;

use super::destinations::Destinations;
use super::gateway::{Gateways, Server};
use super::host::{check_export, gateway};
use super::http_route::Rule;
use super::matches::{Match, Scope};
use super::protocols;
use crate::field::Field;
use crate::finding::Impact::{Behavior, Routing};
use crate::kubernetes::hosts::intersection;
use crate::kubernetes::listeners::Transport;
use crate::kubernetes::object::{Id, Object};
use crate::kubernetes::read::{has_only, required, text, texts};
use crate::kubernetes::route::{REFUSES, Route};
use crate::value::unique;

#[derive(Debug)]
pub(super) struct VirtualService<'a> {
    pub(super) spec: Field<'a>,
    pub(super) id: Id,
    pub(super) hosts: Vec<Field<'a>>,
    /// `None` is the mesh.
    gateways: Vec<Option<Id>>,
    pub(super) http: Vec<HttpRoute<'a>>,
    pub(super) streams: Vec<StreamRoute<'a>>,
}

#[derive(Debug)]
pub(super) struct HttpRoute<'a> {
    pub(super) origin: Field<'a>,
    pub(super) scope: Scope,
    pub(super) route: Route,
}

/// One match of a `tcp` or `tls` rule.
#[derive(Debug)]
pub(super) struct StreamRoute<'a> {
    pub(super) rule: Field<'a>,
    pub(super) scope: Scope,
    /// Empty for a `tcp` rule.
    pub(super) server_names: Vec<String>,
}

impl VirtualService<'_> {
    /// The gateways on which a match applies.
    pub(super) fn gateways<'s>(&'s self, scope: &'s Scope) -> &'s [Option<Id>] {
        if scope.gateways.is_empty() {
            &self.gateways
        } else {
            &scope.gateways
        }
    }

    pub(super) fn applies_on(&self, scope: &Scope, gateway: Option<&Id>) -> bool {
        self.gateways(scope).iter().any(|it| it.as_ref() == gateway)
    }

    /// The hosts that `server` lets this VirtualService serve.
    pub(super) fn shared_hosts(&self, server: &Server<'_>) -> Vec<String> {
        let namespace = &self.id.namespace;
        let mut shared = Vec::new();
        for host in self.hosts.iter().filter_map(|host| host.text()) {
            let host = match host.to_ascii_lowercase() {
                short if !short.contains(['.', '*', ':']) => {
                    format!("{short}.{namespace}.svc.cluster.local")
                }
                full => full,
            };
            let offered = server
                .hosts
                .iter()
                .filter(|it| it.namespace.as_ref().is_none_or(|it| it == namespace));
            shared.extend(
                offered
                    .filter_map(|it| intersection(&it.name, &host))
                    .map(str::to_owned),
            );
        }
        unique(shared)
    }

    /// The scheme of the requests that a match gets, if it is known to be the same everywhere.
    fn scheme(&self, scope: &Scope, gateways: &Gateways<'_>) -> Option<&'static str> {
        let is_known = |id: &Option<Id>| id.as_ref().is_some_and(|id| gateways.known.contains(id));
        if !self.gateways(scope).iter().all(is_known) {
            return None;
        }
        let serves = |server: &&Server<'_>| {
            !server.redirects_to_https
                && self.applies_on(scope, Some(&server.gateway))
                && !self.shared_hosts(server).is_empty()
        };
        let servers = gateways.servers.iter().filter(serves);
        let schemes = servers
            .filter_map(|server| gateways.listeners.all.get(server.listener?))
            .filter(|it| it.socket.transport == Transport::Http)
            .filter(|it| scope.port.is_none_or(|port| port == it.socket.port))
            .map(|it| it.scheme());
        match unique(schemes)[..] {
            [only] => Some(only),
            _ => None,
        }
    }

    /// The HTTP routes on a port of a gateway, or of the mesh.
    pub(super) fn routes_on(&self, gateway: Option<&Id>, port: Option<u16>) -> Vec<Route> {
        let applies = |it: &&HttpRoute<'_>| {
            self.applies_on(&it.scope, gateway) && it.scope.port.is_none_or(|own| Some(own) == port)
        };
        let mut routes = Vec::new();
        for HttpRoute { route, .. } in self.http.iter().filter(applies) {
            routes.push(route.clone());
            if route.matches.is_empty() {
                break;
            }
        }
        routes
    }
}

/// Reads the VirtualServices that have hosts. The others are delegates.
pub(super) fn read_all<'a>(
    objects: &[&Object<'a>],
    gateways: &Gateways<'a>,
    destinations: &mut Destinations<'a>,
) -> Vec<VirtualService<'a>> {
    let specs = objects
        .iter()
        .filter_map(|it| Some((it.id.clone(), required(it.field, "spec", it.spec(&[]))?)));
    let (delegates, roots): (Vec<_>, Vec<_>) =
        specs.partition(|(_, spec)| spec.list("hosts").is_empty());
    let mut reader = Reader {
        gateways,
        destinations,
        delegates,
        used: BTreeSet::new(),
    };
    let services = roots
        .into_iter()
        .map(|(id, spec)| reader.read(&id, spec))
        .collect();
    for (_, spec) in reader
        .delegates
        .iter()
        .filter(|(id, _)| !reader.used.contains(id))
    {
        spec.dropped(
            Routing,
            "no VirtualService in the input delegates to this one, so its routes are left out; \
             import them together",
        );
    }
    services
}

struct Reader<'a, 'd> {
    gateways: &'d Gateways<'a>,
    destinations: &'d mut Destinations<'a>,
    delegates: Vec<(Id, Field<'a>)>,
    used: BTreeSet<Id>,
}

impl<'a> Reader<'a, '_> {
    fn read(&mut self, id: &Id, spec: Field<'a>) -> VirtualService<'a> {
        let namespace = &*id.namespace;
        let mut gateways: Vec<_> = texts(spec, "gateways")
            .iter()
            .map(|it| gateway(it, namespace))
            .collect();
        if gateways.is_empty() {
            gateways.push(None);
        }
        check_export(
            spec,
            if gateways.contains(&None) {
                Routing
            } else {
                Behavior
            },
        );
        let hosts = spec.list("hosts");
        hosts.iter().for_each(|host| _ = host.text());
        let rules = spec.list("tls").into_iter().chain(spec.list("tcp"));
        let mut service = VirtualService {
            spec,
            hosts,
            gateways,
            http: Vec::new(),
            streams: rules.flat_map(|rule| streams(rule, namespace)).collect(),
            id: id.clone(),
        };
        for field in self.http_rules(&service) {
            let matches_all = |it: &HttpRoute<'_>| {
                it.route.matches.is_empty()
                    && it.scope.port.is_none()
                    && it.scope.gateways.is_empty()
            };
            if field.peek("match").is_none() && service.http.iter().any(matches_all) {
                field.dropped(
                    Behavior,
                    "an earlier rule matches every request, so this one is left out",
                );
                continue;
            }
            let routes = match field.get("delegate") {
                Some(delegate) => self.delegated(&service, field, delegate),
                None => self.routes(
                    &service,
                    Rule {
                        field,
                        root: None,
                        namespace,
                    },
                    Match::read_all(field, namespace),
                ),
            };
            service.http.extend(routes);
        }
        service
    }

    /// The `http` rules, unless they are only for calls to TCP ports.
    fn http_rules(&self, service: &VirtualService<'a>) -> Vec<Field<'a>> {
        let inventory = self.destinations.builder.inventory;
        let is_tcp =
            |host: &Field<'_>| protocols::is_tcp_only(*host, &service.id.namespace, inventory);
        if service.gateways == [None] && service.hosts.iter().all(is_tcp) {
            let text =
                "these hosts have only TCP ports, to which Istio applies no HTTP rule either";
            service.spec.drop_all(&[("http", Behavior, text)]);
            return Vec::new();
        }
        service.spec.list("http")
    }

    fn routes(
        &mut self,
        service: &VirtualService<'a>,
        rule: Rule<'a, '_>,
        matches: Vec<Match<'a>>,
    ) -> Vec<HttpRoute<'a>> {
        if matches.is_empty() {
            rule.field.same();
        }
        let route = |matched: Match<'a>| HttpRoute {
            origin: rule.field,
            route: rule.route(
                &matched,
                service.scheme(&matched.scope, self.gateways),
                self.destinations,
            ),
            scope: matched.scope,
        };
        matches.into_iter().map(route).collect()
    }

    fn delegated(
        &mut self,
        service: &VirtualService<'a>,
        root: Field<'a>,
        delegate: Field<'a>,
    ) -> Vec<HttpRoute<'a>> {
        let namespace = &*service.id.namespace;
        let outer = Match::read_all(root, namespace);
        let name = text(delegate, "name").unwrap_or_default();
        let id = Id::new(text(delegate, "namespace").unwrap_or(namespace), name);
        let Some((_, spec)) = self
            .delegates
            .iter()
            .find(|(known, _)| *known == id)
            .cloned()
        else {
            root.dropped(
                Routing,
                &format!("the delegate `{id}` is not in the input, so {REFUSES}; import it too"),
            );
            let refusal = |it: Match<'_>| HttpRoute {
                origin: root,
                route: Route {
                    matches: it.to_json(),
                    ..Route::respond(503)
                },
                scope: it.scope,
            };
            return outer.into_iter().map(refusal).collect();
        };
        check_export(spec, Behavior);
        let mut routes = Vec::new();
        for field in spec.list("http") {
            let inner = Match::read_all(field, &id.namespace);
            let merged = inner
                .iter()
                .flat_map(|it| outer.iter().filter_map(|root| it.within(root)));
            let merged: Vec<_> = merged.collect();
            if merged.is_empty() && !inner.is_empty() {
                field.differs(
                    Routing,
                    "its matches are not within those of the rule that delegates, so it is left \
                     out",
                );
            }
            routes.extend(self.routes(
                service,
                Rule {
                    field,
                    root: Some(root),
                    namespace: &id.namespace,
                },
                merged,
            ));
        }
        self.used.insert(id);
        routes
    }
}

fn streams<'a>(rule: Field<'a>, namespace: &str) -> Vec<StreamRoute<'a>> {
    let matches = rule.list("match");
    if matches.is_empty() {
        return vec![StreamRoute {
            rule,
            scope: Scope::default(),
            server_names: Vec::new(),
        }];
    }
    let read = |field: Field<'a>| {
        let server_names = texts(field, "sni_hosts")
            .into_iter()
            .map(str::to_ascii_lowercase)
            .collect();
        let scope = Scope::read(field, namespace)?;
        let is_known = has_only(
            field,
            &["port", "gateways", "sni_hosts"],
            "this match is left out",
        );
        is_known.then_some(StreamRoute {
            rule,
            scope,
            server_names,
        })
    };
    let routes: Vec<_> = matches.into_iter().filter_map(read).collect();
    if routes.is_empty() {
        rule.same();
    }
    routes
}
