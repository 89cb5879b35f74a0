//! Listeners (LDS).

mod http;
mod tcp;

use proxy_config::Kind;
use proxy_config::compiled::{
    CompiledConfig, Listener, Protocol, ProxyProtocol, ProxyProtocolPolicy, ResourceName,
};
use serde_json::{Value, json};

use crate::context::{Context, Place, Refusal, Unsupported};
use crate::json::{cidr, duration, extension, flag, merged, socket_address};
use crate::tls;
pub(crate) use http::{connection_manager, guarantees, router_filter};

/// The name of a listener's resource.
pub(crate) fn key(name: &ResourceName) -> String {
    format!("{}/{}", name.namespace, name.name)
}

/// Reports that a listener is left out.
pub(crate) fn refusal(listener: &Listener, refusal: &Refusal) -> Unsupported {
    let at = Place::new(Kind::Listener, &listener.name);
    at.refusal(refusal, "Envoy does not open this listener")
}

/// A `Listener`. For HTTP, `routes` is the connection manager's `rds` or `route_config`, and `cx`
/// has the filters that those routes use.
pub(crate) fn translate(
    listener: &Listener,
    config: &CompiledConfig,
    routes: Value,
    cx: &mut Context<'_>,
) -> Result<Value, Refusal> {
    let Listener {
        name,
        bind,
        // Envoy's machine may have no IPv6, so it gets only the one address, whatever `bind_ipv6` is.
        is_any_family: _,
        protocol,
        tls,
        proxy_protocol,
        connections_per_client,
    } = listener;
    if connections_per_client.is_some() {
        let reason = "Envoy cannot limit the connections of one client";
        return Err(Refusal::new("connections_per_client", reason));
    }
    let defaults = &config.defaults;
    let mut fields = json!({"name": key(name), "address": socket_address(*bind)});
    if bind.is_ipv6() && bind.ip().is_unspecified() {
        fields["address"]["socket_address"]["ipv4_compat"] = json!(true);
    }
    let mut chains = match protocol {
        Protocol::Http(settings) => http::chains(listener, settings, config, routes, cx),
        Protocol::Tcp(settings) => vec![tcp::chain(listener, settings, defaults, cx)?],
        Protocol::TlsPassthrough(settings) => tcp::passthrough(listener, settings, defaults, cx)?,
        Protocol::Udp(settings) => {
            fields["address"]["socket_address"]["protocol"] = json!("UDP");
            return Ok(merged(fields, tcp::udp(listener, settings)?));
        }
    };
    let mut inspects = matches!(protocol, Protocol::TlsPassthrough(_));
    if let Some(tls) = tls {
        let plaintext = tls.is_optional.then(|| chains.clone());
        let socket = tls::downstream(listener, tls, cx)?;
        for chain in &mut chains {
            chain["transport_socket"] = socket.clone();
            chain["transport_socket_connect_timeout"] = json!(duration(tls.handshake_timeout));
            if tls.is_optional {
                chain["filter_chain_match"]["transport_protocol"] = json!("tls");
            }
        }
        chains.extend(plaintext.into_iter().flatten());
        inspects = tls.is_optional;
    }
    let mut filters = Vec::new();
    if let Some(policy) = proxy_protocol {
        filters.push(accept_proxy_protocol(policy, &mut chains)?);
    }
    if inspects {
        let kind = "filters.listener.tls_inspector.v3.TlsInspector";
        filters.push(extension(
            "envoy.filters.listener.tls_inspector",
            kind,
            json!({}),
        ));
    }
    let timeout = (!filters.is_empty()).then(|| duration(defaults.head_timeout));
    let rest = json!({
        "listener_filters": filters,
        "listener_filters_timeout": timeout,
        "filter_chains": chains,
    });
    Ok(merged(fields, rest))
}

/// Returns the listener filter, and restricts the chains to the trusted sources.
fn accept_proxy_protocol(
    policy: &ProxyProtocolPolicy,
    chains: &mut [Value],
) -> Result<Value, Refusal> {
    let ProxyProtocolPolicy { mode, trusted } = policy;
    let is_optional = *mode == ProxyProtocol::Optional;
    if let Some(trusted) = trusted {
        if is_optional {
            let reason = "Envoy would trust an optional PROXY header from every source";
            return Err(Refusal::new("proxy_protocol", reason));
        }
        for chain in chains {
            let ranges = trusted.iter().map(cidr).collect();
            chain["filter_chain_match"]["direct_source_prefix_ranges"] = ranges;
        }
    }
    Ok(extension(
        "envoy.filters.listener.proxy_protocol",
        "filters.listener.proxy_protocol.v3.ProxyProtocol",
        json!({"allow_requests_without_proxy_protocol": flag(is_optional)}),
    ))
}
