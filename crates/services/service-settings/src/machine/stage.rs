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
    /// The command was running with the same version before.
    pub(super) keeps_version: bool,
    pub(super) has_tried_offer: bool,
    /// Each exit so far had the code 0, and came after the trial.
    pub(super) is_orderly: bool,
    /// It has gone back to the offer from a fall-back that stayed unhealthy.
    pub(super) has_returned: bool,
    /// The failures in a row of the loaded version.
    pub(super) attempts: u32,
    /// The retries so far, which determine the back-off.
    pub(super) retries: u32,
}

impl Probation {
    pub(super) fn induced(now: Instant) -> Self {
        Self {
            until: now + BLAME_PERIOD,
            is_induced: true,
            is_ordered: false,
            keeps_version: false,
            has_tried_offer: true,
            is_orderly: true,
            has_returned: false,
            attempts: 0,
            retries: 0,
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
