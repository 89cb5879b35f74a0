//! The address of a node's port: an IP address or DNS name, and a port number.
//!
//! Parses and formats `HOST:PORT`. Names are not resolved here.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

/// The longest DNS name and the longest label in it (RFC 1035, 2.3.4).
const NAME_BYTES_MAX: usize = 253;
const LABEL_BYTES_MAX: usize = 63;

/// An IP address or a DNS name.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Host {
    /// An IP address.
    Ip(IpAddr),
    /// A DNS name in lower case.
    Name(Arc<str>),
}

/// `HOST:PORT`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum HostPort {
    /// An IP address and a port.
    Ip(SocketAddr),
    /// A DNS name in lower case and a port.
    Name(Arc<str>, u16),
}

/// An invalid host or address.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ParseAddressError {
    /// Not a [`Host`].
    #[error("invalid host {0:?}: expected an IP address or a host name")]
    Host(String),
    /// Not a [`HostPort`].
    #[error(
        "invalid address {0:?}: expected HOST:PORT, such as 10.0.0.1:2379, [::1]:2379 or \
         node1.example.com:2379"
    )]
    HostPort(String),
    /// A URL, as etcd's flags take.
    #[error("{0:?} is a URL; use HOST:PORT without a scheme (the certificate flags enable TLS)")]
    Url(String),
}

impl Host {
    /// Whether this is a loopback address or `localhost`. No other name counts as loopback.
    pub fn is_loopback(&self) -> bool {
        match self {
            Self::Ip(ip) => ip.to_canonical().is_loopback(),
            Self::Name(name) => &**name == "localhost",
        }
    }

    /// Whether it is `0.0.0.0` or `::`.
    pub fn is_wildcard(&self) -> bool {
        matches!(self, Self::Ip(ip) if ip.is_unspecified())
    }

    /// This host at `port`.
    pub fn with_port(&self, port: u16) -> HostPort {
        match self {
            Self::Ip(ip) => HostPort::Ip(SocketAddr::new(*ip, port)),
            Self::Name(name) => HostPort::Name(Arc::clone(name), port),
        }
    }
}

impl HostPort {
    /// The host.
    pub fn host(&self) -> Host {
        match self {
            Self::Ip(address) => Host::Ip(address.ip()),
            Self::Name(name, _) => Host::Name(Arc::clone(name)),
        }
    }

    /// The port.
    pub fn port(&self) -> u16 {
        match self {
            Self::Ip(address) => address.port(),
            Self::Name(_, port) => *port,
        }
    }

    /// The socket address, unless the host is a name.
    pub fn socket_addr(&self) -> Option<SocketAddr> {
        match self {
            Self::Ip(address) => Some(*address),
            Self::Name(..) => None,
        }
    }
}

impl From<SocketAddr> for HostPort {
    fn from(address: SocketAddr) -> Self {
        Self::Ip(address)
    }
}

fn dns_name(text: &str) -> Option<Arc<str>> {
    let is_label = |label: &str| {
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
        (1..=LABEL_BYTES_MAX).contains(&label.len()) && label.bytes().all(is_allowed)
    };
    let name = text.strip_suffix('.').unwrap_or(text);
    // `10.0.0.256` is a mistyped IP address, and the resolver would read `10.1` as one.
    let last = name.rsplit('.').next()?;
    let is_numeric = last.bytes().all(|byte| byte.is_ascii_digit());
    let is_name = name.len() <= NAME_BYTES_MAX && name.split('.').all(is_label) && !is_numeric;
    is_name.then(|| text.to_ascii_lowercase().into())
}

impl FromStr for Host {
    type Err = ParseAddressError;

    fn from_str(text: &str) -> Result<Self, ParseAddressError> {
        let bracketed = text.strip_prefix('[').and_then(|it| it.strip_suffix(']'));
        let ip = bracketed.unwrap_or(text).parse().ok().map(Self::Ip);
        ip.or_else(|| dns_name(text).map(Self::Name))
            .ok_or_else(|| ParseAddressError::Host(text.to_owned()))
    }
}

impl FromStr for HostPort {
    type Err = ParseAddressError;

    fn from_str(text: &str) -> Result<Self, ParseAddressError> {
        if let Ok(address) = text.parse() {
            return Ok(Self::Ip(address));
        }
        if text.contains("://") {
            return Err(ParseAddressError::Url(text.to_owned()));
        }
        let named = text.rsplit_once(':').and_then(|(host, port)| {
            let is_number = port.bytes().all(|byte| byte.is_ascii_digit());
            let port = port.parse().ok().filter(|_| is_number)?;
            Some(Self::Name(dns_name(host)?, port))
        });
        named.ok_or_else(|| ParseAddressError::HostPort(text.to_owned()))
    }
}

impl fmt::Display for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Ip(ip) => ip.fmt(f),
            Self::Name(name) => f.write_str(name),
        }
    }
}

impl fmt::Display for HostPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Ip(address) => address.fmt(f),
            Self::Name(name, port) => write!(f, "{name}:{port}"),
        }
    }
}

impl Serialize for HostPort {
    fn serialize<S: serde::Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        out.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for HostPort {
    fn deserialize<D: serde::Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        let text = String::deserialize(input)?;
        text.parse().map_err(serde::de::Error::custom)
    }
}

impl<'de> Deserialize<'de> for Host {
    fn deserialize<D: serde::Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        let text = String::deserialize(input)?;
        text.parse().map_err(serde::de::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_and_names_round_trip() {
        for text in [
            "10.0.0.1:2379",
            "[::1]:2379",
            "[fe80::1%2]:1",
            "node-1:0",
            "a_b.example.com.:65535",
        ] {
            assert_eq!(text.parse::<HostPort>().unwrap().to_string(), text);
        }
        let upper: HostPort = "Node.Example:1".parse().unwrap();
        assert_eq!(upper.to_string(), "node.example:1");
    }

    #[test]
    fn rejects_malformed_addresses() {
        let long = format!("{}:1", "a".repeat(64));
        for text in [
            "",
            "node",
            ":1",
            "node:",
            "node:+1",
            "node:65536",
            "10.0.0.256:1",
            "10.1:1",
            "::1:1",
            "a..b:1",
            "a b:1",
            "a/b:1",
            "u@a:1",
            "a\u{1b}:1",
            &long,
        ] {
            assert!(text.parse::<HostPort>().is_err(), "{text}");
        }
        let url = "https://a:1".parse::<HostPort>().unwrap_err();
        assert!(url.to_string().contains("without a scheme"), "{url}");
    }

    #[test]
    fn only_localhost_is_a_loopback_name() {
        let host = |text: &str| text.parse::<Host>().unwrap();
        for text in ["LocalHost", "127.0.0.9", "[::1]", "::ffff:127.0.0.1"] {
            assert!(host(text).is_loopback(), "{text}");
        }
        for text in ["localhost.example.com", "0.0.0.0", "10.0.0.1"] {
            assert!(!host(text).is_loopback(), "{text}");
        }
    }
}
