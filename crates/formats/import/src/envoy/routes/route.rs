//! One Envoy route, which becomes several if its match has alternatives, if a header chooses its
//! cluster, or if only some of its requests need a token.

use serde_json::{Value, json};

use super::action::{self, Action};
use super::scope::{HostScope, Level};
use super::{forward, targets};
use crate::envoy::context::Context;
use crate::envoy::filters::{Effects, Filter};
use crate::envoy::header_edits::NetEdits;
use crate::envoy::matchers::conditions::Conditions;
use crate::envoy::matchers::path::Overlap;
use crate::envoy::matchers::route_match::RouteMatch;
use crate::envoy::matchers::spelling::Usage;
use crate::envoy::read::Read;
use crate::envoy::settings::{drop_enabled, number, percent};
use crate::field::Field;
use crate::finding::Impact;

/// A Skein route, before its filters and edits are moved to the levels that they share.
pub(super) struct Route<'a> {
    pub(super) name: Option<Field<'a>>,
    pub(super) conditions: Conditions,
    pub(super) filters: Vec<Filter>,
    /// `to`, `redirect` or `respond`, and the fields that go with it.
    pub(super) action: Value,
    pub(super) edits: NetEdits,
    /// Whether a JWT rule has split this off from its route.
    is_part: bool,
}

/// The routes that one Envoy route has become.
struct Converted<'a> {
    routes: Vec<Route<'a>>,
    /// The `runtime_fraction`, if it gives these routes only a percentage of their requests.
    fraction: Option<(Field<'a>, f64)>,
    /// Whether a later route could serve what this one refuses or checks.
    protects: bool,
}

impl<'a> Route<'a> {
    /// Routes for a local reply that has no route in Envoy.
    pub(super) fn generated(
        conditions: &Conditions,
        action: &Value,
        scope: &HostScope<'a, '_>,
    ) -> Vec<Self> {
        let parts = scope.site.filters.split(&scope.effects, conditions);
        let route = |(conditions, filters)| Self {
            name: None,
            conditions,
            filters,
            action: action.clone(),
            edits: scope.edits(&[], &scope.effects),
            is_part: false,
        };
        parts.into_iter().map(route).collect()
    }
}

impl<'a> Converted<'a> {
    /// Keeps a route whose match is too wide from serving requests.
    fn fail_closed(mut self) -> Vec<Route<'a>> {
        if !self.protects {
            return Vec::new();
        }
        for route in &mut self.routes {
            if route.action["respond"]["status"].as_u64() < Some(400) {
                route.action = action::unavailable();
            }
        }
        self.routes
    }
}

pub(super) fn convert_all<'a>(
    fields: &[Field<'a>],
    scope: &HostScope<'a, '_>,
    cx: &mut Context<'a, '_>,
) -> Vec<Route<'a>> {
    let converted: Vec<_> = fields.iter().map(|it| convert(*it, scope, cx)).collect();
    // From the end, because a fraction is merged into the route that gets the remainder.
    let mut reversed: Vec<Route<'a>> = Vec::new();
    for converted in converted.into_iter().rev() {
        let routes = match converted.fraction {
            None => converted.routes,
            Some((_, percent)) if merge(&converted.routes, percent, &mut reversed) => Vec::new(),
            Some((fraction, _)) => {
                let why = "this share of the requests does not take the route; use weights in \
                           `to`, on one route for both shares";
                fraction.differs(Impact::Routing, why);
                converted.fail_closed()
            }
        };
        reversed.extend(routes.into_iter().rev());
    }
    let mut routes: Vec<Route<'a>> = Vec::new();
    for route in reversed.into_iter().rev() {
        let is_covered = |earlier: &Route<'_>| earlier.conditions.covers(&route.conditions);
        if !route.is_part || !routes.iter().any(is_covered) {
            routes.push(route);
        }
    }
    routes
}

/// Turns a fraction into a weight of the next routes, if they differ only in their clusters.
fn merge(routes: &[Route<'_>], percent: f64, reversed: &mut [Route<'_>]) -> bool {
    let merged = routes
        .iter()
        .zip(reversed.iter().rev())
        .map(|(route, next)| {
            let mut action = route.action.clone();
            let ours = std::mem::replace(action.get_mut("to")?, next.action.get("to")?.clone());
            let is_alike = (&route.conditions, &route.filters, &route.edits, &action)
                == (&next.conditions, &next.filters, &next.edits, &next.action);
            targets::blend(&ours, percent, &action["to"]).filter(|_| is_alike)
        });
    let merged: Option<Vec<_>> = merged.collect();
    let Some(merged) = merged.filter(|merged| merged.len() == routes.len()) else {
        return false;
    };
    for (next, to) in reversed.iter_mut().rev().zip(merged) {
        next.action["to"] = to;
    }
    true
}

fn convert<'a>(
    field: Field<'a>,
    scope: &HostScope<'a, '_>,
    cx: &mut Context<'a, '_>,
) -> Converted<'a> {
    let Some(matcher) = field.get("match") else {
        field.invalid("the route has no match", "add `match: { prefix: / }`");
        return Converted {
            routes: Vec::new(),
            fraction: None,
            protects: false,
        };
    };
    account_for_route(field);
    let level = Level::read(field, scope.site.filters);
    let inherited = [&scope.host.overrides, &scope.site.config.overrides];
    let own = (!level.overrides.is_empty()).then(|| {
        let levels = [&level.overrides, inherited[0], inherited[1]];
        scope.site.filters.resolve(&levels, cx)
    });
    let effects = own.as_ref().unwrap_or(&scope.effects);
    let matches = RouteMatch::read(matcher, usage(field, effects, scope));
    let action = Action::read(field, scope, effects, cx);
    let mut converted = Converted {
        routes: routes(&level, &matches, &action, effects, scope),
        fraction: (matcher.get("runtime_fraction").zip(Some(matches.percent)))
            .filter(|_| matches.percent < 100.0),
        protects: own.is_some() || !field.has("route"),
    };
    if matches.alternatives.lists_methods {
        let impact = if converted.protects {
            Impact::Security
        } else {
            Impact::Behavior
        };
        let why = "the route lists the standard methods instead, so extension methods such as \
                   PROPFIND pass it by; add them, or use an `authorize` rule with `unless`";
        matcher.differs(impact, why);
    }
    if matches.percent == 0.0 {
        converted.routes.clear();
    } else if !matches.alternatives.is_exact {
        let why = match converted.protects {
            true => {
                "the match is not converted, so all requests that it might match are refused; \
                     write the route by hand"
            }
            false => {
                "the match is not converted, so the route is left out and its requests go to \
                      later routes; write the route by hand"
            }
        };
        matcher.differs(Impact::Routing, why);
        return Converted {
            fraction: None,
            protects: converted.protects,
            routes: converted.fail_closed(),
        };
    }
    converted
}

fn usage<'a>(route: Field<'a>, effects: &Effects<'a>, scope: &HostScope<'a, '_>) -> Usage {
    let response = route.peek("direct_response");
    let refuses = response.is_some_and(|it| number(it, "status") >= Some(400));
    Usage {
        stripping: scope.site.filters.downstream.stripping,
        restricts: refuses || route.has("redirect") || effects.adds_checks(&scope.effects),
        impact: Impact::Routing,
    }
}

fn routes<'a>(
    level: &Level<'a>,
    matches: &RouteMatch,
    action: &Action<'a>,
    effects: &Effects<'a>,
    scope: &HostScope<'a, '_>,
) -> Vec<Route<'a>> {
    let edits = scope.edits(&[&action.edits, &level.edits], effects);
    let mut routes = Vec::new();
    for alternative in &matches.alternatives.list {
        for variant in &action.variants {
            let Overlap::Exactly(whole) = alternative.and(&variant.conditions) else {
                continue;
            };
            for (conditions, filters) in scope.site.filters.split(effects, &whole) {
                routes.push(Route {
                    is_part: conditions != whole,
                    name: level.field.get("name"),
                    action: action.complete(variant, &matches.matched, &conditions),
                    conditions,
                    filters,
                    edits: edits.clone(),
                });
            }
        }
    }
    if let Some(tracing) = level.field.get("tracing").map(sampling) {
        for route in &mut routes {
            route.action["tracing"] = tracing.clone();
        }
    }
    // A route that no request can reach needs no account of its action.
    if routes.is_empty() {
        level.field.same();
    }
    routes
}

/// A route's `tracing`. Envoy takes 100 % for a missing share, not the listener's.
fn sampling(tracing: Field<'_>) -> Value {
    let others = [
        "client_sampling",
        "custom_tags",
        "operation",
        "upstream_operation",
    ];
    let why = "a route sets only its share of sampled requests; set attributes in Defaults";
    drop_enabled(tracing, &others, Impact::Telemetry, why);
    let [random, overall] =
        ["random_sampling", "overall_sampling"].map(|it| tracing.get(it).map_or(100.0, percent));
    match overall == 0.0 {
        true => json!({ "sample_percent": 0, "client_sampling": false }),
        false => json!({ "sample_percent": (random * overall * 100.0).round() / 1e4 }),
    }
}

fn account_for_route(route: Field<'_>) {
    route.same_all(&["name", "metadata"]);
    let why = "spans are named by the method and the route's path";
    drop_enabled(route, &["decorator"], Impact::Telemetry, why);
    let why = "a route's metrics carry its name instead; give the route one";
    drop_enabled(route, &["stat_prefix"], Impact::Telemetry, why);
    let why = "the route is not changed at run time; write the routes that this extension computes";
    drop_enabled(route, &["route_specifiers"], Impact::Routing, why);
    forward::retry_buffer(route);
}
