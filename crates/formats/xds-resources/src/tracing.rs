//! Distributed tracing. Settings that Envoy cannot express disable it, and refuse nothing.

use std::time::Duration;

use proxy_config::HttpUrl;
use proxy_config::compiled::{ExportProtocol, Percent, SpanExport, Tracing};
use serde_json::{Value, json};

use crate::cluster::Server;
use crate::context::{Context, Place, Refusal};
use crate::headers::literal;
use crate::json::typed;

const EXPORT_TIMEOUT: Duration = Duration::from_secs(10);

/// The `tracing` of a connection manager.
pub(crate) fn translate(tracing: &Tracing, cx: &mut Context<'_>) -> Option<Value> {
    let Tracing {
        export,
        sample,
        // Envoy's tracers always follow the caller's decision.
        client_sampling,
        propagation,
        attributes,
        header_attributes,
    } = tracing;
    let at = Place::defaults().field("tracing");
    let provider = provider(export, &at, cx).inspect_err(|refusal| {
        let consequence = format!("{}; Envoy exports no spans", refusal.reason);
        cx.differs(at.field(refusal.field), &consequence);
    });
    let provider = provider.ok()?;
    let has_other_format = match export.protocol {
        ExportProtocol::Zipkin => propagation.w3c || propagation.b3,
        ExportProtocol::OtlpHttp | ExportProtocol::OtlpGrpc => {
            propagation.b3 || propagation.b3_multi
        }
    };
    if has_other_format || !client_sampling {
        let consequence = "Envoy propagates only W3C headers with OTLP and only B3 headers with \
                           Zipkin, and follows the client's sampling decision";
        cx.differs(at, consequence);
    }
    let fixed = attributes.iter().filter(|(_, value)| !value.is_empty());
    let fixed = fixed.map(|(tag, value)| json!({"tag": tag, "literal": {"value": value}}));
    let copied = header_attributes.iter();
    let copied =
        copied.map(|(tag, it)| json!({"tag": tag, "request_header": {"name": it.as_str()}}));
    let percent = f64::from(sample.millionths()) * 100.0 / f64::from(Percent::WHOLE);
    Some(json!({
        "provider": provider,
        "random_sampling": {"value": percent},
        "custom_tags": fixed.chain(copied).collect::<Value>(),
    }))
}

fn provider(export: &SpanExport, at: &Place, cx: &mut Context<'_>) -> Result<Value, Refusal> {
    let SpanExport {
        url,
        protocol,
        ca,
        headers,
        secret_headers,
        service_name,
    } = export;
    if !secret_headers.is_empty() {
        return Err(crate::headers::secret_refusal());
    }
    if !headers.is_empty() {
        cx.require_credentials("headers")?;
        if *protocol == ExportProtocol::Zipkin {
            return Err(Refusal::new("headers", "they cannot be sent to Zipkin"));
        }
    }
    let parsed = url.to_string().parse::<HttpUrl>();
    let server = Server {
        url: &parsed.map_err(|error| Refusal::new("", error.to_string()))?,
        trusted_ca: ca.as_ref(),
        is_grpc: *protocol == ExportProtocol::OtlpGrpc,
    };
    let authority = url.authority().map(|it| it.as_str());
    let headers = headers.iter();
    let headers = headers.map(|(name, it)| literal(name.as_str(), it.to_str().unwrap_or_default()));
    let fields = match protocol {
        ExportProtocol::Zipkin => {
            let fields = json!({
                "collector_cluster": server.add_cluster(at, cx),
                "collector_hostname": authority,
                "collector_endpoint": url.path(),
                "collector_endpoint_version": "HTTP_JSON",
                "trace_id_128bit": true,
            });
            let config = typed("config.trace.v3.ZipkinConfig", fields);
            return Ok(json!({"name": "envoy.tracers.zipkin", "typed_config": config}));
        }
        ExportProtocol::OtlpGrpc => json!({"service_name": service_name, "grpc_service": {
            "envoy_grpc": {"cluster_name": server.add_cluster(at, cx), "authority": authority},
            "initial_metadata": headers.collect::<Value>(),
        }}),
        ExportProtocol::OtlpHttp => json!({"service_name": service_name, "http_service": {
            "http_uri": server.http_uri(EXPORT_TIMEOUT, at, cx),
            "request_headers_to_add": headers.map(|it| json!({"header": it})).collect::<Value>(),
        }}),
    };
    let config = typed("config.trace.v3.OpenTelemetryConfig", fields);
    Ok(json!({"name": "envoy.tracers.opentelemetry", "typed_config": config}))
}
