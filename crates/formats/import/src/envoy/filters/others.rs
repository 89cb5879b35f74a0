//! The HTTP filters that become something other than a filter, or that have no counterpart.

use super::filter::Downstream;
use crate::envoy::header_edits::{Edits, Side};
use crate::envoy::matchers::conditions::Conditions;
use crate::envoy::matchers::expr::Expr;
use crate::envoy::matchers::header;
use crate::envoy::matchers::path::Path;
use crate::envoy::matchers::route_match::Alternatives;
use crate::envoy::matchers::text::Test;
use crate::envoy::read::{Lost, Read, lost};
use crate::envoy::settings::{drop_enabled, is_on, runtime_flag, runtime_percent, text};
use crate::field::Field;
use crate::finding::Impact;

/// Filters whose absence lets no request through that they would stop.
const OMITTED: [(&[&str], Impact, &str); 8] = [
    (
        &["cache", "cache_v2"],
        Impact::Behavior,
        "Skein has no cache, so the upstream serves every request; check that it has the capacity",
    ),
    (
        &[
            "adaptive_concurrency",
            "admission_control",
            "bandwidth_limit",
            "file_system_buffer",
        ],
        Impact::Behavior,
        "this flow control does not apply; set `limits` on the Cluster, or add a `rate_limit`",
    ),
    (
        &[
            "alternate_protocols_cache",
            "on_demand",
            "kill_request",
            "cdn_loop",
            "alpn",
        ],
        Impact::Behavior,
        "Skein does not do this, and forwards requests without it",
    ),
    (
        &["grpc_stats", "tap", "istio_stats", "peer_metadata"],
        Impact::Telemetry,
        "Skein does not record this; see its metrics and access logs",
    ),
    (
        &[
            "header_to_metadata",
            "json_to_metadata",
            "set_metadata",
            "set_filter_state",
        ],
        Impact::Routing,
        "Skein keeps no metadata, so subsets and logs that use it have no value; match the header \
         in a route with a `subset`",
    ),
    (
        &[
            "grpc_http1_bridge",
            "grpc_http1_reverse_bridge",
            "grpc_json_transcoder",
            "grpc_json_reverse_transcoder",
            "connect_grpc_bridge",
        ],
        Impact::Routing,
        "Skein translates only gRPC-Web, so these calls reach the upstream unchanged; translate \
         them there, or keep an Envoy for them",
    ),
    (
        &["stateful_session"],
        Impact::Routing,
        "sessions do not stay on one endpoint; use `balance: maglev`, and a cookie in the route's \
         `hash`",
    ),
    (
        &[
            "custom_response",
            "dynamic_forward_proxy",
            "original_src",
            "aws_request_signing",
        ],
        Impact::Routing,
        "Skein does not do this, so upstreams or clients see other messages; keep an Envoy for it",
    ),
];

/// Reports a filter without a counterpart. An error means that requests must be denied.
pub(super) fn account_for(kind: &str, filter: Field<'_>, config: Field<'_>) -> Result<(), Lost> {
    if let Some((_, impact, why)) = OMITTED.iter().find(|(kinds, ..)| kinds.contains(&kind)) {
        config.same();
        filter.dropped(*impact, &format!("the filter `{kind}` is left out: {why}"));
        return Ok(());
    }
    let advice = match kind {
        "router" => {
            router(config);
            return Ok(());
        }
        "decompressor" => {
            decompressor(config);
            return Ok(());
        }
        "ratelimit" => return global_rate_limit(config),
        "csrf" if config.get("filter_enabled").map_or(0.0, runtime_percent) == 0.0 => {
            config.dropped(
                Impact::Behavior,
                "this policy is not enforced, so it is left out",
            );
            return Ok(());
        }
        "csrf" => "add an `authorize` rule on `methods` and the `origin` header",
        "lua"
            if !["inline_code", "default_source_code", "source_code", "name"]
                .iter()
                .any(|it| config.has(it)) =>
        {
            // Routes that use one of its `source_codes` are reported.
            config.same();
            return Ok(());
        }
        "lua" | "golang" | "dynamic_modules" => "port it to a `wasm` plugin, or to `headers` edits",
        "wasm" => return Err(wasm(config)),
        "ext_proc" | "oauth2" => "move it into a service for `ext_authz`",
        "discovered" => "paste its config into the file, and import again",
        _ => "replace it, or keep an Envoy for it",
    };
    let why = format!(
        "all requests that pass the filter `{kind}` are denied, because Skein does not run it and \
         it may protect them; {advice}, and remove the filter `unconverted-…` from the output"
    );
    Err(lost(config, Impact::Security, &why))
}

fn router(config: Field<'_>) {
    config.same_all(&[
        "suppress_envoy_headers",
        "reject_connect_request_early_data",
    ]);
    let telemetry = [
        "dynamic_stats",
        "start_child_span",
        "upstream_log",
        "upstream_log_options",
        "suppress_grpc_request_failure_code_stats",
    ];
    let why = "Skein has its own metrics and spans for upstream requests, and one access log entry \
               for each request";
    drop_enabled(config, &telemetry, Impact::Telemetry, why);
    let headers = ["strict_check_headers", "respect_expected_rq_timeout"];
    let why = "Skein ignores `x-envoy-*` request headers; set timeouts and retries on the route";
    drop_enabled(config, &headers, Impact::Behavior, why);
    for filter in config.list("upstream_http_filters") {
        match text(filter, "name").is_some_and(|it| it.ends_with("upstream_codec")) {
            true => filter.same(),
            false => filter.dropped(
                Impact::Routing,
                "Skein runs no filters for each attempt; move this one to the route",
            ),
        }
    }
}

fn decompressor(config: Field<'_>) {
    let requests = config.at("request_direction_config.common_config.enabled");
    match requests.is_none_or(runtime_flag) {
        true => config.dropped(
            Impact::Routing,
            "compressed requests reach the upstream as they are; decompress them there",
        ),
        false => config.dropped(
            Impact::Behavior,
            "responses are not decompressed, and the upstream sees the client's `accept-encoding`",
        ),
    }
}

/// Envoy lets requests pass without the service, unless it is told not to.
fn global_rate_limit(config: Field<'_>) -> Result<(), Lost> {
    let denies = is_on(config, "failure_mode_deny");
    let consequence = if denies {
        "all requests are denied"
    } else {
        "requests are not limited"
    };
    let why = format!(
        "{consequence}, because the limits are in the rate limit service and not in this file; \
         write them as `rate_limit` filters with `scope: mesh`"
    );
    config.dropped(Impact::Security, &why);
    if denies { Err(Lost) } else { Ok(()) }
}

/// A Plugin needs the module's digest and an upload, so the import can only explain the steps.
fn wasm(config: Field<'_>) -> Lost {
    let module = text(config, "config.vm_config.code.local.filename").unwrap_or("FILE");
    let fails_open = is_on(config, "config.fail_open")
        || text(config, "config.failure_policy") == Some("FAIL_OPEN");
    let pauses = is_on(config, "config.allow_on_headers_stop_iteration");
    let root = text(config, "config.root_id").map(|id| format!(", root_id: {id:?}"));
    let settings = [
        root.as_deref(),
        config.at("config.configuration").map(|_| ", config: …"),
        fails_open.then_some(", fail_open: true"),
        pauses.then_some(", pause_headers_only: true"),
    ];
    let why = format!(
        "all requests are denied until the module is uploaded; run `skein plugin add NAME \
         {module}`, and replace the filter `unconverted-wasm` with `wasm: {{ plugin: NAME{} }}`",
        settings.into_iter().flatten().collect::<String>()
    );
    lost(config, Impact::Security, &why)
}

/// The requests to which a health check filter responds itself.
pub(super) fn health_check(config: Field<'_>) -> Vec<Conditions> {
    if is_on(config, "pass_through_mode") {
        let why = "health checks are forwarded like other requests, and not cached";
        config.dropped(Impact::Behavior, why);
        return Vec::new();
    }
    let why = "the check succeeds whatever the health of these clusters; forward it to one of them";
    drop_enabled(
        config,
        &["cluster_min_healthy_percentages"],
        Impact::Behavior,
        why,
    );
    config.same_all(&["cache_time"]);
    let condition = |field: Field<'_>| match header::parse(field) {
        // Responding to the same path with a query gives access to nothing.
        Some(header)
            if header.name == ":path"
                && !header.invert
                && matches!(header.test, Test::Exact(_)) =>
        {
            Path::of(header.test).map_or_else(Expr::unknown, Expr::path)
        }
        _ => header::read(field, Impact::Routing),
    };
    let conditions = Expr::All(config.list("headers").into_iter().map(condition).collect());
    let alternatives = Alternatives::of(config, &conditions, Impact::Routing);
    if !alternatives.is_exact {
        let why = "health checks are routed like other requests; add a route with `respond`";
        config.differs(Impact::Routing, why);
        return Vec::new();
    }
    alternatives.list
}

/// The edits of a header mutation filter and of its `overrides`, the most specific first.
pub(super) fn header_mutation<'a>(
    config: Field<'a>,
    overrides: &[Field<'a>],
    downstream: Downstream,
) -> Edits<'a> {
    let mut levels = overrides.to_vec();
    if is_on(config, "most_specific_header_mutations_wins") {
        levels.reverse();
    }
    let mut edits = Edits::default();
    for mutations in [config]
        .iter()
        .chain(&levels)
        .filter_map(|it| it.get("mutations"))
    {
        edits.mutate(
            Side::Request,
            &mutations.list("request_mutations"),
            downstream.tls,
        );
        edits.mutate(
            Side::Response,
            &mutations.list("response_mutations"),
            downstream.tls,
        );
        let others = [
            "query_parameter_mutations",
            "request_trailers_mutations",
            "response_trailers_mutations",
        ];
        let why = "Skein edits only headers, so the query and trailers are forwarded unchanged";
        drop_enabled(mutations, &others, Impact::Routing, why);
    }
    edits
}
