//! The part of this node's report that holds its vitals.

use std::sync::Arc;
use std::time::{Duration, Instant};

use mesh_report::report::{CRASH_WINDOW, Crashes, Report, ReportRequest, StoreVitals, Vitals};
use node_base::state::active_config::ActiveConfig;
use node_base::state::event_log::now_ms;
use node_base::state::hold::Hold;
use node_base::state::store::StoreHandle;
use node_mesh::reports::ReportPart;
use proxy_server::WorkerLiveness;
use tokio::sync::watch;

use crate::status::{memory_limit, resident_memory};

/// The recent syncs are those of the last one or two of these periods.
const FSYNC_PERIOD: Duration = Duration::from_secs(300);
/// The intervals between the latest five crashes.
const CRASH_INTERVALS: usize = 4;

/// The number of syncs in each bucket, with its upper bound in seconds.
type Histogram = Vec<(f64, u64)>;

/// The sources of the vitals.
pub struct VitalsPart {
    pub workers: WorkerLiveness,
    pub active: watch::Receiver<Arc<ActiveConfig>>,
    pub store: StoreHandle,
    pub election_timeout: Duration,
    pub is_clean_start: bool,
    /// The times of the starts that followed no clean stop.
    pub crashes_ms: Vec<u64>,
    pub started: Instant,
    /// From [`crate::three_voters::track`].
    pub had_three_voters: watch::Receiver<bool>,
    /// The syncs that are no longer recent, from [`age_fsyncs`].
    pub old_fsyncs: watch::Receiver<Histogram>,
}

impl ReportPart for VitalsPart {
    fn fill(&self, request: &ReportRequest, report: &mut Report) {
        report.vitals = request.vitals.then(|| self.vitals());
    }
}

impl VitalsPart {
    fn vitals(&self) -> Vitals {
        let (pinned, quarantined) = match self.active.borrow().hold {
            Some(Hold::Pinned(revision)) => (Some(revision), None),
            Some(Hold::Quarantined(quarantine)) => (None, Some(quarantine.revision)),
            None => (None, None),
        };
        let state = self.store.state();
        let store = state.store().map(|store| StoreVitals {
            election_timeout_ms: self.election_timeout.as_millis() as u64,
            ..fsyncs_since(store.sync_times().buckets(), &self.old_fsyncs.borrow())
        });
        Vitals {
            is_clean_start: self.is_clean_start,
            crashes: recent_crashes(&self.crashes_ms, now_ms(), self.started.elapsed()),
            had_three_voters: *self.had_three_voters.borrow(),
            stalled_workers: self.workers.stalled(),
            worker_panics: self.workers.panics(),
            pinned,
            quarantined,
            store,
            is_out_of_raft: store.is_some()
                && (state.startup().is_some() || state.stop_reason().is_some()),
            has_quorum: state.store().is_some_and(|it| it.status().quorum),
        }
    }
}

fn recent_crashes(times_ms: &[u64], now_ms: u64, uptime: Duration) -> Option<Crashes> {
    let is_recent = |it: &&u64| Duration::from_millis(now_ms.abs_diff(**it)) < CRASH_WINDOW;
    let count = times_ms.iter().filter(is_recent).count();
    let latest = times_ms.windows(2).rev().take(CRASH_INTERVALS);
    let interval_ms = latest.map(|pair| pair[1].abs_diff(pair[0])).max();
    (count > 0).then(|| Crashes {
        count,
        interval_secs: interval_ms.unwrap_or(0).div_ceil(1000),
        uptime_secs: uptime.as_secs(),
        resident_bytes: resident_memory(),
        memory_bytes: memory_limit(),
    })
}

/// Keeps `old` one to two periods behind the store's histogram, so that a long uptime does not hide
/// a disk that has become slow. Never returns.
pub async fn age_fsyncs(store: StoreHandle, old: watch::Sender<Histogram>) {
    let mut previous = Histogram::new();
    loop {
        tokio::time::sleep(FSYNC_PERIOD).await;
        let current = store.get().map(|store| store.sync_times().buckets());
        let current = current.unwrap_or_default();
        old.send_replace(std::mem::replace(&mut previous, current));
    }
}

fn fsyncs_since(mut buckets: Histogram, old: &[(f64, u64)]) -> StoreVitals {
    for ((_, count), (_, old)) in buckets.iter_mut().zip(old) {
        *count = count.saturating_sub(*old);
    }
    let fsyncs: u64 = buckets.iter().map(|(_, count)| count).sum();
    let (mut remaining, mut bound) = (fsyncs - fsyncs / 100, 0.0);
    for (upper, count) in buckets {
        if remaining > 0 {
            bound = if upper.is_finite() {
                upper
            } else {
                2.0 * bound
            };
            remaining = remaining.saturating_sub(count);
        }
    }
    StoreVitals {
        fsyncs,
        fsync_p99_ms: (bound * 1000.0).round() as u64,
        ..StoreVitals::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_crash_counts_for_15_minutes() {
        let count =
            |now_ms| recent_crashes(&[1_000, 2_000], now_ms, Duration::ZERO).map(|it| it.count);
        assert_eq!(
            [900_999, 901_000, 902_000].map(count),
            [Some(2), Some(1), None]
        );
    }

    #[test]
    fn the_interval_is_the_longest_between_the_latest_five_crashes() {
        let times_ms = [0, 500, 540, 550, 560, 570].map(|secs| secs * 1000);
        let crashes = recent_crashes(&times_ms, 577_000, Duration::from_secs(7)).unwrap();
        assert_eq!((crashes.interval_secs, crashes.uptime_secs), (40, 7));
    }

    #[test]
    fn the_percentile_covers_only_recent_syncs() {
        let histogram = |counts: [u64; 3]| -> Histogram {
            let bounds = [0.001, 0.002, f64::INFINITY];
            bounds.into_iter().zip(counts).collect()
        };
        let since = |now, old| {
            let vitals = fsyncs_since(histogram(now), &histogram(old));
            (vitals.fsyncs, vitals.fsync_p99_ms)
        };
        assert_eq!(since([990, 0, 10], [0; 3]), (1000, 1));
        assert_eq!(since([990, 0, 10], [900, 0, 0]), (100, 4));
        assert_eq!(since([5, 1, 0], [5, 1, 0]), (0, 0));
    }
}
