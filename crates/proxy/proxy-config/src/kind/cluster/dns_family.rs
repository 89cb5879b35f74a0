//! Which of a host's addresses become endpoints.
//!
//! A node resolves each name once for all clusters, so the family selects from that result.

use std::net::SocketAddr;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The addresses of a DNS name that a cluster uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum DnsFamily {
    /// Both IPv4 and IPv6.
    #[default]
    All,
    /// Only IPv4.
    V4Only,
    /// Only IPv6.
    V6Only,
    /// IPv4, or IPv6 for a host without an IPv4 address.
    V4Preferred,
    /// IPv6, or IPv4 for a host without an IPv6 address. Envoy calls this `AUTO`.
    V6Preferred,
}

impl DnsFamily {
    /// The keyword in the config.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::All => "all",
            Self::V4Only => "v4_only",
            Self::V6Only => "v6_only",
            Self::V4Preferred => "v4_preferred",
            Self::V6Preferred => "v6_preferred",
        }
    }

    /// How many of a host's addresses are used.
    pub(super) fn select(self, host: AddressCounts) -> AddressCounts {
        match (self, host.v4, host.v6) {
            (Self::V4Only, v4, _) | (Self::V4Preferred, v4 @ 1.., _) => AddressCounts { v4, v6: 0 },
            (Self::V6Only, _, v6) | (Self::V6Preferred, _, v6 @ 1..) => AddressCounts { v4: 0, v6 },
            (Self::All | Self::V4Preferred | Self::V6Preferred, ..) => host,
        }
    }
}

/// The number of addresses that a host has in each family.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct AddressCounts {
    v4: u32,
    v6: u32,
}

impl AddressCounts {
    /// These counts with one more address.
    #[must_use]
    pub fn with(self, address: SocketAddr) -> Self {
        Self {
            v4: self.v4 + u32::from(address.is_ipv4()),
            v6: self.v6 + u32::from(address.is_ipv6()),
        }
    }

    pub(super) fn total(self) -> u32 {
        self.v4 + self.v6
    }

    pub(super) fn has_family_of(self, address: SocketAddr) -> bool {
        match address {
            SocketAddr::V4(_) => self.v4 > 0,
            SocketAddr::V6(_) => self.v6 > 0,
        }
    }
}
