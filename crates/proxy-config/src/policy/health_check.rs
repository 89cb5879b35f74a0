//! Active health checks, configured by a cluster's `probe` field.

use std::fmt;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::policy::proxy_protocol::ProxyProtocolVersion;
use crate::policy::tls::SecretLookup;
use crate::policy::tls::upstream::{ClusterTls, ClusterTlsSpec};
use crate::policy::upstream_http::UpstreamHttp;
use crate::validation::{Validator, exactly_one};
use crate::value::host::normalize_host;
use crate::value::http::HealthCheckPath;
use crate::value::status::StatusRange;
use crate::value::units::Time;

/// More frequent checks would be a load in themselves.
const INTERVAL_MIN_MS: u128 = 50;
const SERVICE_BYTES_MAX: usize = 256;
/// Envoy has no default. With three checking nodes, this detects failures quickly at a light load.
const DEFAULT_INTERVAL: Duration = Duration::from_secs(2);
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(1);
/// Two is enough, because merging three nodes' results already outvotes one wrong observer.
const DEFAULT_UNHEALTHY_AFTER: u32 = 2;
const DEFAULT_HEALTHY_AFTER: u32 = 2;

/// An active health check: exactly one of `http`, `grpc` and `tcp`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct HealthCheckSpec {
    /// Sends a `GET` for this path. Any 2xx is healthy, unless `healthy_statuses` is set.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub http: Option<HealthCheckPath>,
    /// Calls the gRPC health service (`grpc.health.v1`) for this service, or for the whole server
    /// if it is `""`. SERVING is healthy.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub grpc: Option<String>,
    /// `true`: a successful connect is healthy. It includes the TLS handshake, unless the SNI comes
    /// from requests (`auto_sni`). `false`, only in a Service: nothing connects, and an instance is
    /// healthy while it listens.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tcp: Option<bool>,
    /// For `http` and `grpc`: the `Host` header.
    ///
    /// Default: the endpoint's hostname, or else its address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host: Option<String>,
    /// The interval between checks.
    ///
    /// Default: `2s`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub every: Option<Time>,
    /// The timeout of one check.
    ///
    /// Default: `1s`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timeout: Option<Time>,
    /// The number of consecutive failures that makes an endpoint unhealthy.
    ///
    /// Default: `2`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unhealthy_after: Option<u32>,
    /// The number of consecutive successes that makes an endpoint healthy again.
    ///
    /// Default: `2`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub healthy_after: Option<u32>,
    /// For `http`: the response statuses that count as healthy. Redirects are not followed.
    ///
    /// Default: `[200-299]`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("x-since" = "0.2"))]
    pub healthy_statuses: Option<Vec<StatusRange>>,
    /// A new endpoint gets no traffic, and does not count toward `panic_threshold`, until health
    /// checks first find it healthy. While no endpoint of the cluster (or subset) has been found
    /// healthy, as just after a node starts, none is held back.
    ///
    /// Default: `false`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("x-since" = "0.2"))]
    pub hold_new_endpoints: Option<bool>,
}

/// The settings that a health check inherits from its cluster.
pub(crate) struct CheckedCluster<'a> {
    pub(crate) http: UpstreamHttp,
    pub(crate) tls_spec: Option<&'a ClusterTlsSpec>,
    pub(crate) tls: Option<Arc<ClusterTls>>,
    pub(crate) proxy_protocol: Option<ProxyProtocolVersion>,
    /// Whether every node has the cluster.
    pub(crate) is_shared: bool,
}

impl HealthCheckSpec {
    pub(crate) fn validate(&self, at: Validator<'_>) {
        let Self {
            http,
            grpc,
            tcp,
            host,
            every,
            timeout,
            unhealthy_after,
            healthy_after,
            healthy_statuses,
            hold_new_endpoints: _,
        } = self;
        at.reject_if(
            !exactly_one(&[http.is_some(), grpc.is_some(), tcp.is_some()]) || *tcp == Some(false),
            "a health check needs exactly one type; set `http: /path`, `grpc: service` or `tcp: \
             true`",
        );
        if let Some(service) = grpc {
            let is_visible = service.bytes().all(|byte| byte.is_ascii_graphic());
            at.field("grpc").reject_if(
                service.len() > SERVICE_BYTES_MAX || !is_visible,
                "invalid service name; use one like `package.Service`, or `\"\"`",
            );
        }
        if let Some(host) = host {
            at.field("host").reject_if(
                tcp.is_some() || normalize_host(host).is_err(),
                "invalid health check host; set a host name together with `http` or `grpc`, or \
                 remove it",
            );
        }
        if let Some(statuses) = healthy_statuses {
            let at = at.field("healthy_statuses");
            at.reject_if(
                http.is_none(),
                "only an `http` probe gets a status; remove this field",
            );
            at.reject_if(
                statuses.is_empty(),
                "no response would be healthy; list a status, or remove this field for 200-299",
            );
        }
        at.field("every").min_interval(*every, INTERVAL_MIN_MS);
        at.field("timeout").nonzero_time(*timeout);
        at.field("unhealthy_after").nonzero(*unhealthy_after);
        at.field("healthy_after").nonzero(*healthy_after);
    }

    /// `None` if a Secret is missing.
    pub(crate) fn compile(
        &self,
        cluster: CheckedCluster<'_>,
        secrets: &dyn SecretLookup,
    ) -> Option<HealthCheck> {
        let Self {
            http,
            grpc,
            tcp: _,
            host,
            every,
            timeout,
            unhealthy_after,
            healthy_after,
            healthy_statuses,
            hold_new_endpoints,
        } = self;
        let host = host.as_deref().map(Into::into);
        let kind = match (http, grpc) {
            (Some(path), _) => HealthCheckKind::Http {
                path: path.as_str().into(),
                host,
            },
            (None, Some(service)) => HealthCheckKind::Grpc {
                service: service.as_str().into(),
                host,
            },
            (None, None) => HealthCheckKind::Tcp,
        };
        // A gRPC check uses HTTP/2 whatever the cluster's requests use, so it may need its own
        // ALPN.
        let http = match kind {
            HealthCheckKind::Grpc { .. } => UpstreamHttp::H2,
            HealthCheckKind::Http { .. } | HealthCheckKind::Tcp => cluster.http,
        };
        let tls = match cluster.tls_spec {
            Some(spec) if http != cluster.http => {
                let spec = ClusterTlsSpec {
                    alpn: None,
                    ..spec.clone()
                };
                Some(Arc::new(spec.compile(http, secrets)?))
            }
            _ => cluster.tls,
        };
        let statuses = healthy_statuses.iter().flatten();
        Some(HealthCheck {
            kind,
            http,
            tls,
            socket: None,
            hostname: None,
            proxy_protocol: cluster.proxy_protocol,
            is_shared: cluster.is_shared,
            every: every.map_or(DEFAULT_INTERVAL, |time| time.0),
            timeout: timeout.map_or(DEFAULT_TIMEOUT, |time| time.0),
            unhealthy_after: unhealthy_after.unwrap_or(DEFAULT_UNHEALTHY_AFTER),
            healthy_after: healthy_after.unwrap_or(DEFAULT_HEALTHY_AFTER),
            healthy_statuses: statuses.map(|range| range.0.clone()).collect(),
            hold_new_endpoints: hold_new_endpoints.unwrap_or(false),
        })
    }
}

/// A compiled active health check.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HealthCheck {
    /// What is sent.
    pub kind: HealthCheckKind,
    /// The HTTP version of the check.
    pub http: UpstreamHttp,
    /// TLS for the check, if enabled.
    pub tls: Option<Arc<ClusterTls>>,
    /// The Unix socket to connect to instead of an address.
    pub socket: Option<Arc<str>>,
    /// The endpoint's hostname, if it has one.
    pub hostname: Option<Arc<str>>,
    /// The version of the PROXY protocol header to send, if any.
    pub proxy_protocol: Option<ProxyProtocolVersion>,
    /// Whether nodes divide the checks among themselves. False if only some nodes have the cluster,
    /// or if the endpoint is local to each node.
    pub is_shared: bool,
    /// The interval between the checks of one node.
    pub every: Duration,
    /// The timeout of one check.
    pub timeout: Duration,
    /// The number of consecutive failures that makes an endpoint unhealthy.
    pub unhealthy_after: u32,
    /// The number of consecutive successes that makes it healthy again.
    pub healthy_after: u32,
    /// The statuses that pass an HTTP check; if empty, any 2xx.
    pub healthy_statuses: Box<[RangeInclusive<u16>]>,
    /// Whether an endpoint is kept from traffic until it is first found healthy.
    pub hold_new_endpoints: bool,
}

impl HealthCheck {
    /// Whether a response with this status passes an HTTP check.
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
                f.write_str("gRPC health service")?;
            }
            HealthCheckKind::Grpc { service, .. } => {
                write!(f, "gRPC health service for {service}")?;
            }
            HealthCheckKind::Tcp => f.write_str("TCP connect")?,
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
            " every {every}, timeout {timeout}, unhealthy after {unhealthy_after} failures, \
             healthy after {healthy_after} successes"
        )?;
        if self.hold_new_endpoints {
            f.write_str("; new endpoints are held back until they pass")?;
        }
        Ok(())
    }
}

/// What a health check sends and expects.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum HealthCheckKind {
    /// `GET path`; the status decides.
    Http {
        /// The path.
        path: Box<str>,
        /// The `Host` header; defaults to the endpoint's name or address.
        host: Option<Box<str>>,
    },
    /// A call to the gRPC health service; SERVING is healthy.
    Grpc {
        /// The service; empty for the whole server.
        service: Box<str>,
        /// The `:authority`; defaults to the endpoint's name or address.
        host: Option<Box<str>>,
    },
    /// A successful connect is healthy.
    Tcp,
}
#[cfg(test)]
mod tests {
    use super::*;
    use crate::pipeline::parse::parse_documents;

    fn parse(probe: &str) -> Result<(), String> {
        let text =
            format!("{{kind: Cluster, name: a, endpoints: ['10.0.0.1:80'], probe: {probe}}}");
        let parsed = parse_documents("test", &text);
        parsed.map(drop).map_err(|errors| format!("{errors:?}"))
    }

    #[test]
    fn statuses_have_one_canonical_form() {
        for (text, canonical) in [
            ("204", "204"),
            ("204-204", "204"),
            ("200 - 399", "200-399"),
            ("3xx", "300-399"),
            ("5XX", "500-599"),
        ] {
            assert_eq!(text.parse::<StatusRange>().unwrap().to_string(), canonical);
        }
        for text in [
            "", "xx", "1xx", "20x", "20xx", "199", "600", "399-200", "200-", "-200", "é",
        ] {
            assert!(text.parse::<StatusRange>().is_err(), "{text:?}");
        }
    }

    #[test]
    fn healthy_statuses_need_an_http_probe_and_a_status() {
        assert_eq!(
            parse("{http: /, healthy_statuses: [200, 3xx, '401-403']}"),
            Ok(())
        );
        for (probe, cause) in [
            (
                "{tcp: true, healthy_statuses: [200]}",
                "only an `http` probe",
            ),
            (
                "{grpc: '', healthy_statuses: [200]}",
                "only an `http` probe",
            ),
            (
                "{http: /, healthy_statuses: []}",
                "no response would be healthy",
            ),
            ("{http: /, healthy_statuses: [99]}", "from 200 to 599"),
        ] {
            let error = parse(probe).unwrap_err();
            assert!(error.contains(cause), "{probe}: {error}");
        }
    }
}
