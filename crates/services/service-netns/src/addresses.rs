//! The addresses and names that are the same in every workload.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// A workload's own address: the source of its calls, and where a wildcard listener is dialled.
pub const WORKLOAD_ADDRESS: Ipv4Addr = Ipv4Addr::new(240, 0, 0, 2);
pub(crate) const WORKLOAD_ADDRESS_V6: Ipv6Addr =
    Ipv6Addr::new(0xfd73, 0x6b65, 0x696e, 0, 0, 0, 0, 2);
/// The source of the node's connections. No interface has it, so no application takes it for its own.
pub(crate) const NODE_SOURCE: Ipv4Addr = Ipv4Addr::new(240, 0, 0, 6);
pub(crate) const NODE_SOURCE_V6: Ipv6Addr = Ipv6Addr::new(0xfd73, 0x6b65, 0x696e, 0, 0, 0, 0, 6);
pub(crate) const SERVICE_RANGE: &str = "240.0.0.0/8";
pub(crate) const DOCKER_RESOLVER: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 0, 0, 11));
/// The peer of an isolated workload's `eth0`.
pub(crate) const RELAY_INTERFACE: &str = "relay";
/// Marks the holder's own packets, which the rules treat differently.
pub(crate) const HOLDER_MARK: u32 = 0x736b;

/// Whether the relay may dial `address`. The machine's loopback is trusted by local servers, and
/// carries identities at the node's ports, so every form of it is excluded.
pub(crate) fn is_outside(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(ip) => !matches!(ip.octets()[0], 0 | 127 | 224..=240 | 255),
        IpAddr::V6(ip) => {
            ip.to_ipv4().is_none() && !ip.is_multicast() && !ip.is_unicast_link_local()
        }
    }
}

pub(crate) fn is_link_local(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(ip) => ip.is_link_local(),
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_form_of_loopback_is_outside() {
        for text in "127.77.0.1 0.0.0.0 :: ::1 ::ffff:127.0.0.1 240.77.0.2 ff02::1".split(' ') {
            assert!(!is_outside(text.parse().unwrap()), "{text}");
        }
        for text in ["10.0.0.1", "2001:db8::1", "64:ff9b::192.0.2.1"] {
            assert!(is_outside(text.parse().unwrap()), "{text}");
        }
    }
}
