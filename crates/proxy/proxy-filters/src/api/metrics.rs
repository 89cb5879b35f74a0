//! How filters report metrics. The proxy adds the labels that identify the filter.

use std::sync::atomic::{AtomicU64, Ordering};

/// Receives the metrics of one filter during a scrape.
pub trait MetricSink {
    /// Reports one series. A metric must always have the same type of value.
    fn report(
        &mut self,
        metric: &'static Metric,
        labels: &[(&'static str, &str)],
        value: MetricValue,
    );
}

/// The definition of a metric.
#[derive(Debug)]
pub struct Metric {
    /// Without the prefix `skein_` and the suffix `_total`.
    pub name: &'static str,
    /// The help text, without a final period.
    pub help: &'static str,
}

/// The value of one series.
#[derive(Debug, Clone, PartialEq)]
pub enum MetricValue {
    /// A count that only grows.
    Counter(u64),
    /// A current value.
    Gauge(f64),
    /// A distribution.
    Histogram {
        /// The sum of all observations.
        sum: f64,
        /// Each bucket's upper bound and its own count, not a cumulative one. The last bound is
        /// `f64::MAX`.
        buckets: Vec<(f64, u64)>,
    },
}

const REQUESTS: Metric = Metric {
    name: "filter_requests",
    help: "Requests that a filter handled, by result",
};

/// Counts a filter's requests by their result.
#[derive(Debug)]
pub struct Results<const N: usize> {
    names: [&'static str; N],
    by_worker: Box<[WorkerCounts<N>]>,
}

/// Aligned so that two workers never write to one cache line.
#[derive(Debug)]
#[repr(align(64))]
struct WorkerCounts<const N: usize>([AtomicU64; N]);

impl<const N: usize> Results<N> {
    /// Counters for the results `names`, on a node with this many workers.
    pub fn new(names: [&'static str; N], workers: usize) -> Self {
        let zeros = |_| WorkerCounts([const { AtomicU64::new(0) }; N]);
        Self {
            names,
            by_worker: (0..workers).map(zeros).collect(),
        }
    }

    /// Counts one request. `result` must be one of the names.
    #[inline]
    pub fn count(&self, worker: usize, result: &'static str) {
        let index = self.names.iter().position(|name| *name == result);
        debug_assert!(index.is_some(), "unknown result {result}");
        if let Some(index) = index {
            self.by_worker[worker].0[index].fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Reports the counts as `skein_filter_requests_total`.
    pub fn report(&self, sink: &mut dyn MetricSink) {
        for (index, name) in self.names.iter().enumerate() {
            let counts = self.by_worker.iter().map(|counts| &counts.0[index]);
            let total = counts.map(|count| count.load(Ordering::Relaxed)).sum();
            sink.report(&REQUESTS, &[("result", name)], MetricValue::Counter(total));
        }
    }
}
