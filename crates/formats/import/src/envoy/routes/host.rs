//! One virtual host: its routes, and the header edits that they have in common.

use std::collections::HashSet;

use serde_json::{Value, json};

use super::route::{self, Route};
use super::scope::{HostScope, Level, Scope};
use crate::envoy::context::Context;
use crate::envoy::filters::{Filter, HostFilters};
use crate::envoy::header_edits::NetEdits;
use crate::envoy::matchers::conditions::{Condition, Conditions, Header};
use crate::envoy::matchers::text::Test;
use crate::envoy::read::{Read, extend};
use crate::envoy::settings::{drop_enabled, text};
use crate::field::Field;
use crate::finding::Impact;
use crate::value::without_defaults;

/// The longest name of a route, less room for a suffix such as `-12`.
const NAME_BYTES_MAX: usize = 57;

pub(super) struct Host<'a> {
    pub(super) origin: Field<'a>,
    pub(super) name: Option<&'a str>,
    domains: Vec<String>,
    /// The edits of a route that has none of its own.
    edits: NetEdits,
    routes: Vec<Route<'a>>,
}

impl<'a> Host<'a> {
    pub(super) fn convert(
        field: Field<'a>,
        domains: Vec<String>,
        site: &Scope<'a, '_>,
        cx: &mut Context<'a, '_>,
    ) -> Self {
        let host = Level::read(field, site.filters);
        let effects = (site.filters).resolve(&[&host.overrides, &site.config.overrides], cx);
        let scope = HostScope {
            site,
            host,
            effects,
        };
        let mut routes = health_checks(&scope);
        routes.extend(tls_redirect(&scope));
        routes.extend(route::convert_all(&field.list("routes"), &scope, cx));
        let why = "these routes are not converted, and their requests get a 503; write them as \
                   `routes`";
        if drop_enabled(
            field,
            &["matcher", "route_specifiers"],
            Impact::Routing,
            why,
        ) {
            routes.extend(Route::generated(
                &Conditions::default(),
                &respond(503),
                &scope,
            ));
        } else if routes.is_empty() {
            routes.extend(Route::generated(
                &Conditions::default(),
                &respond(404),
                &scope,
            ));
        }
        account_for_host(field);
        report_unrouted_requests(field, &routes);
        Self {
            origin: field,
            name: text(field, "name"),
            domains,
            edits: scope.edits(&[], &scope.effects),
            routes,
        }
    }

    /// Envoy responds to health checks for any host, and Skein only if a virtual host matches.
    pub(super) fn for_health_checks(
        site: &Scope<'a, '_>,
        cx: &mut Context<'a, '_>,
    ) -> Option<Self> {
        let scope = HostScope {
            site,
            host: Level {
                field: site.manager,
                edits: Default::default(),
                overrides: Default::default(),
            },
            effects: site.filters.resolve(&[], cx),
        };
        let routes = health_checks(&scope);
        (!routes.is_empty()).then(|| Self {
            origin: site.manager,
            name: Some("health-check"),
            domains: vec!["*".to_owned()],
            edits: NetEdits::default(),
            routes,
        })
    }

    pub(super) fn is_default(&self) -> bool {
        self.domains.iter().any(|domain| domain == "*")
    }

    /// The filters that each route needs.
    pub(super) fn chains(&self) -> Vec<Vec<Filter>> {
        self.routes.iter().map(|it| it.filters.clone()).collect()
    }

    /// If a route or filter has a condition on a header, denies the requests that have it.
    pub(super) fn refuse_header_if_read(&mut self, name: &str) -> bool {
        let is_read = self.routes.iter().any(|route| {
            route.conditions.reads_header(name)
                || route.filters.iter().any(|it| it.reads_header(name))
        });
        if is_read {
            let rule = json!({"headers": [Header::new(name, Test::Present).to_json()]});
            let filter = Filter::new("authorize", json!({"deny": [rule]}));
            for route in &mut self.routes {
                route.filters.insert(0, filter.clone());
            }
        }
        is_read
    }

    /// Adds the fields of the VirtualHost to `resource`.
    pub(super) fn write(&self, filters: HostFilters, resource: &mut Value) {
        // A route's edits would come after the host's, so a header is edited at one level only.
        let mut common = self.edits.clone();
        for route in &self.routes {
            common.retain_common(&route.edits);
        }
        let mut names = HashSet::new();
        let routes = self.routes.iter().zip(filters.routes);
        let routes = routes.map(|(route, filters)| {
            let mut edits = route.edits.clone();
            if route.action.get("to").is_none() {
                edits.for_local_reply();
            }
            edits.subtract(&common);
            let mut json = json!({
                "name": route.name.and_then(|name| route_name(name, &mut names)),
                "match": route.conditions.to_json(),
                "skip_filters": filters.skipped,
                "filters": filters.own,
            });
            extend(&mut json, route.action.clone());
            json["headers"] = edits.to_json();
            let mut json = without_defaults(json);
            // Without the field, Skein would allow any upgrade.
            if json.get("to").is_some() && json.get("upgrades").is_none() {
                json["upgrades"] = json!([]);
            }
            json
        });
        resource["domains"] = json!(self.domains);
        resource["filters"] = json!(filters.own);
        resource["headers"] = common.to_json();
        resource["routes"] = routes.collect();
    }
}

fn respond(status: u16) -> Value {
    json!({"respond": {"status": status}})
}

fn health_checks<'a>(scope: &HostScope<'a, '_>) -> Vec<Route<'a>> {
    let mut routes = Vec::new();
    for (position, conditions) in scope.site.filters.health_checks() {
        for mut route in Route::generated(conditions, &respond(200), scope) {
            route.filters.retain(|filter| filter.position < position);
            routes.push(route);
        }
    }
    routes
}

fn tls_redirect<'a>(scope: &HostScope<'a, '_>) -> Vec<Route<'a>> {
    let Some(field) = scope.host.field.get("require_tls") else {
        return Vec::new();
    };
    let requirement = field.keyword().unwrap_or_default();
    let downstream = scope.site.filters.downstream;
    if matches!(&*requirement, "NONE" | "0") || (downstream.tls && !downstream.trusts_forwarded_for)
    {
        return Vec::new();
    }
    if matches!(&*requirement, "EXTERNAL_ONLY" | "1") {
        let why = "internal clients are redirected to https too; give them a listener of their own";
        field.differs(Impact::Routing, why);
    }
    let mut plaintext = Header::new("x-forwarded-proto", Test::Exact("https".to_owned()));
    plaintext.invert = true;
    let conditions = Conditions::of(Condition::Header(plaintext));
    Route::generated(
        &conditions,
        &json!({"redirect": {"scheme": "https", "code": 301}}),
        scope,
    )
}

fn report_unrouted_requests(host: Field<'_>, routes: &[Route<'_>]) {
    let mut filters = routes.iter().flat_map(|route| &route.filters);
    let has_default = routes.iter().any(|route| route.conditions.is_empty());
    if !has_default && filters.any(Filter::may_reject) {
        let why = "a request without a route gets its 404 before any filter can reject or count \
                   it; add a last route with `respond: { status: 404 }` to filter it";
        host.differs(Impact::Behavior, why);
    }
}

fn account_for_host(host: Field<'_>) {
    // A rate limit filter is what uses `rate_limits`, and it is reported itself.
    host.same_all(&["metadata", "rate_limits"]);
    let why = "Skein has metrics for each route instead; give the routes names";
    drop_enabled(host, &["virtual_clusters"], Impact::Telemetry, why);
    let counts = [
        "include_request_attempt_count",
        "include_attempt_count_in_response",
        "include_is_timeout_retry_header",
    ];
    let why = "Skein adds no headers about retries; see its access log for the attempts";
    drop_enabled(host, &counts, Impact::Behavior, why);
    super::forward::retry_buffer(host);
    for name in ["retry_policy", "hedge_policy", "request_mirror_policies"] {
        let routes = host.list("routes").into_iter();
        let mut actions = routes.filter_map(|route| route.peek("route"));
        // A policy that no route inherits has no effect.
        if actions.all(|action| action.has(name)) {
            host.same_all(&[name]);
        }
    }
}

/// A valid name that resembles Envoy's, and that no earlier route of the host has.
fn route_name(field: Field<'_>, taken: &mut HashSet<String>) -> Option<String> {
    let words = field
        .text()?
        .split(|c: char| !c.is_ascii_alphanumeric() && !"_.".contains(c));
    let words: Vec<_> = words.filter(|word| !word.is_empty()).collect();
    let mut wanted = words.join("-");
    if wanted.is_empty() {
        return None;
    }
    if !wanted.starts_with(char::is_alphabetic) {
        wanted.insert_str(0, "route-");
    }
    wanted.truncate(NAME_BYTES_MAX);
    let numbered = (2..).map(|number| format!("{wanted}-{number}"));
    let mut candidates = [wanted.clone()].into_iter().chain(numbered);
    candidates.find(|name| taken.insert(name.clone()))
}
