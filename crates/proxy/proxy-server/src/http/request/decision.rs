//! Gives [`decide`] the facts of a request that the proxy has received.

use std::sync::Arc;

use http::Version;
use proxy_config::VirtualHost;
use proxy_config::compiled::ServiceProtocol;
use proxy_config::decision::{Decision, Downstream, Facts, Ingress, Rejection, decide};

use super::context::IncomingRequest;
use super::target::Target;
use crate::http::reply::OutboundError;
use crate::protocol::hop_by_hop::upgrade_offers;
use crate::protocol::message::{Framing, HeadError, RequestHead};

impl<'a, 'l> IncomingRequest<'a, 'l> {
    /// The virtual host that routes this request, whose target has `host`.
    pub(crate) fn virtual_host(&self, host: &str) -> Option<&'l Arc<VirtualHost>> {
        let host = self.connection.dialled_host().unwrap_or(host);
        self.listener.router.virtual_host(host)
    }

    /// Parses the target, and sets `has_escaped_slash` if its path has one.
    #[inline(always)]
    pub(crate) fn target(&self, has_escaped_slash: &mut bool) -> Result<Target<'a>, HeadError> {
        let clients = &self.listener.clients;
        let defaults = &self.routing.config.defaults;
        let rules = clients.url_rules(defaults);
        Target::parse_for_host(self.head, rules, self.connection.is_tls, |name| {
            *has_escaped_slash = true;
            clients.escaped_slashes_of(self.virtual_host(name)?, defaults)
        })
    }

    /// What happens to this request. The arguments are the results of [`Self::target`].
    #[inline(always)]
    pub(crate) fn decide<'r>(
        &self,
        target: &Target<'a>,
        has_escaped_slash: bool,
    ) -> Result<Decision<'l, 'r>, Rejection>
    where
        'a: 'r,
        'l: 'r,
    {
        let (connection, listener) = (self.connection, self.listener);
        let ingress = Ingress {
            config: &self.routing.config,
            router: &listener.router,
            filters: &listener.filters,
            clients: &listener.clients,
            downstream: match &connection.tls {
                _ if connection.local.is_some() => Downstream::Service {
                    is_port_gone: self.port_error().is_some(),
                },
                Some(tls) => Downstream::Tls {
                    server_name: tls.server_name.as_deref(),
                },
                None => Downstream::Plain,
            },
        };
        let facts = Received {
            head: self.head,
            framing: self.framing,
            split_host: target.split_host.filter(|_| connection.dialled().is_none()),
            has_escaped_slash,
        };
        let headers = self.trusted_headers(target);
        decide(ingress, &headers.view(&self.head.method, target), facts)
    }

    /// Why the port that a local client has dialled serves no HTTP in the active config.
    #[inline]
    pub(crate) fn port_error(&self) -> Option<OutboundError> {
        let services = &self.routing.config.services;
        match self.connection.dialled()?.port(services) {
            Ok(port) if port.protocol == ServiceProtocol::Tcp => Some(OutboundError::TcpService),
            port => port.err(),
        }
    }
}

struct Received<'r> {
    head: &'r RequestHead,
    framing: Framing,
    split_host: Option<(&'r str, Option<u16>)>,
    has_escaped_slash: bool,
}

impl<'r> Facts<'r> for Received<'r> {
    #[inline(always)]
    fn body_length(&self) -> Option<u64> {
        match self.framing {
            Framing::Empty => Some(0),
            Framing::Length(length) => Some(length),
            Framing::Chunked | Framing::UntilClose => None,
        }
    }

    #[inline(always)]
    fn upgrade_offers(&self) -> Option<impl Iterator<Item = &'r str>> {
        upgrade_offers(&self.head.headers, self.head.version)
    }

    #[inline(always)]
    fn is_multiplexed(&self) -> bool {
        self.head.version >= Version::HTTP_2
    }

    #[inline(always)]
    fn split_host(&self) -> Option<(&str, Option<u16>)> {
        self.split_host
    }

    #[inline(always)]
    fn may_have_escaped_slash(&self) -> bool {
        self.has_escaped_slash
    }
}
