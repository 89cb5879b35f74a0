//! Compiles a cluster's active health check and fills in its defaults.

use std::sync::Arc;
use std::time::Duration;

use crate::compiled::{ClusterTls, HealthCheck, HealthCheckKind, UpstreamHttp};
use crate::pipeline::assemble::time;
use crate::policy::tls::compile::{self, Secrets};
use crate::resource::{ClusterSpec, HealthCheckSpec};

/// Envoy asks for it; with three probers and a merge this is quick and still a light load.
const PROBE_EVERY: Duration = Duration::from_secs(2);
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// Two, for the merge of three observers already outvotes one that is wrong.
const UNHEALTHY_AFTER: u32 = 2;
const HEALTHY_AFTER: u32 = 2;

/// The probe of a cluster that is called with this TLS. Only a call of gRPC speaks something else than requests
/// may.
pub(crate) fn probe_of(
    given: &HealthCheckSpec,
    cluster: &ClusterSpec,
    tls: Option<&Arc<ClusterTls>>,
    secrets: Secrets<'_>,
) -> Option<HealthCheck> {
    let probe = probe(given);
    let spoken = match probe.kind {
        HealthCheckKind::Grpc { .. } => UpstreamHttp::H2,
        HealthCheckKind::Http { .. } | HealthCheckKind::Tcp => cluster.http,
    };
    let tls = match &cluster.tls {
        Some(spec) if spoken != cluster.http => {
            let mut spec = spec.clone();
            spec.alpn = None;
            Some(Arc::new(compile::cluster(&spec, spoken, secrets)?))
        }
        _ => tls.cloned(),
    };
    Some(HealthCheck {
        http: spoken,
        tls,
        proxy_protocol: cluster.proxy_protocol,
        ..probe
    })
}

fn probe(spec: &HealthCheckSpec) -> HealthCheck {
    let host = spec.host.as_deref().map(Into::into);
    let kind = match (&spec.http, &spec.grpc) {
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
    let statuses = spec.healthy_statuses.iter().flatten();
    HealthCheck {
        kind,
        http: UpstreamHttp::H1,
        tls: None,
        socket: None,
        hostname: None,
        proxy_protocol: None,
        is_shared: true,
        every: time(spec.every, PROBE_EVERY),
        timeout: time(spec.timeout, PROBE_TIMEOUT),
        unhealthy_after: spec.unhealthy_after.unwrap_or(UNHEALTHY_AFTER),
        healthy_after: spec.healthy_after.unwrap_or(HEALTHY_AFTER),
        healthy_statuses: statuses.map(|range| range.0.clone()).collect(),
        hold_new_endpoints: spec.hold_new_endpoints.unwrap_or(false),
    }
}
