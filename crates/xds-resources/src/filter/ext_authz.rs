//! `ext_authz`.

use proxy_config::filter::ext_authz::{
    BodySettings, ExtAuthz, GrpcProtocol, HttpProtocol, Protocol, Service,
};
use serde_json::{Value, json};

use super::step::Step;
use crate::cluster::Server;
use crate::context::{Context, Place, Refusal};
use crate::headers::{literal, lookalikes};
use crate::json::{duration, flag, merged};
use crate::{regex, wire};

/// The headers that a service can trust, and their values. Envoy has already replaced the scheme,
/// unless it comes from a trusted hop.
const FORWARDED_HEADERS: [(&str, &str); 4] = [
    (
        "x-forwarded-for",
        "%DOWNSTREAM_REMOTE_ADDRESS_WITHOUT_PORT%",
    ),
    ("x-forwarded-host", "%REQ(:authority)%"),
    ("x-forwarded-proto", "%REQ(x-forwarded-proto)%"),
    ("x-request-id", "%REQ(x-request-id)%"),
];

/// A service can trust this one too, and Envoy sets it itself.
const PARTIAL_BODY_HEADER: &str = "x-envoy-auth-partial-body";

pub(super) fn steps(
    settings: &ExtAuthz,
    at: &Place,
    cx: &mut Context<'_>,
) -> Result<Vec<Step>, Refusal> {
    if matches!(settings.protocol, Protocol::Http(_)) {
        if matches!(settings.service, Service::Url(_)) && !settings.request_headers.names("host") {
            let reason = "Envoy would send the client's Host, which could select another site at \
                          that URL (if it cannot, list `host` in `request_headers`)";
            return Err(Refusal::new("url", reason));
        }
        return Ok(vec![check(settings, at, cx)?]);
    }
    // A gRPC check has no headers of its own.
    let consequence = "Envoy sets the check's `x-forwarded-for` and `x-forwarded-host` in the \
                       request, so the upstream gets them too";
    cx.differs(at.field("protocol"), consequence);
    let set = |it| json!({"append": {"header": it, "append_action": "OVERWRITE_IF_EXISTS_OR_ADD"}});
    let edits: Vec<_> = forwarded_headers().map(set).collect();
    Ok(vec![Step::edit_headers(&edits), check(settings, at, cx)?])
}

fn forwarded_headers() -> impl Iterator<Item = Value> {
    let headers = FORWARDED_HEADERS.into_iter();
    headers.map(|(name, value)| json!({"key": name, "value": value}))
}

fn check(settings: &ExtAuthz, at: &Place, cx: &mut Context<'_>) -> Result<Step, Refusal> {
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
    let trusted = FORWARDED_HEADERS.map(|(name, _)| name);
    let mut imitations = Vec::new();
    for name in trusted.into_iter().chain([PARTIAL_BODY_HEADER]) {
        imitations.extend(lookalikes(name)?);
    }
    imitations.retain(|name| request_headers.matches(name));
    let fields = json!({
        "transport_api_version": "V3",
        "failure_mode_allow": flag(*fail_open),
        "status_on_error": status.map(|code| json!({"code": code})),
        "allowed_headers": list(request_headers.iter().chain(trusted)),
        "disallowed_headers": list(imitations.iter().map(String::as_str)),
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
    let headers =
        headers.map(|(name, value)| literal(name.as_str(), value.to_str().unwrap_or_default()));
    match &settings.protocol {
        Protocol::Grpc(_) => json!({"grpc_service": {
            "envoy_grpc": {"cluster_name": cluster, "authority": authority},
            "timeout": timeout,
            "initial_metadata": headers.collect::<Value>(),
        }}),
        Protocol::Http(HttpProtocol {
            path_prefix,
            client_headers_on_denial,
            client_headers_on_success,
        }) => json!({"http_service": {
            "server_uri": {"uri": authority, "cluster": cluster, "timeout": timeout},
            "path_prefix": (!path_prefix.is_empty()).then_some(path_prefix),
            "authorization_request": {
                "headers_to_add": forwarded_headers().chain(headers).collect::<Value>(),
            },
            "authorization_response": {
                "allowed_upstream_headers": list(settings.upstream_headers.iter()),
                "allowed_client_headers": list(client_headers_on_denial.iter()),
                "allowed_client_headers_on_success": list(client_headers_on_success.iter()),
            },
        }}),
    }
}

/// A `ListStringMatcher`, which cannot be empty.
fn list<'a>(patterns: impl Iterator<Item = &'a str>) -> Option<Value> {
    let matcher = |pattern: &str| match pattern.strip_suffix('*') {
        Some("") => regex::matcher(".+"),
        Some(prefix) => json!({"prefix": prefix}),
        None => json!({"exact": pattern}),
    };
    let matchers: Vec<_> = patterns.map(matcher).collect();
    (!matchers.is_empty()).then(|| json!({"patterns": matchers}))
}
