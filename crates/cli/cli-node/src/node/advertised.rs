//! The default addresses of a node with the built-in CA, which follow from one advertised host.
//!
//! Every port of such a node is authenticated, so it listens on all interfaces.

use std::net::{Ipv4Addr, Ipv6Addr, ToSocketAddrs};

use model::{Host, HostPort};
use node_base::options::addresses::{AddressFlags, Addresses, PortAddresses, PortFlags};

/// The host that the flags specify or imply, if any.
pub(super) fn host_of_flags(flags: &AddressFlags) -> Option<Host> {
    fn hosts(port: &PortFlags) -> impl Iterator<Item = Host> {
        let addresses = port.advertise.iter().chain(&port.listen);
        addresses.map(HostPort::host).filter(|it| !it.is_wildcard())
    }
    let between_nodes = hosts(&flags.peer).chain(hosts(&flags.gossip));
    // A client or admin port on loopback does not confine the mesh to this machine.
    let others = hosts(&flags.client).chain(hosts(&flags.admin));
    let implied = between_nodes.chain(others.filter(|it| !it.is_loopback()));
    flags
        .advertise
        .clone()
        .or_else(|| implied.min_by_key(Host::is_loopback))
}

/// Whether `name` resolves to IPv6 addresses and no others. Blocks.
pub(super) fn is_ipv6_only(name: &Host) -> bool {
    let found = name.with_port(0).to_string().to_socket_addrs();
    found.is_ok_and(|mut found| found.all(|address| address.is_ipv6()))
}

/// Completes `flags`, advertising `host` for each port that has no address of its own.
pub(super) fn complete(
    flags: AddressFlags,
    host: &Host,
    is_ipv6_only: fn(&Host) -> bool,
) -> Addresses {
    let listen_host = match host {
        _ if host.is_loopback() => host.clone(),
        _ if is_ipv6_only(host) => Host::Ip(Ipv6Addr::UNSPECIFIED.into()),
        _ => Host::Ip(Ipv4Addr::UNSPECIFIED.into()),
    };
    let fill = |mut port: PortFlags, default: &PortAddresses| {
        if port.listen.is_empty() {
            port.listen = vec![listen_host.with_port(default.advertise.port())];
        }
        let wildcard = port.listen.iter().find(|it| it.host().is_wildcard());
        let derived = wildcard.map(|it| host.with_port(it.port()));
        port.advertise = port.advertise.or(derived);
        port
    };
    let default = Addresses::default();
    let flags = AddressFlags {
        client: fill(flags.client, &default.client),
        peer: fill(flags.peer, &default.peer),
        gossip: fill(flags.gossip, &default.gossip),
        admin: fill(flags.admin, &default.admin),
        advertise: flags.advertise,
    };
    flags.complete(|| None)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn listening(address: &str) -> PortFlags {
        PortFlags {
            listen: vec![address.parse().unwrap()],
            advertise: None,
        }
    }

    fn resolve(host: &Host) -> bool {
        match host {
            Host::Ip(_) => is_ipv6_only(host),
            name => name.to_string().starts_with("v6."),
        }
    }

    fn shown(port: &PortAddresses) -> String {
        format!("{} as {}", port.listen[0], port.advertise)
    }

    #[test]
    fn ports_listen_on_all_interfaces_unless_the_host_is_loopback() {
        for (host, expected) in [
            ("10.0.0.1", "0.0.0.0:2380 as 10.0.0.1:2380"),
            ("m1.example.com", "0.0.0.0:2380 as m1.example.com:2380"),
            ("v6.example.com", "[::]:2380 as v6.example.com:2380"),
            ("fd00::1", "[::]:2380 as [fd00::1]:2380"),
            ("127.0.0.2", "127.0.0.2:2380 as 127.0.0.2:2380"),
        ] {
            let addresses = complete(AddressFlags::default(), &host.parse().unwrap(), resolve);
            assert_eq!(shown(&addresses.peer), expected);
        }
    }

    #[test]
    fn the_flags_of_a_port_override_the_host() {
        let flags = AddressFlags {
            client: listening("192.168.0.1:12379"),
            gossip: listening("0.0.0.0:17946"),
            admin: listening("127.0.0.1:9901"),
            ..AddressFlags::default()
        };
        let all = complete(flags, &"10.0.0.1".parse().unwrap(), resolve);
        assert_eq!(shown(&all.client), "192.168.0.1:12379 as 192.168.0.1:12379");
        assert_eq!(shown(&all.gossip), "0.0.0.0:17946 as 10.0.0.1:17946");
        assert_eq!(shown(&all.admin), "127.0.0.1:9901 as 127.0.0.1:9901");
    }

    #[test]
    fn only_the_ports_between_nodes_imply_a_loopback_host() {
        let mut flags = AddressFlags {
            admin: listening("127.0.0.1:9901"),
            ..AddressFlags::default()
        };
        assert_eq!(host_of_flags(&flags), None);
        flags.peer = listening("127.0.0.2:2380");
        assert_eq!(host_of_flags(&flags), "127.0.0.2".parse().ok());
        flags.client = listening("10.0.0.1:2379");
        assert_eq!(host_of_flags(&flags), "10.0.0.1".parse().ok());
    }
}
