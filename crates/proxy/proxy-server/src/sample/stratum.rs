//! One class of similar traffic: how much of it succeeded, and a few examples.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;

use mesh_report::report::{Arrivals, SAMPLE_WINDOW};

use super::shape::Shape;

pub(super) const WINDOW_SECS: u32 = SAMPLE_WINDOW.as_secs() as u32;

/// The current minute, and those of the window.
pub(super) const MINUTES: usize = WINDOW_SECS as usize / 60 + 1;

/// The size of a stratum's reservoir.
pub(super) const SHAPES_MAX: usize = 8;

/// Traffic no longer counts as successful after this many errors in a row, over this long.
const FAILING_ERRORS: u32 = 3;
const FAILING_SECS: u32 = 5;

/// A count over the window, by minute.
#[derive(Debug, Default)]
pub(super) struct Window {
    pub(super) total: u64,
    /// The past minutes, oldest first. The rest of `total` belongs to the current one.
    past: [u32; MINUTES - 1],
}

impl Window {
    pub(super) fn end_minute(&mut self) {
        let sum = |past: &[u32]| past.iter().copied().map(u64::from).sum::<u64>();
        self.past[0] = u32::try_from(self.total - sum(&self.past)).unwrap_or(u32::MAX);
        self.past.rotate_left(1);
        self.total = sum(&self.past);
    }
}

/// Keeps a connection or stream in the sample while it is open.
#[derive(Debug, Clone, Default)]
pub(crate) struct Hold {
    has_failed: Rc<Cell<bool>>,
}

impl Hold {
    /// Takes back the success of a UDP session whose endpoint turned out to be unreachable.
    pub(crate) fn fail(&self) {
        self.has_failed.set(true);
    }
}

/// Times are seconds on the sample's clock.
#[derive(Debug, Default)]
pub(super) struct Stratum {
    pub(super) successes: Window,
    /// With the time of their capture, oldest first.
    pub(super) shapes: Vec<(u32, Arc<Shape>)>,
    pub(super) first_success: u32,
    last_success: u32,
    /// The errors since then under the current config.
    errors: u32,
    first_error: u32,
    last_error: u32,
    hold: Hold,
}

/// A copy of a stratum.
#[derive(Debug, Default)]
pub(crate) struct Group {
    /// Each stands for an equal part of `count`.
    pub(crate) shapes: Vec<Arc<Shape>>,
    pub(crate) count: u64,
    /// Those of the window, and those of the current and the previous minute.
    pub(crate) arrivals: [Arrivals; 2],
    /// The responses and connections that have not ended.
    pub(crate) open: u64,
    /// All of it has one address and one user.
    pub(crate) is_one_client: bool,
    /// Identifies the stratum on all workers.
    pub(crate) key: u64,
    pub(crate) last_success: u32,
    pub(crate) failing_since: Option<u32>,
}

impl Stratum {
    #[inline]
    pub(super) fn count_success(&mut self, now: u32) -> Hold {
        self.successes.total += 1;
        self.last_success = now;
        self.forget_errors();
        self.hold.clone()
    }

    pub(super) fn count_error(&mut self, now: u32) {
        if self.errors == 0 {
            self.first_error = now;
        }
        self.errors = self.errors.saturating_add(1);
        self.last_error = now;
    }

    #[inline]
    pub(super) fn forget_errors(&mut self) {
        self.errors = 0;
        self.hold.has_failed.set(false);
    }

    /// Drops what has left the window. Returns whether anything remains.
    pub(super) fn expire(&mut self, now: u32) -> bool {
        if self.open() > 0 {
            self.last_success = now;
            return true;
        }
        let is_old = |time: u32| now - time >= WINDOW_SECS;
        let old = self.shapes.partition_point(|(time, _)| is_old(*time));
        // The newest one also stands for the traffic that followed it.
        self.shapes.drain(..old.min(self.shapes.len() - 1));
        !is_old(self.last_success)
    }

    pub(super) fn read(&self, key: u64, now: u32, is_one_client: bool) -> Group {
        let arrivals = [MINUTES - 1, 1].map(|minutes| {
            let earlier = &self.successes.past[..MINUTES - 1 - minutes];
            Arrivals {
                count: self.successes.total - earlier.iter().copied().map(u64::from).sum::<u64>(),
                first_secs: (now - self.first_success).min(minutes as u32 * 60 + now % 60),
                last_secs: now - self.last_success,
            }
        });
        let keeps_failing =
            self.errors >= FAILING_ERRORS && self.last_error - self.first_error >= FAILING_SECS;
        Group {
            shapes: self.shapes.iter().map(|(_, it)| it.clone()).collect(),
            count: self.successes.total.max(self.open()).max(1),
            arrivals,
            open: self.open(),
            is_one_client,
            key,
            last_success: self.last_success,
            failing_since: match self.hold.has_failed.get() {
                true => Some(self.last_success),
                false => keeps_failing.then_some(self.first_error),
            },
        }
    }

    fn open(&self) -> u64 {
        Rc::strong_count(&self.hold.has_failed) as u64 - 1
    }
}
