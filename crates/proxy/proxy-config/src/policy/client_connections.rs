//! A listener's limit on the connections of one client.

use std::fmt;
use std::net::IpAddr;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::value::network::{Network, NetworkSet};

/// Limits the connections that one client has open to a listener on each node. A client is an IPv4
/// address or an IPv6 /64 network, from the PROXY header if there is one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ClientConnectionsSpec {
    /// The number of connections. Further ones are closed without a response.
    pub max: u32,
    /// The addresses that have no limit, in addition to `trusted_proxies`.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub exempt: Vec<Network>,
}

impl ClientConnectionsSpec {
    pub(crate) fn compile(&self) -> ClientConnections {
        let Self { max, exempt } = self;
        ClientConnections {
            max: *max,
            exempt: NetworkSet::new(exempt),
        }
    }
}

/// A compiled limit on the connections of one client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClientConnections {
    max: u32,
    exempt: NetworkSet,
}

impl ClientConnections {
    pub(crate) fn max_for(&self, peer: IpAddr) -> Option<u32> {
        (!self.exempt.contains(peer)).then_some(self.max)
    }
}

impl fmt::Display for ClientConnections {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "at most {}", self.max)?;
        if !self.exempt.networks().is_empty() {
            write!(f, ", except {}", self.exempt)?;
        }
        Ok(())
    }
}
