//! The metrics of clusters: what the workers count of each, and what the node knows of its endpoints.
//!
//! Owns their names, which are Envoy's. Never counts.

use std::fmt;

use mesh_health::Health;
use prometheus_client::encoding::DescriptorEncoder;
use prometheus_client::metrics::MetricType;

use super::{
    CLASSES, Definition, Labels, MetricSources, encode_counter, encode_each, encode_gauge,
    encode_histogram, outlier, total,
};
use crate::stats::counters::ClusterCounters;

const CLUSTER_COUNTERS: &[Definition<ClusterCounters>] = &[
    ("cluster_upstream_cx", "Connections made or tried", |c| {
        &c.connections
    }),
    (
        "cluster_upstream_cx_connect_fail",
        "Connections that failed",
        |c| &c.connect_failures,
    ),
    (
        "cluster_upstream_cx_connect_timeout",
        "Connections that took too long",
        |c| &c.connect_timeouts,
    ),
    (
        "cluster_ssl_connection_error",
        "Connections that were made, and came to nothing in the TLS handshake",
        |c| &c.tls_failures,
    ),
    (
        "cluster_upstream_cx_overflow",
        "Times the limit of connections was met",
        |c| &c.connection_overflows,
    ),
    ("cluster_upstream_rq", "Requests sent", |c| &c.requests),
    (
        "cluster_upstream_rq_pending_overflow",
        "Requests refused at the limit of waiting ones",
        |c| &c.pending_overflows,
    ),
    (
        "cluster_upstream_rq_active_overflow",
        "Requests refused at the limit of those under way",
        |c| &c.request_overflows,
    ),
    (
        "cluster_upstream_rq_timeout",
        "Requests whose time was over",
        |c| &c.timeouts,
    ),
    (
        "cluster_upstream_rq_per_try_timeout",
        "Tries whose time was over",
        |c| &c.per_try_timeouts,
    ),
    ("cluster_upstream_rq_retry", "Retries", |c| &c.retries),
    (
        "cluster_upstream_rq_retry_success",
        "Retried requests that were answered",
        |c| &c.retry_successes,
    ),
    (
        "cluster_upstream_rq_retry_overflow",
        "Retries that the budget forbade",
        |c| &c.retry_overflows,
    ),
    (
        "cluster_upstream_rq_retry_limit_exceeded",
        "Requests that had no retries left",
        |c| &c.retry_limits_exceeded,
    ),
    (
        "cluster_upstream_rq_rx_reset",
        "Responses that the upstream broke off",
        |c| &c.resets_received,
    ),
    (
        "cluster_upstream_rq_tx_reset",
        "Requests that we broke off",
        |c| &c.resets_sent,
    ),
    (
        "cluster_upstream_cx_none_healthy",
        "Requests without a usable endpoint",
        |c| &c.none_healthy,
    ),
    (
        "cluster_upstream_rq_mirror",
        "Copies of requests that were sent here",
        |c| &c.mirrors,
    ),
    (
        "cluster_upstream_rq_mirror_overflow",
        "Copies of requests that were not sent: too many, or too large",
        |c| &c.mirror_overflows,
    ),
];

const CLUSTER_GAUGES: &[Definition<ClusterCounters>] = &[
    ("cluster_upstream_cx_active", "Connections open", |c| {
        &c.connections_active
    }),
    ("cluster_upstream_rq_active", "Requests under way", |c| {
        &c.requests_active
    }),
];

/// What is known of all clusters.
pub(super) fn encode(encoder: &mut DescriptorEncoder<'_>, sources: &MetricSources) -> fmt::Result {
    let each = || {
        let clusters = sources.clusters.iter();
        clusters.map(|(key, shared)| (&**key, &*shared.workers))
    };
    for (name, help, counter) in CLUSTER_COUNTERS {
        encode_each(
            encoder,
            (name, help, MetricType::Counter),
            "cluster",
            each(),
            counter,
        )?;
    }
    for (name, help, counter) in CLUSTER_GAUGES {
        encode_each(
            encoder,
            (name, help, MetricType::Gauge),
            "cluster",
            each(),
            counter,
        )?;
    }
    let mut metric = encoder.encode_descriptor(
        "cluster_upstream_rq_xx",
        "Upstream responses by class of status",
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
    let help = "Time of requests to this cluster, retries included";
    let mut metric = encoder.encode_descriptor(
        "cluster_upstream_rq_time_seconds",
        help,
        None,
        MetricType::Histogram,
    )?;
    for (cluster, workers) in each() {
        encode_histogram(&mut metric, [("cluster", cluster)], workers, |c| &c.time)?;
    }
    encode_node_gauges(encoder, sources)
}

/// What is known per cluster for the whole node.
fn encode_node_gauges(encoder: &mut DescriptorEncoder<'_>, sources: &MetricSources) -> fmt::Result {
    let pending = "cluster_upstream_rq_pending_active";
    let mut metric = encoder.encode_descriptor(
        pending,
        "Requests that wait for a connection",
        None,
        MetricType::Gauge,
    )?;
    for (key, shared) in &sources.clusters {
        let [_, waiting, _] = shared.in_use();
        encode_gauge(&mut metric, &[("cluster", &**key)], u64::from(waiting))?;
    }
    outlier::encode(encoder, sources)?;
    for (name, help, healthy_only) in [
        ("cluster_membership_endpoints", "Endpoints", false),
        (
            "cluster_membership_healthy",
            "Endpoints that nobody calls unhealthy",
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
                !healthy_only || health != Health::Unhealthy
            });
            let labels = [("cluster", &**key)];
            encode_gauge(&mut metric, &labels, counted.count() as u64)?;
        }
    }
    Ok(())
}
