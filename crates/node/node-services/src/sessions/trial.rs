//! Follows the calls to each start of a command, and judges the start that is a deploy.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::{Duration, Instant};

use mesh_report::report::LATENCY_BOUNDS_MICROS;
use rollout::{CallLog, Control, Reading};
use service_settings::deploy::CallCounts;

use crate::instances::LocalInstance;
use crate::settings::Subscription;

/// A request that takes longer may be a long poll.
const SLOW_MICROS: u64 = 5_000_000;
/// How long a release waits for calls before it asks for some.
const ASK_AFTER_MS: u64 = 1000;
/// It asks until this many calls have succeeded.
const SUCCESSES_MIN: u64 = 3;
/// How long the lack of any call extends a trial. Not every call can be diverted.
const STARVED_EXTENSION_MS: u64 = 15_000;
/// How long a rejection waits for the counters of the other instances.
const CONTROL_WAIT_MS: u64 = 5000;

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
    /// The last counters of the Service's other instances, by id.
    others: BTreeMap<String, CallCounts>,
    control: Control,
    reports: Reports,
    /// The successful calls that it asks for, because sticky sessions or zones keep them elsewhere.
    pub(super) wanted_calls: u64,
    is_rejected: bool,
    /// It replaces a rejected release, and has the baseline of that one.
    is_fallback: bool,
}

/// When the counters of the Service's instances have arrived. They come from `skein restart`, and
/// are late on a busy machine.
#[derive(Default)]
struct Reports {
    latest: BTreeMap<String, CallCounts>,
    /// The arrivals of the first and of the latest.
    arrivals_ms: Option<RangeInclusive<u64>>,
    /// When the release first seemed to have failed.
    doubted_ms: Option<u64>,
}

impl Reports {
    fn record(&mut self, calls: &BTreeMap<String, CallCounts>, now_ms: u64) {
        if !calls.is_empty() && *calls != self.latest {
            self.latest.clone_from(calls);
            let first = self.arrivals_ms.as_ref().map_or(now_ms, |it| *it.start());
            self.arrivals_ms = Some(first..=now_ms);
        }
    }

    /// Whether they would show a shared outage by now: they are newer than the doubt, and cover
    /// half of the time since `listed_ms`.
    fn allow_rejection(&mut self, listed_ms: u64, now_ms: u64) -> bool {
        let doubted_ms = *self.doubted_ms.get_or_insert(now_ms);
        let suffice = |it: &RangeInclusive<u64>| {
            *it.end() > doubted_ms && 2 * (it.end() - it.start()) >= now_ms - listed_ms
        };
        self.arrivals_ms.as_ref().is_some_and(suffice) || now_ms >= doubted_ms + CONTROL_WAIT_MS
    }
}

impl Trial {
    pub(super) fn new() -> Self {
        Self {
            started: Instant::now(),
            calls: CallLog::default(),
            listed_ms: None,
            is_service_up: false,
            before: None,
            others: BTreeMap::new(),
            control: Control::default(),
            reports: Reports::default(),
            wanted_calls: 0,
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
        let reading = read(instance);
        self.calls.record(reading, now_ms);
        self.wanted_calls = 0;
        let listed_ms = *self.listed_ms.get_or_insert(now_ms);
        let Some(time) = settings.trial_time(self.started) else {
            return false;
        };
        let mut others = settings.service_calls();
        self.reports.record(&others, now_ms);
        others.remove(&*instance.id());
        self.add_control(others);
        let mut end_ms = listed_ms.saturating_add(millis(time));
        let is_busy = self.before.is_some() && self.control.responses > 0;
        if is_busy && reading.finished + reading.begun + reading.waiting == 0 {
            end_ms = end_ms.saturating_add(STARVED_EXTENSION_MS);
        }
        let mut verdict = self.judge(end_ms);
        if self.is_rejected && !self.reports.allow_rejection(listed_ms, now_ms) {
            (verdict, self.is_rejected) = (None, false);
        }
        if is_busy && verdict.is_none() && now_ms >= listed_ms + ASK_AFTER_MS {
            let successes = (reading.responses + reading.begun).saturating_sub(reading.errors);
            self.wanted_calls = SUCCESSES_MIN.saturating_sub(successes);
        }
        verdict.map(|it| settings.set_verdict(it)).is_none()
    }

    /// Whether the release was rejected while it responded to nothing, so that no call will finish.
    pub(super) fn has_hung(&self) -> bool {
        self.is_rejected && self.calls.is_stalled()
    }

    fn add_control(&mut self, others: BTreeMap<String, CallCounts>) {
        for (id, now) in others {
            let last = self.others.insert(id, now).unwrap_or(now);
            self.control.started += now.started.saturating_sub(last.started);
            self.control.responses += now.responses.saturating_sub(last.responses);
            self.control.errors += now.errors.saturating_sub(last.errors);
        }
    }

    fn judge(&mut self, end_ms: u64) -> Option<Result<(), String>> {
        let verdict = match &self.before {
            Some(before) => self.calls.judge(before, self.control, end_ms)?,
            None => Ok(()),
        };
        self.is_rejected = verdict.is_err();
        Some(verdict)
    }
}

fn read(instance: &LocalInstance) -> Reading {
    let (mut sum, now) = (Reading::default(), Instant::now());
    let first_slow = LATENCY_BOUNDS_MICROS.partition_point(|it| *it <= SLOW_MICROS);
    for hosted in instance.calls() {
        let traffic = hosted.traffic();
        let (outcomes, latency) = (traffic.outcomes, traffic.latency);
        sum.finished += traffic.requests.saturating_sub(hosted.in_flight());
        sum.errors += traffic.errors;
        // A tunnel has no latency, and a request gets its latency just before its outcome.
        let ended = latency.count().min(outcomes.total());
        sum.responses += ended.saturating_sub(outcomes.abandoned);
        sum.begun += hosted.begun_responses();
        sum.abandoned += outcomes.abandoned;
        sum.slow += latency.0[first_slow..].iter().sum::<u64>();
        sum.waiting += hosted.waiting();
        sum.longest_wait_ms = sum.longest_wait_ms.max(millis(hosted.longest_wait(now)));
    }
    sum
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
            let reading = Reading {
                finished: 100 * second,
                errors: errors * second,
                responses: 100 * second,
                ..Reading::default()
            };
            trial.calls.record(reading, 1000 * second);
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

    /// When a release that is doubted from 3 s on is rejected, if counters arrive at these times.
    fn rejected_at(arrivals_ms: &[u64]) -> u64 {
        let mut reports = Reports::default();
        let is_rejected = |now_ms: &u64| {
            if arrivals_ms.contains(now_ms) {
                let counts = CallCounts {
                    started: *now_ms,
                    ..CallCounts::default()
                };
                reports.record(&[("other".to_owned(), counts)].into(), *now_ms);
            }
            *now_ms >= 3000 && reports.allow_rejection(0, *now_ms)
        };
        (0..20_000).step_by(100).find(is_rejected).unwrap()
    }

    #[test]
    fn a_rejection_waits_for_late_counters_but_not_for_ever() {
        assert_eq!(rejected_at(&[300, 2900, 3200]), 3200);
        assert_eq!(rejected_at(&[300, 5000]), 5000);
        assert_eq!(rejected_at(&[2500, 3500, 5500]), 5500);
        assert_eq!(rejected_at(&[]), 3000 + CONTROL_WAIT_MS);
    }

    #[test]
    fn any_release_passes_if_the_service_was_down() {
        let never_healthy = serve(Trial::new(), 0).next();
        assert!(passes(&mut serve(never_healthy.next(), 100)));
    }
}
