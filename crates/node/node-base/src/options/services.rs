//! The addresses that a node uses for calls between services.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::str::FromStr;

use model::{Host, HostPort, ServiceRange};
use serde::Deserialize;
use service_local::SocketAddress;

use crate::options::addresses::PortAddresses;

pub const SERVICE_PORT: u16 = 7948;
const DNS_PORT: u16 = 53;

/// The `--service-…` flags.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ServiceAddresses {
    /// The service port, which other nodes call; by default on the gossip port's interface.
    pub bind: Option<SocketAddr>,
    /// The loopback addresses of the HTTP proxy and of the services.
    pub range: ServiceRange,
    /// The DNS server; by default on the first address of `range`.
    pub dns: Option<ServiceDns>,
    /// The socket that `skein run` connects to.
    pub socket: SocketAddress,
}

/// The value of `--service-dns`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub enum ServiceDns {
    /// The node runs no DNS server.
    Off,
    /// It listens here, on UDP and TCP.
    At(SocketAddr),
}

impl ServiceAddresses {
    /// The file of the socket, unless that is abstract.
    pub fn socket_path(&self) -> Option<&PathBuf> {
        match &self.socket {
            SocketAddress::Path(path) => Some(path),
            SocketAddress::Abstract(_) => None,
        }
    }

    /// Where the service port listens. No name is resolved, because the proxy starts without DNS.
    pub fn service_port(&self, gossip: &PortAddresses) -> SocketAddr {
        let ip = match gossip.listen.first().map(HostPort::host) {
            Some(Host::Ip(ip)) => ip,
            Some(name) if !name.is_loopback() => Ipv4Addr::UNSPECIFIED.into(),
            _ => Ipv4Addr::LOCALHOST.into(),
        };
        self.bind
            .unwrap_or_else(|| SocketAddr::new(ip, SERVICE_PORT))
    }

    /// Where the DNS server listens, unless it is disabled.
    pub fn dns_address(&self) -> Option<SocketAddr> {
        match self.dns {
            None => Some((self.range.first(), DNS_PORT).into()),
            Some(ServiceDns::At(address)) => Some(address),
            Some(ServiceDns::Off) => None,
        }
    }
}

impl FromStr for ServiceDns {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if text.eq_ignore_ascii_case("off") {
            return Ok(Self::Off);
        }
        let ip_alone = |_| text.parse().map(|ip| SocketAddr::new(ip, DNS_PORT));
        let address = text.parse().or_else(ip_alone).map(Self::At);
        address.map_err(|_| "not an address; use IP, IP:PORT or `off`".to_owned())
    }
}

impl TryFrom<String> for ServiceDns {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_dns_server_follows_the_range_unless_it_is_set() {
        let address = |flag: Option<&str>| {
            let addresses = ServiceAddresses {
                range: "127.9.8.0/24".parse().unwrap(),
                dns: flag.map(|it| it.parse().unwrap()),
                ..ServiceAddresses::default()
            };
            addresses.dns_address().map(|it| it.to_string())
        };
        assert_eq!(address(None).unwrap(), "127.9.8.1:53");
        assert_eq!(address(Some("127.0.0.2")).unwrap(), "127.0.0.2:53");
        assert_eq!(address(Some("[::1]:5353")).unwrap(), "[::1]:5353");
        assert_eq!(address(Some("off")), None);
        assert!("localhost:53".parse::<ServiceDns>().is_err());
    }
}
