//! The options for machines that move and are replaced, in a mesh with the built-in CA.

use std::time::Duration;

use mesh_identity::Fingerprint;
use model::{Host, HostPort};

/// The settings that only a node with the built-in CA has.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FleetOptions {
    /// The host to remember for the next start.
    pub advertise: Option<AdvertisedHost>,
    /// Client addresses at which to look for the servers if none of the listed ones responds.
    pub servers: Vec<HostPort>,
    /// The root in the token that `skein join` was given.
    pub token_root: Option<Fingerprint>,
    /// Further hosts for a server's certificate.
    pub tls_names: Vec<String>,
    /// How long an agent may be down before this server, as leader, removes it.
    pub remove_dead_agents_after: Option<Duration>,
    /// The most agents that this server, as leader, puts into one gossip cell.
    pub gossip_cell_size: Option<u16>,
}

impl FleetOptions {
    /// The default lets the digest of a cell fit one datagram.
    pub fn cell_size(&self) -> usize {
        self.gossip_cell_size.unwrap_or(16).into()
    }
}

/// The host that a node advertises by default.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AdvertisedHost {
    /// The host.
    pub host: Host,
    /// Whether it comes from the machine's routes, and so is detected again at the next start.
    pub is_detected: bool,
}
