//! Lock-free counters of an endpoint's outcomes, for outlier detection.
//!
//! Each worker counts its own totals, which are summed at every sweep. Consecutive failures are
//! counted per node, in atomics that are not written while requests succeed. When a threshold is
//! reached, the cluster manager is woken to eject the endpoint.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU32, Ordering};
use std::thread::Thread;

use proxy_balance::{OutlierKind, RequestCounts};
use proxy_config::compiled::OutlierDetection;

use crate::stats::counters::Counter;

/// The outcome of an attempt at an endpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AttemptOutcome {
    /// A response with this status.
    Status(u16),
    /// The connection broke before a response, or the response was invalid.
    Broken,
    /// A connect failure or a timeout: a locally originated error, in Envoy's terms.
    LocalFailure,
}

/// The consecutive-failure detection types, in the order of [`OutlierKind::index`].
const CONSECUTIVE_KINDS: [OutlierKind; 3] = [
    OutlierKind::Consecutive5xx,
    OutlierKind::ConsecutiveGatewayFailure,
    OutlierKind::ConsecutiveLocalOriginFailure,
];

/// One endpoint's outcomes, across all workers.
#[derive(Debug)]
pub(crate) struct OutlierCounters {
    /// Consecutive failures, by [`OutlierKind::index`].
    streaks: [AtomicU32; CONSECUTIVE_KINDS.len()],
    /// A bit set of the detection types that have reached their threshold.
    tripped: AtomicU8,
    /// By worker index.
    totals: Box<[Totals]>,
    waker: Arc<ManagerWaker>,
}

/// One worker's totals.
#[derive(Debug, Default)]
#[repr(align(64))]
struct Totals {
    requests: Counter,
    successes: Counter,
}

/// Wakes the cluster manager's thread.
#[derive(Debug)]
pub(crate) struct ManagerWaker {
    is_woken: AtomicBool,
    thread: Thread,
}

impl ManagerWaker {
    /// Creates a waker for the calling thread.
    pub(crate) fn for_current_thread() -> Arc<Self> {
        Arc::new(Self {
            is_woken: AtomicBool::new(false),
            thread: std::thread::current(),
        })
    }

    fn wake(&self) {
        if !self.is_woken.swap(true, Ordering::AcqRel) {
            self.thread.unpark();
        }
    }

    /// Whether it was signalled since the last call.
    pub(crate) fn take_woken(&self) -> bool {
        self.is_woken.swap(false, Ordering::AcqRel)
    }
}

impl OutlierCounters {
    pub(crate) fn new(workers: usize, waker: Arc<ManagerWaker>) -> Self {
        Self {
            streaks: Default::default(),
            tripped: AtomicU8::new(0),
            totals: (0..workers).map(|_| Totals::default()).collect(),
            waker,
        }
    }

    /// Records the outcome of an attempt on this worker.
    pub(crate) fn record(&self, worker: usize, policy: &OutlierDetection, outcome: AttemptOutcome) {
        let local = outcome == AttemptOutcome::LocalFailure;
        if policy.split_local_origin {
            self.count(OutlierKind::ConsecutiveLocalOriginFailure, local, policy);
            if local {
                return;
            }
        }
        // Envoy counts local failures as 503 or 504.
        let (is_bad, is_gateway) = match outcome {
            AttemptOutcome::Status(status) => (status >= 500, matches!(status, 502..=504)),
            AttemptOutcome::Broken | AttemptOutcome::LocalFailure => (true, true),
        };
        let totals = &self.totals[worker];
        totals.requests.increment();
        if !is_bad {
            totals.successes.increment();
        }
        self.count(OutlierKind::Consecutive5xx, is_bad, policy);
        self.count(OutlierKind::ConsecutiveGatewayFailure, is_gateway, policy);
    }

    fn count(&self, kind: OutlierKind, failed: bool, policy: &OutlierDetection) {
        let streak = &self.streaks[kind.index()];
        if !failed {
            // An unconditional write would invalidate the cache line on the other workers' cores.
            if streak.load(Ordering::Relaxed) != 0 {
                streak.store(0, Ordering::Relaxed);
            }
            return;
        }
        let threshold = threshold(kind, policy);
        let count = streak.fetch_add(1, Ordering::Relaxed).saturating_add(1);
        if threshold > 0 && count >= threshold {
            streak.store(0, Ordering::Relaxed);
            self.trip(kind);
        }
    }

    /// Records that the endpoint hangs, which stands for any number of consecutive timeouts.
    pub(crate) fn record_hang(&self, policy: &OutlierDetection) {
        let counts_timeouts = |kind: &OutlierKind| {
            let is_local = *kind == OutlierKind::ConsecutiveLocalOriginFailure;
            is_local == policy.split_local_origin && threshold(*kind, policy) > 0
        };
        if let Some(kind) = CONSECUTIVE_KINDS.into_iter().find(counts_timeouts) {
            self.trip(kind);
        }
    }

    fn trip(&self, kind: OutlierKind) {
        self.tripped.fetch_or(1 << kind.index(), Ordering::AcqRel);
        self.waker.wake();
    }

    /// The detection types that have reached their threshold since the last call.
    pub(crate) fn take_tripped(&self) -> impl Iterator<Item = OutlierKind> + use<> {
        let tripped = self.tripped.swap(0, Ordering::AcqRel);
        let is_tripped = move |kind: &OutlierKind| tripped & (1 << kind.index()) != 0;
        CONSECUTIVE_KINDS.into_iter().filter(is_tripped)
    }

    /// Resets the consecutive failures of an endpoint that returns to rotation.
    pub(crate) fn reset_streaks(&self) {
        for streak in &self.streaks {
            streak.store(0, Ordering::Relaxed);
        }
    }

    /// The cumulative requests and successes.
    pub(crate) fn total(&self) -> RequestCounts {
        let add = |number: fn(&Totals) -> &Counter| {
            let numbers = self.totals.iter().map(|totals| number(totals).read());
            numbers.fold(0, u64::wrapping_add)
        };
        RequestCounts {
            requests: add(|totals| &totals.requests),
            successes: add(|totals| &totals.successes),
        }
    }
}

/// The consecutive failures at which `kind` ejects an endpoint, or 0 if it is disabled.
fn threshold(kind: OutlierKind, policy: &OutlierDetection) -> u32 {
    match kind {
        OutlierKind::Consecutive5xx => policy.consecutive_5xx,
        OutlierKind::ConsecutiveGatewayFailure => policy.consecutive_gateway_failure,
        _ => policy.consecutive_local_origin_failure,
    }
}
