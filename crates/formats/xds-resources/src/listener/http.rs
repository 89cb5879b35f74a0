//! The HTTP connection manager, set up to treat requests as Skein does.

use proxy_config::Kind;
use proxy_config::compiled::{
    ClientTimeouts, CompiledConfig, Defaults, EscapedSlashes, ForwardedClientCert, HttpListener,
    Listener, ProxyProtocol,
};
use serde_json::{Value, json};

use crate::context::{Context, Place};
use crate::json::{cidr, duration, extension, http2_options, merged, typed};
use crate::{access_log, forwarded, tls, tracing};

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
pub(crate) fn guarantees(
    listener: &Listener,
    http: &HttpListener,
    config: &CompiledConfig,
) -> Value {
    let defaults = &config.defaults;
    let forwarding = http.clients.forwarding(defaults);
    let proxy_protocol = listener.proxy_protocol.as_ref().map(|policy| {
        let trusted = policy.trusted.as_ref();
        json!({
            "is_optional": policy.mode == ProxyProtocol::Optional,
            "trusted": trusted.map(|ranges| ranges.iter().map(cidr).collect::<Value>()),
        })
    });
    let mut guarantees = json!({
        "address": listener.bind.to_string(),
        "tls": listener.tls.as_ref().map(tls::requirements),
        "client_certificate": client_certificate(listener),
        "proxy_protocol": proxy_protocol,
        "trusted_hops": forwarding.hops,
        "escaped_slashes": http.clients.escaped_slashes(defaults),
    });
    // Otherwise the routes keep the name that a 0.6 server gives them.
    if forwarding.removes_untrusted || forwarding.proxies.is_some() {
        let proxies =
            (forwarding.proxies).map(|it| Value::from_iter(it.networks().iter().map(cidr)));
        guarantees["forwarding"] = json!([forwarding.removes_untrusted, proxies]);
    }
    guarantees
}

/// One `FilterChain` for each group of peers.
pub(super) fn chains(
    listener: &Listener,
    http: &HttpListener,
    config: &CompiledConfig,
    routes: Value,
    cx: &mut Context<'_>,
) -> Vec<Value> {
    if http.clients.sni_domains.is_some() {
        // It protects nothing, because a client chooses its server name.
        let at = Place::new(Kind::Listener, &listener.name).field("sni_domains");
        cx.differs(at, "Envoy serves every host on every connection");
    }
    if http.http3.is_some() {
        let at = Place::new(Kind::Listener, &listener.name).field("http3");
        cx.differs(at, "Envoy serves only HTTP/1.1 and HTTP/2");
    }
    if !http.error_pages.entries().is_empty() {
        let at = Place::new(Kind::Listener, &listener.name).field("error_pages");
        cx.differs(at, "Envoy sends the original bodies");
    }
    let shared = shared_settings(listener, http, &config.defaults, routes, cx);
    let chain = |peers: forwarded::Peers| {
        let filter = json!({
            "name": "envoy.filters.network.http_connection_manager",
            "typed_config": connection_manager(merged(peers.settings, shared.clone())),
        });
        json!({"filter_chain_match": peers.matches, "filters": [filter]})
    };
    let policy = http.clients.forwarding(&config.defaults);
    forwarded::peers(policy).into_iter().map(chain).collect()
}

fn shared_settings(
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
        spares_quiet_streams: _,
        request,
    } = http.clients.timeouts(defaults);
    let slots = cx.collected.http_filters.values().cloned();
    let filters: Value = slots.chain([router_filter()]).collect();
    let fields = json!({
        "stat_prefix": listener.name.to_string(),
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
        "http2_protocol_options": http2_options(http.http2, http.clients.keepalive),
        "access_log": access_log::translate(listener, &defaults.access_logs, cx),
        "tracing": defaults.tracing.as_ref().and_then(|it| tracing::translate(it, cx)),
        "http_filters": filters,
    });
    merged(merged(fields, client_certificate(listener)), routes)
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
