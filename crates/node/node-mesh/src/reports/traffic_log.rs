//! Samples the proxy's counters, so that a report can show the traffic of the recent past.

use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use mesh_report::report::{POINT_INTERVAL, Recorder, Report, ReportRequest, TrafficHistory};
use model::ConfigRevision;
use node_base::blocking;
use node_base::state::active_config::ActiveConfig;
use parking_lot::{Mutex, MutexGuard};
use proxy_server::ProxyMetrics;
use tokio::sync::watch;

/// The traffic of this process. Like the proxy, it outlives restarts of the control plane. Clones
/// share it.
#[derive(Clone)]
pub struct TrafficLog {
    pub(super) proxy: ProxyMetrics,
    incarnation: u64,
    started: Instant,
    active: watch::Receiver<Arc<ActiveConfig>>,
    readings: Arc<Mutex<Readings>>,
}

struct Readings {
    recorder: Recorder,
    history: TrafficHistory,
}

impl TrafficLog {
    pub fn new(proxy: ProxyMetrics, active: watch::Receiver<Arc<ActiveConfig>>) -> Self {
        let readings = Readings {
            recorder: Recorder::default(),
            history: TrafficHistory::new(active.borrow().revision()),
        };
        Self {
            proxy,
            incarnation: rand::random(),
            started: Instant::now(),
            active,
            readings: Arc::new(Mutex::new(readings)),
        }
    }

    /// Takes a reading at every multiple of the interval on the wall clock, so that the points of
    /// all nodes line up. Never returns.
    pub async fn sample(self) {
        let interval_ms = POINT_INTERVAL.as_millis() as u64;
        loop {
            let wait_ms = interval_ms - unix_ms() % interval_ms;
            tokio::time::sleep(Duration::from_millis(wait_ms)).await;
            let log = self.clone();
            blocking::run(move || {
                let mut readings = log.readings();
                let counters = log.proxy.counters();
                readings.history.record(&counters, log.revision());
                readings.recorder.record(unix_ms(), counters);
            })
            .await;
        }
    }

    /// A report with the header's times and the requested parts about traffic.
    pub(super) fn report(&self, request: &ReportRequest) -> Report {
        let mut report = Report {
            time_ms: unix_ms(),
            incarnation: self.incarnation,
            uptime_ms: self.started.elapsed().as_millis() as u64,
            ..Report::default()
        };
        if request.timeline {
            report.timeline = self.readings().recorder.timeline();
        }
        if request.symptoms {
            let flows = {
                let readings = self.readings();
                readings.history.flow_errors(&self.proxy.counters())
            };
            report.symptoms = Some(self.proxy.symptoms(flows));
        }
        if request.counters || request.history || request.recent_secs.is_some() {
            // Read under the lock: a reading older than the recorder's would look like a restart.
            let Readings { recorder, history } = &*self.readings();
            let counters = self.proxy.counters();
            if let Some(seconds) = request.recent_secs {
                report.recent = recorder.recent(&counters, Duration::from_secs(seconds));
            }
            if request.history {
                report.history = history.intervals(&counters, self.revision());
            }
            if request.counters {
                report.counters = counters;
            }
        }
        report
    }

    fn revision(&self) -> ConfigRevision {
        self.active.borrow().revision()
    }

    fn readings(&self) -> MutexGuard<'_, Readings> {
        self.readings.lock()
    }
}

/// The wall clock, in milliseconds since the Unix epoch.
pub(super) fn unix_ms() -> u64 {
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH);
    since_epoch.unwrap_or_default().as_millis() as u64
}
