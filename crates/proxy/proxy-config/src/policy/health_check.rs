//! Active health checks, configured by a cluster's `probe` field.

pub(crate) mod steps;

use std::fmt;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use self::steps::{ProbeStep, ProbeStepSpec};
use crate::policy::proxy_protocol::ProxyProtocolVersion;
use crate::policy::tls::SecretLookup;
use crate::policy::tls::upstream::{ClusterTls, ClusterTlsSpec};
use crate::policy::upstream_http::UpstreamHttp;
use crate::validation::{Validator, exactly_one};
use crate::value::host::normalize_host;
use crate::value::http::HealthCheckPath;
use crate::value::is_default;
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

/// An active health check: exactly one of `http`, `grpc`, `tcp` and `steps`.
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
    /// Sends and expects bytes on one connection, in at most 16 steps. The check fails if an
    /// expected value has not arrived when the connection closes, `timeout` expires or 64 KiB have
    /// been read.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub steps: Option<Vec<ProbeStepSpec>>,
    /// Checks this port of each endpoint, with the cluster's `tls` and `proxy_protocol`. A Service
    /// has `probe_port` instead.
    ///
    /// Default: the endpoint's port.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port: Option<u16>,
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
    pub healthy_statuses: Option<Vec<StatusRange>>,
    /// A new endpoint gets no traffic, and does not count toward `panic_threshold`, until health
    /// checks first find it healthy. While no endpoint of the cluster (or subset) has been found
    /// healthy, as just after a node starts, none is held back.
    ///
    /// Default: `false`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hold_new_endpoints: Option<bool>,
    /// Only in a Cluster: an endpoint gets traffic only while the node's own checks find it
    /// healthy, even if that leaves none. There is no panic mode, and every node checks for itself.
    /// Use it when the check selects a role, such as a database's primary.
    ///
    /// Default: `false`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub fail_closed: bool,
    /// Only in a Cluster: when an endpoint turns unhealthy, every node closes its TCP sessions,
    /// WebSockets and other tunnels to it. HTTP requests in flight continue, as do sessions that
    /// were opened without this setting.
    ///
    /// Default: `false`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub close_sessions: bool,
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
            steps,
            port,
            fail_closed: _,
            close_sessions: _,
        } = self;
        let types = [
            http.is_some(),
            grpc.is_some(),
            tcp.is_some(),
            steps.is_some(),
        ];
        at.reject_if(
            !exactly_one(&types) || *tcp == Some(false),
            "a health check needs exactly one type; set `http: /path`, `grpc: service`, `tcp: \
             true` or `steps`",
        );
        if let Some(steps) = steps {
            ProbeStepSpec::validate_all(steps, at.field("steps"));
        }
        at.field("port").in_range(*port, 1..=u16::MAX);
        if let Some(service) = grpc {
            let is_visible = service.bytes().all(|byte| byte.is_ascii_graphic());
            at.field("grpc").reject_if(
                service.len() > SERVICE_BYTES_MAX || !is_visible,
                "invalid service name; use one like `package.Service`, or `\"\"`",
            );
        }
        if let Some(host) = host {
            at.field("host").reject_if(
                tcp.is_some() || steps.is_some() || normalize_host(host).is_err(),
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

    /// Rejects the fields that only a Cluster supports.
    pub(crate) fn validate_for_service(&self, at: Validator<'_>) {
        at.field("port").reject_if(
            self.port.is_some(),
            "a Service checks one of its `ports`; name it in `probe_port` instead",
        );
        for (name, is_set) in [
            ("fail_closed", self.fail_closed),
            ("close_sessions", self.close_sessions),
        ] {
            at.field(name)
                .reject_if(is_set, "applies only to a Cluster; remove this field");
        }
    }

    fn kind(&self) -> HealthCheckKind {
        let host = self.host.as_deref().map(Into::into);
        match (&self.http, &self.grpc, &self.steps) {
            (Some(path), ..) => HealthCheckKind::Http {
                path: path.as_str().into(),
                host,
            },
            (_, Some(service), _) => HealthCheckKind::Grpc {
                service: service.as_str().into(),
                host,
            },
            (.., Some(steps)) => {
                HealthCheckKind::Steps(steps.iter().map(ProbeStepSpec::compile).collect())
            }
            (None, None, None) => HealthCheckKind::Tcp,
        }
    }

    /// `None` if a Secret is missing.
    pub(crate) fn compile(
        &self,
        cluster: CheckedCluster<'_>,
        secrets: &dyn SecretLookup,
    ) -> Option<HealthCheck> {
        let Self {
            // See `kind`.
            http: _,
            grpc: _,
            tcp: _,
            steps: _,
            host: _,
            port,
            fail_closed,
            close_sessions,
            every,
            timeout,
            unhealthy_after,
            healthy_after,
            healthy_statuses,
            hold_new_endpoints,
        } = self;
        let kind = self.kind();
        // A gRPC check uses HTTP/2 whatever the cluster's requests use, so it may need its own
        // ALPN.
        let http = match kind {
            HealthCheckKind::Grpc { .. } => UpstreamHttp::H2,
            _ => cluster.http,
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
            // A peer's verdict may be late, or come from another version of the check.
            is_shared: cluster.is_shared && !fail_closed,
            every: every.map_or(DEFAULT_INTERVAL, |time| time.0),
            timeout: timeout.map_or(DEFAULT_TIMEOUT, |time| time.0),
            unhealthy_after: unhealthy_after.unwrap_or(DEFAULT_UNHEALTHY_AFTER),
            healthy_after: healthy_after.unwrap_or(DEFAULT_HEALTHY_AFTER),
            healthy_statuses: statuses.map(|range| range.0.clone()).collect(),
            hold_new_endpoints: hold_new_endpoints.unwrap_or(false),
            port: *port,
            fail_closed: *fail_closed,
            close_sessions: *close_sessions,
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
    /// if the endpoint is local to each node, or with `fail_closed`.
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
    /// The port to check instead of the endpoint's.
    pub port: Option<u16>,
    /// Whether an endpoint without a verdict is kept from traffic, even if there is no other.
    pub fail_closed: bool,
    /// Whether the sessions of an endpoint that turns unhealthy are closed.
    pub close_sessions: bool,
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
            HealthCheckKind::Steps(steps) => {
                f.write_str("TCP connect")?;
                for ProbeStep { send, expect } in steps.iter() {
                    if !send.is_empty() {
                        write!(f, ", send {} bytes", send.len())?;
                    }
                    if !expect.is_empty() {
                        write!(f, ", expect \"{}\"", expect.escape_ascii())?;
                    }
                }
            }
        }
        if let Some(port) = self.port {
            write!(f, " on port {port}")?;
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
        if self.close_sessions {
            f.write_str("; closes the sessions of unhealthy endpoints")?;
        }
        if self.fail_closed {
            f.write_str("; only endpoints that pass on this node get traffic")?;
        } else if self.hold_new_endpoints {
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
    /// Each step gets the response that it expects.
    Steps(Arc<[ProbeStep]>),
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
