//! The addresses under which a caller reaches services.

use std::net::Ipv4Addr;

/// The first octet of the services' addresses in a workload. No network routes `240.0.0.0/8`.
const WORKLOAD_OCTET: u8 = 240;

/// Where a caller runs, which decides the addresses that it dials.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CallerNetwork {
    /// The machine's network, where the node binds each address on loopback.
    Shared,
    /// A network namespace of its own, which redirects all addresses to one listener.
    Workload,
}

/// What a workload dials in place of this loopback address.
pub(crate) fn to_workload(address: Ipv4Addr) -> Ipv4Addr {
    let [_, b, c, d] = address.octets();
    Ipv4Addr::new(WORKLOAD_OCTET, b, c, d)
}

/// The reverse of [`to_workload`].
pub(crate) fn from_workload(address: Ipv4Addr) -> Option<Ipv4Addr> {
    let [first, b, c, d] = address.octets();
    (first == WORKLOAD_OCTET).then_some(Ipv4Addr::new(127, b, c, d))
}
