//! Tracing. Skein names the collector by a URL, where Envoy has a cluster.

use proxy_config::parse_documents;
use serde_json::{Map, Value, json};

use super::address::cluster_origin;
use super::context::Context;
use super::extension::Extension;
use super::read::{Read, compact, extend};
use crate::field::Field;
use crate::finding::Impact::Telemetry;

/// Converts the `tracing` of a connection manager.
pub(super) fn convert<'a>(config: Field<'a>, cx: &mut Context<'a, '_>) {
    let provider = config.get("provider").or(cx.tracer);
    let Some(mut tracing) = provider.and_then(|it| collector(&Extension::of(it), cx)) else {
        let consequence = "no spans are exported; point `tracing` in Defaults at a collector that \
                           accepts OTLP or Zipkin's JSON";
        return config.dropped(Telemetry, consequence);
    };
    config.same_all(&["spawn_upstream_span", "operation_name"]);
    config.drop_each(
        &[
            "verbose",
            "max_path_tag_length",
            "operation",
            "upstream_operation",
            "no_context_propagation",
            "client_sampling",
            "request_headers_for_tags",
        ],
        Telemetry,
        "spans have fixed names and attributes, and continue the client's trace",
    );
    let share = |name| {
        config
            .get(name)
            .and_then(Field::float)
            .map_or(1.0, |it| it.clamp(0.0, 100.0) / 100.0)
    };
    let percent = (share("random_sampling") * share("overall_sampling") * 1e6).round() / 1e4;
    extend(
        &mut tracing,
        json!({ "sample_percent": (percent < 100.0).then_some(percent) }),
    );
    extend(&mut tracing, compact(tags(config)));
    // The output would be repaired with a blocking finding, but telemetry must not block.
    let defaults = json!({ "kind": "Defaults", "tracing": tracing }).to_string();
    if let Some(error) = parse_documents("", &defaults)
        .err()
        .and_then(|mut it| it.pop())
    {
        let consequence = format!(
            "no spans are exported ({}); set `tracing` in Defaults",
            error.message
        );
        return config.dropped(Telemetry, &consequence);
    }
    match &cx.telemetry.tracing {
        Some(first) if *first != tracing => {
            config.dropped(
                Telemetry,
                "a mesh has one tracing config, and the first one is used",
            );
        }
        _ => {
            cx.telemetry.tracing = Some(tracing);
            cx.telemetry.origin.get_or_insert(config);
        }
    }
}

fn collector<'a>(provider: &Extension<'a>, cx: &mut Context<'a, '_>) -> Option<Value> {
    let config = provider.config?;
    let service = config
        .at("http_service.http_uri")
        .or_else(|| config.at("collector_service.http_uri"));
    let cluster = config
        .get("collector_cluster")
        .or_else(|| config.at("grpc_service.envoy_grpc.cluster_name"));
    let cluster = cluster
        .or_else(|| service?.get("cluster"))
        .and_then(Field::text);
    cx.infrastructure.extend(cluster);
    service.into_iter().for_each(|it| it.same_all(&["timeout"]));
    let target = config
        .at("grpc_service.google_grpc.target_uri")
        .and_then(Field::text);
    let origin = cluster
        .and_then(|it| cluster_origin(cx.cluster_field(it)?))
        .or_else(|| Some(format!("http://{}", target?)))?;
    let uri = service.and_then(|it| it.text_of("uri")).unwrap_or_default();
    let uri = uri.split_once("://").map_or(uri, |(_, rest)| rest);
    let path = config
        .text_of("collector_endpoint")
        .or_else(|| Some(&uri[uri.find('/')?..]));
    let url = format!("{origin}{}", path.unwrap_or_default());
    let mut tracing = if provider.is("ZipkinConfig", "zipkin") {
        // Skein sends version 2 of the API, as JSON.
        json!({ "zipkin": url.replace("/api/v1/spans", "/api/v2/spans") })
    } else if provider.is("OpenTelemetryConfig", "opentelemetry") {
        compact(json!({ "otlp": url, "protocol": config.has("grpc_service").then_some("grpc") }))
    } else {
        return None;
    };
    let name = config
        .text_of("service_name")
        .or(cx.service_name)
        .filter(|it| !it.trim().is_empty());
    extend(&mut tracing, json!({ "service_name": name }));
    exporter_settings(config);
    Some(tracing)
}

/// Accounts for the rest of a provider's config, none of which can affect traffic.
fn exporter_settings(config: Field<'_>) {
    config.same_all(&[
        "collector_endpoint_version",
        "trace_id_128bit",
        "split_spans_for_request",
    ]);
    config.drop_flag(
        "shared_span_context",
        true,
        Telemetry,
        "client and server spans have ids of their own",
    );
    for path in [
        "grpc_service.initial_metadata",
        "http_service.request_headers_to_add",
        "collector_service.request_headers_to_add",
    ] {
        config.drop_all(&[(
            path,
            Telemetry,
            "may hold credentials, so it is not copied; set `tracing.headers`",
        )]);
    }
    for path in [
        "collector_hostname",
        "trace_context_option",
        "timestamp_trace_ids",
        "resource_detectors",
        "sampler",
        "max_cache_size",
        "exporter",
        "set_telemetry_sdk_resource_attributes",
        "set_service_name_resource_attribute",
        "set_instrumentation_scope",
        "grpc_service.timeout",
        "grpc_service.retry_policy",
        "grpc_service.google_grpc",
        "grpc_service.envoy_grpc.authority",
    ] {
        config.drop_all(&[(path, Telemetry, "the exporter uses its own settings")]);
    }
}

fn tags(config: Field<'_>) -> Value {
    let (mut constants, mut from_headers) = (Map::new(), Map::new());
    for tag in config.list("custom_tags") {
        let name = tag.text_of("tag").unwrap_or_default().to_owned();
        if let Some(literal) = tag.get("literal") {
            constants.insert(name, json!(literal.text_of("value").unwrap_or_default()));
        } else if let Some(header) = tag.at("request_header.name").and_then(Field::text) {
            tag.drop_all(&[(
                "request_header.default_value",
                Telemetry,
                "the attribute is absent without the header",
            )]);
            from_headers.insert(name, json!(header.to_ascii_lowercase()));
        } else {
            tag.dropped(Telemetry, "an attribute is a constant or a request header");
        }
    }
    json!({ "attributes": constants, "header_attributes": from_headers })
}
