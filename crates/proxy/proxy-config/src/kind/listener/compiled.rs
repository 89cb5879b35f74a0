//! A listener as a node runs it.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use super::protocol::Protocol;
use crate::kind::defaults::Defaults;
use crate::kind::filter::FilterList;
use crate::kind::virtual_host::router::{Router, VirtualHost};
use crate::policy::client_connections::ClientConnections;
use crate::policy::proxy_protocol::ProxyProtocolPolicy;
use crate::policy::tls::downstream::ListenerTls;
use crate::policy::tls::managed::{ListenerIssuer, certified_domain};
use crate::value::bind::Bind;
use crate::value::name::ResourceName;
use crate::value::selector::TargetNode;

/// A compiled listener without the two parts that depend on the node: its IP address and its
/// router.
#[derive(Debug)]
pub(crate) struct ListenerTemplate {
    pub(super) name: ResourceName,
    pub(super) bind: Bind,
    pub(super) protocol: Protocol,
    /// Serves the hosts that no virtual host has.
    pub(super) redirect: Option<Arc<VirtualHost>>,
    pub(super) tls: Option<ListenerTls>,
    pub(super) proxy_protocol: Option<ProxyProtocolPolicy>,
    pub(super) connections_per_client: Option<ClientConnections>,
}

impl ListenerTemplate {
    pub(crate) fn filters(&self) -> &FilterList {
        self.protocol.filters()
    }

    /// The listener on one node. `router` is called only for an HTTP listener.
    pub(crate) fn for_node(
        &self,
        node: &TargetNode,
        router: impl FnOnce() -> Arc<Router>,
    ) -> Listener {
        let mut protocol = self.protocol.clone();
        if let Protocol::Http(http) = &mut protocol {
            http.router = router();
            if let Some(redirect) = &self.redirect {
                Arc::make_mut(&mut http.router).set_fallback(redirect);
            }
        }
        Listener {
            name: self.name.clone(),
            bind: self.bind.resolve(node.proxy_ip),
            is_any_family: self.bind.ip.is_none() && node.proxy_ip.is_unspecified(),
            protocol,
            tls: self.tls.clone(),
            proxy_protocol: self.proxy_protocol.clone(),
            connections_per_client: self.connections_per_client.clone(),
        }
    }
}

/// A compiled listener.
#[derive(Debug, Clone)]
pub struct Listener {
    /// The listener's name.
    pub name: ResourceName,
    /// The address to bind, with the node's `--proxy-ip` filled in.
    pub bind: SocketAddr,
    /// Neither the config nor the node names an address, so it may serve both IP families.
    pub is_any_family: bool,
    /// The protocol and its settings.
    pub protocol: Protocol,
    /// TLS termination, if enabled.
    pub tls: Option<ListenerTls>,
    /// How PROXY protocol headers are accepted; `None` if they are not.
    pub proxy_protocol: Option<ProxyProtocolPolicy>,
    /// The limit on the connections of one client, if any.
    pub connections_per_client: Option<ClientConnections>,
}

impl Listener {
    /// The router of an HTTP listener.
    pub fn router(&self) -> Option<&Arc<Router>> {
        match &self.protocol {
            Protocol::Http(http) => Some(&http.router),
            Protocol::Tcp(_) | Protocol::Udp(_) | Protocol::TlsPassthrough(_) => None,
        }
    }

    /// The issuer of the listener's managed certificates, if it has them.
    pub fn issuer(&self) -> Option<&ListenerIssuer> {
        self.tls.as_ref()?.issuer.as_ref()
    }

    /// Whether the listener serves the managed certificate of this issuer for `host`, which is
    /// written as in the certificate.
    pub fn needs_certificate(&self, issuer: &str, host: &str) -> bool {
        let has_host = |router: &Arc<Router>| router.has_domain(&certified_domain(host));
        self.issuer().is_some_and(|own| *own.id == *issuer) && self.router().is_some_and(has_host)
    }

    /// How many connections `peer` may have open, if that is limited.
    pub fn connections_max(&self, peer: IpAddr, defaults: &Defaults) -> Option<u32> {
        let max = self.connections_per_client.as_ref()?.max_for(peer)?;
        match &self.protocol {
            Protocol::Http(http) if http.clients.lists_proxy(peer, defaults) => None,
            _ => Some(max),
        }
    }

    /// The listener's own filters.
    pub fn filters(&self) -> &FilterList {
        self.protocol.filters()
    }

    /// Whether the listener binds a UDP port.
    pub fn is_udp(&self) -> bool {
        matches!(self.protocol, Protocol::Udp(_))
    }

    /// The protocol, for display.
    pub fn protocol_description(&self) -> &'static str {
        let is_optional = self.tls.as_ref().is_some_and(|tls| tls.is_optional);
        match (&self.protocol, &self.tls) {
            (Protocol::Http(_), Some(_)) if is_optional => "http, over TLS or plain",
            (Protocol::Tcp(_), Some(_)) if is_optional => "tcp, over TLS or plain",
            (Protocol::Http(_), None) => "http",
            (Protocol::Http(_), Some(_)) => "http over TLS",
            (Protocol::Tcp(_), None) => "tcp",
            (Protocol::Tcp(_), Some(_)) => "tcp over TLS",
            (Protocol::Udp(_), _) => "udp",
            (Protocol::TlsPassthrough(_), _) => "TLS passthrough",
        }
    }
}
