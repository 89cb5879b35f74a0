//! How the proxy learns which local service has opened a connection.

use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpStream};

use futures_util::future::BoxFuture;
use proxy_config::compiled::ResourceName;
use tokio::sync::{oneshot, watch};

/// Where a workload reaches etcd's API. No service has this address, since no range has 127.0.0.1.
pub const WORKLOAD_KEYS_ADDRESS: SocketAddr =
    SocketAddr::new(IpAddr::V4(Ipv4Addr::new(240, 0, 0, 1)), 2379);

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

    /// Takes over a workload's connection to [`WORKLOAD_KEYS_ADDRESS`]. It must not block.
    fn serve_keys(&self, _stream: TcpStream, _caller: Identified) {}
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
