//! Judges the release that `skein restart` has started on one instance, by the calls that fail or
//! get no response.
//!
//! Nothing else counts, because a release may well change its redirects, its 4xx or its speed.

mod series;
mod waits;

use self::series::Series;
use self::waits::{Hang, Waits};
use super::finding::Severity;
use super::statistics::Test;
use crate::policy::{Thresholds, fraction};
use crate::rate::Rate;
use crate::text::percent;

/// How long errors that may be chance extend a trial.
const EXTENSION_MS: u64 = 10_000;
/// The same while the only call has failed, or the other instances fail too.
const LONG_EXTENSION_MS: u64 = 30_000;
/// Nothing extends a trial further.
const EXTENSION_MAX_MS: u64 = 120_000;
/// The tolerated rise in the share of abandoned calls, which also depends on the clients.
const ABANDONED_MARGIN: f64 = 0.1;
const SHARED: &str = "; the other instances fail too, so the cause may be a dependency";

/// An instance's counters since its start.
#[derive(Debug, Clone, Copy, Default)]
pub struct Reading {
    /// The calls that have ended, in any way.
    pub finished: u64,
    /// Those that have failed.
    pub errors: u64,
    /// The requests that have ended with a response. Tunnels are not among them.
    pub responses: u64,
    /// The responses that have begun and then lasted, such as streams. They need not have ended.
    pub begun: u64,
    /// The requests whose client gave up before a response.
    pub abandoned: u64,
    /// The requests that ended after more than a few seconds.
    pub slow: u64,
    /// The requests that now wait for a response.
    pub waiting: u64,
    /// The longest of those waits.
    pub longest_wait_ms: u64,
}

/// The calls to the Service's other instances during a trial.
#[derive(Debug, Clone, Copy, Default)]
pub struct Control {
    /// All of them, including those in flight.
    pub started: u64,
    /// Those that have ended with a response.
    pub responses: u64,
    /// Those that have failed.
    pub errors: u64,
}

/// The calls to one start of an instance.
#[derive(Debug, Clone, Default)]
pub struct CallLog {
    errors: Series,
    abandoned: Series,
    waits: Waits,
    now_ms: u64,
}

/// What one test shows so far.
enum TestResult {
    Passed,
    Pending,
    Failed(String),
}

impl CallLog {
    /// Takes a reading of the instance's counters, at least once a second.
    pub fn record(&mut self, reading: Reading, now_ms: u64) {
        let (finished, abandoned) = (reading.finished, reading.abandoned);
        (self.errors).record(finished.saturating_sub(abandoned), reading.errors, now_ms);
        self.abandoned.record(finished, abandoned, now_ms);
        self.waits.record(reading, now_ms);
        self.now_ms = now_ms;
    }

    /// The verdict on this start, or `None` while it needs more time. `before` is the previous
    /// start, and the trial lasts at least until `end_ms` unless it fails.
    pub fn judge(&self, before: &Self, others: Control, end_ms: u64) -> Option<Result<(), String>> {
        let extended_ms = self.now_ms.saturating_sub(end_ms);
        let interval_ms = before.abandoned.sparse_interval_ms().unwrap_or(0);
        let run = |test: Test, verb| run(&test, verb, extended_ms, interval_ms);
        let unanswered = others.started.saturating_sub(others.responses);
        let unanswered = Rate::new(unanswered, others.started);
        let margin = fraction(Thresholds::default().errors);
        let errors = Rate::new(others.errors, others.responses);
        let mut findings = vec![
            run(self.errors.test(&before.errors, errors, margin), "failed"),
            self.judge_waits(before, unanswered.bad > 1.0 && unanswered.share() > 0.5),
        ];
        if before.waits.is_prompt() {
            let test = (self.abandoned).test(&before.abandoned, unanswered, ABANDONED_MARGIN);
            findings.push(run(test, "got no response"));
        }
        // Sparse traffic may not have reached the release yet.
        let mut is_pending = self.abandoned.total.total == 0.0 && extended_ms < 3 * interval_ms;
        for finding in findings {
            match finding {
                TestResult::Failed(reason) => return Some(Err(reason)),
                TestResult::Pending => is_pending |= extended_ms < EXTENSION_MAX_MS,
                TestResult::Passed => {}
            }
        }
        (self.now_ms >= end_ms && !is_pending).then_some(Ok(()))
    }

    /// Whether requests wait, and none has got a response for a while.
    pub fn is_stalled(&self) -> bool {
        self.waits.is_stalled()
    }

    fn judge_waits(&self, before: &Self, is_shared: bool) -> TestResult {
        match self.waits.judge(&before.waits, is_shared) {
            Hang::No => TestResult::Passed,
            Hang::Possible => TestResult::Pending,
            Hang::Yes => {
                let cause = if is_shared { SHARED } else { "" };
                TestResult::Failed(self.waits.describe(&before.waits) + cause)
            }
        }
    }
}

/// `interval_ms` is the time between calls if they are sparse, and otherwise 0.
fn run(test: &Test, verb: &str, extended_ms: u64, interval_ms: u64) -> TestResult {
    let Test { staged, before, .. } = *test;
    let (is_shared, is_single) = (test.unchanged.total > 0.0, staged.bad < 2.0);
    let severity = test.run();
    let limit_ms = if is_shared || staged.total < 2.0 {
        LONG_EXTENSION_MS.max(4 * interval_ms)
    } else {
        EXTENSION_MS
    };
    match severity {
        Some(Severity::Doubt | Severity::Hint) if extended_ms < limit_ms => TestResult::Pending,
        // One failure is never proof.
        Some(Severity::Doubt | Severity::Failure) if !is_single => {
            let against = if before.total > 0.0 {
                format!(", against {} before", percent(before.share()))
            } else {
                String::new()
            };
            let (bad, total, cause) = (
                staged.bad,
                staged.total,
                if is_shared { SHARED } else { "" },
            );
            TestResult::Failed(format!("{bad} of {total} calls {verb}{against}{cause}"))
        }
        _ => TestResult::Passed,
    }
}

#[cfg(test)]
mod simulation;

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    const TRIAL_MS: u64 = 5000;
    const STEP_MS: u64 = 200;

    /// An instance that gets `rate` calls a second, and is read every [`STEP_MS`].
    #[derive(Default)]
    struct Instance {
        log: CallLog,
        rate: u64,
        calls: u64,
        errors: u64,
    }

    impl Instance {
        /// `fails` gets the number of a call and the time.
        fn step(&mut self, fails: &mut impl FnMut(u64, u64) -> bool) {
            let now_ms = self.log.now_ms + STEP_MS;
            while self.calls < self.rate * now_ms / 1000 {
                self.errors += u64::from(fails(self.calls, now_ms));
                self.calls += 1;
            }
            let reading = Reading {
                finished: self.calls,
                errors: self.errors,
                responses: self.calls,
                ..Reading::default()
            };
            self.log.record(reading, now_ms);
        }
    }

    /// Runs the old release for two minutes. Returns whether the new one passes, and when.
    fn deploy(
        rate: u64,
        mut old_fails: impl FnMut(u64, u64) -> bool,
        mut new_fails: impl FnMut(u64, u64) -> bool,
    ) -> (bool, u64) {
        let [mut old, mut new] = [(); 2].map(|()| Instance {
            rate,
            ..Instance::default()
        });
        while old.log.now_ms < 120_000 {
            old.step(&mut old_fails);
        }
        loop {
            new.step(&mut new_fails);
            if let Some(verdict) = new.log.judge(&old.log, Control::default(), TRIAL_MS) {
                return (verdict.is_ok(), new.log.now_ms);
            }
            assert!(new.log.now_ms < TRIAL_MS + EXTENSION_MS);
        }
    }

    /// Fails about `percent` of the calls, independently of each other.
    fn chance(percent: u64, mut seed: u64) -> impl FnMut(u64, u64) -> bool {
        move |_, _| {
            seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            (seed >> 33) % 100 < percent
        }
    }

    #[test]
    fn an_idle_or_good_instance_passes_when_its_time_is_up() {
        for rate in [0, 1, 1000] {
            assert_eq!(deploy(rate, |_, _| false, |_, _| false), (true, TRIAL_MS));
        }
    }

    #[test]
    fn a_release_that_fails_every_call_does_not_outlast_its_trial() {
        for rate in [1, 10, 1000] {
            let (passes, ms) = deploy(rate, |_, _| false, |_, _| true);
            assert!(!passes && ms <= TRIAL_MS, "{rate}: {ms}");
        }
    }

    #[test]
    fn errors_while_a_release_warms_up_are_tolerated() {
        for rate in [1, 10, 1000] {
            assert!(deploy(rate, |_, _| false, |_, ms| ms <= 1000).0, "{rate}");
        }
    }

    #[test]
    fn only_an_outage_that_continues_excuses_errors() {
        assert!(deploy(100, |_, ms| ms > 115_000, |_, _| true).0);
        assert!(deploy(100, |_, ms| ms > 115_000, |call, _| call % 2 == 0).0);
        for outage in [0..50_000, 90_000..100_000] {
            assert!(!deploy(100, |_, ms| outage.contains(&ms), |_, _| true).0);
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            rng_seed: RngSeed::Fixed(1),
            ..ProptestConfig::default()
        })]

        #[test]
        fn a_release_that_is_no_worse_passes(
            rate in 5..200_u64, old in 0..=100_u64, gain in 0..30_u64, seeds: [u64; 2],
        ) {
            let new = chance(old.saturating_sub(gain), seeds[1]);
            prop_assert!(deploy(rate, chance(old, seeds[0]), new).0);
        }

        #[test]
        fn a_release_that_is_much_worse_fails(
            rate in 20..200_u64, old in 0..10_u64, loss in 25..90_u64, seeds: [u64; 2],
        ) {
            prop_assert!(!deploy(rate, chance(old, seeds[0]), chance(old + loss, seeds[1])).0);
        }
    }
}
