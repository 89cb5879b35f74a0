//! How the proxy learns which local service has opened a connection.

use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpStream};
use std::sync::Arc;

use futures_util::future::BoxFuture;
use proxy_config::authorization::Call;
use proxy_config::compiled::{Caller, CompiledConfig, ResourceName};
use tokio::sync::{oneshot, watch};

/// Where a workload reaches etcd's API. No service has this address, since no range has 127.0.0.1.
pub const WORKLOAD_KEYS_ADDRESS: SocketAddr =
    SocketAddr::new(IpAddr::V4(Ipv4Addr::new(240, 0, 0, 1)), 2379);

/// Identifies the clients of the proxy port and the service addresses.
pub trait Callers: Send + Sync {
    /// The service that owns the connection from `client` to `local`, or why there is none. The
    /// client is shown that reason. `callee` is set if `local` is the address of a TCP port.
    ///
    /// It is called once per connection, on a worker thread, so it must not block.
    fn identify(
        &self,
        client: SocketAddr,
        local: SocketAddr,
        callee: Option<TcpCallee>,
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

/// The TCP port of a Service that a client has dialled.
#[derive(Debug, Clone)]
pub struct TcpCallee {
    /// The config with the policy.
    pub config: Arc<CompiledConfig>,
    /// The Service.
    pub service: ResourceName,
    /// The number of the port.
    pub port: u16,
}

impl TcpCallee {
    /// Whether the policy is certain to decide a connection from `a` as it does one from `b`.
    pub fn treats_alike(&self, a: &ResourceName, b: &ResourceName) -> bool {
        let policy = &self.config.policy;
        // The addresses of the two nodes are not known yet, and only these Segments use them.
        let needs_addresses = [a, b, &self.service].into_iter().any(|service| {
            (policy.segments_of(service)).any(|it| !it.dry_run && it.networks.is_some())
        });
        let is_allowed = |caller: &ResourceName| {
            let port = self.config.services.get(&self.service)?.port(self.port)?;
            let decision = policy.decide(&Call {
                caller: &Caller::Service(caller.clone()),
                service: &self.service,
                port: port.as_called(),
                caller_address: Ipv4Addr::UNSPECIFIED.into(),
                local_address: Ipv4Addr::UNSPECIFIED.into(),
                request: None,
            });
            Some(decision.is_allowed)
        };
        a == b || (!needs_addresses && is_allowed(a) == is_allowed(b))
    }
}

/// Keeps the proxy accepting from a workload's listener. Once it is dropped, the connections that
/// are open or queued get the drain timeout to finish, and later ones stay in the queue.
#[derive(Debug)]
pub struct WorkloadCalls {
    pub(crate) _keep: oneshot::Sender<()>,
}
