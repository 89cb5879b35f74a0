//! What a compiled listener does with its connections, for each protocol.

use std::sync::Arc;
use std::time::Duration;

use super::clients::ClientSettings;
use super::passthrough::TlsRoutes;
use crate::kind::filter::FilterList;
use crate::kind::split::Split;
use crate::kind::virtual_host::router::Router;
use crate::policy::error_pages::ErrorPages;
use crate::policy::headers::HeaderChanges;
use crate::policy::http2::Http2Options;

/// A listener's protocol.
#[derive(Debug, Clone)]
pub enum Protocol {
    /// HTTP/1.1 and HTTP/2, routed by host and path.
    Http(HttpListener),
    /// TCP proxying.
    Tcp(TcpListener),
    /// UDP proxying, with one session per client.
    Udp(UdpListener),
    /// TLS routed by SNI, without termination.
    TlsPassthrough(TlsPassthrough),
}

impl Protocol {
    pub(super) fn filters(&self) -> &FilterList {
        match self {
            Self::Http(http) => &http.filters,
            Self::Tcp(tcp) => &tcp.filters,
            Self::Udp(udp) => &udp.filters,
            Self::TlsPassthrough(passthrough) => &passthrough.filters,
        }
    }
}

/// The settings of an HTTP listener.
#[derive(Debug, Clone)]
pub struct HttpListener {
    /// Finds the route of a request.
    pub router: Arc<Router>,
    /// The listener's header mutations, which are applied first.
    pub headers: HeaderChanges,
    /// The listener's error pages, which are tried last.
    pub error_pages: ErrorPages,
    /// The listener's filters, which run first.
    pub filters: FilterList,
    /// Settings for downstream clients.
    pub clients: ClientSettings,
    /// Settings for HTTP/2 connections.
    pub http2: Http2Options,
    /// Set if the listener also serves HTTP/3.
    pub http3: Option<Http3Options>,
}

/// The HTTP/3 settings of a listener.
#[derive(Debug, Clone, Copy)]
pub struct Http3Options {
    /// The port for `Alt-Svc`, instead of the bound one.
    pub advertised_port: Option<u16>,
}

/// The settings of a TCP listener.
#[derive(Debug, Clone)]
pub struct TcpListener {
    /// The target clusters.
    pub to: Split,
    /// The filters that a connection must pass.
    pub filters: FilterList,
    /// Closes a connection with no traffic in either direction; `None` disables it.
    pub idle_timeout: Option<Duration>,
}

/// The settings of a UDP listener.
#[derive(Debug, Clone)]
pub struct UdpListener {
    /// The target clusters.
    pub to: Split,
    /// The filters that a session must pass.
    pub filters: FilterList,
    /// Ends a session with no traffic in either direction; `None` disables it.
    pub idle_timeout: Option<Duration>,
}

/// The settings of a TLS passthrough listener.
#[derive(Debug, Clone)]
pub struct TlsPassthrough {
    /// Routes by SNI and ALPN.
    pub routes: TlsRoutes,
    /// The target of connections that match no route; `None` closes them.
    pub to: Option<Split>,
    /// The filters that a connection must pass.
    pub filters: FilterList,
    /// Closes a connection with no traffic in either direction; `None` disables it.
    pub idle_timeout: Option<Duration>,
}
