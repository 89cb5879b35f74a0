//! UDP listeners.

use serde_json::{Value, json};

use super::tcp_proxy::hash_policy;
use crate::envoy::access_log;
use crate::envoy::context::Context;
use crate::envoy::extension::Extension;
use crate::envoy::read::{Lost, Read, lost};
use crate::field::Field;
use crate::finding::Impact::{Behavior, Routing, Telemetry};

/// The fields of a UDP Listener.
pub(super) fn convert<'a>(listener: Field<'a>, cx: &mut Context<'a, '_>) -> Result<Value, Lost> {
    if let Some(quic) = listener.at("udp_listener_config.quic_options") {
        return Err(lost(
            quic,
            Routing,
            "a QUIC listener is not converted; add `http3: true` to the TLS Listener on its port",
        ));
    }
    listener.drop_all(&[(
        "udp_listener_config",
        Behavior,
        "the socket cannot be configured",
    )]);
    let mut proxy = None;
    for field in listener.list("listener_filters") {
        let filter = Extension::of(field);
        if !filter.is("UdpProxyConfig", "udp_proxy") {
            let consequence = format!("the UDP filter {:?} is not supported", filter.label());
            return Err(lost(field, Routing, &consequence));
        }
        proxy = filter.config;
    }
    let proxy = proxy.ok_or(Lost)?;
    if proxy.lacks_support(
        &["session_filters", "tunneling_config"],
        Routing,
        "datagrams can only be forwarded as they are",
    ) {
        return Err(Lost);
    }
    proxy.same_all(&["stat_prefix"]);
    proxy.drop_flag(
        "use_original_src_ip",
        true,
        Routing,
        "upstreams see the node's address",
    );
    proxy.drop_flag(
        "use_per_packet_load_balancing",
        true,
        Routing,
        "a client's session stays with one endpoint",
    );
    proxy.drop_all(&[
        (
            "upstream_socket_config",
            Behavior,
            "the socket cannot be configured",
        ),
        ("proxy_access_log", Telemetry, "only sessions are logged"),
    ]);
    proxy
        .list("hash_policies")
        .into_iter()
        .for_each(hash_policy);
    access_log::convert(proxy, cx);
    let idle_timeout = proxy.time_of("idle_timeout");
    let to = cluster(proxy)?;
    Ok(json!({ "protocol": "udp", "to": cx.cluster(to), "idle_timeout": idle_timeout }))
}

fn cluster(proxy: Field<'_>) -> Result<Field<'_>, Lost> {
    let Some(matcher) = proxy.get("matcher") else {
        return proxy.get("cluster").ok_or(Lost);
    };
    let is_conditional = matcher.has("matcher_tree") || matcher.has("matcher_list");
    let action = matcher.at("on_no_match.action").filter(|_| !is_conditional);
    let cluster = action.and_then(|action| Extension::of(action).config?.get("cluster"));
    cluster.ok_or_else(|| {
        lost(
            matcher,
            Routing,
            "a UDP listener has one target for all clients",
        )
    })
}
