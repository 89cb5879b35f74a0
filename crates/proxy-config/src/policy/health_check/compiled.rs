//! How the endpoints of a cluster are probed.
//!
//! Owns the shape and its words. Never probes.

use std::fmt;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use crate::policy::proxy_protocol::compiled::ProxyProtocolVersion;
use crate::policy::tls::compiled::ClusterTls;
use crate::policy::upstream_http::UpstreamHttp;
use crate::value::units::Time;

/// An active health check.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HealthCheck {
    /// What is sent.
    pub kind: HealthCheckKind,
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
    /// The statuses that pass an HTTP probe; empty: any 2xx.
    pub healthy_statuses: Box<[RangeInclusive<u16>]>,
    /// Whether an endpoint is kept from traffic until it is first found healthy.
    pub hold_new_endpoints: bool,
}

impl HealthCheck {
    /// Whether a response with this status passes an HTTP probe.
    pub fn accepts(&self, status: u16) -> bool {
        match &*self.healthy_statuses {
            [] => (200..=299).contains(&status),
            ranges => ranges.iter().any(|range| range.contains(&status)),
        }
    }
}

impl fmt::Display for HealthCheck {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.kind {
            HealthCheckKind::Http { path, .. } => write!(f, "GET {path}")?,
            HealthCheckKind::Grpc { service, .. } if service.is_empty() => {
                f.write_str("the health service of gRPC")?;
            }
            HealthCheckKind::Grpc { service, .. } => {
                write!(f, "the health service of gRPC for {service}")?;
            }
            HealthCheckKind::Tcp => f.write_str("a connection")?,
        }
        for (index, range) in self.healthy_statuses.iter().enumerate() {
            f.write_str(if index == 0 { " expecting " } else { " or " })?;
            match (range.start(), range.end()) {
                (first, last) if first == last => write!(f, "{first}")?,
                (first, last) => write!(f, "{first}-{last}")?,
            }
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
        )?;
        if self.hold_new_endpoints {
            f.write_str("; new endpoints are held back until they pass")?;
        }
        Ok(())
    }
}

/// What a probe sends and expects.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum HealthCheckKind {
    /// `GET path`; the status decides.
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
