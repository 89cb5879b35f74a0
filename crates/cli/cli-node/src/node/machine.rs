//! This machine's own addresses, for the messages that correct `--advertise`.

use std::net::IpAddr;

use model::Host;
use node_base::net::routes::{is_local_ip, machine_addresses};

/// A host of containers has an address on each of their networks.
const LISTED_MAX: usize = 5;

/// Whether `host` is an IP address of this machine. A name may be anything.
pub(super) fn is_own(host: &Host) -> bool {
    matches!(host, Host::Ip(ip) if ip.is_loopback() || is_local_ip(*ip))
}

/// The addresses other than `host` at which other machines may reach this one.
pub(super) fn other_addresses(host: &Host) -> Vec<String> {
    let is_candidate = |ip: &IpAddr| match ip {
        _ if ip.is_loopback() || Host::Ip(*ip) == *host => false,
        IpAddr::V4(ip) => !ip.is_link_local(),
        IpAddr::V6(ip) => !ip.is_unicast_link_local(),
    };
    let mut candidates = machine_addresses();
    candidates.retain(is_candidate);
    candidates.sort_by_key(IpAddr::is_ipv6);
    let listed = candidates.iter().take(LISTED_MAX);
    listed.map(IpAddr::to_string).collect()
}

/// A clause that reports an IP address which this machine does not have. Behind NAT that is right.
pub(super) fn mismatch(host: &Host) -> Option<String> {
    let others = other_addresses(host);
    (matches!(host, Host::Ip(_)) && !is_own(host) && !others.is_empty()).then(|| {
        let others = others.join(", ");
        format!("{host} is not an address of this machine, which has {others}")
    })
}

/// A warning about a [`mismatch`] that could not be tested.
pub(super) fn nat_or_mistake(host: &Host) -> Option<String> {
    mismatch(host).map(|it| format!("{it}; unless NAT forwards it here, correct --advertise"))
}
