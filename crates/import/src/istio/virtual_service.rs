//! VirtualServices: their hosts, gateways and routes, with the rules of their delegates in place.

use std::collections::BTreeSet;

use super::destinations::Destinations;
use super::host::{check_export, gateway};
use super::http_route::Rule;
use super::matches::{Match, Scope};
use crate::field::Field;
use crate::finding::Impact::{Behavior, Routing};
use crate::kubernetes::object::{Id, Object};
use crate::kubernetes::read::{has_only, required, text, texts};
use crate::kubernetes::route::{REFUSES, Route};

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
    destinations: &mut Destinations<'a>,
) -> Vec<VirtualService<'a>> {
    let specs = objects
        .iter()
        .filter_map(|it| Some((it.id.clone(), required(it.field, "spec", it.spec(&[]))?)));
    let (delegates, roots): (Vec<_>, Vec<_>) =
        specs.partition(|(_, spec)| spec.list("hosts").is_empty());
    let mut reader = Reader {
        destinations,
        delegates,
        used: BTreeSet::new(),
    };
    let services = roots
        .into_iter()
        .map(|(id, spec)| reader.read(id, spec))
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
    destinations: &'d mut Destinations<'a>,
    delegates: Vec<(Id, Field<'a>)>,
    used: BTreeSet<Id>,
}

impl<'a> Reader<'a, '_> {
    fn read(&mut self, id: Id, spec: Field<'a>) -> VirtualService<'a> {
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
        let mut http: Vec<HttpRoute<'a>> = Vec::new();
        for field in spec.list("http") {
            let matches_all = |it: &HttpRoute<'_>| {
                it.route.matches.is_empty()
                    && it.scope.port.is_none()
                    && it.scope.gateways.is_empty()
            };
            if field.peek("match").is_none() && http.iter().any(matches_all) {
                field.dropped(
                    Behavior,
                    "an earlier rule matches every request, so this one is left out",
                );
                continue;
            }
            let routes = match field.get("delegate") {
                Some(delegate) => self.delegated(field, delegate, namespace),
                None => self.routes(
                    Rule {
                        field,
                        root: None,
                        namespace,
                    },
                    Match::read_all(field, namespace),
                ),
            };
            http.extend(routes);
        }
        let rules = spec.list("tls").into_iter().chain(spec.list("tcp"));
        let streams = rules.flat_map(|rule| streams(rule, namespace)).collect();
        let hosts = spec.list("hosts");
        hosts.iter().for_each(|host| _ = host.text());
        VirtualService {
            spec,
            hosts,
            gateways,
            http,
            streams,
            id,
        }
    }

    fn routes(&mut self, rule: Rule<'a, '_>, matches: Vec<Match<'a>>) -> Vec<HttpRoute<'a>> {
        if matches.is_empty() {
            rule.field.same();
        }
        let route = |matched: Match<'a>| HttpRoute {
            origin: rule.field,
            route: rule.route(&matched, self.destinations),
            scope: matched.scope,
        };
        matches.into_iter().map(route).collect()
    }

    fn delegated(
        &mut self,
        root: Field<'a>,
        delegate: Field<'a>,
        namespace: &str,
    ) -> Vec<HttpRoute<'a>> {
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
