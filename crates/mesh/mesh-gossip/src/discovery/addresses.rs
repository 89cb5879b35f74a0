//! This node's bound and advertised gossip addresses, and whether they can reach a seed.

use std::net::{IpAddr, SocketAddr, UdpSocket};

/// The two gossip addresses of this node.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Addresses {
    /// The socket's local address; may be a wildcard.
    pub(crate) bound: SocketAddr,
    /// Where other nodes reach this one.
    pub(crate) advertised: SocketAddr,
}

/// Why this node cannot reach a seed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SeedError {
    /// A socket bound to loopback cannot send to another host.
    #[error(
        "cannot reach {seed}: gossip is bound to the loopback address {bound}, and the seed is \
         on another host; set --gossip-addr to the address of a network interface"
    )]
    Loopback {
        /// The seed as it was given.
        seed: String,
        /// The socket's local address.
        bound: SocketAddr,
    },
    /// One of the two is IPv4 and the other IPv6.
    #[error(
        "cannot reach {seed}: it has no address of the same IP version as this node's gossip \
         address {advertised}; use one IP version for --gossip-addr and --join"
    )]
    IpVersion {
        /// The seed as it was given.
        seed: String,
        /// This node's advertised address.
        advertised: SocketAddr,
    },
}

impl Addresses {
    /// Advertises `advertised` if set (port 0 means the bound port), otherwise the bound address.
    pub(crate) fn new(bound: SocketAddr, advertised: Option<SocketAddr>) -> Self {
        let mut advertised = advertised.unwrap_or(bound);
        if advertised.port() == 0 {
            advertised.set_port(bound.port());
        }
        Self { bound, advertised }
    }

    /// Checks that this node can reach `address`, which `seed` resolved to.
    pub(crate) fn check_seed(&self, seed: &str, address: SocketAddr) -> Result<(), SeedError> {
        if address.is_ipv4() != self.advertised.is_ipv4() {
            return Err(SeedError::IpVersion {
                seed: seed.to_owned(),
                advertised: self.advertised,
            });
        }
        if self.bound.ip().is_loopback() && !is_local(address.ip()) {
            return Err(SeedError::Loopback {
                seed: seed.to_owned(),
                bound: self.bound,
            });
        }
        Ok(())
    }
}

/// Whether `ip` belongs to this host: only such an address can be bound.
fn is_local(ip: IpAddr) -> bool {
    let is_foreign = |error: std::io::Error| error.kind() == std::io::ErrorKind::AddrNotAvailable;
    ip.is_loopback() || !UdpSocket::bind((ip, 0)).is_err_and(is_foreign)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(text: &str) -> SocketAddr {
        text.parse().unwrap()
    }

    #[test]
    fn port_zero_advertises_the_bound_port() {
        let advertised =
            |given: Option<&str>| Addresses::new(at("127.0.0.1:7946"), given.map(at)).advertised;
        assert_eq!(advertised(None), at("127.0.0.1:7946"));
        assert_eq!(advertised(Some("127.0.0.2:0")), at("127.0.0.2:7946"));
        assert_eq!(advertised(Some("127.0.0.2:9")), at("127.0.0.2:9"));
    }

    #[test]
    fn a_loopback_socket_reaches_only_this_host() {
        let loopback = Addresses::new(at("127.0.0.1:7946"), None);
        assert_eq!(loopback.check_seed("a", at("127.0.0.2:7946")), Ok(()));
        let remote = at("203.0.113.7:7946");
        let error = loopback.check_seed("far:7946", remote).unwrap_err();
        assert!(matches!(error, SeedError::Loopback { .. }));
        let text = error.to_string();
        assert!(text.contains("far:7946") && text.contains("--gossip-addr"));
        let wildcard = Addresses::new(at("0.0.0.0:7946"), Some(at("203.0.113.1:0")));
        assert_eq!(wildcard.check_seed("far:7946", remote), Ok(()));
    }
}
