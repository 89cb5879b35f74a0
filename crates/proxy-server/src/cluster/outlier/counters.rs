//! What is known of an endpoint's answers, for outlier detection.
//!
//! Owns the counting, without a lock: totals are counted by each worker for itself and added up at
//! each sweep; what failed in a row is counted for the node, in numbers that nobody writes while all
//! is well. Never ejects: it rings for the thread that does (`upkeep`).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU32, Ordering};
use std::thread::Thread;

use proxy_balance::{OutlierKind, RequestCounts};
use proxy_config::compiled::OutlierDetection;

use crate::stats::counters::Counter;

/// How a try at an endpoint ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AttemptOutcome {
    /// With a response of this status.
    Status(u16),
    /// With a connection that broke before a response, or an answer that is none.
    Broken,
    /// Without a connection, or without an answer in time: found here, not told by the endpoint.
    LocalFailure,
}

/// What may make an endpoint an outlier in a row, in the order of [`OutlierKind::index`].
const CONSECUTIVE_KINDS: [OutlierKind; 3] = [
    OutlierKind::Consecutive5xx,
    OutlierKind::ConsecutiveGatewayFailure,
    OutlierKind::ConsecutiveLocalOriginFailure,
];

/// One endpoint's answers, as all workers of a node saw them.
#[derive(Debug)]
pub(crate) struct OutlierCounters {
    /// Failures in a row, by [`OutlierKind::index`].
    streaks: [AtomicU32; CONSECUTIVE_KINDS.len()],
    /// Whose limit was met: the bits of these.
    tripped: AtomicU8,
    /// By the number of the worker.
    totals: Box<[Totals]>,
    waker: Arc<ManagerWaker>,
}

/// What one worker counted.
#[derive(Debug, Default)]
#[repr(align(64))]
struct Totals {
    requests: Counter,
    successes: Counter,
}

/// Wakes the thread that ejects.
#[derive(Debug)]
pub(crate) struct ManagerWaker {
    is_woken: AtomicBool,
    thread: Thread,
}

impl ManagerWaker {
    /// One that wakes this thread.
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

    /// Whether it rang since the last time.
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

    /// Takes in how a try ended, as this worker saw it.
    pub(crate) fn record(&self, worker: usize, policy: &OutlierDetection, outcome: AttemptOutcome) {
        let local = outcome == AttemptOutcome::LocalFailure;
        if policy.split_local_origin {
            self.count(OutlierKind::ConsecutiveLocalOriginFailure, local, policy);
            if local {
                return;
            }
        }
        // Envoy counts what it finds itself as 503 and 504.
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
            // A write would take the number away from the other workers' cores.
            if streak.load(Ordering::Relaxed) != 0 {
                streak.store(0, Ordering::Relaxed);
            }
            return;
        }
        let limit = match kind {
            OutlierKind::Consecutive5xx => policy.consecutive_5xx,
            OutlierKind::ConsecutiveGatewayFailure => policy.consecutive_gateway_failure,
            _ => policy.consecutive_local_origin_failure,
        };
        let count = streak.fetch_add(1, Ordering::Relaxed).saturating_add(1);
        if limit > 0 && count >= limit {
            streak.store(0, Ordering::Relaxed);
            self.tripped.fetch_or(1 << kind.index(), Ordering::AcqRel);
            self.waker.wake();
        }
    }

    /// Whose limit was met since the last time.
    pub(crate) fn take_tripped(&self) -> impl Iterator<Item = OutlierKind> + use<> {
        let tripped = self.tripped.swap(0, Ordering::AcqRel);
        let is_tripped = move |kind: &OutlierKind| tripped & (1 << kind.index()) != 0;
        CONSECUTIVE_KINDS.into_iter().filter(is_tripped)
    }

    /// Begins anew, for an endpoint that returns.
    pub(crate) fn reset_streaks(&self) {
        for streak in &self.streaks {
            streak.store(0, Ordering::Relaxed);
        }
    }

    /// All requests and successes so far, which only grow.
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
