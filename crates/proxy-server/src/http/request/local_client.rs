//! A client on the proxy port or on a service's address: who it is, and what it has dialled.

use std::fmt;
use std::sync::Arc;

use proxy_config::compiled::{ResourceName, SERVICE_DOMAIN, ServiceProtocol, Services};

use crate::http::reply::{OutboundError, ReplyReason};
use crate::outbound::egress::Egress;

/// A client that calls services from this machine.
#[derive(Clone)]
pub(crate) struct LocalClient {
    /// The calling service, or why the client has no identity.
    pub(crate) caller: Result<ResourceName, String>,
    /// The service that it dialled or named in `CONNECT`. All its requests go there, whatever their
    /// host. `None` on the proxy port, where the host chooses.
    pub(crate) service: Option<DialledService>,
    /// The way to hosts outside the mesh.
    pub(crate) egress: Arc<dyn Egress>,
}

/// A service that a client has chosen for its whole connection.
#[derive(Debug, Clone)]
pub(crate) struct DialledService {
    pub(crate) name: ResourceName,
    /// Its host in the router, formatted once.
    pub(crate) host: String,
}

impl From<ResourceName> for DialledService {
    fn from(name: ResourceName) -> Self {
        let host = format!("{}.{}.{SERVICE_DOMAIN}", name.name, name.namespace);
        Self { name, host }
    }
}

impl LocalClient {
    /// Why a request with this host has no route.
    pub(crate) fn no_route(&self, services: &Services, host: &str) -> ReplyReason {
        let host = self.service.as_ref().map_or(host, |service| &service.host);
        match services.by_host(host).map(|service| service.protocol) {
            None => ReplyReason::Outbound(OutboundError::UnknownService),
            Some(ServiceProtocol::Tcp) => ReplyReason::Outbound(OutboundError::TcpService),
            Some(_) => ReplyReason::NoRoute,
        }
    }
}

impl fmt::Debug for LocalClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LocalClient")
            .field("caller", &self.caller)
            .field("service", &self.service)
            .finish_non_exhaustive()
    }
}
