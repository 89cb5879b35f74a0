//! Opens the socket of a connection to an endpoint, for requests, probes and change checks alike.
//!
//! | endpoint | socket |
//! |---|---|
//! | an instance in a network namespace | from its [`SocketSource`], and only for its own Service |
//! | an instance on IPv4 loopback | from 127.0.0.6 |
//! | an instance of another namespace | refused |
//! | on this machine, for a team without a grant | refused |
//! | any other | an ordinary one |

pub(crate) mod claims;
mod failed_names;
pub(crate) mod socket;
mod teams;

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::{RwLock, RwLockReadGuard};
use proxy_client::socket_for;
use proxy_config::compiled::{CompiledConfig, Endpoint, Instance, ResourceName, is_workload_ip};
use proxy_filters::DialPolicy;
use tokio::net::TcpStream;

use self::claims::{AddressClaim, ClaimId, Claims, PortOwner, destination, is_foreign};
use self::socket::{SocketSource, behind_nat, connect_masked};
use self::teams::{Teams, teams_of};
use super::causes::ProbeCauses;
use super::probe_timeouts::ProbeTimeouts;
use super::reachability::Reachability;
use crate::net::io::connect_unix;

/// Knows how the instances of this node are reached. Clones share their state.
#[derive(Debug, Clone, Default)]
pub struct LocalDialer(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    node: Arc<str>,
    state: RwLock<State>,
    /// Grows after each change of `state`.
    version: AtomicU64,
    reachability: Reachability,
    probe_timeouts: ProbeTimeouts,
    probe_causes: ProbeCauses,
    failed_names: failed_names::FailedNames,
}

#[derive(Debug, Default)]
struct State {
    claims: Claims,
    teams: Teams,
}

/// Withdraws an [`AddressClaim`] when it is dropped.
#[derive(Debug)]
pub struct ClaimGuard {
    dialer: LocalDialer,
    id: ClaimId,
}

/// Connects on behalf of one cluster.
#[derive(Debug, Clone, Default)]
pub(crate) struct Dialer {
    local: LocalDialer,
    namespace: Arc<str>,
    /// Set if the endpoints are this Service's instances on this node.
    service: Option<Arc<str>>,
}

/// How a cluster reaches an endpoint. A pooled connection is reused only while this stays the same.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) enum Access {
    #[default]
    Direct,
    /// From a source address that is not localhost.
    Masked,
    /// With a socket from inside the instance's network namespace.
    Isolated,
    /// It is an instance of another namespace.
    Denied,
    /// It is on this machine, and not granted to the team.
    NotGranted,
}

impl LocalDialer {
    pub(crate) fn new(node: Arc<str>) -> Self {
        Self(Arc::new(Shared {
            node,
            ..Shared::default()
        }))
    }

    /// Records that an instance listens at an address.
    pub fn claim(&self, claim: AddressClaim) -> ClaimGuard {
        ClaimGuard {
            id: self.edit(|state| state.claims.add(claim)),
            dialer: self.clone(),
        }
    }

    pub(crate) fn reachability(&self) -> &Reachability {
        &self.0.reachability
    }

    pub(crate) fn apply(&self, config: &CompiledConfig) {
        let teams = teams_of(config);
        if self.read().teams != teams {
            self.edit(|state| state.teams = teams);
        }
    }

    /// `key` is `NAMESPACE/NAME`, where a Service's local cluster is named `local:SERVICE[:PORT]`.
    pub(crate) fn for_cluster(&self, key: &str) -> Dialer {
        let (namespace, name) = key.split_once('/').unwrap_or_default();
        let service = name
            .strip_prefix("local:")
            .and_then(|it| it.split(':').next());
        Dialer {
            local: self.clone(),
            namespace: namespace.into(),
            service: service.map(Into::into),
        }
    }

    pub(crate) fn for_instances(&self, service: &ResourceName) -> Dialer {
        Dialer {
            local: self.clone(),
            namespace: service.namespace.clone(),
            service: Some(service.name.clone()),
        }
    }

    fn read(&self) -> RwLockReadGuard<'_, State> {
        self.0.state.read()
    }

    fn edit<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let result = change(&mut self.0.state.write());
        self.0.version.fetch_add(1, Ordering::Release);
        result
    }
}

impl DialPolicy for LocalDialer {
    fn permits(&self, namespace: &str, address: SocketAddr) -> bool {
        let dialer = Dialer {
            local: self.clone(),
            namespace: namespace.into(),
            service: None,
        };
        dialer.access(address, None) == Access::Direct
    }
}

impl Drop for ClaimGuard {
    fn drop(&mut self) {
        self.dialer.edit(|state| state.claims.remove(self.id));
    }
}

impl Dialer {
    /// Connects to the Unix socket at the path `socket`, or else to `address`.
    pub(crate) async fn connect(
        &self,
        address: SocketAddr,
        socket: Option<&str>,
    ) -> io::Result<TcpStream> {
        self.connect_by(self.access(address, socket), address, socket)
            .await
    }

    /// The same, with the result of [`Self::access`].
    pub(super) async fn connect_by(
        &self,
        access: Access,
        address: SocketAddr,
        socket: Option<&str>,
    ) -> io::Result<TcpStream> {
        match (access, socket) {
            (Access::Denied, _) => Err(io::Error::new(
                io::ErrorKind::PermissionDenied,
                "this is an instance of a Service in another namespace; route to that Service",
            )),
            (Access::NotGranted, _) => Err(io::Error::new(
                io::ErrorKind::PermissionDenied,
                "this address is on the node itself; ask an administrator to grant it in \
                 `node_upstreams`",
            )),
            (_, Some(path)) => connect_unix(path).await,
            (Access::Direct | Access::Masked, None) => {
                let owner = self.port_owner(address);
                let refused = || Err(nix::errno::Errno::ECONNREFUSED.into());
                if let Some(owner) = owner
                    && !owner.listens(address)?
                {
                    return refused();
                }
                let stream = if access == Access::Masked {
                    connect_masked((destination(address), address.port()).into()).await?
                } else {
                    socket_for(address)?.connect(address).await?
                };
                // Another user may have bound the port since the first check.
                match owner {
                    Some(owner) if !owner.serves(address, stream.local_addr()?)? => refused(),
                    _ => Ok(stream),
                }
            }
            (Access::Isolated, None) => {
                let source = self.source(address)?;
                source.socket(address.port()).await?.connect().await
            }
        }
    }

    pub(super) fn access(&self, address: SocketAddr, socket: Option<&str>) -> Access {
        if is_workload_ip(address.ip()) {
            return Access::Isolated;
        }
        if !self.is_granted(address, socket) {
            return Access::NotGranted;
        }
        let claims = {
            let state = self.local.read();
            let claims = state.claims.at(socket.is_none().then(|| address.port()));
            claims.filter(|it| it.source.is_none()).cloned().collect()
        };
        match destination(address) {
            _ if is_foreign(claims, &self.namespace, address, socket) => Access::Denied,
            // IPv6 has only one loopback address.
            IpAddr::V4(ip) if ip.is_loopback() && self.service.is_some() => Access::Masked,
            _ => Access::Direct,
        }
    }

    /// Whether the namespace is not a team's, or the team may use this endpoint. A Service's own
    /// instances need no grant: their holders have offered them, or admission has checked them.
    pub(super) fn is_granted(&self, address: SocketAddr, socket: Option<&str>) -> bool {
        let team = self.local.read().teams.get(&self.namespace).cloned();
        self.service.is_some() || team.is_none_or(|it| it.allows(address, socket))
    }

    pub(crate) fn reachability(&self) -> &Reachability {
        self.local.reachability()
    }

    pub(crate) fn probe_timeouts(&self) -> &ProbeTimeouts {
        &self.local.0.probe_timeouts
    }

    pub(crate) fn probe_causes(&self) -> &ProbeCauses {
        &self.local.0.probe_causes
    }

    /// The address that a connection to `endpoint` dials, if that takes an ordinary TCP socket and this
    /// cluster may connect to it.
    pub(crate) fn dial_address(&self, endpoint: &Endpoint) -> Option<SocketAddr> {
        Reachability::address_of(endpoint).filter(|address| {
            endpoint.instance.is_some() || self.access(*address, None) == Access::Direct
        })
    }

    /// The same, except for an instance on this node, which cannot fall silent.
    pub(super) fn remote_address(&self, endpoint: &Endpoint) -> Option<SocketAddr> {
        let mut instance = endpoint.instance.iter();
        let is_hosted = instance.any(|instance| instance.node.as_str() == &*self.local.0.node);
        self.dial_address(endpoint).filter(|_| !is_hosted)
    }

    /// Has `address` dialled in the background, if this cluster may connect to it.
    pub(crate) fn suspect(&self, address: SocketAddr) {
        if self.access(address, None) == Access::Direct {
            self.reachability().suspect(address);
        }
    }

    /// Changes when the result of [`Self::access`] may have.
    pub(super) fn version(&self) -> u64 {
        self.local.0.version.load(Ordering::Acquire)
    }

    /// Where the service port of an instance's node is reached from here.
    pub(super) fn service_port(&self, instance: &Instance) -> SocketAddr {
        match instance.node.as_str() == &*self.local.0.node {
            true => behind_nat(instance.via),
            false => instance.via,
        }
    }

    /// The only user that may get the calls to this Service's instance at `address`.
    fn port_owner(&self, address: SocketAddr) -> Option<PortOwner> {
        let service = self.service.as_ref()?;
        let state = self.local.read();
        let claim = state.claims.at(Some(address.port())).find(|it| {
            it.address == address
                && it.service.namespace == self.namespace
                && it.service.name == *service
        })?;
        claim.owner
    }

    fn source(&self, address: SocketAddr) -> io::Result<Arc<dyn SocketSource>> {
        let state = self.local.read();
        let mut claims = state.claims.at(Some(address.port())).filter(|it| {
            it.address == address
                && it.service.namespace == self.namespace
                && Some(&it.service.name) == self.service.as_ref()
        });
        claims.find_map(|it| it.source.clone()).ok_or_else(|| {
            let message = "no isolated instance of this Service has that address";
            io::Error::new(io::ErrorKind::NotFound, message)
        })
    }
}

#[cfg(test)]
mod tests;
