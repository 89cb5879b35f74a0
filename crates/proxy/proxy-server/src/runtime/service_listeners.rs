//! What the node learns about the listeners for service calls.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use proxy_config::compiled::ResourceName;

use crate::outbound::addresses::ServiceAddresses;
use crate::outbound::callee::Callee;
use crate::outbound::network::{CallerNetwork, to_workload};

/// The bound addresses for service calls. Empty while the config has no Service.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ServiceListeners {
    /// Where other nodes reach this node's instances.
    pub service_port: Option<SocketAddr>,
    /// The HTTP proxy for local callers.
    pub proxy_port: Option<SocketAddr>,
    /// Where the node serves the services' keys. The node binds it, with `SO_REUSEPORT`.
    pub keys_port: Option<SocketAddr>,
    /// The loopback address of each service that can be called there. A service is omitted if it
    /// has not been opened, if none of its ports is bound, or if another process holds one and
    /// would receive its calls.
    pub addresses: BTreeMap<ResourceName, Ipv4Addr>,
    /// What could not be bound.
    pub errors: Vec<ServiceListenerError>,
    /// All addresses, bound or not.
    pub(super) assigned: Arc<ServiceAddresses>,
}

impl ServiceListeners {
    /// The address that DNS returns for a service.
    pub fn address_of(&self, service: &ResourceName) -> Option<Ipv4Addr> {
        self.addresses.get(service).copied()
    }

    /// The address at which a caller in `network` can reach `callee` now.
    pub(super) fn address_in(&self, network: CallerNetwork, callee: &Callee) -> Option<Ipv4Addr> {
        let address = self.assigned.get(callee)?;
        match network {
            CallerNetwork::Shared => self.assigned.open().contains(callee).then_some(address),
            CallerNetwork::Workload => Some(to_workload(address)),
        }
    }
}

/// A listener for service calls that could not be opened.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{purpose}: {message}")]
pub struct ServiceListenerError {
    /// Which listener, such as `the proxy port` or `the address of service api`.
    pub purpose: String,
    /// The problem and its remedy.
    pub message: String,
}
