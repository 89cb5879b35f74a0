//! A listener as the applied config defines it: its settings, address, counters and certificates.

use std::net::SocketAddr;
use std::sync::Arc;

use proxy_config::compiled::{Listener, ResourceName};
use tls::ServerContext;

use crate::outbound::options::ServiceOptions;
use crate::stats::counters::ListenerCounters;

/// The listener that is served at an address. The same for all workers.
#[derive(Debug, Clone)]
pub(crate) struct ActiveListener {
    pub(crate) config: Arc<Listener>,
    pub(crate) role: ListenerRole,
    /// The bound address.
    pub(crate) address: SocketAddr,
    /// The listener's name.
    pub(crate) label: Arc<str>,
    /// One set per worker. They persist across config changes.
    pub(crate) counters: Arc<[ListenerCounters]>,
    /// Present if the listener terminates TLS and its certificates are loaded.
    pub(crate) acceptor: Option<Arc<ServerContext>>,
}

/// Whose connections a listener accepts.
#[derive(Debug, Clone)]
pub(crate) enum ListenerRole {
    /// A Listener resource declares it.
    Edge,
    /// Other nodes call this node's instances on it.
    ServicePort,
    /// Local processes call services on it.
    Outbound(Arc<OutboundListener>),
}

/// The proxy port, or one port of a service's loopback address.
#[derive(Debug)]
pub(crate) struct OutboundListener {
    /// The service that the address belongs to; `None` for the proxy port.
    pub(crate) service: Option<ResourceName>,
    pub(crate) options: Arc<ServiceOptions>,
}

impl ListenerRole {
    pub(crate) fn is_outbound(&self) -> bool {
        matches!(self, Self::Outbound(_))
    }

    /// Whether it is a service's address, whose one socket all workers accept from.
    pub(crate) fn is_service_address(&self) -> bool {
        matches!(self, Self::Outbound(outbound) if outbound.service.is_some())
    }
}

impl ActiveListener {
    /// The counters of the worker with this index.
    pub(crate) fn counters(&self, worker: usize) -> &ListenerCounters {
        &self.counters[worker]
    }
}
