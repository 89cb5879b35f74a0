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
    is_rejected: bool,
    /// It replaces a rejected release, and has the baseline of that one.
    is_fallback: bool,
}

impl Trial {
    pub(super) fn new() -> Self {
        Self {
            started: Instant::now(),
            calls: CallLog::default(),
            listed_ms: None,
            is_service_up: false,
            before: None,
            is_rejected: false,
            is_fallback: false,
        }
    }

    /// For the next start.
    pub(super) fn next(self) -> Self {
        // Neither a rejected release nor the gap after it may excuse a repeated deploy.
        let is_fallback = self.is_rejected || (self.is_fallback && self.listed_ms.is_none());
        Self {
            before: if is_fallback {
                self.before
            } else {
                self.is_service_up.then_some(self.calls)
            },
            is_fallback,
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
        let verdict = self.judge(listed_ms.saturating_add(millis(time)));
        verdict.map(|it| settings.set_verdict(it)).is_none()
    }

    fn judge(&mut self, end_ms: u64) -> Option<Result<(), String>> {
        let verdict = match &self.before {
            Some(before) => self.calls.judge(before, end_ms)?,
            None => Ok(()),
        };
        self.is_rejected = verdict.is_err();
        Some(verdict)
    }
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const TRIAL_MS: u64 = 5000;

    /// Serves 100 calls a second for the time of a trial, of which `errors` fail.
    fn serve(mut trial: Trial, errors: u64) -> Trial {
        (trial.listed_ms, trial.is_service_up) = (Some(0), true);
        for second in 1..=TRIAL_MS / 1000 {
            (trial.calls).record(100 * second, errors * second, 1000 * second);
        }
        trial
    }

    fn passes(trial: &mut Trial) -> bool {
        trial.judge(TRIAL_MS).unwrap().is_ok()
    }

    /// The start that follows a rejected release.
    fn after_rejection() -> Trial {
        let mut bad = serve(serve(Trial::new(), 0).next(), 100);
        assert!(!passes(&mut bad));
        bad.next()
    }

    #[test]
    fn a_rejected_release_fails_again_before_the_previous_one_is_back() {
        for trial in [after_rejection(), after_rejection().next()] {
            assert!(!passes(&mut serve(trial, 100)));
        }
        assert!(passes(&mut serve(after_rejection().next(), 0)));
    }

    #[test]
    fn a_previous_release_that_fails_too_is_the_next_baseline() {
        let fallback = serve(after_rejection(), 100);
        assert!(passes(&mut serve(fallback.next(), 100)));
    }

    #[test]
    fn any_release_passes_if_the_service_was_down() {
        let never_healthy = serve(Trial::new(), 0).next();
        assert!(passes(&mut serve(never_healthy.next(), 100)));
    }
}
