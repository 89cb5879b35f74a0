//! The proxy's Prometheus metrics, named after Envoy's.
//!
//! Defines names, help texts and labels, and sums the workers' counters on each scrape.

mod access_log;
mod buffers;
mod calls;
mod clusters;
mod endpoints;
mod filters;
mod http3;
mod outlier;
mod report;
mod routes;
mod spans;
mod stranded;
mod symptoms;
mod tls;
mod udp;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use mesh_health::HealthView;
use parking_lot::{Mutex, MutexGuard};
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeLabelSet, NoLabelSet};
use prometheus_client::metrics::MetricType;
use prometheus_client::registry::Registry;
use proxy_config::compiled::CompiledConfig;
use proxy_trace::SpanQueue;
use tokio::runtime::RuntimeMetrics;

use crate::certificates::Certificates;
use crate::cluster::SharedClusters;
use crate::filters::NodeFilters;
use crate::stats::NodeStats;
use crate::stats::counters::{BUCKETS_MICROS, Counter, Histogram, ListenerCounters};
use crate::stats::flags::ResponseFlag;
use crate::stats::rejection::RejectReason;

/// The counters and state of the listeners and clusters in the active config.
#[derive(Debug, Default)]
pub(crate) struct MetricSources {
    pub(crate) config: Arc<CompiledConfig>,
    pub(crate) health: Arc<HealthView>,
    /// By listener name.
    pub(crate) listeners: BTreeMap<String, Arc<[ListenerCounters]>>,
    /// By cluster key.
    pub(crate) clusters: SharedClusters,
}

/// The proxy's metrics. Clones are cheap and share their state.
#[derive(Debug, Clone)]
pub struct ProxyMetrics {
    sources: Arc<Mutex<MetricSources>>,
    pub(super) stats: NodeStats,
    spans: SpanQueue,
    /// By worker index.
    workers: Arc<[RuntimeMetrics]>,
    certificates: Arc<Certificates>,
    filters: Arc<NodeFilters>,
}

impl ProxyMetrics {
    pub(crate) fn new(
        stats: NodeStats,
        spans: SpanQueue,
        workers: Arc<[RuntimeMetrics]>,
        certificates: Arc<Certificates>,
        filters: Arc<NodeFilters>,
    ) -> Self {
        Self {
            sources: Arc::default(),
            stats,
            spans,
            workers,
            certificates,
            filters,
        }
    }

    /// Each worker's total busy time.
    pub fn busy_time(&self) -> impl Iterator<Item = Duration> {
        // A worker's runtime has one thread.
        self.workers
            .iter()
            .map(|worker| worker.worker_total_busy_duration(0))
    }

    /// Adds the metrics to a registry.
    pub fn register(&self, registry: &mut Registry) {
        registry.register_collector(Box::new(self.clone()));
    }

    /// Locked by the control plane and by scrapes, never by a worker.
    pub(crate) fn sources(&self) -> MutexGuard<'_, MetricSources> {
        self.sources.lock()
    }
}

impl Collector for ProxyMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let sources = self.sources();
        encode_listeners(&mut encoder, &sources)?;
        routes::encode(&mut encoder, &self.stats.routes)?;
        calls::encode(&mut encoder, &self.stats.calls.read())?;
        clusters::encode(&mut encoder, &sources)?;
        tls::encode(&mut encoder, &sources, &self.certificates)?;
        http3::encode(&mut encoder, &sources)?;
        udp::encode(&mut encoder, &sources)?;
        filters::encode(&mut encoder, &self.filters)?;
        buffers::encode(&mut encoder, &self.stats.buffers)?;
        spans::encode(&mut encoder, self.spans.counts())?;
        let help = "Time that a worker spent working rather than waiting for events";
        let mut metric =
            encoder.encode_descriptor("worker_busy_seconds", help, None, MetricType::Counter)?;
        for (worker, busy) in self.busy_time().enumerate() {
            let labels = [("worker", worker)];
            let mut series = metric.encode_family(&labels)?;
            series.encode_counter::<NoLabelSet, _, u64>(&busy.as_secs_f64(), None)?;
        }
        access_log::encode(&mut encoder, &self.stats.logs)
    }
}

type Labels<'a> = [(&'static str, &'a str); 2];

/// A metric's name, its help text, and the accessor for its counter.
type Definition<T> = (&'static str, &'static str, fn(&T) -> &Counter);

const LISTENER_COUNTERS: &[Definition<ListenerCounters>] = &[
    ("http_downstream_cx", "Connections accepted", |c| {
        &c.connections
    }),
    ("http_downstream_rq", "Requests received", |c| &c.requests),
    (
        "http_rq_redirect",
        "Requests handled by a redirect route",
        |c| &c.redirects,
    ),
    (
        "http_rq_direct_response",
        "Requests handled by a direct response route",
        |c| &c.direct_responses,
    ),
    (
        "http_rq_files",
        "Requests handled by a files route without an upstream",
        |c| &c.files,
    ),
    ("http_downstream_cx_rx_bytes", "Body bytes received", |c| {
        &c.bytes_received
    }),
    ("http_downstream_cx_tx_bytes", "Body bytes sent", |c| {
        &c.bytes_sent
    }),
];

const LISTENER_GAUGES: &[Definition<ListenerCounters>] = &[
    (
        "http_downstream_cx_active",
        "Open downstream connections",
        |c| &c.connections_active,
    ),
    (
        "http_downstream_cx_parked",
        "Idle HTTP/1 connections that are set aside to save memory, after a second (sooner if \
         many are open)",
        |c| &c.connections_parked,
    ),
    (
        "http_downstream_rq_active",
        "Downstream requests in flight",
        |c| &c.requests_active,
    ),
];

fn encode_listeners(encoder: &mut DescriptorEncoder<'_>, sources: &MetricSources) -> fmt::Result {
    let each = || sources.listeners.iter().map(|(name, c)| (&**name, &**c));
    encode_each(
        encoder,
        LISTENER_COUNTERS,
        MetricType::Counter,
        "listener",
        each(),
    )?;
    encode_each(
        encoder,
        LISTENER_GAUGES,
        MetricType::Gauge,
        "listener",
        each(),
    )?;
    let mut metric = encoder.encode_descriptor(
        "http_downstream_rq_xx",
        "Responses by status class",
        None,
        MetricType::Counter,
    )?;
    for (listener, workers) in each() {
        for (class, label) in CLASSES.iter().enumerate() {
            let count = total(workers, |c| &c.responses[class]);
            let labels: Labels<'_> = [("listener", listener), ("response_code_class", label)];
            encode_counter(&mut metric, &labels, count)?;
        }
    }
    let mut metric = encoder.encode_descriptor(
        "http_downstream_rq_flags",
        "Requests and connections by Envoy response flag",
        None,
        MetricType::Counter,
    )?;
    for (listener, workers) in each() {
        for flag in ResponseFlag::ALL {
            let count = total(workers, |c| &c.flags[flag.index()]);
            if count > 0 {
                let labels: Labels<'_> = [("listener", listener), ("flag", flag.code())];
                encode_counter(&mut metric, &labels, count)?;
            }
        }
    }
    encode_rejected(encoder, sources)?;
    let help = "Time from the request head to the end of the response";
    let mut metric = encoder.encode_descriptor(
        "http_downstream_rq_time_seconds",
        help,
        None,
        MetricType::Histogram,
    )?;
    for (listener, workers) in each() {
        encode_histogram(&mut metric, [("listener", listener)], workers, |c| &c.time)?;
    }
    Ok(())
}

/// Encodes the requests that were rejected as invalid.
fn encode_rejected(encoder: &mut DescriptorEncoder<'_>, sources: &MetricSources) -> fmt::Result {
    let mut metric = encoder.encode_descriptor(
        "http_downstream_rq_refused",
        "Requests rejected as invalid: `malformed_head`, `malformed_body`, `body_too_large`, \
         `head_too_large`, `target_too_long`, `version`, `transfer_coding`, `connect`, `timeout`, \
         `http2` or `http3`",
        None,
        MetricType::Counter,
    )?;
    for (listener, workers) in &sources.listeners {
        for reason in RejectReason::ALL {
            let count = total(workers, |c| &c.rejected[reason.index()]);
            if count > 0 {
                let labels: Labels<'_> = [("listener", listener), ("reason", reason.label())];
                encode_counter(&mut metric, &labels, count)?;
            }
        }
    }
    Ok(())
}

const CLASSES: [&str; 5] = ["1", "2", "3", "4", "5"];

fn total<T>(workers: &[T], counter: impl Fn(&T) -> &Counter) -> u64 {
    let counts = workers.iter().map(|worker| counter(worker).read());
    counts.fold(0, u64::wrapping_add)
}

/// Encodes each definition with one series per listener or cluster. `series` yields the value for
/// `label` and the workers' counters.
fn encode_each<'a, T: 'a>(
    encoder: &mut DescriptorEncoder<'_>,
    definitions: &[Definition<T>],
    kind: MetricType,
    label: &'static str,
    series: impl Iterator<Item = (&'a str, &'a [T])> + Clone,
) -> fmt::Result {
    for (name, help, counter) in definitions {
        let mut metric = encoder.encode_descriptor(name, help, None, kind)?;
        for (value, workers) in series.clone() {
            let labels = [(label, value)];
            match kind {
                MetricType::Counter => {
                    encode_counter(&mut metric, &labels, total(workers, counter))?
                }
                _ => encode_gauge(&mut metric, &labels, total(workers, counter))?,
            }
        }
    }
    Ok(())
}

type Metric<'a> = prometheus_client::encoding::MetricEncoder<'a>;

fn encode_counter(
    metric: &mut Metric<'_>,
    labels: &impl EncodeLabelSet,
    count: u64,
) -> fmt::Result {
    let mut series = metric.encode_family(labels)?;
    series.encode_counter::<NoLabelSet, _, u64>(&count, None)
}

fn encode_gauge(metric: &mut Metric<'_>, labels: &impl EncodeLabelSet, value: u64) -> fmt::Result {
    metric.encode_family(labels)?.encode_gauge(&value)
}

fn encode_histogram<T>(
    metric: &mut Metric<'_>,
    labels: impl EncodeLabelSet,
    workers: &[T],
    histogram: impl Fn(&T) -> &Histogram,
) -> fmt::Result {
    let bounds = BUCKETS_MICROS.iter().map(|micros| *micros as f64 / 1e6);
    let buckets: Vec<(f64, u64)> = bounds
        .chain([f64::INFINITY])
        .enumerate()
        .map(|(at, bound)| {
            (
                bound,
                total(workers, |worker| &histogram(worker).buckets[at]),
            )
        })
        .collect();
    let count = buckets.iter().map(|(_, count)| count).sum();
    let sum = total(workers, |worker| &histogram(worker).sum_micros);
    metric
        .encode_family(&labels)?
        .encode_histogram::<NoLabelSet>(sum as f64 / 1e6, count, &buckets, None)
}

#[cfg(test)]
mod tests {
    use proxy_secrets::PlaintextKeys;

    use super::*;

    #[test]
    fn sums_the_counters_of_all_workers() {
        let metrics = ProxyMetrics::new(
            NodeStats::start(2, Box::new(std::io::sink()), None, crate::Executor::Threads).unwrap(),
            proxy_trace::Exporter::new("n1".into()).queue(),
            Arc::default(),
            Arc::new(
                Certificates::start(Duration::from_secs(3600), Arc::new(PlaintextKeys)).unwrap(),
            ),
            Arc::new(NodeFilters::new(
                Default::default(),
                proxy_wasm::Host::new(Arc::new(proxy_wasm::NoModules)),
            )),
        );
        let workers: Arc<[ListenerCounters]> = (0..2).map(|_| Default::default()).collect();
        for worker in &*workers {
            worker.requests.add(3);
            worker.responses[1].increment();
            worker.flags[ResponseFlag::NoRoute.index()].increment();
            worker.rejected[RejectReason::Version.index()].increment();
            worker.time.record(Duration::from_millis(2));
        }
        let name = "edge".to_owned();
        metrics.sources().listeners.insert(name, workers);
        let mut registry = Registry::default();
        metrics.register(&mut registry);
        let mut text = String::new();
        prometheus_client::encoding::text::encode(&mut text, &registry).unwrap();
        for expected in [
            "http_downstream_rq_total{listener=\"edge\"} 6\n",
            "http_downstream_rq_xx_total{listener=\"edge\",response_code_class=\"2\"} 2\n",
            "http_downstream_rq_flags_total{listener=\"edge\",flag=\"NR\"} 2\n",
            "http_downstream_rq_refused_total{listener=\"edge\",reason=\"version\"} 2\n",
            "http_downstream_rq_time_seconds_sum{listener=\"edge\"} 0.004\n",
            "http_downstream_rq_time_seconds_bucket{le=\"0.005\",listener=\"edge\"} 2\n",
            "access_log_dropped_total 0\n",
        ] {
            assert!(text.contains(expected), "{expected} is missing in\n{text}");
        }
    }
}
