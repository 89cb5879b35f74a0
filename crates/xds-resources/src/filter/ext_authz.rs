//! `ext_authz`.

use proxy_config::filter::ext_authz::{
    BodySettings, ExtAuthz, GrpcProtocol, HeaderPatterns, HttpProtocol, Protocol, Service,
};
use serde_json::{Value, json};

use super::step::Step;
use crate::cluster::Server;
use crate::context::{Context, Place, Refusal};
use crate::headers::literal;
use crate::json::{duration, flag, merged};
use crate::{regex, wire};

pub(super) fn step(settings: &ExtAuthz, at: &Place, cx: &mut Context<'_>) -> Result<Step, Refusal> {
    let ExtAuthz {
        // See `service`.
        service: _,
        timeout: _,
        upstream_headers: _,
        protocol,
        fail_open,
        status_on_error,
        request_headers,
        service_headers,
        body,
    } = settings;
    if !service_headers.is_empty() {
        cx.require_credentials("service_headers")?;
    }
    let status = Some(status_on_error.as_u16()).filter(|it| wire::is_known_status(*it));
    if status.is_none() {
        cx.differs(at.field("status_on_error"), "Envoy responds 403 instead");
    }
    let body = body.as_ref().map(|body| {
        let BodySettings {
            bytes_max,
            allow_partial,
            pack_as_bytes,
        } = body;
        json!({
            "max_request_bytes": bytes_max,
            "allow_partial_message": flag(*allow_partial),
            "pack_as_bytes": flag(*pack_as_bytes),
        })
    });
    // An absent list would stand for all headers.
    let allowed =
        list(request_headers).unwrap_or_else(|| json!({"patterns": [{"exact": ":path"}]}));
    let fields = json!({
        "transport_api_version": "V3",
        "failure_mode_allow": flag(*fail_open),
        "status_on_error": status.map(|code| json!({"code": code})),
        "allowed_headers": allowed,
        "with_request_body": body,
    });
    let step = Step::new(
        "ext_authz",
        "ExtAuthz",
        merged(service(settings, at, cx), fields),
    );
    Ok(match protocol {
        Protocol::Grpc(GrpcProtocol { context_extensions }) => {
            let check = json!({"check_settings": {"context_extensions": context_extensions}});
            step.with_route("ExtAuthzPerRoute", check)
        }
        Protocol::Http(_) => step,
    })
}

fn service(settings: &ExtAuthz, at: &Place, cx: &mut Context<'_>) -> Value {
    let (cluster, authority) = match &settings.service {
        Service::Cluster(name) => (format!("{}/{}", name.namespace, name.name), &*name.name),
        Service::Url(url) => {
            let server = Server {
                url,
                trusted_ca: None,
                is_grpc: matches!(settings.protocol, Protocol::Grpc(_)),
            };
            let authority = url.uri().authority().map_or("", |it| it.as_str());
            (server.add_cluster(&at.field("url"), cx), authority)
        }
    };
    let timeout = duration(settings.timeout);
    let headers = settings.service_headers.iter();
    let headers = headers.map(|(name, value)| (name.as_str(), value.to_str().unwrap_or_default()));
    match &settings.protocol {
        Protocol::Grpc(_) => json!({"grpc_service": {
            "envoy_grpc": {"cluster_name": cluster, "authority": authority},
            "timeout": timeout,
            "initial_metadata": headers.map(|(name, it)| literal(name, it)).collect::<Value>(),
        }}),
        Protocol::Http(HttpProtocol {
            path_prefix,
            client_headers_on_denial,
            client_headers_on_success,
        }) => json!({"http_service": {
            "server_uri": {"uri": authority, "cluster": cluster, "timeout": timeout},
            "path_prefix": (!path_prefix.is_empty()).then_some(path_prefix),
            "authorization_request": {
                "headers_to_add": headers.map(|(name, it)| literal(name, it)).collect::<Value>(),
            },
            "authorization_response": {
                "allowed_upstream_headers": list(&settings.upstream_headers),
                "allowed_client_headers": list(client_headers_on_denial),
                "allowed_client_headers_on_success": list(client_headers_on_success),
            },
        }}),
    }
}

/// A `ListStringMatcher`, which cannot be empty.
fn list(patterns: &HeaderPatterns) -> Option<Value> {
    let matcher = |pattern: &str| match pattern.strip_suffix('*') {
        Some("") => regex::matcher(".+"),
        Some(prefix) => json!({"prefix": prefix}),
        None => json!({"exact": pattern}),
    };
    let matchers: Vec<_> = patterns.iter().map(matcher).collect();
    (!matchers.is_empty()).then(|| json!({"patterns": matchers}))
}
