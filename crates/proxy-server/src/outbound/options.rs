//! The start-up options for calls between services.

use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;

use super::callers::Callers;
use super::egress::{Egress, SystemEgress};
use super::range::ServiceRange;

/// The default port of the HTTP proxy that local services call through.
pub const PROXY_PORT: u16 = 7949;

/// Where a node listens for service calls, while the config has a Service.
#[derive(Clone)]
pub struct ServiceOptions {
    /// The service port, on which other nodes reach this node's instances.
    pub bind: Option<SocketAddr>,
    /// The loopback addresses of the proxy port and of the services.
    pub range: ServiceRange,
    /// The port of the HTTP proxy, on the first address of `range`.
    pub proxy_port: u16,
    /// Identifies local callers.
    pub callers: Arc<dyn Callers>,
    /// Resolves the hosts outside the mesh that callers reach through the proxy port.
    pub egress: Arc<dyn Egress>,
}

impl ServiceOptions {
    /// Options with the default proxy port and the system's resolver.
    pub fn new(bind: Option<SocketAddr>, range: ServiceRange, callers: Arc<dyn Callers>) -> Self {
        Self {
            bind,
            range,
            proxy_port: PROXY_PORT,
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
            .field("proxy_port", &self.proxy_port)
            .finish_non_exhaustive()
    }
}
