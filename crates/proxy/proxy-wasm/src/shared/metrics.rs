//! The metrics of one filter: those that its plugin defines, and those about the plugin.

use std::collections::HashMap;
use std::sync::OnceLock;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use parking_lot::Mutex;
use proxy_filters::{Metric, MetricSink, MetricValue, Results};

use crate::abi::Status;
use crate::error::Failure;

/// The most metrics that a plugin can define.
const DEFINED_MAX: usize = 1024;
const NAME_BYTES_MAX: usize = 1024;
/// The id of every metric beyond the limits. SDKs treat a refused definition as fatal, and a metric
/// is not worth a request.
const DISCARDED: u32 = DEFINED_MAX as u32 + 1;
/// Envoy's default buckets.
const BOUNDS: [f64; 20] = [
    0.5,
    1.0,
    5.0,
    10.0,
    25.0,
    50.0,
    100.0,
    250.0,
    500.0,
    1e3,
    2.5e3,
    5e3,
    1e4,
    3e4,
    6e4,
    3e5,
    6e5,
    1.8e6,
    3.6e6,
    f64::MAX,
];

const COUNTER: Metric = Metric {
    name: "plugin_counter",
    help: "A counter that a plugin defines, by name",
};
const GAUGE: Metric = Metric {
    name: "plugin_gauge",
    help: "A gauge that a plugin defines, by name",
};
const HISTOGRAM: Metric = Metric {
    name: "plugin_histogram",
    help: "A histogram that a plugin defines, by name",
};
const DISCARDED_DEFINITIONS: Metric = Metric {
    name: "plugin_metrics_discarded",
    help: "Metric definitions of a plugin that exceeded a limit",
};
const FAILURES: Metric = Metric {
    name: "plugin_failures",
    help: "Plugin callbacks that failed: `trap`, `out_of_fuel` (exceeded `cpu_limit`) or \
           `out_of_memory`",
};
const RESTARTS: Metric = Metric {
    name: "plugin_restarts",
    help: "Plugin instances that were replaced because they kept failing",
};

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum MetricType {
    Counter,
    Gauge,
    Histogram,
}

struct Defined {
    metric_type: MetricType,
    name: String,
    /// For a histogram, the sum.
    value: AtomicU64,
    /// Empty unless it is a histogram.
    buckets: Box<[AtomicU64]>,
}

pub(crate) struct Metrics {
    pub(crate) results: Results<4>,
    pub(crate) restarts: AtomicU64,
    failures: [AtomicU64; Failure::ALL.len()],
    discarded: AtomicU64,
    /// A metric's id is its index plus 1. Updating one takes no lock.
    defined: Box<[OnceLock<Box<Defined>>]>,
    ids: Mutex<HashMap<(MetricType, String), u32>>,
}

impl Metrics {
    pub(crate) fn new(workers: usize) -> Self {
        Self {
            results: Results::new(["continued", "replied", "failed", "failed_open"], workers),
            restarts: AtomicU64::new(0),
            failures: Default::default(),
            discarded: AtomicU64::new(0),
            defined: (0..DEFINED_MAX).map(|_| OnceLock::new()).collect(),
            ids: Mutex::default(),
        }
    }

    pub(crate) fn count_failure(&self, failure: Failure) {
        self.failures[failure as usize].fetch_add(1, Relaxed);
    }

    /// Returns the same id for the same type and name.
    pub(crate) fn define(&self, metric_type: MetricType, name: &[u8]) -> u32 {
        if name.len() > NAME_BYTES_MAX {
            return self.discard();
        }
        // Cleaned first, so that two names never become the same series.
        let name = String::from_utf8_lossy(name).replace(char::is_control, " ");
        let key = (metric_type, name);
        let mut ids = self.ids.lock();
        if let Some(id) = ids.get(&key) {
            return *id;
        }
        let Some(slot) = self.defined.get(ids.len()) else {
            return self.discard();
        };
        let buckets = match metric_type {
            MetricType::Histogram => BOUNDS.len(),
            _ => 0,
        };
        slot.get_or_init(|| {
            Box::new(Defined {
                metric_type,
                name: key.1.clone(),
                value: AtomicU64::new(0),
                buckets: (0..buckets).map(|_| AtomicU64::new(0)).collect(),
            })
        });
        let id = ids.len() as u32 + 1;
        ids.insert(key, id);
        id
    }

    pub(crate) fn increment(&self, id: u32, delta: i64) -> Result<(), Status> {
        let Some(metric) = self.find(id)? else {
            return Ok(());
        };
        match metric.metric_type {
            MetricType::Histogram => return Err(Status::BadArgument),
            MetricType::Counter if delta < 0 => return Err(Status::BadArgument),
            _ => metric.value.fetch_add(delta.cast_unsigned(), Relaxed),
        };
        Ok(())
    }

    /// Sets a gauge, observes a value in a histogram, or (as Envoy does) adds to a counter.
    pub(crate) fn record(&self, id: u32, value: u64) -> Result<(), Status> {
        let Some(metric) = self.find(id)? else {
            return Ok(());
        };
        if metric.metric_type == MetricType::Gauge {
            metric.value.store(value, Relaxed);
            return Ok(());
        }
        metric.value.fetch_add(value, Relaxed);
        let index = BOUNDS.partition_point(|bound| *bound < value as f64);
        if let Some(bucket) = metric.buckets.get(index) {
            bucket.fetch_add(1, Relaxed);
        }
        Ok(())
    }

    pub(crate) fn get(&self, id: u32) -> Result<u64, Status> {
        match self.find(id)? {
            None => Ok(0),
            Some(metric) if metric.metric_type == MetricType::Histogram => Err(Status::BadArgument),
            Some(metric) => Ok(metric.value.load(Relaxed)),
        }
    }

    pub(crate) fn report(&self, sink: &mut dyn MetricSink) {
        let counter = |count: &AtomicU64| MetricValue::Counter(count.load(Relaxed));
        self.results.report(sink);
        for (failure, count) in Failure::ALL.iter().zip(&self.failures) {
            sink.report(&FAILURES, &[("reason", failure.name())], counter(count));
        }
        sink.report(&RESTARTS, &[], counter(&self.restarts));
        sink.report(&DISCARDED_DEFINITIONS, &[], counter(&self.discarded));
        for metric in self.defined.iter().map_while(OnceLock::get) {
            let (labels, value) = ([("name", &*metric.name)], metric.value.load(Relaxed));
            match metric.metric_type {
                MetricType::Counter => sink.report(&COUNTER, &labels, MetricValue::Counter(value)),
                MetricType::Gauge => {
                    sink.report(
                        &GAUGE,
                        &labels,
                        MetricValue::Gauge(value.cast_signed() as f64),
                    );
                }
                MetricType::Histogram => {
                    let counts = metric.buckets.iter().map(|count| count.load(Relaxed));
                    let (sum, buckets) = (value as f64, BOUNDS.into_iter().zip(counts).collect());
                    sink.report(&HISTOGRAM, &labels, MetricValue::Histogram { sum, buckets });
                }
            }
        }
    }

    fn discard(&self) -> u32 {
        self.discarded.fetch_add(1, Relaxed);
        DISCARDED
    }

    /// `None` for a discarded metric.
    fn find(&self, id: u32) -> Result<Option<&Defined>, Status> {
        if id == DISCARDED {
            return Ok(None);
        }
        let slot = self.defined.get(id.wrapping_sub(1) as usize);
        Ok(Some(slot.and_then(OnceLock::get).ok_or(Status::NotFound)?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_type_accepts_only_its_operations() {
        let metrics = Metrics::new(1);
        let types = [
            MetricType::Counter,
            MetricType::Gauge,
            MetricType::Histogram,
        ];
        let [counter, gauge, histogram] = types.map(|it| metrics.define(it, b"name"));
        for id in [counter, gauge, histogram] {
            metrics.record(id, 5).unwrap();
            metrics.record(id, 7).unwrap();
        }
        assert_eq!(metrics.increment(gauge, -3), Ok(()));
        assert_eq!(metrics.increment(counter, -3), Err(Status::BadArgument));
        assert_eq!(metrics.increment(histogram, 1), Err(Status::BadArgument));
        assert_eq!((metrics.get(counter), metrics.get(gauge)), (Ok(12), Ok(4)));
        assert_eq!(metrics.get(4), Err(Status::NotFound));
    }

    #[test]
    fn metrics_beyond_the_limit_are_discarded_without_an_error() {
        let metrics = Metrics::new(1);
        let define = |n: usize| metrics.define(MetricType::Counter, n.to_string().as_bytes());
        let ids: Vec<_> = (0..=DEFINED_MAX).map(define).collect();
        assert_eq!((define(0), ids[DEFINED_MAX]), (ids[0], DISCARDED));
        assert_eq!(metrics.increment(DISCARDED, 1), Ok(()));
        assert_eq!(metrics.discarded.load(Relaxed), 1);
    }
}
