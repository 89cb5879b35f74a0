//! The HTTP connection manager, set up to treat requests as Skein does.

use proxy_config::compiled::{
    ClientTimeouts, Defaults, EscapedSlashes, ForwardedClientCert, HttpListener, Listener,
    ProxyProtocol,
};
use serde_json::{Value, json};

use crate::context::Context;
use crate::json::{cidr, duration, extension, keepalive, merged, typed};
use crate::{access_log, tls, tracing};

/// A connection manager in an `Any`.
pub(crate) fn connection_manager(fields: Value) -> Value {
    let kind = "extensions.filters.network.http_connection_manager.v3.HttpConnectionManager";
    typed(kind, fields)
}

/// The last of the `http_filters`.
pub(crate) fn router_filter() -> Value {
    let fields = json!({"suppress_envoy_headers": true});
    extension(
        "envoy.filters.http.router",
        "filters.http.router.v3.Router",
        fields,
    )
}

/// The settings that routes rely on for their protection, and that an open connection keeps.
pub(crate) fn guarantees(listener: &Listener, http: &HttpListener, defaults: &Defaults) -> Value {
    let proxy_protocol = listener.proxy_protocol.as_ref().map(|policy| {
        let trusted = policy.trusted.as_ref();
        json!({
            "is_optional": policy.mode == ProxyProtocol::Optional,
            "trusted": trusted.map(|ranges| ranges.iter().map(cidr).collect::<Value>()),
        })
    });
    json!({
        "address": listener.bind.to_string(),
        "tls": listener.tls.as_ref().map(tls::requirements),
        "client_certificate": client_certificate(listener),
        "proxy_protocol": proxy_protocol,
        "trusted_hops": http.clients.trusted_hops(defaults),
        "escaped_slashes": http.clients.escaped_slashes(defaults),
    })
}

pub(super) fn filter(
    listener: &Listener,
    http: &HttpListener,
    defaults: &Defaults,
    routes: Value,
    cx: &mut Context<'_>,
) -> Value {
    let ClientTimeouts {
        head,
        idle,
        stream_idle,
        request,
    } = http.clients.timeouts(defaults);
    let slots = cx.collected.http_filters.values().cloned();
    let filters: Value = slots.chain([router_filter()]).collect();
    let fields = json!({
        "stat_prefix": listener.name.to_string(),
        "use_remote_address": true,
        "xff_num_trusted_hops": http.clients.trusted_hops(defaults),
        "preserve_external_request_id": true,
        "server_header_transformation": "PASS_THROUGH",
        "normalize_path": true,
        "merge_slashes": true,
        "strip_trailing_host_dot": true,
        "path_with_escaped_slashes_action": match http.clients.escaped_slashes(defaults) {
            EscapedSlashes::Refuse => "REJECT_REQUEST",
            EscapedSlashes::Keep => "KEEP_UNCHANGED",
            EscapedSlashes::Decode => "UNESCAPE_AND_FORWARD",
        },
        "max_request_headers_kb": defaults.max_head_bytes.div_ceil(1024),
        "request_headers_timeout": duration(head),
        "request_timeout": duration(request),
        "stream_idle_timeout": duration(stream_idle),
        "common_http_protocol_options": {"idle_timeout": duration(idle)},
        "http_protocol_options": {"accept_http_10": true, "enable_trailers": true},
        "http2_protocol_options": {
            "allow_connect": true,
            "connection_keepalive": http.clients.keepalive.map(keepalive),
        },
        "access_log": access_log::translate(listener, &defaults.access_logs, cx),
        "tracing": defaults.tracing.as_ref().and_then(|it| tracing::translate(it, cx)),
        "http_filters": filters,
    });
    let fields = merged(merged(fields, client_certificate(listener)), routes);
    json!({
        "name": "envoy.filters.network.http_connection_manager",
        "typed_config": connection_manager(fields),
    })
}

fn client_certificate(listener: &Listener) -> Value {
    let client = listener.tls.as_ref().and_then(|tls| tls.client.as_ref());
    let (mode, adds) = match client.map(|client| client.forwarded) {
        None | Some(ForwardedClientCert::Sanitize) => return Value::Null,
        Some(ForwardedClientCert::Set) => ("SANITIZE_SET", true),
        Some(ForwardedClientCert::Append) => ("APPEND_FORWARD", true),
        Some(ForwardedClientCert::Forward) => ("FORWARD_ONLY", false),
    };
    let details = json!({"subject": true, "uri": true, "dns": true});
    json!({
        "forward_client_cert_details": mode,
        "set_current_client_cert_details": adds.then_some(details),
    })
}
