//! Route configurations (RDS): the virtual hosts of one listener.

mod ports;

use proxy_config::compiled::{Action, HttpListener, Listener, Route};
use proxy_config::{Conditions, Kind, VirtualHost};
use serde_json::{Value, json};

use crate::context::{Context, Place, Refusal};
use crate::filter::{Filters, Level};
use crate::json::{flag, merged, unless_empty};
use crate::{headers, matching, regex, route};
pub(crate) use ports::Ports;

/// The headers that the proxy sets, whose lookalikes a client must not send.
const PROXY_HEADERS: [&str; 8] = [
    "content-length",
    "transfer-encoding",
    "x-skein-caller",
    "x-envoy-original-path",
    "x-forwarded-for",
    "x-forwarded-proto",
    "x-forwarded-client-cert",
    "x-request-id",
];

/// The headers that no upstream gets. Skein does not send the last, which Envoy adds itself.
const REMOVED_HEADERS: [&str; 3] = [
    "proxy-authorization",
    "x-skein-caller",
    "x-envoy-external-address",
];

/// The limit of a route's `respond.body`. Envoy's default is 4 KiB.
const DIRECT_RESPONSE_BYTES_MAX: u32 = 16 * 1024;

const NOT_SERVED: &str = "Envoy cannot serve this route";

/// What the virtual hosts of a listener share.
pub(crate) struct RouteConfig<'a> {
    /// The fields of the `RouteConfiguration`, other than its name and virtual hosts.
    pub(crate) fields: Value,
    pub(crate) ports: Ports,
    http: &'a HttpListener,
    filters: Filters,
}

impl<'a> RouteConfig<'a> {
    pub(crate) fn new(
        listener: &Listener,
        http: &'a HttpListener,
        cx: &mut Context<'_>,
    ) -> Result<Self, Refusal> {
        let ports = Ports::new(listener.bind.port(), &http.router.virtual_hosts());
        let mut mutations = headers::mutations(&http.headers)?;
        if let Value::Array(removed) = &mut mutations["request_headers_to_remove"] {
            removed.extend(REMOVED_HEADERS.map(Value::from));
            for name in PROXY_HEADERS {
                removed.extend(headers::lookalikes(name)?.into_iter().map(Value::from));
            }
        }
        let filters = Filters::new(&http.filters, Level::Listener, cx);
        let fields = json!({
            "ignore_port_in_host_matching": flag(ports.are_ignored()),
            "most_specific_header_mutations_wins": true,
            "max_direct_response_body_size_bytes": DIRECT_RESPONSE_BYTES_MAX,
            "typed_per_filter_config": unless_empty(filters.config.clone()),
        });
        Ok(Self {
            fields: merged(fields, mutations),
            ports,
            http,
            filters,
        })
    }

    /// A `VirtualHost`; null if Envoy can match none of its domains.
    pub(crate) fn host(&self, host: &VirtualHost, cx: &mut Context<'_>) -> Value {
        let at = Place::new(Kind::VirtualHost, host.name());
        let domains = self.ports.domains(host, &at, cx);
        if domains.is_empty() {
            return Value::Null;
        }
        let name = host.name().to_string();
        let metadata = headers::host_metadata(&name);
        let identity = json!({"name": name, "domains": domains, "metadata": metadata});
        let fields = self.host_fields(host, &at, cx).unwrap_or_else(|refusal| {
            cx.report(at.refusal(&refusal, "Envoy responds 503 for the whole host"));
            let all = json!({"match": {"prefix": "/"}});
            json!({"routes": [merged(all, route::refusing(503, NOT_SERVED))]})
        });
        merged(identity, fields)
    }

    fn host_fields(
        &self,
        host: &VirtualHost,
        at: &Place,
        cx: &mut Context<'_>,
    ) -> Result<Value, Refusal> {
        let first = host
            .route_at(0)
            .map(|it| headers::mutations(&it.headers[0]));
        let mutations = first.transpose()?.unwrap_or_default();
        let filters = Filters::new(host.own_filters(), Level::Host, cx);
        let mut routes = self.host_guards(host);
        routes.extend(escaped_slash_guard(host, at, cx));
        let mut preflights = Vec::new();
        // Envoy matches CONNECT separately, so no earlier route could keep it from a later one.
        let mut is_connect_shadowed = false;
        for (conditions, route) in host.routes() {
            let at = at.field(format_args!("routes[{}]", route.index));
            let translated = self.route(conditions, route, &filters, &at, cx);
            let start = routes.len();
            routes.extend(query_guard(conditions, route));
            routes.extend(traversal_guard(&translated, route, &at, cx));
            let matches_root = conditions.path.matches("/");
            if route.upgrades.connect() {
                let can_connect = matches_root && !is_connect_shadowed;
                match connect_route(&translated, conditions).filter(|_| can_connect) {
                    Some(tunnel) => routes.push(tunnel),
                    None => {
                        let reason =
                            "Envoy serves CONNECT only on the first route that matches `/`";
                        let refusal = Refusal::new("upgrades", reason);
                        cx.report(at.refusal(&refusal, "it responds 404 to CONNECT"));
                    }
                }
            }
            is_connect_shadowed |= matches_root;
            let serves_grpc_web = conditions.grpc && host.serves_grpc_web(&self.http.filters);
            preflights.extend(serves_grpc_web.then(|| preflight_route(&translated)));
            routes.push(translated);
            for route in routes[start..].iter_mut().filter(|_| serves_grpc_web) {
                matching::include_grpc_web(&mut route["match"]);
            }
        }
        routes.extend(preflights);
        let fields = json!({
            "routes": routes,
            "typed_per_filter_config": unless_empty(filters.config),
        });
        Ok(merged(fields, mutations))
    }

    /// The first routes of a host, which reject the requests that belong to another.
    fn host_guards(&self, host: &VirtualHost) -> Vec<Value> {
        let mut paths = vec![json!({"prefix": "/"})];
        if host.routes().any(|(_, route)| route.upgrades.connect()) {
            paths.push(json!({"connect_matcher": {}}));
        }
        let mut guards = Vec::new();
        for headers in self.ports.misdirected(host) {
            for path in &paths {
                let matches = merged(path.clone(), json!({"headers": headers}));
                let action = route::refusing(404, "Envoy cannot serve this host with this port");
                guards.push(merged(json!({"match": matches}), action));
            }
        }
        guards
    }

    /// A route that cannot be served keeps its place, so that its requests reach no later one.
    fn route(
        &self,
        conditions: &Conditions,
        route: &Route,
        host_filters: &Filters,
        at: &Place,
        cx: &mut Context<'_>,
    ) -> Value {
        let levels = [&self.http.headers, &*route.headers[0], &*route.headers[1]];
        headers::report_edited_sources(&levels, at, cx);
        let matches = matching::route_match(conditions);
        // A missing filter is reported where it is defined.
        let filters = Filters::of_route(&route.filters, [&self.filters, host_filters], cx);
        let action = match (&matches, filters) {
            (Err(refusal), _) => Err(refusal.clone()),
            (Ok(_), None) => Ok(route::refusing(503, NOT_SERVED)),
            (Ok(_), Some(filters)) => route::translate(route, conditions, &levels, filters, at, cx),
        };
        let action = action.unwrap_or_else(|refusal| {
            let effect = match matches {
                Ok(_) => "Envoy responds 503 on this route",
                Err(_) => "Envoy responds 503 to every request that might match this route",
            };
            cx.report(at.refusal(&refusal, effect));
            route::refusing(503, NOT_SERVED)
        });
        let matches = matches.unwrap_or_else(|_| matching::wider_route_match(conditions));
        merged(
            json!({"name": route.name.as_deref(), "match": matches}),
            action,
        )
    }
}

/// Envoy has this setting only for a whole listener, so the host refuses what its listener keeps.
fn escaped_slash_guard(host: &VirtualHost, at: &Place, cx: &mut Context<'_>) -> Option<Value> {
    host.escaped_slashes?;
    let consequence = "Envoy responds 400 to an escaped slash, unless the listener decodes it";
    cx.differs(at.field("escaped_slashes"), consequence);
    let path = json!({"name": ":path", "string_match": regex::matcher("[^?]*%(?i:2f|5c).*")});
    let action = route::refusing(400, "the path has an escaped slash or backslash");
    Some(merged(
        json!({"match": {"prefix": "/", "headers": [path]}}),
        action,
    ))
}

/// Envoy does not decode the query, so `?%61dmin` would get past a route for `?admin`. If that route
/// protects something, this one precedes it and rejects such spellings.
fn query_guard(conditions: &Conditions, route: &Route) -> Option<Value> {
    let protects = !route.filters.own.is_empty() || !matches!(route.action, Action::Forward(_));
    if conditions.query.is_empty() || !protects {
        return None;
    }
    let mut matches = matching::wider_route_match(conditions);
    let headers = matches["headers"].as_array_mut()?;
    headers.push(matching::ambiguous_query(&conditions.query));
    let action = route::refusing(400, "the query has an ambiguous escape");
    Some(merged(json!({"match": matches}), action))
}

/// Precedes a forwarding route whose rewrite could create a `..` segment.
fn traversal_guard(
    translated: &Value,
    route: &Route,
    at: &Place,
    cx: &mut Context<'_>,
) -> Option<Value> {
    translated.get("route")?;
    let risky = route::risky_paths(route, at, cx)?;
    let mut matches = translated["match"].clone();
    matches["headers"].as_array_mut()?.push(risky);
    let action = route::refusing(400, "the rewritten path could have a dot segment");
    Some(merged(json!({"match": matches}), action))
}

/// Takes a CORS preflight request, which has no content type, to the filters of a gRPC route.
fn preflight_route(route: &Value) -> Value {
    let mut matches = route["match"].clone();
    matches["headers"] = json!([matching::method_matcher(&["OPTIONS"])]);
    let filters = &route["typed_per_filter_config"];
    // Envoy's `cors` ignores routes with a direct response. No cluster is named `OPTIONS`.
    let action =
        json!({"cluster_header": ":method", "cluster_not_found_response_code": "NOT_FOUND"});
    json!({"match": matches, "route": action, "typed_per_filter_config": filters})
}

/// A copy of a forwarding route that tunnels CONNECT requests.
fn connect_route(route: &Value, conditions: &Conditions) -> Option<Value> {
    let mut tunnel = route.clone();
    tunnel["match"] = json!({"connect_matcher": {}, "headers": route["match"]["headers"]});
    let action = tunnel.get_mut("route")?;
    action["upgrade_configs"] = json!([{"upgrade_type": "CONNECT", "connect_config": {}}]);
    action["regex_rewrite"] = Value::Null;
    conditions.query.is_empty().then_some(tunnel)
}
