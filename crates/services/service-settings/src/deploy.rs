//! What a node knows about the last `skein restart` of one command.

use std::time::Instant;

use service_local::protocol::SettingsState;

/// One order, from its permit on.
pub(crate) struct Deploy {
    pub(crate) restarts: u32,
    pub(crate) ordered_at: Instant,
    pub(crate) traffic: TrafficCheck,
    /// Taken when the outcome is reported.
    author: Option<String>,
    /// The holder has taken the order.
    is_taken: bool,
    /// The last working directory before any fall-back.
    release: Option<String>,
}

/// The test of the calls to the new release.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum TrafficCheck {
    /// It was not wanted, or the release has failed in another way.
    Skipped,
    Pending,
    Done(Result<(), String>),
}

/// How a deploy has ended.
#[derive(Debug, PartialEq, Eq)]
pub struct Outcome {
    pub author: String,
    pub release: Option<String>,
    pub failure: Option<String>,
}

impl Deploy {
    pub(crate) fn new(restarts: u32, author: String, is_judged: bool, now: Instant) -> Self {
        Self {
            restarts,
            ordered_at: now,
            traffic: if is_judged {
                TrafficCheck::Pending
            } else {
                TrafficCheck::Skipped
            },
            author: Some(author),
            is_taken: false,
            release: None,
        }
    }

    pub(crate) fn observe(&mut self, state: &SettingsState) {
        self.is_taken = state.restarts > Some(self.restarts);
        if !self.is_taken {
            return;
        }
        if state.restart_failure.is_none() || self.release.is_none() {
            self.release.clone_from(&state.release);
        }
        if state.restart_failure.is_some() && self.awaits_verdict() {
            self.traffic = TrafficCheck::Skipped;
        }
    }

    pub(crate) fn awaits_verdict(&self) -> bool {
        self.is_taken && self.traffic == TrafficCheck::Pending
    }

    /// Returns the outcome once, as soon as there is one.
    pub(crate) fn conclude(&mut self, state: &SettingsState) -> Option<Outcome> {
        let failure = match &self.traffic {
            TrafficCheck::Done(Err(reason)) => Some(reason),
            _ => state.restart_failure.as_ref(),
        };
        let has_passed = !state.is_restarting && !self.awaits_verdict();
        let has_ended = self.is_taken && (has_passed || failure.is_some());
        Some(Outcome {
            author: self.author.take_if(|_| has_ended)?,
            release: self.release.clone(),
            failure: failure.cloned(),
        })
    }
}
