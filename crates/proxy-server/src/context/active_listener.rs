//! A listener as the applied config defines it: its settings, address, counters and certificates.

use std::net::SocketAddr;
use std::sync::Arc;

use proxy_config::compiled::Listener;
use tls::ServerContext;

use crate::stats::counters::ListenerCounters;

/// The listener that is served at an address. The same for all workers.
#[derive(Debug, Clone)]
pub(crate) struct ActiveListener {
    pub(crate) config: Arc<Listener>,
    /// The bound address.
    pub(crate) address: SocketAddr,
    /// The listener's name.
    pub(crate) label: Arc<str>,
    /// One set per worker. They persist across config changes.
    pub(crate) counters: Arc<[ListenerCounters]>,
    /// Present if the listener terminates TLS and its certificates are loaded.
    pub(crate) acceptor: Option<Arc<ServerContext>>,
}

impl ActiveListener {
    /// The counters of the worker with this index.
    pub(crate) fn counters(&self, worker: usize) -> &ListenerCounters {
        &self.counters[worker]
    }
}
