//! The metrics of pins, quarantines, and failed listeners and workers. All are read at scrape time.

use std::fmt;
use std::sync::Arc;

use node_base::state::active_config::ActiveConfig;
use node_base::state::hold::Hold;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use proxy_server::WorkerLiveness;
use telemetry::Registry;
use tokio::sync::watch;

pub fn register(
    registry: &mut Registry,
    active: watch::Receiver<Arc<ActiveConfig>>,
    workers: WorkerLiveness,
) {
    registry.register_collector(Box::new(SafetyCollector { active, workers }));
}

struct SafetyCollector {
    active: watch::Receiver<Arc<ActiveConfig>>,
    workers: WorkerLiveness,
}

impl fmt::Debug for SafetyCollector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SafetyCollector")
    }
}

impl Collector for SafetyCollector {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let mut gauge = |name, help, value: i64| {
            let gauge = ConstGauge::new(value);
            gauge.encode(encoder.encode_descriptor(name, help, None, gauge.metric_type())?)
        };
        let hold = self.active.borrow().hold;
        let help = "1 while this node is pinned to a config version";
        let is_pinned = matches!(hold, Some(Hold::Pinned(_)));
        gauge("skein_config_pinned", help, is_pinned.into())?;
        let help = "1 while this node runs an earlier config because the newest made it fail";
        let is_quarantined = matches!(hold, Some(Hold::Quarantined(_)));
        gauge("skein_config_quarantined", help, is_quarantined.into())?;
        let active = self.active.borrow().clone();
        let failed = active.listeners.iter().filter(|it| it.result.is_err());
        let help = "Listeners that this node could not open as configured";
        gauge("skein_listeners_failed", help, failed.count() as i64)?;
        let help = "Proxy workers that have crashed, or made no progress for 3 s";
        gauge("skein_workers_stalled", help, self.workers.stalled() as i64)?;
        let panics = ConstCounter::new(self.workers.panics());
        let (name, help) = ("skein_worker_panics", "Panics on proxy worker threads");
        panics.encode(encoder.encode_descriptor(name, help, None, panics.metric_type())?)
    }
}
