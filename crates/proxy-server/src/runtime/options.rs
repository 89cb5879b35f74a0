//! What a proxy is started with, and why it may not start.
//!
//! Owns the defaults of a proxy by itself. Never starts anything.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use crate::certificates::private_keys::{PlaintextKeys, PrivateKeys};
use crate::context::CONNECTIONS_MAX;

/// How to start a proxy.
pub struct ProxyOptions {
    /// Worker threads; 0: as many as there are cores.
    pub workers: usize,
    /// Clients' connections at a time, 50,000 at most; more are turned away.
    pub connections: usize,
    /// Where the access log goes, when the config turns it on.
    pub access_log: Box<dyn io::Write + Send>,
    /// How often the files with certificates are looked at.
    pub reload_interval: Duration,
    /// Who opens the private keys of Secrets.
    pub private_keys: Arc<dyn PrivateKeys>,
}

impl Default for ProxyOptions {
    fn default() -> Self {
        Self {
            workers: 0,
            connections: CONNECTIONS_MAX,
            access_log: Box::new(io::stdout()),
            reload_interval: tls::RELOAD_INTERVAL,
            private_keys: Arc::new(PlaintextKeys),
        }
    }
}

/// Why the proxy did not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// A thread or its poller could not be made.
    #[error("cannot start a worker thread; raise the limits of threads and open files")]
    Thread(#[from] io::Error),
}
