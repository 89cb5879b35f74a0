//! Listener addresses.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::str::FromStr;

use super::{ValueError, text_form};

/// Where a listener binds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Bind {
    /// `None`: the node's `--proxy-ip`.
    pub ip: Option<IpAddr>,
    /// The port, not 0.
    pub port: u16,
}

impl Bind {
    /// The address on a node.
    pub fn resolve(&self, proxy_ip: IpAddr) -> SocketAddr {
        SocketAddr::new(self.ip.unwrap_or(proxy_ip), self.port)
    }

    /// Whether a connection to `address` would arrive here, if the node's proxy address is the
    /// default. `is_local` returns whether an address other than loopback is the machine's.
    pub fn accepts(&self, address: SocketAddr, is_local: impl FnOnce(IpAddr) -> bool) -> bool {
        // The kernel delivers a connection to the unspecified address to localhost.
        let ip = match address.ip().to_canonical() {
            IpAddr::V4(Ipv4Addr::UNSPECIFIED) => Ipv4Addr::LOCALHOST.into(),
            IpAddr::V6(Ipv6Addr::UNSPECIFIED) => Ipv6Addr::LOCALHOST.into(),
            ip => ip,
        };
        self.port == address.port()
            && match self.ip {
                Some(own) if !own.is_unspecified() => own.to_canonical() == ip,
                Some(own) if own.is_ipv4() != ip.is_ipv4() => false,
                _ => ip.is_loopback() || is_local(ip),
            }
    }

    /// Whether the two could conflict on one node. The node's own address and a wildcard address
    /// conflict with every other of the same IP family; `[::]` covers IPv6 only.
    pub fn conflicts(&self, other: &Self) -> bool {
        let ips = self.ip.zip(other.ip);
        let families_differ = ips.is_some_and(|(a, b)| a.is_ipv4() != b.is_ipv4());
        let any = |ip: Option<IpAddr>| ip.is_none_or(|ip| ip.is_unspecified());
        self.port == other.port
            && !families_differ
            && (any(self.ip) || any(other.ip) || self.ip == other.ip)
    }
}

impl FromStr for Bind {
    type Err = ValueError;

    fn from_str(text: &str) -> Result<Self, ValueError> {
        let bare_port = (!text.contains(':')).then_some(text);
        let bind = match text.strip_prefix(':').or(bare_port) {
            Some(port) => port.parse().ok().map(|port| Self { ip: None, port }),
            None => text.parse().ok().map(|address: SocketAddr| Self {
                ip: Some(address.ip()),
                port: address.port(),
            }),
        };
        match bind {
            Some(bind) if bind.port > 0 => Ok(bind),
            _ => Err(ValueError(format!(
                "{text:?} is not an address to bind; write \":8080\" for the node's proxy address, \
                 or ip:port such as \"0.0.0.0:8080\""
            ))),
        }
    }
}

impl fmt::Display for Bind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.ip {
            Some(ip) => SocketAddr::new(ip, self.port).fmt(f),
            None => write!(f, ":{}", self.port),
        }
    }
}

text_form!(
    Bind,
    "`:port` for the node's proxy address, or `ip:port`. `0.0.0.0` binds all IPv4 addresses and \
     `[::]` all IPv6 addresses; `:port` serves both, unless the Defaults set `bind_ipv6: false`.",
    "^(.*:)?[0-9]+$",
    stored = |text| text.contains(':')
);
