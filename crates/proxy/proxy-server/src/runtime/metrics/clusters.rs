//! Per-cluster metrics, named after Envoy's: the workers' counters and the endpoint counts.
//!
//! A cluster's gauges are always exported. Its counters all appear with its first use.

use std::collections::BTreeMap;
use std::fmt;

use prometheus_client::encoding::DescriptorEncoder;
use prometheus_client::metrics::MetricType;
use proxy_balance::Availability;

use super::{
    CLASSES, Definition, Labels, MetricSources, encode_counter, encode_each, encode_gauge,
    encode_histogram, outlier, total,
};
use crate::stats::counters::ClusterCounters;

const CLUSTER_COUNTERS: &[Definition<ClusterCounters>] = &[
    ("cluster_upstream_cx", "Upstream connection attempts", |c| {
        &c.connections
    }),
    (
        "cluster_upstream_cx_connect_fail",
        "Upstream connection attempts that failed",
        |c| &c.connect_failures,
    ),
    (
        "cluster_upstream_cx_connect_timeout",
        "Upstream connection attempts that timed out",
        |c| &c.connect_timeouts,
    ),
    (
        "cluster_ssl_connection_error",
        "Upstream connections that failed the TLS handshake",
        |c| &c.tls_failures,
    ),
    (
        "cluster_upstream_cx_overflow",
        "Times that the connection limit was reached",
        |c| &c.connection_overflows,
    ),
    ("cluster_upstream_rq", "Requests sent", |c| &c.requests),
    (
        "cluster_upstream_rq_pending_overflow",
        "Requests rejected at the limit of pending requests",
        |c| &c.pending_overflows,
    ),
    (
        "cluster_upstream_rq_active_overflow",
        "Requests rejected at the limit of requests in flight",
        |c| &c.request_overflows,
    ),
    (
        "cluster_upstream_rq_timeout",
        "Requests that timed out",
        |c| &c.timeouts,
    ),
    (
        "cluster_upstream_rq_per_try_timeout",
        "Attempts that exceeded per_try_timeout",
        |c| &c.per_try_timeouts,
    ),
    ("cluster_upstream_rq_retry", "Retries", |c| &c.retries),
    (
        "cluster_upstream_rq_retry_success",
        "Retried requests that succeeded",
        |c| &c.retry_successes,
    ),
    (
        "cluster_upstream_rq_retry_overflow",
        "Retries denied by the retry budget",
        |c| &c.retry_overflows,
    ),
    (
        "cluster_upstream_rq_retry_limit_exceeded",
        "Requests that had no retries left",
        |c| &c.retry_limits_exceeded,
    ),
    (
        "cluster_upstream_rq_rx_reset",
        "Responses reset by the upstream",
        |c| &c.resets_received,
    ),
    (
        "cluster_upstream_rq_tx_reset",
        "Requests reset by the proxy",
        |c| &c.resets_sent,
    ),
    (
        "cluster_upstream_cx_none_healthy",
        "Requests without a usable endpoint",
        |c| &c.none_healthy,
    ),
    (
        "cluster_upstream_cx_closed_unhealthy",
        "Sessions that `probe.close_sessions` closed because their endpoint turned unhealthy",
        |c| &c.closed_unhealthy,
    ),
    (
        "cluster_upstream_rq_mirror",
        "Mirrored requests sent to this cluster",
        |c| &c.mirrors,
    ),
    (
        "cluster_upstream_rq_mirror_overflow",
        "Mirrored requests dropped because there were too many or they were too large",
        |c| &c.mirror_overflows,
    ),
];

const CLUSTER_GAUGES: &[Definition<ClusterCounters>] = &[
    (
        "cluster_upstream_cx_active",
        "Open upstream connections",
        |c| &c.connections_active,
    ),
    (
        "cluster_upstream_rq_active",
        "Upstream requests in flight",
        |c| &c.requests_active,
    ),
];

/// Whether any counter is above zero. They only rise, so a used cluster stays used.
fn is_used(worker: &ClusterCounters) -> bool {
    let counters = CLUSTER_COUNTERS.iter().map(|(.., counter)| counter(worker));
    let mut counters = counters
        .chain(&worker.responses)
        .chain(&worker.time.buckets);
    counters.any(|counter| counter.read() > 0)
}

/// Encodes the metrics of all clusters.
pub(super) fn encode(encoder: &mut DescriptorEncoder<'_>, sources: &MetricSources) -> fmt::Result {
    let all = || {
        let clusters = sources.clusters.iter();
        clusters.map(|(key, shared)| (&**key, &*shared.workers))
    };
    let used: BTreeMap<_, _> = all()
        .filter(|(_, workers)| workers.iter().any(is_used))
        .collect();
    let each = || used.iter().map(|(key, workers)| (*key, *workers));
    encode_each(
        encoder,
        CLUSTER_COUNTERS,
        MetricType::Counter,
        "cluster",
        each(),
    )?;
    encode_each(encoder, CLUSTER_GAUGES, MetricType::Gauge, "cluster", all())?;
    let mut metric = encoder.encode_descriptor(
        "cluster_upstream_rq_xx",
        "Upstream responses by status class",
        None,
        MetricType::Counter,
    )?;
    for (cluster, workers) in each() {
        for (class, label) in CLASSES.iter().enumerate() {
            let count = total(workers, |c| &c.responses[class]);
            let labels: Labels<'_> = [("cluster", cluster), ("response_code_class", label)];
            encode_counter(&mut metric, &labels, count)?;
        }
    }
    let help = "Duration of requests to this cluster, including retries";
    let mut metric = encoder.encode_descriptor(
        "cluster_upstream_rq_time_seconds",
        help,
        None,
        MetricType::Histogram,
    )?;
    for (cluster, workers) in each() {
        encode_histogram(&mut metric, [("cluster", cluster)], workers, |c| &c.time)?;
    }
    outlier::encode(encoder, sources, |key| used.contains_key(key))?;
    encode_node_gauges(encoder, sources)
}

/// Encodes the cluster metrics that are kept per node rather than per worker.
fn encode_node_gauges(encoder: &mut DescriptorEncoder<'_>, sources: &MetricSources) -> fmt::Result {
    let pending = "cluster_upstream_rq_pending_active";
    let mut metric = encoder.encode_descriptor(
        pending,
        "Requests waiting for a connection",
        None,
        MetricType::Gauge,
    )?;
    for (key, shared) in &sources.clusters {
        let [_, waiting, _] = shared.in_use();
        encode_gauge(&mut metric, &[("cluster", &**key)], u64::from(waiting))?;
    }
    for (name, help, healthy_only) in [
        (
            "cluster_membership_endpoints",
            "Endpoints in the cluster",
            false,
        ),
        (
            "cluster_membership_healthy",
            "Endpoints that are not failing their health checks; with `probe.fail_closed`, those \
             that pass",
            true,
        ),
    ] {
        let mut metric = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
        for (key, shared) in &sources.clusters {
            let Some(endpoint_set) = shared.endpoint_set.newest() else {
                continue;
            };
            let cluster = &endpoint_set.cluster;
            let counted = cluster.endpoints.iter().filter(|endpoint| {
                let health = sources.health.health(key, endpoint.address);
                !healthy_only || Availability::admits(cluster, health)
            });
            let labels = [("cluster", &**key)];
            encode_gauge(&mut metric, &labels, counted.count() as u64)?;
        }
    }
    Ok(())
}
