//! `ext_authz`.

use proxy_config::compiled::ORIGIN_HEADERS;
use proxy_config::filter::ext_authz::{
    BodySettings, ExtAuthz, GrpcProtocol, HttpProtocol, Protocol, Service,
};
use serde_json::{Value, json};

use super::step::Step;
use crate::cluster::Server;
use crate::context::{Context, Place, Refusal};
use crate::headers::{literal, lookalikes};
use crate::json::{duration, flag, merged};
use crate::{forwarded, regex, wire};

/// The headers that a service can trust, and their values. Envoy has already replaced the scheme,
/// unless it comes from a trusted hop.
const FORWARDED_HEADERS: [(&str, &str); 6] = [
    ("x-forwarded-for", CLIENT_ADDRESS),
    ("x-forwarded-host", "%REQ(:authority)%"),
    ("x-forwarded-method", "%REQ(:method)%"),
    ("x-forwarded-proto", "%REQ(x-forwarded-proto)%"),
    ("x-forwarded-uri", "%REQ(:path)%"),
    ("x-request-id", "%REQ(x-request-id)%"),
];
/// The same facts under nginx's names, for a filter whose `request_headers` lists them.
const NGINX_HEADERS: [(&str, &str); 4] = [
    ("x-original-method", "%REQ(:method)%"),
    ("x-original-uri", "%REQ(:path)%"),
    (
        "x-original-url",
        "%REQ(x-forwarded-proto)%://%REQ(:authority)%%REQ(:path)%",
    ),
    ("x-real-ip", CLIENT_ADDRESS),
];
const CLIENT_ADDRESS: &str = "%DOWNSTREAM_REMOTE_ADDRESS_WITHOUT_PORT%";

/// A service can trust this one too, and Envoy sets it itself.
const PARTIAL_BODY_HEADER: &str = "x-envoy-auth-partial-body";

pub(super) fn steps(
    settings: &ExtAuthz,
    at: &Place,
    cx: &mut Context<'_>,
) -> Result<Vec<Step>, Refusal> {
    if let Protocol::Http(http) = &settings.protocol {
        check_http(settings, http)?;
        if http.sign_in.is_some() {
            cx.differs(
                at.field("sign_in"),
                "Envoy sends the 401 instead of a redirect",
            );
        }
        return Ok(vec![check(settings, at, cx)?]);
    }
    // A gRPC check has no headers of its own.
    let consequence = "Envoy sets the check's `x-forwarded-*` headers in the \
                       request, so the upstream gets them too";
    cx.differs(at.field("protocol"), consequence);
    let set = |it| json!({"append": {"header": it, "append_action": "OVERWRITE_IF_EXISTS_OR_ADD"}});
    let edits: Vec<_> = forwarded_headers(settings).map(set).collect();
    Ok(vec![Step::edit_headers(&edits), check(settings, at, cx)?])
}

fn check_http(settings: &ExtAuthz, http: &HttpProtocol) -> Result<(), Refusal> {
    if http.is_forward_auth {
        let reason = "Envoy's checks have the client's method, and only a 200 allows a request";
        Err(Refusal::new("protocol", reason))
    } else if http.path_prefix.contains('?') {
        let reason = "Envoy does not escape the path, so a client could add to the check's query";
        Err(Refusal::new("path_prefix", reason))
    } else if matches!(settings.service, Service::Url(_)) && !settings.request_headers.names("host")
    {
        let reason = "Envoy would send the client's Host, which could select another site at \
                      that URL (if it cannot, list `host` in `request_headers`)";
        Err(Refusal::new("url", reason))
    } else {
        Ok(())
    }
}

/// The client's headers that a wildcard selects, and that a service could take for the proxy's.
fn misleading_headers(settings: &ExtAuthz) -> Result<Value, Refusal> {
    let selected = &settings.request_headers;
    let is_replaced = |name: &str| FORWARDED_HEADERS.iter().any(|(own, _)| *own == name);
    let unlisted = (ORIGIN_HEADERS.iter()).filter(|it| !is_replaced(it) && !selected.names(it));
    let mut names = Vec::from_iter(unlisted.map(|name| (*name).to_owned()));
    for name in ["x-request-id", PARTIAL_BODY_HEADER] {
        names.extend(lookalikes(name)?);
    }
    names.retain(|name| selected.matches(name));
    let exact = names.iter().map(|name| json!({"exact": name}));
    Ok(json!({"patterns": exact.chain([forwarded::misspelled()]).collect::<Value>()}))
}

fn forwarded_headers(settings: &ExtAuthz) -> impl Iterator<Item = Value> {
    let listed = NGINX_HEADERS
        .into_iter()
        .filter(|(name, _)| settings.request_headers.names(name));
    let headers = FORWARDED_HEADERS.into_iter().chain(listed);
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
    let fields = json!({
        "transport_api_version": "V3",
        "failure_mode_allow": flag(*fail_open),
        "status_on_error": status.map(|code| json!({"code": code})),
        "allowed_headers": list(request_headers.iter().chain(trusted)),
        "disallowed_headers": misleading_headers(settings)?,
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
            // See `check_http`.
            is_forward_auth: _,
            sign_in: _,
        }) => json!({"http_service": {
            "server_uri": {"uri": authority, "cluster": cluster, "timeout": timeout},
            "path_prefix": (!path_prefix.is_empty()).then_some(path_prefix),
            "authorization_request": {
                "headers_to_add": forwarded_headers(settings).chain(headers).collect::<Value>(),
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
