//! The settings of a route that forwards: timeouts, upgrades, hashing and limits.

use std::time::Duration;

use proxy_config::UpgradeName;
use serde_json::{Value, json};

use super::retry;
use super::scope::HostScope;
use super::targets::Variant;
use crate::cookie::with_attributes;
use crate::envoy::filters::Effects;
use crate::envoy::matchers::conditions::{Condition, Conditions, Header};
use crate::envoy::matchers::path::Overlap;
use crate::envoy::matchers::text::Test;
use crate::envoy::read::Read;
use crate::envoy::settings::{check_field, drop_enabled, duration, is_on, number, text};
use crate::field::Field;
use crate::finding::Impact;
use crate::value::{self, without_defaults};

/// Envoy's default.
const TIMEOUT_DEFAULT: Duration = Duration::from_secs(15);
const BUFFER_BYTES_MAX: u64 = 256 << 20;
const MANAGER_STREAM_DURATION: &str = "common_http_protocol_options.max_stream_duration";

pub(super) fn settings(
    route: Field<'_>,
    action: Field<'_>,
    scope: &HostScope<'_, '_>,
    effects: &Effects<'_>,
) -> Value {
    account_for_action(action);
    let manager = scope.site.manager;
    let stream = duration(action, "max_stream_duration.max_stream_duration")
        .or_else(|| duration(manager, MANAGER_STREAM_DURATION));
    let hashes = action.list("hash_policy").into_iter().filter_map(hash);
    without_defaults(json!({
        "timeout": value::duration(timeout(action)),
        "idle_timeout": action.time_of("idle_timeout"),
        "max_stream_duration": stream.filter(|it| !it.is_zero()).map(value::duration),
        "grpc_timeout_max": grpc_timeout_max(action).map(value::duration),
        "max_request_body": effects.max_request_body.map(value::size),
        "buffering": buffering(route, scope.host.field, effects),
        "retry": retry::convert(action, scope.host.field),
        "upgrades": upgrades(manager, action),
        "hash": hashes.collect::<Vec<_>>(),
    }))
}

fn buffering(route: Field<'_>, host: Field<'_>, effects: &Effects<'_>) -> Value {
    let request = effects.max_request_body.filter(|_| effects.buffers_request);
    let retry = retry_buffer(route).or_else(|| retry_buffer(host));
    if request.max(retry) > Some(BUFFER_BYTES_MAX) {
        route.differs(Impact::Behavior, "Skein buffers at most 256 MiB of a body");
    }
    let size = |bytes: u64| value::size(bytes.min(BUFFER_BYTES_MAX));
    without_defaults(json!({"request": request.map(size), "retry": retry.map(size)}))
}

/// The limit of a route or a virtual host for the bodies that it retries and mirrors.
pub(super) fn retry_buffer(level: Field<'_>) -> Option<u64> {
    let deprecated = number(level, "per_request_buffer_limit_bytes");
    number(level, "request_body_buffer_limit").or(deprecated)
}

/// Accounts for the manager's settings for routes, which may have no route to apply to.
pub(super) fn account_for_manager(manager: Field<'_>) {
    upgrades(manager, manager);
    duration(manager, MANAGER_STREAM_DURATION);
}

/// Envoy has no route timeout once the route has a `max_stream_duration`, even an empty one.
fn timeout(action: Field<'_>) -> Duration {
    let timeout = duration(action, "timeout");
    if !action.has("max_stream_duration") {
        return timeout.unwrap_or(TIMEOUT_DEFAULT);
    }
    if timeout.is_some_and(|it| !it.is_zero()) {
        let why = "Envoy ignores this beside `max_stream_duration`, so the route has no timeout";
        action.drop_each(&["timeout"], Impact::Behavior, why);
    }
    Duration::ZERO
}

/// For gRPC calls, even without a deadline, `max_grpc_timeout` replaces `timeout`. If the two
/// differ, the calls need a route of their own.
pub(super) fn with_grpc_routes(action: Field<'_>, variants: Vec<Variant>) -> Vec<Variant> {
    let limit = grpc_timeout_max(action).filter(|_| !action.has("max_stream_duration"));
    let Some(limit) = limit.filter(|it| *it != timeout(action)) else {
        return variants;
    };
    // The prefix includes gRPC-Web, which Envoy has translated by then.
    let header = Header::new("content-type", Test::Prefix("application/grpc".to_owned()));
    let is_grpc = Conditions::of(Condition::Header(header));
    let mut all = Vec::new();
    for variant in variants {
        if let Overlap::Exactly(conditions) = variant.conditions.and(&is_grpc)
            && variant.fields.get("to").is_some()
        {
            let mut fields = variant.fields.clone();
            fields["timeout"] = json!(value::duration(limit));
            all.push(Variant { conditions, fields });
        }
        all.push(variant);
    }
    all
}

fn grpc_timeout_max(action: Field<'_>) -> Option<Duration> {
    let offsets = [
        "grpc_timeout_offset",
        "max_stream_duration.grpc_timeout_header_offset",
    ];
    let why = "a call's `grpc-timeout` applies in full";
    drop_enabled(action, &offsets, Impact::Behavior, why);
    let Some(stream) = action.get("max_stream_duration") else {
        return duration(action, "max_grpc_timeout");
    };
    let limit = duration(stream, "grpc_timeout_header_max")?;
    let total = duration(stream, "max_stream_duration").filter(|it| !it.is_zero());
    if total.is_some_and(|total| limit.is_zero() || limit > total) {
        stream.differs(
            Impact::Behavior,
            "a call ends at `max_stream_duration` even if its deadline is later",
        );
    }
    Some(limit)
}

/// The manager's upgrades, as the route changes them.
fn upgrades(manager: Field<'_>, action: Field<'_>) -> Vec<String> {
    let mut allowed = Vec::new();
    let configs = manager.list("upgrade_configs").into_iter();
    for config in configs.chain(action.list("upgrade_configs")) {
        let name = text(config, "upgrade_type").unwrap_or_default();
        let name = name.to_ascii_lowercase();
        let is_enabled = config.flag_of("enabled") != Some(false);
        allowed.retain(|earlier| *earlier != name);
        let why = "the upgrade is disabled, because it cannot have filters of its own; give it a \
                   route with `filters`";
        if drop_enabled(config, &["filters"], Impact::Security, why) || !is_enabled {
            continue;
        }
        if name.parse::<UpgradeName>().is_err() {
            config.dropped(Impact::Routing, "Skein does not forward this upgrade");
        } else if name != "connect" {
            allowed.push(name);
        } else if let Some(connect) = config.get("connect_config") {
            let why = "only the CONNECT method opens a tunnel, and a PROXY header needs \
                       `proxy_protocol` on the Cluster";
            drop_enabled(
                connect,
                &["allow_post", "proxy_protocol_config"],
                Impact::Routing,
                why,
            );
            allowed.push(name);
        }
    }
    allowed
}

fn hash(policy: Field<'_>) -> Option<Value> {
    let why = "the whole value is hashed, so requests that share only a part of it reach different \
               endpoints; send that part in a header of its own";
    drop_enabled(policy, &["header.regex_rewrite"], Impact::Routing, why);
    let why = "the generated cookie has no such attributes; let the upstream set the cookie";
    drop_enabled(policy, &["cookie.attributes"], Impact::Behavior, why);
    let cookie = policy.get("cookie").map(|cookie| {
        let ttl = cookie.time_of("ttl");
        let path = text(cookie, "path").filter(|_| ttl.is_some());
        let fields = json!({"name": text(cookie, "name"), "ttl": ttl, "path": path});
        with_attributes(cookie, without_defaults(fields))
    });
    let header = text(policy, "header.header_name");
    let hash = without_defaults(json!({
        "header": header.map(|name| if name == ":authority" { "host" } else { name }),
        "cookie": cookie,
        "source_ip": is_on(policy, "connection_properties.source_ip"),
        "query_parameter": text(policy, "query_parameter.name"),
        "terminal": is_on(policy, "terminal"),
    }));
    if check_field("hash", &json!([hash])).is_err() {
        let why = "Skein cannot hash this, so such requests are not kept on one endpoint; hash a \
                   header, a cookie, a query parameter or the client's address";
        policy.dropped(Impact::Routing, why);
        return None;
    }
    Some(hash)
}

fn account_for_action(action: Field<'_>) {
    // A rate limit filter is what uses `rate_limits`, and it is reported itself. Skein accepts no
    // early data.
    action.same_all(&["rate_limits", "include_vh_rate_limits", "early_data_policy"]);
    let why = "all routes share the cluster's `limits`";
    drop_enabled(action, &["priority"], Impact::Behavior, why);
    let why = "`idle_timeout` also limits how long a response waits for the client";
    drop_enabled(action, &["flush_timeout"], Impact::Behavior, why);
    let why = "the client receives the upstream's redirect, which Skein does not follow";
    let redirects = ["internal_redirect_policy", "max_internal_redirects"];
    drop_enabled(action, &redirects, Impact::Routing, why);
    if let Some(mode) = action.get("internal_redirect_action")
        && matches!(
            mode.keyword().as_deref(),
            Some("HANDLE_INTERNAL_REDIRECT" | "1")
        )
    {
        mode.differs(Impact::Routing, why);
    }
}
