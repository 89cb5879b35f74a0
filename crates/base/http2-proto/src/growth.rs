//! Decides the size of a stream's receive window from its traffic, within a shared budget.
//!
//! A window grows when much of it arrives within one round trip and the reader keeps up. While
//! most of the budget is free it grows in one large step, because each step costs a round trip.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

/// A shorter body is not worth measuring. This is half of what a client can send before SETTINGS.
pub(crate) const BULK_BYTES: usize = 32 * 1024;
/// How often a window is reduced to what its stream uses.
const REVIEW_INTERVAL: Duration = Duration::from_secs(1);
/// The large step for a body of unknown length.
const LARGE_STEP: usize = 32;

/// The bytes by which the windows of one thread's connections may grow. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct WindowBudget {
    total: usize,
    used: Arc<AtomicUsize>,
}

impl WindowBudget {
    /// A budget of `total` bytes.
    pub fn new(total: usize) -> Self {
        Self {
            total,
            used: Arc::default(),
        }
    }

    pub(crate) fn used(&self) -> usize {
        self.used.load(Ordering::Relaxed)
    }

    /// The most that a window with this loan may have: a quarter of what the others leave.
    pub fn share(&self, loan: usize) -> usize {
        (self.total - self.used() + loan) / 4
    }

    pub(crate) fn is_mostly_free(&self) -> bool {
        self.used() < self.total / 2
    }

    pub(crate) fn is_nearly_unused(&self) -> bool {
        self.used() < self.total / 8
    }

    /// Changes a loan. It may grow only up to its [share](Self::share).
    pub fn set_loan(&self, loan: &mut usize, bytes: usize) {
        if bytes != *loan {
            let change = bytes.wrapping_sub(std::mem::replace(loan, bytes));
            self.used.fetch_add(change, Ordering::Relaxed);
        }
    }
}

/// Measures the traffic of one stream.
#[derive(Debug)]
pub(crate) struct Meter {
    /// The size that the window should have.
    pub(crate) target: usize,
    has_grown: bool,
    /// The start of the current round trip, and the bytes since then.
    round_started: Instant,
    round_bytes: usize,
    /// The last review, the bytes since then, and the most of them in one round trip.
    reviewed: Instant,
    recent_bytes: usize,
    peak_bytes: usize,
}

impl Meter {
    pub(crate) fn new(target: usize, now: Instant) -> Self {
        Self {
            target,
            has_grown: false,
            round_started: now,
            round_bytes: 0,
            reviewed: now,
            recent_bytes: 0,
            peak_bytes: 0,
        }
    }

    pub(crate) fn is_busy(&self) -> bool {
        self.recent_bytes >= 2 * BULK_BYTES
    }

    pub(crate) fn on_data(&mut self, count: usize, now: Instant, round_trip: Duration) {
        if now - self.round_started > round_trip {
            (self.round_started, self.round_bytes) = (now, 0);
        }
        if now - self.reviewed > REVIEW_INTERVAL.max(2 * round_trip) {
            self.target = self.target.min(self.peak_bytes.saturating_mul(4));
            (self.reviewed, self.recent_bytes, self.peak_bytes) = (now, 0, 0);
        }
        self.round_bytes = self.round_bytes.saturating_add(count);
        self.recent_bytes = self.recent_bytes.saturating_add(count);
        self.peak_bytes = self.peak_bytes.max(self.round_bytes);
    }

    /// Raises the target if the window limits the stream. The caller applies the upper bounds.
    pub(crate) fn on_read(&mut self, unread: usize, has_length: bool, budget: &WindowBudget) {
        // A declared length shows in advance that the window will be used.
        let is_announced = has_length && !self.has_grown && budget.is_mostly_free();
        let threshold = if is_announced {
            BULK_BYTES
        } else {
            self.target / 2
        };
        if self.round_bytes < threshold || unread > self.round_bytes / 2 {
            return;
        }
        self.has_grown = true;
        self.target = match (is_announced, budget.is_mostly_free()) {
            (true, _) => usize::MAX,
            (false, true) => self.target.saturating_mul(LARGE_STEP),
            (false, false) => self.target.saturating_mul(2),
        };
    }
}
