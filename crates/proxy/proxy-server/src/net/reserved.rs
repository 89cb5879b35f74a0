//! The node's own addresses, which no Listener may take while the node does not hold them.

use std::net::{IpAddr, SocketAddr};

use model::ServiceRange;
use socket_store::{Endpoint as BindAddress, Transport};

/// The addresses of the node's own ports. It binds them after its listeners when it starts.
#[derive(Debug, Clone, Default)]
pub struct ReservedPorts {
    addresses: Vec<BindAddress>,
    /// The addresses of the HTTP proxy and the Services, on any port.
    pub(crate) range: Option<ServiceRange>,
}

impl ReservedPorts {
    /// Adds a port.
    pub fn add(&mut self, address: SocketAddr, is_udp: bool) {
        let transport = if is_udp {
            Transport::Udp
        } else {
            Transport::Tcp
        };
        if address.port() != 0 {
            self.addresses.push(BindAddress { transport, address });
        }
    }

    pub(super) fn contains(&self, requested: BindAddress) -> bool {
        let is_in_range = match (requested.address.ip(), self.range) {
            (IpAddr::V4(ip), Some(range)) => range.contains(ip),
            _ => false,
        };
        is_in_range || self.addresses.iter().any(|it| it.overlaps(requested))
    }
}
