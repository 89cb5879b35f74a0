//! Endpoint addresses.

use std::fmt;
use std::net::{Ipv6Addr, SocketAddr};
use std::str::FromStr;
use std::sync::Arc;

use super::{ValueError, text_form};
use crate::value::dns_name::DnsName;
use crate::value::tls::FilePath;

const UNIX: &str = "unix:";
const SERVICE: &str = "srv:";
/// The size of `sun_path`, without the terminating NUL.
const UNIX_BYTES_MAX: usize = 107;
/// The discard-only prefix (RFC 6666), which no real endpoint uses.
const DISCARD_PREFIX: [u16; 4] = [0x100, 0, 0, 0];

/// An endpoint address: an IP address and port, a Unix socket, or a DNS name.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Address {
    /// An IP address and a port.
    Ip(SocketAddr),
    /// A Unix socket on the node.
    Unix(Arc<str>),
    /// A name to resolve.
    Name(DnsName),
}

impl Address {
    /// The address that identifies the endpoint; `None` for a DNS name. A Unix socket gets a
    /// synthetic address in 100::/64, which is the same on all nodes and in all versions.
    pub fn identity(&self) -> Option<SocketAddr> {
        match self {
            Self::Name(_) => None,
            Self::Ip(address) => Some(*address),
            Self::Unix(path) => Some(synthetic_address(path, 1)),
        }
    }

    /// The path of the socket, if it is one.
    pub fn socket(&self) -> Option<&Arc<str>> {
        match self {
            Self::Ip(_) | Self::Name(_) => None,
            Self::Unix(path) => Some(path),
        }
    }

    /// The name, if it is one.
    pub fn name(&self) -> Option<&DnsName> {
        match self {
            Self::Name(name) => Some(name),
            Self::Ip(_) | Self::Unix(_) => None,
        }
    }
}

/// An address that stands for `text`, and that is never dialed.
pub(crate) fn synthetic_address(text: &str, port: u16) -> SocketAddr {
    let [a, b, c, d] = DISCARD_PREFIX;
    let hash = fnv(text.as_bytes());
    let [e, f, g, h] = [48, 32, 16, 0].map(|bits| (hash >> bits & 0xffff) as u16);
    SocketAddr::from((Ipv6Addr::new(a, b, c, d, e, f, g, h), port))
}

/// FNV-1a of 64 bits (Fowler, Noll, Vo).
fn fnv(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3)
    })
}

impl FromStr for Address {
    type Err = ValueError;

    fn from_str(text: &str) -> Result<Self, ValueError> {
        if let Some(path) = text.strip_prefix(UNIX) {
            let known: FilePath = path.parse().map_err(|_| {
                ValueError(format!(
                    "{text:?} is not a Unix socket; use an absolute path, such as \
                     unix:/run/app.sock"
                ))
            })?;
            if path.len() > UNIX_BYTES_MAX {
                return Err(ValueError(format!(
                    "{text:?} is too long for a Unix socket; give a path of at most \
                     {UNIX_BYTES_MAX} bytes"
                )));
            }
            return Ok(Self::Unix(known.as_str().into()));
        }
        if text.starts_with(SERVICE) {
            return text.parse().map(Self::Name);
        }
        if let Some((scheme, _)) = text.split_once("://") {
            let tls = match &*scheme.to_ascii_lowercase() {
                "https" | "grpcs" | "wss" | "tls" => ", and add `tls: {}` to the Cluster",
                _ => "",
            };
            return Err(ValueError(format!(
                "{text:?} is a URL, not an address to connect to; write ip:port or host:port \
                 without a scheme or path{tls}"
            )));
        }
        match text.parse::<SocketAddr>() {
            Ok(address) if address.port() > 0 && !address.ip().is_unspecified() => {
                Ok(Self::Ip(address))
            }
            _ => text.parse().map(Self::Name).map_err(|_| {
                ValueError(format!(
                    "{text:?} is not an address to connect to; write ip:port such as \
                     10.0.0.1:8000, host:port, srv:_service._tcp.domain, or unix:/path"
                ))
            }),
        }
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Ip(address) => address.fmt(f),
            Self::Unix(path) => write!(f, "{UNIX}{path}"),
            Self::Name(name) => name.fmt(f),
        }
    }
}

text_form!(
    Address,
    "`ip:port`, `host:port` for a DNS name, `srv:_service._tcp.domain` for SRV records, or \
     `unix:/path` for a socket on the node.",
    "^(unix:/.*[^/]|srv:_.*|.*:[0-9]+)$"
);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn socket_paths_are_absolute_and_fit_sun_path() {
        let longest = format!("unix:/{}", "a".repeat(UNIX_BYTES_MAX - 1));
        for good in ["unix:/run/app.sock", &longest] {
            let address: Address = good.parse().unwrap();
            assert_eq!(address.to_string(), good);
            assert_eq!(&**address.socket().unwrap(), &good[UNIX.len()..]);
        }
        for (bad, expected) in [
            ("unix:", "use an absolute path"),
            ("unix:app.sock", "use an absolute path"),
            ("unix:/run/", "use an absolute path"),
            ("unix:/a\0b", "use an absolute path"),
            (&*format!("{longest}a"), "at most 107 bytes"),
            ("unix:@name", "use an absolute path"),
            ("unix", "or unix:/path"),
        ] {
            let error = bad.parse::<Address>().unwrap_err().to_string();
            assert!(error.contains(expected), "{bad}: {error}");
        }
    }

    /// Nodes of different versions exchange this address.
    #[test]
    fn the_synthetic_address_of_a_socket_is_stable() {
        let address = |text: &str| text.parse::<Address>().unwrap();
        let identity = |text: &str| address(text).identity().unwrap().to_string();
        assert_eq!(
            identity("unix:/run/app.sock"),
            "[100::aa16:27ef:881e:dbbf]:1"
        );
        assert_eq!(identity("10.0.0.1:80"), "10.0.0.1:80");
        assert_ne!(identity("unix:/a"), identity("unix:/b"));
    }
}
