//! The states that a command passes through in a change.

use std::time::Instant;

use super::{BLAME_PERIOD, Release};
use crate::offer::Offer;

#[derive(Debug, Clone)]
pub(super) enum Stage {
    Steady,
    Stopping(Next),
    Trial(Trial),
}

/// The next start.
#[derive(Debug, Clone)]
pub(super) struct Next {
    pub(super) offer: Offer,
    pub(super) release: Release,
    /// Set after a failure.
    pub(super) not_before: Option<Instant>,
}

/// The time until the command has been healthy for `min_healthy_time`.
#[derive(Debug, Clone, Copy)]
pub(super) struct Trial {
    pub(super) since: Instant,
    pub(super) remedy: Remedy,
}

/// What follows if the command stays unhealthy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Remedy {
    Restart,
    Reload,
    /// A first start may be a long recovery, and a fall-back has nothing better.
    Report,
    /// The trial only gathers evidence, and does not show in the state.
    None,
}

/// The time after a change or a first start, in which an exit is a failure.
#[derive(Debug, Clone, Copy)]
pub(super) struct Probation {
    pub(super) until: Instant,
    /// Skein has changed a running command, so it must not leave it dead.
    pub(super) is_induced: bool,
    /// The change is `skein restart`.
    pub(super) is_ordered: bool,
    /// The node has yet to judge the calls to that release, so its trial cannot pass.
    pub(super) awaits_verdict: bool,
    /// The command was running with the same version before.
    pub(super) keeps_version: bool,
    pub(super) has_tried_offer: bool,
    /// A trial has passed since the change, so its release stays.
    pub(super) has_passed: bool,
    /// It has gone back to the offer from a fall-back that stayed unhealthy.
    pub(super) has_returned: bool,
    pub(super) failures: Failures,
    /// The retries since a trial last passed, which determine the back-off.
    pub(super) retries: u32,
}

/// The failures of the loaded version.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Failures {
    /// The exits that came after a trial had passed.
    pub(super) late: u32,
    /// The exits since a trial last passed, and the time of the first.
    pub(super) in_a_row: u32,
    pub(super) since: Option<Instant>,
}

impl Probation {
    pub(super) fn induced(now: Instant) -> Self {
        Self {
            until: now + BLAME_PERIOD,
            is_induced: true,
            is_ordered: false,
            awaits_verdict: false,
            keeps_version: false,
            has_tried_offer: true,
            has_passed: false,
            has_returned: false,
            failures: Failures::default(),
            retries: 0,
        }
    }

    pub(super) fn pass(&mut self) {
        (self.has_passed, self.retries) = (true, 0);
        (self.failures.in_a_row, self.failures.since) = (0, None);
    }

    /// After a trial has passed, a retry keeps its release even if the link has moved.
    pub(super) fn release_or(&self, release: Release) -> Release {
        match self.has_passed {
            true => Release::Previous,
            false => release,
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Health {
    /// There is no session, so nothing counts for or against a version.
    Unknown,
    Unhealthy,
    /// Since this time.
    Healthy(Instant),
}
