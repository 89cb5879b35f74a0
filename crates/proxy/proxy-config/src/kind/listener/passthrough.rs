//! TLS passthrough: routing connections by the SNI and ALPN of their ClientHello.
//!
//! The cost of a lookup depends on the name, not on the number of routes. The caller parses the
//! ClientHello.

use std::collections::BTreeMap;
use std::fmt;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::kind::context::CompileContext;
use crate::kind::split::{Split, Targets};
use crate::validation::Validator;
use crate::value::host::Domain;
use crate::value::server_name::ServerName;
use crate::value::tls::AlpnName;

const ROUTES_MAX: usize = 10_000;
/// The maximum number of server names in one route.
const NAMES_MAX: usize = 1024;

/// A route of a TLS passthrough listener.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct TlsRouteSpec {
    /// The conditions on the ClientHello.
    #[serde(rename = "match")]
    pub matches: TlsMatchSpec,
    /// The target clusters or addresses.
    pub to: Targets,
}

/// Conditions on a ClientHello. At least one field must be set.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct TlsMatchSpec {
    /// The SNI must be one of these.
    ///
    /// Default: any name, or none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub server_names: Vec<ServerName>,
    /// The client must offer one of these ALPN protocols.
    ///
    /// Default: any.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub alpn: Vec<AlpnName>,
}

impl TlsRouteSpec {
    pub(super) fn validate_all(routes: &[Self], at: Validator<'_>) {
        at.max_entries(
            routes.len(),
            ROUTES_MAX,
            "use wildcards, or several listeners",
        );
        // For each name, the first route that matches it regardless of ALPN.
        let mut shadowing: BTreeMap<&ServerName, usize> = BTreeMap::new();
        for (index, Self { matches, to: _ }) in routes.iter().enumerate() {
            let TlsMatchSpec { server_names, alpn } = matches;
            let at = at.item(index);
            let at = at.field("match");
            at.reject_if(
                server_names.is_empty() && alpn.is_empty(),
                "matches every connection; set `server_names`, or use the listener's `to`",
            );
            let at_names = at.field("server_names");
            at_names.max_entries(
                server_names.len(),
                NAMES_MAX,
                "use several routes, or wildcards",
            );
            at_names.unique(server_names);
            at.field("alpn").unique(alpn);
            for (position, name) in server_names.iter().enumerate() {
                if let Some(earlier) = shadowing.get(name) {
                    at_names.item(position).reject(format_args!(
                        "routes[{earlier}] already matches all connections for `{name}`; remove it \
                         from one of them, or put this route first"
                    ));
                }
            }
            if alpn.is_empty() {
                for name in server_names {
                    shadowing.entry(name).or_insert(index);
                }
            }
        }
    }

    /// `None` if a cluster is missing.
    pub(super) fn compile_all(specs: &[Self], context: &CompileContext<'_>) -> Option<TlsRoutes> {
        let mut routes = Vec::with_capacity(specs.len());
        for Self { matches, to } in specs {
            let TlsMatchSpec { server_names, alpn } = matches;
            routes.push(TlsRoute {
                server_names: server_names
                    .iter()
                    .map(|name| name.domain().clone())
                    .collect(),
                alpn: alpn.iter().map(|name| name.as_str().into()).collect(),
                to: to.compile(&BTreeMap::new(), context)?,
            });
        }
        Some(TlsRoutes::new(routes))
    }
}

/// A map with fixed hash keys. Client data is only looked up, never inserted, so it cannot cause
/// collisions.
type RoutesByName = std::collections::HashMap<
    Box<str>,
    Vec<usize>,
    std::hash::BuildHasherDefault<std::hash::DefaultHasher>,
>;

/// The routes of a TLS passthrough listener, indexed by server name.
#[derive(Debug, Clone, Default)]
pub struct TlsRoutes {
    /// In config order.
    routes: Box<[TlsRoute]>,
    /// Route indexes by exact name, by wildcard suffix (kept as `.x`), and for any name.
    exact: RoutesByName,
    by_suffix: RoutesByName,
    any: Vec<usize>,
}

/// One of [`TlsRoutes`].
#[derive(Debug, Clone)]
pub struct TlsRoute {
    /// The server names; if empty, any SNI matches, or none.
    pub server_names: Box<[Domain]>,
    /// The client must offer one of these protocols, unless the list is empty.
    pub alpn: Box<[Box<str>]>,
    /// The target clusters.
    pub to: Split,
}

/// The parts of a ClientHello that routes match on.
#[derive(Clone, Copy)]
pub struct ClientHelloInfo<'a> {
    /// The SNI, in lower case and without a trailing dot.
    pub server_name: Option<&'a str>,
    /// Whether the client offers an ALPN protocol.
    pub offers: &'a dyn Fn(&str) -> bool,
}

impl TlsRoute {
    fn accepts_alpn(&self, hello: &ClientHelloInfo<'_>) -> bool {
        self.alpn.is_empty() || self.alpn.iter().any(|name| (hello.offers)(name))
    }
}

impl fmt::Display for TlsRoute {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names: Vec<_> = self.server_names.iter().map(ToString::to_string).collect();
        match names.is_empty() {
            true => f.write_str("any name")?,
            false => f.write_str(&names.join(", "))?,
        }
        match self.alpn.is_empty() {
            true => Ok(()),
            false => write!(f, ", alpn {}", self.alpn.join(" or ")),
        }
    }
}

impl TlsRoutes {
    /// Indexes `routes`, which are in config order.
    pub fn new(routes: Vec<TlsRoute>) -> Self {
        let mut all = Self::default();
        for (at, route) in routes.iter().enumerate() {
            if route.server_names.is_empty() {
                all.any.push(at);
            }
            for name in &route.server_names {
                let (names, name) = match name {
                    Domain::Exact(name) => (&mut all.exact, name),
                    Domain::Suffix(suffix) => (&mut all.by_suffix, suffix),
                    // `ServerName` does not allow these.
                    Domain::Prefix(_) | Domain::Any => continue,
                };
                names.entry(name.clone()).or_default().push(at);
            }
        }
        all.routes = routes.into();
        all
    }

    /// The routes, in config order.
    pub fn routes(&self) -> &[TlsRoute] {
        &self.routes
    }

    /// The index of the matching route: an exact name first, then the longest wildcard, then routes
    /// without names. Among routes with the same name, the first whose ALPN condition holds.
    pub fn find(&self, hello: &ClientHelloInfo<'_>) -> Option<usize> {
        let first = |indexes: &[usize]| {
            let mut indexes = indexes.iter().copied();
            indexes.find(|at| self.routes[*at].accepts_alpn(hello))
        };
        let named =
            |names: &RoutesByName, name: &str| names.get(name).and_then(|indexes| first(indexes));
        let by_name = hello.server_name.and_then(|name| {
            let exact = named(&self.exact, name);
            let mut suffixes = name.match_indices('.').filter(|(at, _)| *at > 0);
            let has_suffixes = !self.by_suffix.is_empty();
            exact.or_else(|| match has_suffixes {
                true => suffixes.find_map(|(at, _)| named(&self.by_suffix, &name[at..])),
                false => None,
            })
        });
        by_name.or_else(|| first(&self.any))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn route(names: &[&str], alpn: &[&str]) -> TlsRoute {
        TlsRoute {
            server_names: names.iter().map(|it| Domain::parse(it).unwrap()).collect(),
            alpn: alpn.iter().map(|name| Box::from(*name)).collect(),
            to: Split {
                targets: Box::default(),
                total: 0,
                zero_weight: Box::default(),
            },
        }
    }

    fn find(routes: &TlsRoutes, name: Option<&str>, offered: &[&str]) -> Option<usize> {
        routes.find(&ClientHelloInfo {
            server_name: name,
            offers: &|name| offered.contains(&name),
        })
    }

    #[test]
    fn the_most_specific_name_wins_regardless_of_order() {
        let routes = TlsRoutes::new(vec![
            route(&[], &["acme-tls/1"]),
            route(&["*.test"], &[]),
            route(&["*.a.test", "a.test"], &[]),
            route(&["x.a.test"], &["h2"]),
        ]);
        for (name, offered, expected) in [
            (Some("a.test"), &[][..], Some(2)),
            (Some("x.a.test"), &[], Some(2)),
            (Some("x.a.test"), &["http/1.1", "h2"], Some(3)),
            (Some("y.x.a.test"), &["h2"], Some(2)),
            (Some("b.test"), &["acme-tls/1"], Some(1)),
            (Some("test"), &[], None),
            (Some(".test"), &[], None),
            (Some("other"), &["acme-tls/1"], Some(0)),
            (None, &["acme-tls/1"], Some(0)),
            (None, &["h2"], None),
        ] {
            let found = find(&routes, name, offered);
            assert_eq!(found, expected, "{name:?} {offered:?}");
        }
    }

    /// How specifically a route matches a name; higher is more specific.
    fn specificity(route: &TlsRoute, name: Option<&str>) -> Option<usize> {
        let near = |domain: &Domain| match (domain, name) {
            (Domain::Exact(known), Some(name)) if **known == *name => Some(usize::MAX),
            (Domain::Suffix(suffix), Some(name)) if domain.matches(name) => Some(suffix.len()),
            _ => None,
        };
        match route.server_names.is_empty() {
            true => Some(0),
            false => route.server_names.iter().filter_map(near).max(),
        }
    }

    proptest! {
        #[test]
        fn the_index_finds_what_a_scan_of_all_routes_finds(
            table in proptest::collection::vec((
                proptest::collection::vec("(\\*\\.)?[ab](\\.[ab]){0,2}", 0..3),
                proptest::option::of("[pq]"),
            ), 0..12),
            name in proptest::option::of("[ab](\\.[ab]){0,3}"),
            offered in proptest::collection::vec("[pq]", 0..2),
        ) {
            let routes = table.iter().map(|(names, alpn)| {
                let names: Vec<_> = names.iter().map(String::as_str).collect();
                let alpn: Vec<_> = alpn.iter().map(String::as_str).collect();
                route(&names, &alpn)
            });
            let routes = TlsRoutes::new(routes.collect());
            let offered: Vec<_> = offered.iter().map(String::as_str).collect();
            let hello = ClientHelloInfo {
                server_name: name.as_deref(),
                offers: &|name| offered.contains(&name),
            };
            let all = routes.routes().iter().enumerate();
            let accepted = all.filter(|(_, route)| route.accepts_alpn(&hello));
            let near = accepted.filter_map(|(at, route)| {
                Some((specificity(route, name.as_deref())?, std::cmp::Reverse(at)))
            });
            let scanned = near.max().map(|(_, at)| at.0);
            prop_assert_eq!(routes.find(&hello), scanned);
        }
    }
}
