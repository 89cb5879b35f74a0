//! The start-up options for calls between services.

use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;

use model::ServiceRange;

use super::callers::Callers;
use super::egress::{Egress, SystemEgress};

/// Where a node listens for service calls, while the config has a Service.
#[derive(Clone)]
pub struct ServiceOptions {
    /// The service port, on which other nodes reach this node's instances.
    pub bind: Option<SocketAddr>,
    /// The loopback addresses of the proxy port and of the services.
    pub range: ServiceRange,
    /// Whether the node has a DNS server. Without one, no service's address is bound.
    pub has_dns: bool,
    /// Identifies local callers.
    pub callers: Arc<dyn Callers>,
    /// Resolves the hosts outside the mesh that callers reach through the proxy port.
    pub egress: Arc<dyn Egress>,
}

impl ServiceOptions {
    /// Options for a node with a DNS server, which use the system's resolver.
    pub fn new(bind: Option<SocketAddr>, range: ServiceRange, callers: Arc<dyn Callers>) -> Self {
        Self {
            bind,
            range,
            has_dns: true,
            callers,
            egress: Arc::new(SystemEgress::default()),
        }
    }
}

impl fmt::Debug for ServiceOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ServiceOptions")
            .field("bind", &self.bind)
            .field("range", &self.range)
            .field("has_dns", &self.has_dns)
            .finish_non_exhaustive()
    }
}
