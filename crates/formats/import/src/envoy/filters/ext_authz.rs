//! External authorization, over HTTP or gRPC.

use std::time::Duration;

use serde_json::{Map, Value, json};

use super::filter::{Downstream, Filter};
use super::route_cache;
use crate::envoy::context::Context;
use crate::envoy::matchers::text::Test;
use crate::envoy::read::{Lost, Read, extend, lost};
use crate::envoy::settings::{
    drop_enabled, duration, enabled, is_on, number, runtime_flag, runtime_percent, status, text,
};
use crate::field::Field;
use crate::finding::Impact;
use crate::value::{self, unique, without_defaults};

/// Envoy's default. Skein's is longer.
const TIMEOUT_DEFAULT: Duration = Duration::from_millis(200);
/// The headers that a check has without being listed, or that belong to one connection.
const IMPLICIT_HEADERS: [&str; 5] = [
    ":method",
    ":path",
    ":authority",
    "content-length",
    "connection",
];

/// `overrides` start with the most specific.
pub(super) fn convert<'a>(
    config: Field<'a>,
    overrides: &[Field<'a>],
    downstream: Downstream,
    cx: &mut Context<'a, '_>,
) -> Result<Option<Filter>, Lost> {
    account_for(config, downstream)?;
    let checks = overrides.iter().filter_map(|it| it.get("check_settings"));
    let checks: Vec<_> = checks.collect();
    checks
        .iter()
        .for_each(|it| it.same_all(&["emit_client_span"]));
    let has_service = |it: &&Field<'a>| it.has("grpc_service") || it.has("http_service");
    let holder = *checks.iter().find(has_service).unwrap_or(&config);
    let (mut settings, is_grpc) = match (holder.get("grpc_service"), holder.get("http_service")) {
        (Some(service), _) => (grpc(service, cx)?, true),
        (None, Some(service)) => (http(service, cx)?, false),
        // Only routes name a service, and elsewhere Envoy's checks fail.
        (None, None) => {
            config.same();
            return Ok(Some(Filter::new("authorize", json!({"allow": []}))));
        }
    };
    if let Some(allowed) = config.get("allowed_headers") {
        settings["request_headers"] = json!(header_names(allowed)?);
    }
    let mut extensions = Map::new();
    let maps = checks
        .iter()
        .rev()
        .filter_map(|it| it.get("context_extensions"));
    for (key, value) in maps.flat_map(Field::entries) {
        extensions.insert(key.to_owned(), json!(value.text()));
    }
    let status = config.get("status_on_error").and_then(status);
    let rest = without_defaults(json!({
        "fail_open": is_on(config, "failure_mode_allow"),
        "status_on_error": status.filter(|status| *status != 403),
        "context_extensions": is_grpc.then_some(extensions),
        "body": body(config, checks.first().copied(), is_grpc),
    }));
    extend(&mut settings, rest);
    Ok(is_enabled(config)?.then(|| Filter::new("ext_authz", settings)))
}

fn is_enabled(config: Field<'_>) -> Result<bool, Lost> {
    let percent = config.get("filter_enabled").map_or(100.0, runtime_percent);
    let denies = config.get("deny_at_disable").is_some_and(runtime_flag);
    if percent == 0.0 && denies {
        let why = "all requests are denied, as they are in Envoy while the filter is disabled";
        return Err(lost(config, Impact::Behavior, why));
    }
    if percent > 0.0 && percent < 100.0 {
        config.differs(Impact::Routing, "all requests are checked, not a share");
    }
    let why = "requests are not checked, because `ext_authz` has no dry run";
    let is_shadow = drop_enabled(config, &["shadow_mode"], Impact::Routing, why);
    Ok(percent > 0.0 && !is_shadow)
}

fn grpc<'a>(service: Field<'a>, cx: &mut Context<'a, '_>) -> Result<Value, Lost> {
    let mut settings = json!({});
    if let Some(name) = service.at("envoy_grpc.cluster_name") {
        settings["cluster"] = json!(cx.cluster(name).ok_or(Lost)?);
    } else if let Some(google) = service.get("google_grpc") {
        google.same_all(&[
            "stat_prefix",
            "channel_args",
            "per_stream_buffer_limit_bytes",
        ]);
        let credentials = [
            "channel_credentials",
            "call_credentials",
            "credentials_factory_name",
        ];
        let why = "all requests are denied, because these credentials are not converted; use a \
                   cluster with `tls` for the service";
        if drop_enabled(google, &credentials, Impact::Security, why) {
            return Err(Lost);
        }
        let target = text(google, "target_uri").unwrap_or_default();
        settings["url"] = json!(format!("http://{}", target.trim_start_matches("dns:///")));
    }
    if let Some(client) = service.get("envoy_grpc") {
        client.same_all(&["max_receive_message_length", "skip_envoy_headers"]);
    }
    let why = "the service sees another `:authority`; use `url` if it depends on it";
    drop_enabled(service, &["envoy_grpc.authority"], Impact::Behavior, why);
    drop_retries(service, &["retry_policy", "envoy_grpc.retry_policy"]);
    settings["protocol"] = json!("grpc");
    settings["timeout"] = timeout(duration(service, "timeout"));
    settings["service_headers"] = fixed_headers(&service.list("initial_metadata"))?;
    Ok(without_defaults(settings))
}

fn http<'a>(service: Field<'a>, cx: &mut Context<'a, '_>) -> Result<Value, Lost> {
    let why = "a fixed path needs `forward_auth`, which always sends GET and allows on any 2xx; \
               check that the service takes the method from x-forwarded-method";
    let is_fixed = drop_enabled(service, &["path_override"], Impact::Security, why);
    drop_retries(service, &["retry_policy"]);
    // Envoy does not use the URI.
    (service.get("server_uri").into_iter()).for_each(|it| it.same_all(&["uri"]));
    let names = |path| service.at(path).map(header_names).transpose();
    let mut upstream =
        names("authorization_response.allowed_upstream_headers")?.unwrap_or_default();
    if let Some(appended) = service.at("authorization_response.allowed_upstream_headers_to_append")
    {
        let why = "the service's value replaces the client's, instead of being appended";
        appended.differs(Impact::Behavior, why);
        upstream.extend(header_names(appended)?);
    }
    let metadata = ["authorization_response.dynamic_metadata_from_headers"];
    let why = "Skein keeps no metadata; pass these headers to the upstream instead";
    drop_enabled(service, &metadata, Impact::Behavior, why);
    let prefix = text(service, "path_prefix").map(|it| it.trim_end_matches('/'));
    Ok(without_defaults(json!({
        "cluster": service.at("server_uri.cluster").and_then(|name| cx.cluster(name)),
        "timeout": timeout(duration(service, "server_uri.timeout")),
        "protocol": is_fixed.then_some("forward_auth"),
        "path": text(service, "path_override"),
        "path_prefix": prefix.filter(|prefix| !prefix.is_empty() && !is_fixed),
        "request_headers": names("authorization_request.allowed_headers")?,
        "service_headers": fixed_headers(&service.list("authorization_request.headers_to_add"))?,
        "upstream_headers": unique(upstream),
        "client_headers_on_denial": names("authorization_response.allowed_client_headers")?,
        "client_headers_on_success":
            names("authorization_response.allowed_client_headers_on_success")?,
    })))
}

fn timeout(timeout: Option<Duration>) -> Value {
    // Zero disables Envoy's timeout, and Skein needs one.
    let timeout = timeout.map(|it| if it.is_zero() { Duration::MAX } else { it });
    json!(value::duration(timeout.unwrap_or(TIMEOUT_DEFAULT)))
}

fn body(config: Field<'_>, check: Option<Field<'_>>, is_grpc: bool) -> Option<Value> {
    let own = check.and_then(|check| check.get("with_request_body"));
    let is_disabled = check.is_some_and(|it| is_on(it, "disable_request_body_buffering"));
    let buffer = own.or_else(|| config.get("with_request_body"))?;
    let body = without_defaults(json!({
        "max_size": value::size(number(buffer, "max_request_bytes").unwrap_or(0)),
        "allow_partial": is_on(buffer, "allow_partial_message"),
        "pack_as_bytes": is_on(buffer, "pack_as_bytes") && is_grpc,
    }));
    (!is_disabled).then_some(body)
}

/// The names and prefixes of a `ListStringMatcher`.
fn header_names(list: Field<'_>) -> Result<Vec<String>, Lost> {
    let mut names = Vec::new();
    for pattern in list.list("patterns") {
        pattern.same_all(&["ignore_case"]);
        let listed = match Test::read_any_case(pattern) {
            Some(Test::Prefix(prefix)) => Some(vec![format!("{prefix}*")]),
            Some(Test::Regex(regex)) if regex == ".*" || regex == ".+" => {
                Some(vec!["*".to_owned()])
            }
            test => test.and_then(|test| test.values()),
        };
        let why = "all requests are denied, because the check could lack a header; list names or \
                   prefixes";
        names.extend(listed.ok_or_else(|| lost(pattern, Impact::Security, why))?);
    }
    let names = names.iter().map(|name| name.to_ascii_lowercase());
    Ok(unique(
        names.filter(|it| !IMPLICIT_HEADERS.contains(&it.as_str())),
    ))
}

fn fixed_headers(headers: &[Field<'_>]) -> Result<Value, Lost> {
    let mut fixed = json!({});
    for header in headers {
        let name = text(*header, "key")
            .unwrap_or_default()
            .to_ascii_lowercase();
        let value = text(*header, "value").unwrap_or_default();
        let is_variable = value.replace("%%", "").contains('%');
        let is_set_by_skein = match &*name {
            "x-forwarded-host" | "x-forwarded-proto" => is_variable,
            "x-forwarded-uri" => value.eq_ignore_ascii_case("%REQ(:path)%"),
            "x-forwarded-method" => value.eq_ignore_ascii_case("%REQ(:method)%"),
            "x-forwarded-for" => value == "%DOWNSTREAM_REMOTE_ADDRESS_WITHOUT_PORT%",
            _ => false,
        };
        if is_set_by_skein {
            continue;
        }
        if is_variable || value.parse::<proxy_config::HeaderText>().is_err() {
            let why = "all requests are denied, because a check can only have fixed headers of \
                       visible ASCII; let the service read the request's own path and headers";
            return Err(lost(*header, Impact::Security, why));
        }
        fixed[name] = json!(value.replace("%%", "%"));
    }
    Ok(fixed)
}

fn drop_retries(service: Field<'_>, paths: &[&str]) {
    let why = "a check is repeated only if it could not be sent";
    drop_enabled(service, paths, Impact::Behavior, why);
}

fn account_for(config: Field<'_>, downstream: Downstream) -> Result<(), Lost> {
    config.same_all(&[
        "stat_prefix",
        "failure_mode_allow_header_add",
        "validate_mutations",
        "charge_cluster_response_stats",
        "enable_dynamic_metadata_ingestion",
        "filter_metadata",
        "emit_filter_state_stats",
        "enforce_response_header_limits",
        "emit_client_span",
    ]);
    if let Some(version) = enabled(config, "transport_api_version")
        && version.keyword().as_deref() == Some("V2")
    {
        version.differs(
            Impact::Routing,
            "Skein calls version 3 of the service; upgrade it",
        );
    }
    let why = "a denial's body may have up to 1 MiB";
    drop_enabled(
        config,
        &["max_denied_response_body_bytes"],
        Impact::Behavior,
        why,
    );
    route_cache::report(config);
    let why = "all requests are checked, because Skein keeps no metadata; use `skip_filters`";
    drop_enabled(config, &["filter_enabled_metadata"], Impact::Routing, why);
    let mut missing = vec![
        "metadata_context_namespaces",
        "typed_metadata_context_namespaces",
        "route_metadata_context_namespaces",
        "route_typed_metadata_context_namespaces",
        "bootstrap_metadata_labels_key",
        "encode_raw_headers",
    ];
    let of_tls = ["include_peer_certificate", "include_tls_session"];
    match downstream.tls {
        true => missing.extend(of_tls),
        false => config.same_all(&of_tls),
    }

    let why = "all requests are denied, because a check would lack what the service may decide by; \
               remove the field if the service does not use it, and import again";
    let lacks_input = drop_enabled(config, &missing, Impact::Security, why);
    let limits = ["disallowed_headers", "decoder_header_mutation_rules"];
    let why = "all requests are denied, because the service could see or change these headers; \
               list what it may see in `allowed_headers`, and import again";
    match drop_enabled(config, &limits, Impact::Security, why) || lacks_input {
        true => Err(Lost),
        false => Ok(()),
    }
}
