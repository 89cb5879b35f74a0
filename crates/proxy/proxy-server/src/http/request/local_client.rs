//! A client that calls services from this machine: who it is, and what it has dialled.

use std::net::SocketAddr;
use std::sync::Arc;

use proxy_config::compiled::{
    ResourceName, SERVICE_DOMAIN, ServicePort, ServiceProtocol, Services,
};
use proxy_config::decision::Rejection;

use crate::context::OutboundListener;
use crate::http::reply::{OutboundError, ReplyReason};
use crate::outbound::callee::Callee;

/// A client on the proxy port, on a service's address or in a workload.
#[derive(Debug, Clone)]
pub(crate) struct LocalClient {
    /// The calling service, or why the client has no identity.
    pub(crate) caller: Result<ResourceName, String>,
    /// The address that it connected to, before any redirection.
    pub(crate) destination: SocketAddr,
    /// The service that it dialled or named in `CONNECT`. All its requests go there, whatever their
    /// host. `None` on the proxy port, where the host chooses.
    pub(crate) service: Option<DialledService>,
    pub(crate) listener: Arc<OutboundListener>,
}

/// The port of a service, or of one instance, that a client has chosen.
#[derive(Debug, Clone)]
pub(crate) struct DialledService {
    pub(crate) callee: Callee,
    pub(crate) number: u16,
    /// Its host in the router, formatted once.
    pub(crate) host: String,
}

impl DialledService {
    pub(crate) fn new(callee: Callee, number: u16) -> Self {
        let ResourceName { namespace, name } = &callee.service;
        Self {
            host: format!("{name}.{namespace}.{SERVICE_DOMAIN}:{number}"),
            callee,
            number,
        }
    }

    /// On the proxy port, a number that the service does not list stands for its default port.
    pub(crate) fn by_proxy(services: &Services, callee: Callee, number: u16) -> Option<Self> {
        let port = services.get(&callee.service)?.port_or_default(Some(number));
        Some(Self::new(callee, *port.numbers.first()?))
    }

    /// The port in this config, which may be newer than the connection.
    pub(crate) fn port<'a>(
        &self,
        services: &'a Services,
    ) -> Result<&'a ServicePort, OutboundError> {
        let service = services.get(&self.callee.service);
        let service = service.ok_or(OutboundError::UnknownService)?;
        service.port(self.number).ok_or(OutboundError::UnknownPort)
    }
}

impl LocalClient {
    /// Why a request with this host has no route.
    pub(crate) fn no_route(&self, services: &Services, host: &str) -> ReplyReason {
        match services.by_host(host).map(|service| service.protocol) {
            _ if self.service.is_some() => ReplyReason::Rejected(Rejection::NoRoute),
            None => ReplyReason::Outbound(OutboundError::UnknownService),
            Some(ServiceProtocol::Tcp) => ReplyReason::Outbound(OutboundError::TcpService),
            Some(_) => ReplyReason::Rejected(Rejection::NoRoute),
        }
    }
}
