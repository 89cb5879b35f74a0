//! Envoy's addresses and address ranges.

use std::net::{IpAddr, Ipv6Addr};

use proxy_config::Network;

use super::read::{Lost, Read, lost};
use crate::field::Field;
use crate::finding::Impact;

/// An `envoy.config.core.v3.SocketAddress`.
pub(super) struct SocketAddress<'a> {
    pub(super) host: &'a str,
    pub(super) port: u64,
    pub(super) is_udp: bool,
    /// Whether an IPv6 listener also accepts IPv4 connections.
    pub(super) accepts_ipv4: bool,
}

impl<'a> SocketAddress<'a> {
    pub(super) fn read(field: Field<'a>) -> Result<Self, Lost> {
        let address = Self {
            host: field.text_of("address").unwrap_or_default(),
            port: field.number_of("port_value").unwrap_or(0),
            is_udp: field.keyword_of("protocol").as_deref() == Some("UDP"),
            accepts_ipv4: field.flag_of("ipv4_compat") == Some(true),
        };
        field.drop_each(
            &["resolver_name"],
            Impact::Behavior,
            "host names are resolved by DNS; custom resolvers are not supported",
        );
        if field.lacks_support(
            &["named_port", "network_namespace_filepath"],
            Impact::Routing,
            "not supported, so the address is left out; use a port number in the node's network",
        ) {
            return Err(Lost);
        }
        if !(1..=u64::from(u16::MAX)).contains(&address.port) {
            let consequence = "the address has no valid port and is left out; set 1 to 65535";
            return Err(lost(field, Impact::Routing, consequence));
        }
        Ok(address)
    }

    /// `host:port`, with brackets around an IPv6 address.
    pub(super) fn text(&self) -> String {
        match self.host.parse::<Ipv6Addr>() {
            Ok(ip) => format!("[{ip}]:{}", self.port),
            Err(_) => format!("{}:{}", self.host, self.port),
        }
    }
}

/// Converts a `CidrRange`. As in Envoy, the bits after the prefix are ignored.
pub(super) fn network(range: Field<'_>) -> Result<String, Lost> {
    let length = range.number_of("prefix_len").unwrap_or(0);
    let text = match range.text_of("address_prefix").map(str::parse) {
        Some(Ok(IpAddr::V4(ip))) if length <= 32 => {
            let mask = u32::MAX.checked_shl(32 - length as u32).unwrap_or(0);
            format!("{}/{length}", IpAddr::V4((ip.to_bits() & mask).into()))
        }
        Some(Ok(IpAddr::V6(ip))) if length <= 128 => {
            let mask = u128::MAX.checked_shl(128 - length as u32).unwrap_or(0);
            format!("{}/{length}", IpAddr::V6((ip.to_bits() & mask).into()))
        }
        _ => String::new(),
    };
    match text.parse::<Network>() {
        Ok(_) => Ok(text),
        Err(_) => Err(lost(
            range,
            Impact::Routing,
            "not a valid address range, so it matches no client; correct it",
        )),
    }
}

/// The scheme, host and port of a cluster's first endpoint.
pub(super) fn cluster_origin(cluster: Field<'_>) -> Option<String> {
    let listed = || {
        let locality = *cluster.list("load_assignment.endpoints").first()?;
        locality
            .list("lb_endpoints")
            .first()?
            .at("endpoint.address")
    };
    let address = listed().or_else(|| cluster.list("hosts").first().copied())?;
    let address = SocketAddress::read(address.get("socket_address")?).ok()?;
    let has_tls = cluster.has("transport_socket") || cluster.has("tls_context");
    Some(format!(
        "{}://{}",
        if has_tls { "https" } else { "http" },
        address.text()
    ))
}
