//! The action of a route.

mod retry;
mod rewrite;
mod traversal;

use proxy_config::Conditions;
use proxy_config::compiled::{
    Action, Balance, DirectResponse, HashOn, HashPolicy, HeaderChanges, Mirror, PathChange, Route,
    Split, SplitTarget, Telemetry,
};
use serde_json::{Value, json};

use crate::context::{Context, Place, Refusal};
use crate::filter::Filters;
use crate::headers;
use crate::json::{duration, flag, fraction, merged, subset_metadata, unless_empty};
use crate::matching::header_name;
pub(crate) use retry::GRPC_CONDITIONS;
pub(crate) use traversal::risky_paths;

/// The fields of a `Route`, other than its name and match. `levels` are the header mutations of the
/// listener, the virtual host and the route.
pub(crate) fn translate(
    route: &Route,
    conditions: &Conditions,
    levels: &[&HeaderChanges],
    mut filters: Filters,
    at: &Place,
    cx: &mut Context<'_>,
) -> Result<Value, Refusal> {
    let Route {
        virtual_host: _,
        index: _,
        name: _,
        filters: _,
        // See `forward`.
        rewrite: _,
        retry: _,
        hash: _,
        sticky: _,
        add_slash: _,
        mirror: _,
        action,
        limits,
        upgrades,
        headers: [_, own_headers],
        error_pages,
        maintenance,
        telemetry,
    } = route;
    if maintenance.is_some() {
        cx.differs(at.field("maintenance"), "Envoy ignores the file");
    }
    if error_pages.iter().any(|it| !it.entries().is_empty()) {
        cx.differs(at.field("error_pages"), "Envoy sends the original bodies");
    }
    let mut mutations = match action.split().and_then(common_headers) {
        Some(of_clusters) => headers::mutations(&headers::combined(own_headers, of_clusters))?,
        None => headers::mutations(own_headers)?,
    };
    let action = match action {
        Action::Forward(split) => {
            if limits.buffering != Default::default() {
                cx.differs(at.field("buffering"), "Envoy uses its own buffer limits");
            }
            keep_original_path(route, &mut mutations);
            let policies = forward(route, split, conditions, at, cx)?;
            json!({"route": merged(http_targets(split, levels)?, policies)})
        }
        Action::Redirect(redirect) => {
            if redirect.other_status != redirect.status {
                let consequence = "without `code`, Envoy responds with 301 to every method";
                cx.differs(at.field("redirect"), consequence);
            }
            json!({"redirect": rewrite::redirect(redirect, &conditions.path)?})
        }
        Action::Respond(response) => respond(response, &mut mutations),
        Action::Files(_) => return Err(Refusal::new("files", "Envoy does not serve files")),
    };
    if let Some(bytes) = limits.enforced_body() {
        if !upgrades.is_empty() && !upgrades.is_built_in() {
            let reason = "Envoy cannot limit the body on a route that allows upgrades";
            return Err(Refusal::new("max_request_body", reason));
        }
        let consequence = "Envoy buffers each request to enforce this, so requests do not stream";
        cx.differs(at.field("max_request_body"), consequence);
        filters.limit_body(bytes, cx);
    }
    let filters = json!({"typed_per_filter_config": unless_empty(filters.config)});
    let action = merged(action, telemetry_fields(telemetry, at, cx));
    Ok(merged(merged(action, mutations), filters))
}

fn telemetry_fields(telemetry: &Telemetry, at: &Place, cx: &mut Context<'_>) -> Value {
    let Telemetry {
        access_log,
        sampling,
    } = telemetry;
    if access_log.is_some() {
        cx.differs(at.field("access_log"), "Envoy logs all routes alike");
    }
    let sampling = sampling.unwrap_or_default();
    if sampling.client_sampling == Some(false) {
        let consequence = "Envoy follows the client's sampling decision";
        cx.differs(at.field("tracing"), consequence);
    }
    json!({"tracing": sampling.sample_percent.map(|it| json!({"random_sampling": fraction(it)}))})
}

/// The fields of a `Route` that refuses its requests.
pub(crate) fn refusing(status: u16, text: &str) -> Value {
    json!({"direct_response": {"status": status, "body": {"inline_string": format!("{text}\n")}}})
}

fn respond(response: &DirectResponse, mutations: &mut Value) -> Value {
    let DirectResponse {
        status,
        body,
        headers,
    } = response;
    if let Value::Array(additions) = &mut mutations["response_headers_to_add"] {
        let own = headers.iter().map(|(name, value)| {
            let header = headers::literal(name, value);
            json!({"header": header, "append_action": "OVERWRITE_IF_EXISTS_OR_ADD"})
        });
        additions.splice(..0, own);
    }
    let body = (!body.is_empty()).then(|| json!({"inline_string": String::from_utf8_lossy(body)}));
    json!({"direct_response": {"status": status, "body": body}})
}

/// Skein sends this header too, but `suppress_envoy_headers` disables it with Envoy's others.
fn keep_original_path(route: &Route, mutations: &mut Value) {
    if let Value::Array(additions) = &mut mutations["request_headers_to_add"]
        && !matches!(route.rewrite.path, PathChange::Keep)
    {
        let header = json!({"key": "x-envoy-original-path", "value": "%REQ(:path)%"});
        additions.push(json!({"header": header, "append_action": "OVERWRITE_IF_EXISTS_OR_ADD"}));
    }
}

/// The header mutations of the clusters, if they all have the same.
fn common_headers(split: &Split) -> Option<&HeaderChanges> {
    let mut all = split.targets.iter().map(|target| &target.cluster.headers);
    let first = all.next()?;
    all.all(|other| other == first).then_some(first)
}

/// Skein applies a cluster's header mutations last, and Envoy those of a weighted cluster first.
fn http_targets(split: &Split, levels: &[&HeaderChanges]) -> Result<Value, Refusal> {
    let are_on_route = common_headers(split).is_some();
    targets(split, |target| {
        let own = &target.cluster.headers;
        if are_on_route {
            Ok(None)
        } else if levels.iter().any(|level| headers::overlap(level, own)) {
            let reason = "one of the clusters edits a header that is also edited before it, and \
                          Envoy would reverse the order";
            Err(Refusal::new("to", reason))
        } else {
            headers::mutations(own).map(Some)
        }
    })
}

/// A `RouteAction` without its target.
fn forward(
    route: &Route,
    split: &Split,
    conditions: &Conditions,
    at: &Place,
    cx: &mut Context<'_>,
) -> Result<Value, Refusal> {
    let mut targets = split.targets.iter();
    let hash = match targets.any(|it| it.cluster.balance == Balance::IpHash) {
        true => json!([{"connection_properties": {"source_ip": true}}]),
        false => route.hash.iter().map(hash_policy).collect(),
    };
    let mirrors = route
        .mirror
        .iter()
        .filter_map(|it| mirror(it, split, at, cx));
    let policies = json!({
        "hash_policy": hash,
        "request_mirror_policies": mirrors.collect::<Value>(),
        "upgrade_configs": upgrade_configs(route)?,
    });
    if route.sticky.is_some() {
        let consequence = "Envoy ignores the cookie, so a session can reach any endpoint";
        cx.differs(at.field("sticky"), consequence);
    }
    if route.rewrite.response.is_some() {
        let consequence = "Envoy does not rewrite the upstream's redirects and cookies, or add a \
                           prefix's final slash";
        cx.differs(at.field("rewrite.response"), consequence);
    }
    traversal::check(&route.rewrite.path)?;
    let action = rewrite::rewrite(&route.rewrite, &conditions.path)?;
    let action = merged(action, retry::fields(&route.limits, &route.retry)?);
    Ok(merged(action, policies))
}

/// Of the built-in upgrades, Envoy gets WebSocket, unless that would evade the limit on the body.
fn upgrade_configs(route: &Route) -> Result<Value, Refusal> {
    let (upgrades, config) = (&route.upgrades, |name| json!({"upgrade_type": name}));
    if upgrades.is_built_in() {
        let is_unlimited = route.limits.enforced_body().is_none();
        return Ok(Value::from_iter(is_unlimited.then(|| config("websocket"))));
    }
    if upgrades.allows_any() {
        let reason = "Envoy has no `*`; list the protocols";
        return Err(Refusal::new("upgrades", reason));
    }
    Ok(upgrades.protocols().map(config).collect())
}

/// `cluster` or `weighted_clusters`, as HTTP routes and TCP proxies have them. `extra` gives further
/// fields for a weighted cluster.
pub(crate) fn targets(
    split: &Split,
    extra: impl Fn(&SplitTarget) -> Result<Option<Value>, Refusal>,
) -> Result<Value, Refusal> {
    let (mut clusters, mut previous) = (Vec::new(), 0);
    for target in &split.targets {
        let SplitTarget {
            cumulative_weight,
            cluster,
            subset,
        } = target;
        if cluster.service.is_some() {
            return Err(Refusal::service("to"));
        }
        let (subset, extra) = (subset.as_ref().map(subset_metadata), extra(target)?);
        if split.targets.len() == 1 && extra.is_none() {
            return Ok(json!({"cluster": &*cluster.key, "metadata_match": subset}));
        }
        let weight = cumulative_weight - previous;
        let entry = json!({"name": &*cluster.key, "weight": weight, "metadata_match": subset});
        clusters.push(merged(entry, extra.unwrap_or_default()));
        previous = *cumulative_weight;
    }
    Ok(json!({"weighted_clusters": {"clusters": clusters}}))
}

pub(crate) fn hash_policy(policy: &HashPolicy) -> Value {
    let HashPolicy { on, terminal } = policy;
    let source = match on {
        HashOn::Header(name) => json!({"header": {"header_name": header_name(name)}}),
        HashOn::Cookie { name, new } => json!({"cookie": {
            "name": name,
            "ttl": new.as_ref().map(|cookie| duration(cookie.ttl)),
            "path": new.as_ref().map(|cookie| &cookie.path),
            "attributes": new.as_ref().filter(|it| !it.attributes.is_empty()).map(|cookie| {
                let attributes = cookie.attributes.iter();
                Value::from_iter(attributes.map(|it| json!({"name": it.name, "value": it.value})))
            }),
        }}),
        HashOn::SourceIp => json!({"connection_properties": {"source_ip": true}}),
        HashOn::QueryParameter(name) => json!({"query_parameter": {"name": name}}),
    };
    merged(source, json!({"terminal": flag(*terminal)}))
}

fn mirror(mirror: &Mirror, split: &Split, at: &Place, cx: &mut Context<'_>) -> Option<Value> {
    let Mirror {
        cluster,
        subset,
        percent,
        keep_host,
    } = mirror;
    if subset.is_some() {
        cx.differs(at.field("mirror"), "Envoy sends no copies to a subset");
        return None;
    }
    // Envoy copies the request as the route's cluster gets it, and edits may involve credentials.
    let mut targets = split.targets.iter();
    let has_same_edits = targets.all(|it| it.cluster.headers.request == cluster.headers.request);
    if cluster.service.is_some() || !has_same_edits {
        let consequence = "Envoy sends no copies to a Service, or to a cluster that edits request \
                           headers differently than the route's";
        cx.differs(at.field("mirror"), consequence);
        return None;
    }
    Some(json!({
        "cluster": &*cluster.key,
        "runtime_fraction": {"default_value": fraction(*percent)},
        "disable_shadow_host_suffix_append": flag(*keep_host),
    }))
}
