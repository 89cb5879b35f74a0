//! What a node knows about the last `skein restart` of one command.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use service_local::protocol::SettingsState;

/// The longest time by which the test of its calls extends a trial.
pub(crate) const TRAFFIC_CHECK_TIME: Duration = Duration::from_secs(120);
/// A server of 0.6 knows neither the author nor that flag. Checking is the safe choice.
const OLD_SERVER: &str = "; the request came through a server of 0.6, which ignores \
    --skip-traffic-check, so upgrade the servers before you use that flag";

/// The counters of one instance.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct CallCounts {
    pub started: u64,
    pub responses: u64,
    pub errors: u64,
}

/// One order, from its permit on.
pub(crate) struct Deploy {
    pub(crate) restarts: u32,
    pub(crate) ordered_at: Instant,
    pub(crate) traffic: TrafficCheck,
    /// As in the latest [`RestartRequest::calls`](crate::member::RestartRequest::calls).
    pub(crate) calls: BTreeMap<String, CallCounts>,
    /// `None` from a server of 0.6.
    author: Option<String>,
    is_reported: bool,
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
    pub author: Option<String>,
    pub release: Option<String>,
    pub failure: Option<String>,
}

impl Deploy {
    pub(crate) fn new(
        restarts: u32,
        author: Option<String>,
        is_judged: bool,
        now: Instant,
    ) -> Self {
        Self {
            restarts,
            ordered_at: now,
            traffic: if is_judged {
                TrafficCheck::Pending
            } else {
                TrafficCheck::Skipped
            },
            calls: BTreeMap::new(),
            author,
            is_reported: false,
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

    /// Adds what the user must know about a failure of the calls.
    pub(crate) fn explain(&self, reason: String) -> String {
        reason
            + if self.author.is_none() {
                OLD_SERVER
            } else {
                ""
            }
    }

    /// Returns the outcome once, as soon as there is one.
    pub(crate) fn conclude(&mut self, state: &SettingsState) -> Option<Outcome> {
        let failure = match &self.traffic {
            TrafficCheck::Done(Err(reason)) => Some(reason),
            _ => state.restart_failure.as_ref(),
        };
        let has_passed = !state.is_restarting && !self.awaits_verdict();
        let has_ended = self.is_taken && (has_passed || failure.is_some());
        if !has_ended || std::mem::replace(&mut self.is_reported, true) {
            return None;
        }
        Some(Outcome {
            author: self.author.clone(),
            release: self.release.clone(),
            failure: failure.cloned(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failure_names_a_server_that_may_have_dropped_the_flag() {
        let explain = |author| Deploy::new(0, author, true, Instant::now()).explain("bad".into());
        assert_eq!(explain(Some("root".into())), "bad");
        assert!(explain(None).contains("a server of 0.6, which ignores --skip-traffic-check"));
    }
}
