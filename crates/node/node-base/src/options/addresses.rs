//! The listen and advertised addresses of a node's ports, and their defaults.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use model::{Host, HostPort};

/// The addresses of one port.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PortAddresses {
    /// Where it listens. Empty only for the client and peer ports of an agent.
    pub listen: Vec<HostPort>,
    /// Where others reach it.
    pub advertise: HostPort,
}

/// The addresses of all ports.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Addresses {
    /// The store's API.
    pub client: PortAddresses,
    /// Raft.
    pub peer: PortAddresses,
    /// Gossip (UDP).
    pub gossip: PortAddresses,
    /// Metrics, readiness and status.
    pub admin: PortAddresses,
}

/// What the flags specify for one port.
#[derive(Debug, Clone, Default)]
pub struct PortFlags {
    /// Where to listen; empty for the default port on loopback.
    pub listen: Vec<HostPort>,
    /// What to advertise.
    pub advertise: Option<HostPort>,
}

/// What the flags specify for all ports.
#[derive(Debug, Clone, Default)]
pub struct AddressFlags {
    /// The store's API.
    pub client: PortFlags,
    /// Raft.
    pub peer: PortFlags,
    /// Gossip.
    pub gossip: PortFlags,
    /// Metrics, readiness and status.
    pub admin: PortFlags,
    /// The host to advertise for every port that listens off loopback.
    pub advertise: Option<Host>,
}

impl PortAddresses {
    /// A port that listens on the address that it advertises.
    pub fn at(address: SocketAddr) -> Self {
        Self {
            listen: vec![address.into()],
            advertise: address.into(),
        }
    }

    /// The first non-loopback listen address.
    pub fn exposed(&self) -> Option<&HostPort> {
        exposed(&self.listen)
    }

    /// Where this machine reaches the port, if the advertised host may be the outside of a NAT.
    pub fn behind_nat(&self, is_local: impl Fn(IpAddr) -> bool) -> Option<HostPort> {
        let (host, listen) = (self.advertise.host(), self.exposed()?);
        if host.is_loopback() || matches!(host, Host::Ip(ip) if is_local(ip)) {
            return None;
        }
        let local = match listen.host() {
            Host::Ip(IpAddr::V4(ip)) if ip.is_unspecified() => Host::Ip(Ipv4Addr::LOCALHOST.into()),
            Host::Ip(IpAddr::V6(ip)) if ip.is_unspecified() => Host::Ip(Ipv6Addr::LOCALHOST.into()),
            // Other addresses are not in the server's certificate, which etcdctl checks.
            _ => return None,
        };
        Some(local.with_port(listen.port()))
    }
}

impl PortFlags {
    /// The addresses of a port that is off by default; `None` unless it listens. `host` is what the
    /// node advertises in place of a wildcard.
    pub fn complete_optional(self, host: impl FnOnce() -> Host) -> Option<PortAddresses> {
        let first = exposed(&self.listen).or_else(|| self.listen.first())?;
        let derive = || match first.host().is_wildcard() {
            true => host().with_port(first.port()),
            false => first.clone(),
        };
        Some(PortAddresses {
            advertise: self.advertise.unwrap_or_else(derive),
            listen: self.listen,
        })
    }
}

fn exposed(listen: &[HostPort]) -> Option<&HostPort> {
    listen.iter().find(|it| !it.host().is_loopback())
}

impl Addresses {
    /// Each port with the name used in its flags.
    pub(crate) fn by_name(&self) -> [(&'static str, &PortAddresses); 4] {
        [
            ("client", &self.client),
            ("peer", &self.peer),
            ("gossip", &self.gossip),
            ("admin", &self.admin),
        ]
    }
}

impl Default for Addresses {
    fn default() -> Self {
        AddressFlags::default().complete(|| None)
    }
}

impl AddressFlags {
    /// Fills in the defaults. A port advertises, in order of preference: its own advertise flag,
    /// the common advertised host, or its first specific non-loopback listen address. If it listens
    /// on a wildcard, it advertises the host of another port, or else `default_route`, this
    /// machine's outgoing address.
    pub fn complete(self, default_route: impl Fn() -> Option<IpAddr>) -> Addresses {
        let ports = [&self.peer, &self.gossip, &self.client, &self.admin];
        let given = ports
            .iter()
            .flat_map(|it| it.advertise.iter().chain(&it.listen));
        let is_specific = |host: &Host| !host.is_loopback() && !host.is_wildcard();
        let other_port_host = given.map(HostPort::host).find(is_specific);
        let for_wildcard = || {
            let routed = || Host::Ip(default_route().unwrap_or(IpAddr::V4(Ipv4Addr::LOCALHOST)));
            other_port_host.clone().unwrap_or_else(routed)
        };
        let complete = |flags: PortFlags, default_port: u16| {
            let mut listen = flags.listen;
            if listen.is_empty() {
                listen.push(SocketAddr::from((Ipv4Addr::LOCALHOST, default_port)).into());
            }
            let specific = listen.iter().find(|it| is_specific(&it.host()));
            let derive = || match (exposed(&listen), &self.advertise, specific) {
                (None, ..) => listen[0].clone(),
                (Some(address), Some(host), _) => host.with_port(address.port()),
                (Some(_), None, Some(address)) => address.clone(),
                (Some(address), None, None) => for_wildcard().with_port(address.port()),
            };
            let advertise = flags.advertise.unwrap_or_else(derive);
            PortAddresses { listen, advertise }
        };
        Addresses {
            client: complete(self.client, 2379),
            peer: complete(self.peer, 2380),
            gossip: complete(self.gossip, 7946),
            admin: complete(self.admin, 9901),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn listen(addresses: &str) -> PortFlags {
        PortFlags {
            listen: addresses.split(',').map(|it| it.parse().unwrap()).collect(),
            advertise: None,
        }
    }

    #[test]
    fn a_port_behind_nat_is_reached_over_loopback() {
        for (bound, advertised, expected) in [
            ("0.0.0.0:1", "192.0.2.1:2", Some("127.0.0.1:1")),
            ("[::]:1", "m1.example.com:1", Some("[::1]:1")),
            ("0.0.0.0:1", "10.0.0.1:1", None),
            ("10.0.0.1:1", "192.0.2.1:1", None),
            ("127.0.0.1:1", "localhost:1", None),
        ] {
            let port = PortAddresses {
                listen: listen(bound).listen,
                advertise: advertised.parse().unwrap(),
            };
            let local = port.behind_nat(|ip| ip == IpAddr::from([10, 0, 0, 1]));
            assert_eq!(local.map(|it| it.to_string()).as_deref(), expected);
        }
    }

    fn advertised(flags: AddressFlags) -> [String; 4] {
        let addresses = flags.complete(|| "192.0.2.9".parse().ok());
        addresses.by_name().map(|(_, it)| it.advertise.to_string())
    }

    #[test]
    fn a_wildcard_advertises_another_ports_host_or_the_outgoing_address() {
        let flags = AddressFlags {
            client: listen("0.0.0.0:1"),
            ..AddressFlags::default()
        };
        let [client, peer, ..] = advertised(flags.clone());
        assert_eq!((&*client, &*peer), ("192.0.2.9:1", "127.0.0.1:2380"));
        let peer = listen("n1.example:2");
        assert_eq!(
            advertised(AddressFlags { peer, ..flags })[0],
            "n1.example:1"
        );
    }

    #[test]
    fn an_optional_port_advertises_a_reachable_address() {
        let advertised = |flags: PortFlags| {
            let port = flags.complete_optional(|| "n1.example".parse().unwrap());
            port.map(|it| it.advertise.to_string())
        };
        assert_eq!(advertised(PortFlags::default()), None);
        assert_eq!(advertised(listen("127.0.0.1:1")).unwrap(), "127.0.0.1:1");
        let both = listen("127.0.0.1:1,0.0.0.0:2");
        assert_eq!(advertised(both).unwrap(), "n1.example:2");
    }

    #[test]
    fn prefers_to_advertise_a_non_loopback_address() {
        let flags = AddressFlags {
            client: listen("127.0.0.1:1,192.0.2.1:2"),
            ..AddressFlags::default()
        };
        assert_eq!(advertised(flags)[0], "192.0.2.1:2");
    }

    #[test]
    fn advertise_flags_win_and_the_common_host_skips_loopback_ports() {
        let flags = AddressFlags {
            client: PortFlags {
                advertise: "lb.example:443".parse().ok(),
                ..listen("0.0.0.0:1")
            },
            peer: listen("192.0.2.1:2"),
            gossip: listen("[::]:3"),
            advertise: "n1.example".parse().ok(),
            ..AddressFlags::default()
        };
        let expected = [
            "lb.example:443",
            "n1.example:2",
            "n1.example:3",
            "127.0.0.1:9901",
        ];
        assert_eq!(advertised(flags), expected);
    }
}
