//! How the endpoints of a cluster are probed.
//!
//! Owns the shape and its words. Never probes.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use crate::proxy_protocol::ProxyProtocolVersion;
use crate::tls::ClusterTls;
use crate::units::Time;
use crate::upstream_http::UpstreamHttp;

/// An active health check.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Probe {
    /// What is sent.
    pub kind: ProbeKind,
    /// Which HTTP is spoken.
    pub http: UpstreamHttp,
    /// How TLS is spoken below that, if it is.
    pub tls: Option<Arc<ClusterTls>>,
    /// The Unix socket to ask in place of an address.
    pub socket: Option<Arc<str>>,
    /// The name of the host that is asked, if it has one.
    pub hostname: Option<Arc<str>>,
    /// The version of the PROXY header to begin with, if any.
    pub proxy_protocol: Option<ProxyProtocolVersion>,
    /// Whether the nodes share the work out. Not where only some of them have the cluster, or the endpoint is
    /// something else on each.
    pub is_shared: bool,
    /// The time between two probes of one prober.
    pub every: Duration,
    /// The time for an answer.
    pub timeout: Duration,
    /// So many failures in a row make an endpoint unhealthy.
    pub unhealthy_after: u32,
    /// So many successes in a row make it healthy again.
    pub healthy_after: u32,
}

impl fmt::Display for Probe {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.kind {
            ProbeKind::Http { path, .. } => write!(f, "GET {path}")?,
            ProbeKind::Grpc { service, .. } if service.is_empty() => {
                f.write_str("the health service of gRPC")?;
            }
            ProbeKind::Grpc { service, .. } => {
                write!(f, "the health service of gRPC for {service}")?;
            }
            ProbeKind::Tcp => f.write_str("a connection")?,
        }
        let Self {
            unhealthy_after,
            healthy_after,
            ..
        } = self;
        let (every, timeout) = (Time(self.every), Time(self.timeout));
        write!(
            f,
            " every {every}, {timeout} for each: {unhealthy_after} failures in a row make it unhealthy, {healthy_after} successes healthy"
        )
    }
}

/// What a probe sends and expects.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ProbeKind {
    /// `GET path`; any 2xx is healthy.
    Http {
        /// The path.
        path: Box<str>,
        /// The `Host` header; the endpoint's name or address unless given.
        host: Option<Box<str>>,
    },
    /// A call of gRPC's health service; SERVING is healthy.
    Grpc {
        /// The service; empty for the whole server.
        service: Box<str>,
        /// The host that is asked for; the endpoint's name or address unless given.
        host: Option<Box<str>>,
    },
    /// A connection can be made.
    Tcp,
}
