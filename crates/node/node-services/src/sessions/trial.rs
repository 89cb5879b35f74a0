//! Follows the calls to each start of a command, and judges the start that is a deploy.

use std::time::{Duration, Instant};

use rollout::CallLog;

use crate::instances::LocalInstance;
use crate::settings::Subscription;

/// The calls to the running command, and to the one before it.
pub(super) struct Trial {
    started: Instant,
    calls: CallLog,
    /// When callers could first find the instance, in milliseconds after `started`.
    listed_ms: Option<u64>,
    /// Whether any instance of the Service was healthy at the last check.
    pub(super) is_service_up: bool,
    /// `None` if the Service was down, so that no release can be worse.
    before: Option<CallLog>,
}

impl Trial {
    pub(super) fn new() -> Self {
        Self {
            started: Instant::now(),
            calls: CallLog::default(),
            listed_ms: None,
            is_service_up: false,
            before: None,
        }
    }

    /// For the next start.
    pub(super) fn next(self) -> Self {
        Self {
            before: self.is_service_up.then_some(self.calls),
            ..Self::new()
        }
    }

    /// Reads the counters of an instance that callers can find, and sends a verdict that is due.
    /// Returns whether one is still awaited.
    pub(super) fn advance(&mut self, instance: &LocalInstance, settings: &Subscription) -> bool {
        let now_ms = millis(self.started.elapsed());
        let (mut finished, mut errors) = (0, 0);
        for hosted in instance.calls() {
            let traffic = hosted.traffic();
            finished += traffic.requests.saturating_sub(hosted.in_flight());
            errors += traffic.errors;
        }
        self.calls.record(finished, errors, now_ms);
        let listed_ms = *self.listed_ms.get_or_insert(now_ms);
        let Some(time) = settings.trial_time(self.started) else {
            return false;
        };
        let verdict = match &self.before {
            Some(before) => self
                .calls
                .judge(before, listed_ms.saturating_add(millis(time))),
            None => Some(Ok(())),
        };
        verdict.map(|it| settings.set_verdict(it)).is_none()
    }
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
