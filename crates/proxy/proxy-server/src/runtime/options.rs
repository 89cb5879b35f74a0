//! The proxy's start-up options and errors.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use proxy_filters::NodeContext;
use proxy_secrets::{PlaintextKeys, PrivateKeys};
use proxy_wasm::{ModuleSource, NoModules};
use tls::service::ServiceCertificates;

use crate::cluster::ClusterCapacity;
use crate::executor::Executor;
use crate::net::reserved::ReservedPorts;
use crate::outbound::options::ServiceOptions;

/// A node's limit of concurrent downstream connections, as Envoy recommends for edge proxies.
pub(super) const CONNECTIONS_MAX: usize = 50_000;

/// The options of [`ProxyServer::start`](crate::ProxyServer::start).
pub struct ProxyOptions {
    /// The number of worker threads; 0 means one per core.
    pub workers: usize,
    /// Where the workers run.
    pub executor: Executor,
    /// The limit of concurrent downstream connections, at most 50,000. Further ones are rejected.
    pub connections: usize,
    /// The share of the node's resources that one cluster may take by default.
    pub cluster_capacity: ClusterCapacity,
    /// The output of the access logs that have no file.
    pub access_log: Box<dyn io::Write + Send>,
    /// The node's data directory, in which no access log may be written and no file is served.
    pub data_dir: Option<PathBuf>,
    /// The directories below which routes may serve files.
    pub files_roots: Vec<PathBuf>,
    /// How often certificate files are checked for changes.
    pub reload_interval: Duration,
    /// Where to listen for calls between services; `None` disables them.
    pub services: Option<ServiceOptions>,
    /// The node's other ports.
    pub reserved: ReservedPorts,
    /// Decrypts the private keys of Secrets.
    pub private_keys: Arc<dyn PrivateKeys>,
    /// What the node provides to filters. The proxy sets its number of workers.
    pub node: NodeContext,
    /// Supplies the modules of plugins.
    pub modules: Arc<dyn ModuleSource>,
    /// The certificates for calls between services. The node fills them in.
    pub service_certificates: ServiceCertificates,
}

impl Default for ProxyOptions {
    fn default() -> Self {
        Self {
            workers: 0,
            executor: Executor::Threads,
            connections: CONNECTIONS_MAX,
            cluster_capacity: ClusterCapacity::default(),
            access_log: Box::new(io::stdout()),
            data_dir: None,
            files_roots: Vec::new(),
            reload_interval: tls::RELOAD_INTERVAL,
            services: None,
            reserved: ReservedPorts::default(),
            private_keys: Arc::new(PlaintextKeys),
            node: NodeContext::default(),
            modules: Arc::new(NoModules),
            service_certificates: ServiceCertificates::default(),
        }
    }
}

/// Why the proxy failed to start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// A thread or its event loop could not be created.
    #[error("failed to start a worker thread; raise the limits of threads and open files")]
    Thread(#[from] io::Error),
}
