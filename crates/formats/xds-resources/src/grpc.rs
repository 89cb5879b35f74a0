//! Resources for proxyless gRPC clients (gRFCs A27, A28, A31, A42 and A44).
//!
//! Such a client calls the endpoints itself and enforces no filters, so it is given only the routes
//! that need none.

use std::sync::Arc;

use proxy_config::compiled::{
    Action, Balance, Cluster, CompiledConfig, HashOn, Listener, PathChange, Route, Split,
};
use proxy_config::filter::FilterKind;
use proxy_config::{Conditions, Domain, Kind, PathCondition, VirtualHost, split_host};
use serde_json::{Value, json};

use crate::context::{Context, Place, Refusal};
use crate::json::{ads, duration, merged};
use crate::resource::{Resource, ResourceType};
use crate::{cluster, filter, listener, matching, route, wire};

const FAILS: &str = "gRPC clients fail the calls there";
/// The target of refused routes. No Cluster has this key, because a key contains a slash.
const REFUSING_CLUSTER: &str = "skein-refused";

/// The listener for a client of `xds:///NAME`, where `name` is a host with an optional port.
///
/// If several listeners serve the host, it prefers one with that port, then one that has the exact
/// domain, then one that forwards rather than only redirects.
pub fn grpc_listener(config: &CompiledConfig, name: &str) -> Option<Resource> {
    listener_with_routes(name, &routes_for(config, name)?)
}

/// The name of the route configuration of [`grpc_listener`].
pub(crate) fn routes_for(config: &CompiledConfig, name: &str) -> Option<String> {
    let (host_name, port) = split_host(name).ok()?;
    let listeners = config.listeners.values();
    let served = listeners.filter_map(|it| Some((it, it.router()?.virtual_host(name)?)));
    let (listener, host) = served.min_by_key(|(listener, host)| {
        let mut domains = host.domains().iter();
        let is_exact =
            domains.any(|it| matches!(&it.domain, Domain::Exact(it) if **it == *host_name));
        let forwards = host.routes().any(|(_, it)| it.action.split().is_some());
        (Some(listener.bind.port()) != port, !is_exact, !forwards)
    })?;
    Some(route_name(listener, host))
}

pub(crate) fn listener_with_routes(name: &str, routes: &str) -> Option<Resource> {
    let manager = listener::connection_manager(json!({
        "rds": {"config_source": ads(), "route_config_name": routes},
        "http_filters": [listener::router_filter()],
    }));
    let json = json!({"name": name, "api_listener": {"api_listener": manager}});
    wire::encode(ResourceType::Listener, &json).ok()
}

pub(crate) fn route_name(listener: &Listener, host: &VirtualHost) -> String {
    let names = [&listener.name, host.name()].map(listener::key);
    names.join("/")
}

/// A `Cluster`, unless routes to it are refused.
pub(crate) fn cluster(cluster: &Cluster, cx: &mut Context<'_>) -> Option<Value> {
    let at = Place::new(Kind::Cluster, &cluster.name);
    if let Err(refusal) = check_cluster(cluster) {
        cx.report(at.refusal(&refusal, FAILS));
        return None;
    }
    let policy = match cluster.balance {
        Balance::RingHash | Balance::Maglev | Balance::IpHash => "RING_HASH",
        // Not all of gRPC's implementations have another policy.
        Balance::RoundRobin | Balance::Random | Balance::LeastRequest | Balance::PeakEwma => {
            "ROUND_ROBIN"
        }
    };
    let fields = json!({
        "name": &*cluster.key,
        "lb_policy": policy,
        "circuit_breakers": cluster::circuit_breakers(&cluster.limits),
        "outlier_detection": cluster.outlier.as_ref().map(cluster::outlier_detection),
    });
    Some(merged(fields, cluster::eds(&cluster.key)))
}

fn check_cluster(cluster: &Cluster) -> Result<(), Refusal> {
    if cluster.tls.is_some() {
        Err(Refusal::new("tls", "gRPC cannot get certificates by xDS"))
    } else if cluster.proxy_protocol.is_some() {
        Err(Refusal::new("proxy_protocol", "gRPC sends no PROXY header"))
    } else {
        Ok(())
    }
}

/// The `RouteConfiguration` for one virtual host of a listener.
pub(crate) fn route_config(listener: &Listener, host: &VirtualHost, cx: &mut Context<'_>) -> Value {
    let at = Place::new(Kind::VirtualHost, host.name());
    let mut routes = Vec::new();
    for (conditions, route) in host.routes() {
        // A call is a POST without a query.
        let methods = &conditions.methods;
        let mut parts = conditions.parts.iter().filter(|it| it.name == ":method");
        let takes_post = parts.all(|part| part.regexes.iter().any(|it| it.matches("POST")));
        if takes_post
            && conditions.query.is_empty()
            && (methods.is_empty() || methods.contains(&"POST".into()))
        {
            let at = at.field(format_args!("routes[{}]", route.index));
            routes.push(translate_route(listener, conditions, route, &at, cx));
        }
    }
    // Clients reject a virtual host without routes.
    if routes.is_empty() {
        routes.push(merged(json!({"match": {"prefix": "/"}}), refusing()));
    }
    let host_json = json!({"name": host.name().to_string(), "domains": ["*"], "routes": routes});
    json!({"name": route_name(listener, host), "virtual_hosts": [host_json]})
}

/// Fails calls with UNAVAILABLE. So would `non_forwarding_action`, but that crashes grpc-js.
fn refusing() -> Value {
    json!({"route": {"cluster": REFUSING_CLUSTER}})
}

/// The cluster of refused routes, and its empty list of endpoints.
pub(crate) fn refusing_cluster() -> [Arc<Resource>; 2] {
    // With round robin, grpc-go 1.61 would wait for an endpoint.
    let cluster = merged(
        json!({"name": REFUSING_CLUSTER, "lb_policy": "RING_HASH"}),
        cluster::eds(REFUSING_CLUSTER),
    );
    let endpoints = json!({"cluster_name": REFUSING_CLUSTER});
    [
        (ResourceType::Cluster, cluster),
        (ResourceType::Endpoints, endpoints),
    ]
    .map(|(kind, json)| Arc::new(wire::encode(kind, &json).expect("the fields are constant")))
}

fn translate_route(
    listener: &Listener,
    conditions: &Conditions,
    route: &Arc<Route>,
    at: &Place,
    cx: &mut Context<'_>,
) -> Value {
    let (path, headers) = (path_match(&conditions.path), header_match(conditions));
    let action = match (&path, &headers, &route.action) {
        (Err(refusal), ..) | (_, Err(refusal), _) => Err(refusal.clone()),
        _ if conditions.client_ips.is_some() => Err(Refusal::new(
            "match.client_ips",
            "gRPC cannot match the client's address",
        )),
        _ if conditions.parts.iter().any(|it| it.name != ":method") => {
            Err(Refusal::new("match.parts", "gRPC cannot match these"))
        }
        _ if !is_unprotected(listener, route, cx) => Ok(refusing()),
        (.., Action::Forward(split)) => forward(route, split, at, cx),
        (.., Action::Files(_)) => Err(Refusal::new("files", "gRPC does not serve files")),
        (.., Action::Redirect(_) | Action::Respond(_)) => Ok(refusing()),
    };
    let action = action.unwrap_or_else(|refusal| {
        cx.report(at.refusal(&refusal, FAILS));
        refusing()
    });
    let path = path.unwrap_or_else(|_| json!({"prefix": "/"}));
    let matches = merged(path, json!({"headers": headers.unwrap_or_default()}));
    merged(json!({"match": matches}), action)
}

/// gRPC has no `path_separated_prefix`, and ignores a route whose `path` is no method's.
fn path_match(path: &PathCondition) -> Result<Value, Refusal> {
    match path {
        PathCondition::Exact(path) => Ok(json!({"path": path})),
        _ => matching::path_matcher(path).map(with_grouped_regex),
    }
}

/// grpc-js puts `^` and `$` around an expression, which anchors only the ends of `a|b`.
fn with_grouped_regex(mut matcher: Value) -> Value {
    for pointer in ["/safe_regex/regex", "/string_match/safe_regex/regex"] {
        if let Some(Value::String(regex)) = matcher.pointer_mut(pointer) {
            *regex = format!("(?:{regex})");
        }
    }
    matcher
}

fn header_match(conditions: &Conditions) -> Result<Vec<Value>, Refusal> {
    let matchers = conditions.headers.iter().map(|condition| {
        let name = &*condition.name;
        if name == "host" || name.starts_with("x-forwarded-") || name.ends_with("-bin") {
            let reason = format!("gRPC cannot match the header `{name}`");
            return Err(Refusal::new("match.headers", reason));
        }
        matching::header_matcher(condition).map(with_grouped_regex)
    });
    matchers.collect()
}

/// Whether nothing guards the route. Reports what does, and the filters that are left out.
fn is_unprotected(listener: &Listener, route: &Route, cx: &mut Context<'_>) -> bool {
    let mut is_unprotected = true;
    let client = listener.tls.as_ref().and_then(|tls| tls.client.as_ref());
    let at = Place::new(Kind::Listener, &listener.name);
    if client.is_some_and(|client| !client.is_optional) {
        let refusal = Refusal::new("tls", "no proxy would verify the client's certificate");
        cx.report(at.refusal(&refusal, FAILS));
        is_unprotected = false;
    }
    if listener
        .proxy_protocol
        .as_ref()
        .is_some_and(|it| it.trusted.is_some())
    {
        let refusal = Refusal::new("proxy_protocol", "no proxy would check the source");
        cx.report(at.refusal(&refusal, FAILS));
        is_unprotected = false;
    }
    if listener.connections_per_client.is_some() {
        cx.report(
            at.field("connections_per_client")
                .difference("gRPC clients do not connect to the listener"),
        );
    }
    for config in route.filters.chain(listener.filters()) {
        let at = filter::place(&config.id);
        let protects = match &config.kind {
            // It leaves gRPC calls alone.
            FilterKind::GrpcWeb(_) => continue,
            FilterKind::Compress(_) | FilterKind::Cors(_) | FilterKind::Fault(_) => false,
            FilterKind::Authorize(settings) => !settings.dry_run,
            FilterKind::RateLimit(settings) => !settings.dry_run,
            FilterKind::ApiKey(_)
            | FilterKind::BasicAuth(_)
            | FilterKind::ExtAuthz(_)
            | FilterKind::Jwt(_)
            | FilterKind::Oidc(_)
            | FilterKind::Wasm(_) => true,
        };
        is_unprotected &= !protects;
        cx.report(match protects {
            true => at.refusal(&Refusal::new("", "gRPC enforces no filters"), FAILS),
            false => at.difference("gRPC clients do not run this filter"),
        });
    }
    is_unprotected
}

fn forward(
    route: &Route,
    split: &Split,
    at: &Place,
    cx: &mut Context<'_>,
) -> Result<Value, Refusal> {
    if !matches!(route.rewrite.path, PathChange::Keep) {
        return Err(Refusal::new("rewrite", "gRPC cannot rewrite paths"));
    }
    let target = route::targets(split, |target| match target.subset {
        Some(_) => Err(Refusal::new("subset", "gRPC has no subsets")),
        None => check_cluster(&target.cluster)
            .map(|()| None)
            .map_err(|refusal| Refusal::new("to", refusal.reason)),
    })?;
    let edits = route.headers.iter().any(|it| !it.request.is_empty());
    if edits || !route.mirror.is_empty() || route.limits.body.is_some() {
        let consequence = "gRPC clients do not edit headers, mirror calls or limit their size";
        cx.differs(at.clone(), consequence);
    }
    let limits = &route.limits;
    let timeout = limits.timeout.filter(|_| !limits.timeout_ends_at_head);
    let deadline = limits.max_stream_duration.into_iter().chain(timeout).min();
    let statuses = route.retry.when.names();
    let statuses: Vec<_> = statuses
        .filter(|it| route::GRPC_CONDITIONS.contains(it))
        .collect();
    let retries = !statuses.is_empty() && route.retry.times > 0;
    let mut hash: Vec<_> = route
        .hash
        .iter()
        .filter(|it| matches!(it.on, HashOn::Header(_)))
        .map(route::hash_policy)
        .collect();
    let by_client = route
        .hash
        .iter()
        .any(|it| matches!(it.on, HashOn::SourceIp));
    if by_client
        || split
            .targets
            .iter()
            .any(|it| it.cluster.balance == Balance::IpHash)
    {
        hash.push(json!({"filter_state": {"key": "io.grpc.channel_id"}}));
    }
    let policies = json!({
        "max_stream_duration": {
            "max_stream_duration": deadline.map(duration),
            "grpc_timeout_header_max": limits.grpc_timeout_max.map(duration),
        },
        "retry_policy": retries
            .then(|| json!({"retry_on": statuses.join(","), "num_retries": route.retry.times})),
        "hash_policy": hash,
    });
    Ok(json!({"route": merged(target, policies)}))
}
