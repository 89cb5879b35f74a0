//! The loopback ports of the machine that an isolated command may reach.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::str::FromStr;

/// A port that is passed into the namespace.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HostPort {
    /// `PORT` or `PORT/tcp`.
    Tcp(u16),
    /// `PORT/udp`.
    Udp(u16),
}

impl HostPort {
    /// The only addresses that are passed. The node would take the relay's connections for those of
    /// another service of its user, but identifies callers only in a [`model::ServiceRange`], which
    /// contains neither.
    pub const ADDRESSES: [IpAddr; 2] = [
        IpAddr::V4(Ipv4Addr::LOCALHOST),
        IpAddr::V6(Ipv6Addr::LOCALHOST),
    ];

    pub(crate) fn number(self) -> u16 {
        let (Self::Tcp(number) | Self::Udp(number)) = self;
        number
    }

    pub(crate) fn covers(self, destination: SocketAddr) -> bool {
        destination.port() == self.number() && Self::ADDRESSES.contains(&destination.ip())
    }
}

impl FromStr for HostPort {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (number, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
        match (number.parse::<u16>(), protocol) {
            (Ok(53), _) => Err("port 53 is Skein's resolver, which forwards to the machine's"),
            (Ok(number @ 1..), "tcp") => Ok(Self::Tcp(number)),
            (Ok(number @ 1..), "udp") => Ok(Self::Udp(number)),
            _ => Err("expected a port from 1 to 65535, such as 25 or 8125/udp"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_localhost_is_passed() {
        let covers = |text: &str| HostPort::Tcp(949).covers(text.parse().unwrap());
        assert!(covers("127.0.0.1:949") && covers("[::1]:949"));
        for other in ["127.77.0.1:949", "[::ffff:127.77.0.1]:949", "127.0.0.1:948"] {
            assert!(!covers(other), "{other}");
        }
    }
}
