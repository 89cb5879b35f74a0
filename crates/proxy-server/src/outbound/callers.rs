//! How the proxy learns which local service has opened a connection.

use std::net::SocketAddr;

use futures_util::future::BoxFuture;
use proxy_config::compiled::ResourceName;
use tokio::sync::{oneshot, watch};

/// Identifies the clients of the proxy port and the service addresses.
pub trait Callers: Send + Sync {
    /// The service that owns the connection from `client` to `local`, or why there is none. The
    /// client is shown that reason.
    ///
    /// It is called once per connection, on a worker thread, so it must not block.
    fn identify(
        &self,
        client: SocketAddr,
        local: SocketAddr,
    ) -> BoxFuture<'_, Result<Identified, String>>;
}

/// The identity of a local connection.
#[derive(Debug, Clone)]
pub struct Identified {
    /// The calling service.
    pub service: ResourceName,
    /// The connection is closed when this becomes true. Dropping the sender revokes nothing.
    pub revoked: watch::Receiver<bool>,
}

/// Keeps the proxy accepting from a workload's listener. Once it is dropped, the connections that
/// are open or queued get the drain timeout to finish, and later ones stay in the queue.
#[derive(Debug)]
pub struct WorkloadCalls {
    pub(crate) _keep: oneshot::Sender<()>,
}
