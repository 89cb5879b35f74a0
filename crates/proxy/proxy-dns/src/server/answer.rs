//! What the mesh knows about a name, whichever type of record was asked for.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

/// The result of a look-up. Nodes send it to the holders of workloads, which may be older.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Answer {
    /// The name is not one of the mesh.
    Outside,
    /// The name is under `skein.`, and does not exist.
    Absent,
    /// The records cannot be given now. Unlike their absence, this must not be cached.
    Unavailable,
    /// The name exists.
    Found(Records),
    /// The name exists, but could also be a public one, which then takes precedence.
    Fallback(Records),
}

/// The records at one name.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Records {
    /// The A and AAAA records.
    pub addresses: Vec<IpAddr>,
    /// The SRV records.
    pub targets: Vec<SrvTarget>,
}

/// One SRV record (RFC 2782).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SrvTarget {
    /// The name to dial, without a final dot.
    pub host: String,
    /// The address of `host`, if it is known without a look-up.
    pub address: Option<IpAddr>,
    /// The port to dial.
    pub port: u16,
    /// The priority level; 0 is preferred.
    pub priority: u16,
    /// The relative weight.
    pub weight: u16,
}

impl Answer {
    /// A name without records, or none. A name that only has names below it exists too, because
    /// resolvers assume that nothing is below NXDOMAIN (RFC 8020).
    pub(super) fn empty_if(exists: bool) -> Self {
        match exists {
            true => Self::Found(Records::default()),
            false => Self::Absent,
        }
    }

    pub(super) fn addresses(mut addresses: Vec<IpAddr>) -> Self {
        addresses.sort_unstable();
        addresses.dedup();
        let targets = Vec::new();
        Self::Found(Records { addresses, targets })
    }
}
