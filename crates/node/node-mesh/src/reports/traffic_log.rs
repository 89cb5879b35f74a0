//! Samples the proxy's counters, so that a report can show the traffic of the recent past.

use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use mesh_report::report::{
    MeshTimeline, POINT_INTERVAL, Point, Recorder, Report, ReportRequest, TrafficHistory,
};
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
    /// Empty on an agent.
    mesh: Arc<Mutex<MeshTimeline>>,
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
            mesh: Arc::default(),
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
            uptime_ms: self.uptime().as_millis() as u64,
            ..Report::default()
        };
        if request.timeline {
            let span_ms = (request.timeline_secs).map_or(u64::MAX, |it| it.saturating_mul(1000));
            let start_ms = report.time_ms.saturating_sub(span_ms);
            report.timeline = self.readings().recorder.timeline();
            report.timeline.retain(|point| point.time_ms >= start_ms);
        }
        if request.mesh_timeline {
            report.mesh_timeline = self.mesh_timeline(report.time_ms);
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

    /// Keeps the timelines of `reports`, which would otherwise end with their processes.
    pub(super) fn keep_timelines<'a>(&self, reports: impl Iterator<Item = &'a Report>) {
        let now_ms = unix_ms();
        for report in reports {
            self.mesh.lock().add(report, now_ms);
        }
    }

    /// The traffic of all nodes in the 15 minutes that end at `end_ms`, as far as it was fetched.
    pub fn mesh_timeline(&self, end_ms: u64) -> Vec<Point> {
        self.mesh.lock().points(end_ms)
    }

    /// The time since this process started.
    pub fn uptime(&self) -> Duration {
        self.started.elapsed()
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
