//! Listeners: their addresses, their listener filters, and the choice of Skein's protocol.

mod chain;
mod domains;
mod http;
mod manager;
mod merge;
mod tcp;
mod tcp_proxy;
mod trust;
mod udp;

use proxy_config::{Bind, DEFAULT_NAMESPACE};
use serde_json::{Value, json};

use self::chain::{Action, Socket};
use self::merge::Merged;
use super::access_log;
use super::address::SocketAddress;
use super::context::Context;
use super::extension::Extension;
use super::read::{Lost, Read, compact, extend, lost, parses, push_new};
use crate::field::Field;
use crate::finding::Impact::{Behavior, Routing, Security, Telemetry};

/// Where a listener accepts traffic. Skein needs a Listener for each address.
struct Binds {
    addresses: Vec<String>,
    port: u64,
    is_udp: bool,
}

pub(super) fn convert<'a>(listener: Field<'a>, cx: &mut Context<'a, '_>) {
    if try_convert(listener, cx).is_err() {
        listener.dropped(Routing, "the listener is left out, so its port is closed");
    }
}

fn try_convert<'a>(listener: Field<'a>, cx: &mut Context<'a, '_>) -> Result<(), Lost> {
    let binds = binds(listener)?;
    let wanted = listener
        .text_of("name")
        .map_or_else(|| format!("port-{}", binds.port), str::to_owned);
    let names = binds
        .addresses
        .iter()
        .map(|_| cx.output.name("Listener", DEFAULT_NAMESPACE, &wanted));
    let names: Vec<_> = names.collect();
    other_settings(listener);
    let mut hosts = Vec::new();
    let body = if binds.is_udp {
        udp::convert(listener, cx)?
    } else {
        let proxy_protocol = listener_filters(listener)?;
        let socket = Socket {
            port: binds.port,
            has_proxy_protocol: proxy_protocol.is_some(),
        };
        let merged = Merged::of(listener, chain::read_all(listener, socket, cx)?)?;
        let mut body = match merged.primary().action {
            Action::Http(_) => http::convert(&merged, &names[0], binds.port, &mut hosts, cx),
            Action::Tcp(_) | Action::Refuse => tcp::convert(&merged, cx)?,
        };
        extend(&mut body, json!({ "proxy_protocol": proxy_protocol }));
        body
    };
    for (name, address) in names.iter().zip(&binds.addresses) {
        let mut resource = json!({ "kind": "Listener", "name": name, "bind": address });
        extend(&mut resource, compact(body.clone()));
        cx.output.add(listener, resource);
    }
    for (origin, mut host) in hosts {
        host["listeners"] = Value::from(names.clone());
        cx.output.add(origin, host);
    }
    access_log::convert(listener, cx);
    Ok(())
}

fn binds(listener: Field<'_>) -> Result<Binds, Lost> {
    let is_virtual = listener.flag_of("bind_to_port") == Some(false)
        || listener
            .at("deprecated_v1.bind_to_port")
            .and_then(Field::flag)
            == Some(false);
    let socket = listener
        .at("address.socket_address")
        .filter(|_| !is_virtual);
    let consequence = "a Listener binds an IP address and port; sockets in the file system, and \
                       internal, virtual and API listeners are not supported";
    let origin = listener.get("address").unwrap_or(listener);
    let socket = socket.ok_or_else(|| lost(origin, Routing, consequence))?;
    let first = SocketAddress::read(socket)?;
    let mut addresses = Vec::new();
    add_bind(socket, &first, &mut addresses)?;
    for additional in listener.list("additional_addresses") {
        additional.drop_each(
            &["socket_options", "tcp_keepalive"],
            Behavior,
            SOCKET_OPTIONS,
        );
        if let Some(socket) = additional.at("address.socket_address") {
            add_bind(socket, &SocketAddress::read(socket)?, &mut addresses)?;
        }
    }
    Ok(Binds {
        addresses,
        port: first.port,
        is_udp: first.is_udp,
    })
}

fn add_bind(
    field: Field<'_>,
    address: &SocketAddress<'_>,
    binds: &mut Vec<String>,
) -> Result<(), Lost> {
    let text = address.text();
    if address.host.is_empty() || !parses::<Bind>(&text) {
        return Err(lost(
            field,
            Routing,
            "a listener needs an IP address; write one such as 0.0.0.0",
        ));
    }
    let is_dual_stack = address.accepts_ipv4 && text.starts_with("[::]");
    push_new(binds, text);
    if is_dual_stack {
        push_new(binds, format!("0.0.0.0:{}", address.port));
    }
    Ok(())
}

/// Reads the listener filters of a TCP listener. Returns its `proxy_protocol`.
fn listener_filters(listener: Field<'_>) -> Result<Option<&'static str>, Lost> {
    let chains = listener.list("filter_chains").into_iter();
    let in_chains = chains
        .filter(|chain| chain.flag_of("use_proxy_proto") == Some(true))
        .count();
    let mut proxy_protocol = (in_chains > 0).then_some("required");
    for field in listener.list("listener_filters") {
        let filter = Extension::of(field);
        if filter.is("TlsInspector", "tls_inspector")
            || filter.is("HttpInspector", "http_inspector")
        {
            field.same();
        } else if filter.is("ProxyProtocol", "proxy_protocol") {
            proxy_protocol = Some(filter.config.map_or("required", proxy_protocol_mode));
        } else if filter.is("LocalRateLimit", "local_ratelimit") {
            field.dropped(
                Security,
                "the rate of new connections is not limited; limit it in a firewall",
            );
        } else if filter.is("OriginalDst", "original_dst")
            || filter.is("OriginalSrc", "original_src")
        {
            field.dropped(
                Routing,
                "Skein does not proxy transparently; connect to it directly",
            );
        } else {
            let consequence = format!("the listener filter {:?} is not supported", filter.label());
            return Err(lost(field, Security, &consequence));
        }
    }
    Ok(proxy_protocol)
}

fn proxy_protocol_mode(config: Field<'_>) -> &'static str {
    config.same_all(&["stat_prefix", "tlv_location"]);
    config.drop_all(&[
        ("rules", Behavior, "TLVs are not read"),
        ("pass_through_tlvs", Routing, "upstreams get no TLVs"),
        (
            "disallowed_versions",
            Behavior,
            "both versions are accepted",
        ),
    ]);
    match config.flag_of("allow_requests_without_proxy_protocol") {
        Some(true) => "optional",
        _ => "required",
    }
}

const SOCKET_OPTIONS: &str = "a listener's socket options cannot be configured";

fn other_settings(listener: Field<'_>) {
    listener.same_all(&["reuse_port", "enable_reuse_port", "drain_type"]);
    for name in ["use_original_dst", "transparent"] {
        listener.drop_flag(
            name,
            true,
            Routing,
            "Skein does not proxy transparently; connect to it directly",
        );
    }
    listener.drop_flag(
        "continue_on_listener_filters_timeout",
        true,
        Routing,
        "a client that sends nothing is disconnected; use `protocol: tcp` if servers speak first",
    );
    listener.drop_each(
        &[
            "stat_prefix",
            "stats_matcher",
            "traffic_direction",
            "metadata",
        ],
        Telemetry,
        "metrics, logs and spans carry only the listener's name",
    );
    listener.drop_each(
        &[
            "socket_options",
            "freebind",
            "tcp_fast_open_queue_length",
            "tcp_backlog_size",
            "enable_mptcp",
            "tcp_keepalive",
        ],
        Behavior,
        SOCKET_OPTIONS,
    );
    listener.drop_each(
        &[
            "per_connection_buffer_limit_bytes",
            "per_connection_buffer_high_watermark_timeout",
        ],
        Behavior,
        "buffers have fixed limits",
    );
    listener.drop_each(
        &[
            "connection_balance_config",
            "max_connections_to_accept_per_socket_event",
            "ignore_global_conn_limit",
            "bypass_overload_manager",
        ],
        Behavior,
        "all listeners accept connections in the same way, within the node's limit",
    );
    listener.drop_all(&[(
        "listener_filters_timeout",
        Behavior,
        "`head_timeout` of Defaults (10s) applies",
    )]);
}
