//! The loopback network from which a node gives each service an address.

use std::fmt;
use std::net::Ipv4Addr;
use std::ops::Range;
use std::str::FromStr;

/// The longest prefix, which leaves 253 addresses for services.
const PREFIX_MAX: u8 = 24;

/// A network within `127.0.0.0/8`. Its first host address has the proxy port and DNS, and the
/// others are for services.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ServiceRange {
    network: Ipv4Addr,
    prefix: u8,
}

/// Why a text is not a [`ServiceRange`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ParseRangeError {
    /// It is not in CIDR notation.
    #[error("not an IPv4 network; write it like 127.77.0.0/16")]
    Malformed,
    /// Other machines could reach its addresses.
    #[error("not a loopback network; choose one within 127.0.0.0/8, such as 127.77.0.0/16")]
    NotLoopback,
    /// Its prefix is longer than 24 bits.
    #[error("the network is too small; use a prefix of /{PREFIX_MAX} or shorter")]
    TooSmall,
    /// It contains the address that other programs listen on.
    #[error("the network contains 127.0.0.1; choose another, such as 127.77.0.0/16")]
    ContainsLocalhost,
    /// The address is not the network's own.
    #[error("the address has bits set beyond the prefix; write {0}")]
    HostBits(ServiceRange),
}

impl ServiceRange {
    /// The address of the proxy port and the DNS server.
    pub fn first(self) -> Ipv4Addr {
        Ipv4Addr::from_bits(self.network.to_bits() + 1)
    }

    /// Whether `address` is in this network.
    pub fn contains(self, address: Ipv4Addr) -> bool {
        address.to_bits() & !self.host_mask() == self.network.to_bits()
    }

    /// The network's own address, on which nothing listens.
    pub fn unused(self) -> Ipv4Addr {
        self.network
    }

    /// The addresses for services, as numbers.
    pub fn assignable(self) -> Range<u32> {
        self.first().to_bits() + 1..self.network.to_bits() + self.host_mask()
    }

    fn host_mask(self) -> u32 {
        u32::MAX >> self.prefix
    }
}

impl Default for ServiceRange {
    fn default() -> Self {
        Self {
            network: Ipv4Addr::new(127, 77, 0, 0),
            prefix: 16,
        }
    }
}

impl FromStr for ServiceRange {
    type Err = ParseRangeError;

    fn from_str(text: &str) -> Result<Self, ParseRangeError> {
        let (address, prefix) = text.split_once('/').ok_or(ParseRangeError::Malformed)?;
        let (Ok(address), Ok(prefix @ 0..=32)) =
            (address.parse::<Ipv4Addr>(), prefix.parse::<u8>())
        else {
            return Err(ParseRangeError::Malformed);
        };
        if !address.is_loopback() || prefix < 8 {
            return Err(ParseRangeError::NotLoopback);
        }
        if prefix > PREFIX_MAX {
            return Err(ParseRangeError::TooSmall);
        }
        let network = Ipv4Addr::from_bits(address.to_bits() & !(u32::MAX >> prefix));
        let range = Self { network, prefix };
        if range.contains(Ipv4Addr::LOCALHOST) {
            return Err(ParseRangeError::ContainsLocalhost);
        }
        match network == address {
            true => Ok(range),
            false => Err(ParseRangeError::HostBits(range)),
        }
    }
}

impl fmt::Display for ServiceRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.network, self.prefix)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_range_round_trips() {
        let range = ServiceRange::default();
        assert_eq!("127.77.0.0/16".parse(), Ok(range));
        assert_eq!(range.to_string(), "127.77.0.0/16");
        assert_eq!(range.first(), Ipv4Addr::new(127, 77, 0, 1));
        assert_eq!(range.assignable().len(), 65_533);
    }

    #[test]
    fn rejects_unusable_networks() {
        for (text, error) in [
            ("127.77.0.0", ParseRangeError::Malformed),
            ("127.77.0.0/33", ParseRangeError::Malformed),
            ("::1/24", ParseRangeError::Malformed),
            ("10.0.0.0/16", ParseRangeError::NotLoopback),
            ("127.0.0.0/0", ParseRangeError::NotLoopback),
            ("127.77.0.0/25", ParseRangeError::TooSmall),
            ("127.77.0.0/32", ParseRangeError::TooSmall),
            ("127.77.0.0/8", ParseRangeError::ContainsLocalhost),
            (
                "127.77.0.1/16",
                ParseRangeError::HostBits(ServiceRange::default()),
            ),
        ] {
            assert_eq!(text.parse::<ServiceRange>(), Err(error), "{text}");
        }
    }
}
