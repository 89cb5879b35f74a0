//! A listener as the applied config defines it: its settings, address, counters and certificates.

use std::net::SocketAddr;
use std::sync::Arc;

use http::HeaderValue;
use proxy_config::compiled::{Listener, ResourceName};
use tls::ServerContext;
use tokio::sync::watch;

use crate::outbound::addresses::ServiceAddresses;
use crate::outbound::callers::Identified;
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
    /// Present if the listener serves HTTP/3 and its UDP socket is bound.
    pub(crate) alt_svc: Option<HeaderValue>,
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

/// A listener for local callers.
#[derive(Debug)]
pub(crate) struct OutboundListener {
    pub(crate) kind: OutboundKind,
    pub(crate) options: Arc<ServiceOptions>,
    pub(crate) addresses: watch::Receiver<Arc<ServiceAddresses>>,
}

/// How the callers of a listener choose a service.
#[derive(Debug)]
pub(crate) enum OutboundKind {
    /// By the host of each request.
    ProxyPort,
    /// By dialling this listener's address.
    Address,
    /// By the address that their network namespace has redirected here. All are this service.
    Workload(Identified),
}

impl ListenerRole {
    pub(crate) fn is_outbound(&self) -> bool {
        matches!(self, Self::Outbound(_))
    }

    /// Whether its clients have dialled a service's address. All workers accept from its one socket.
    pub(crate) fn is_service_address(&self) -> bool {
        matches!(self, Self::Outbound(it) if !matches!(it.kind, OutboundKind::ProxyPort))
    }

    /// The calling service, if it is the listener of a workload.
    pub(crate) fn workload(&self) -> Option<&ResourceName> {
        let Self::Outbound(outbound) = self else {
            return None;
        };
        match &outbound.kind {
            OutboundKind::Workload(caller) => Some(&caller.service),
            OutboundKind::ProxyPort | OutboundKind::Address => None,
        }
    }
}

impl ActiveListener {
    /// The counters of the worker with this index.
    pub(crate) fn counters(&self, worker: usize) -> &ListenerCounters {
        &self.counters[worker]
    }
}
