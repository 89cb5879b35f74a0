//! Judges the release that `skein restart` has started on one instance, by the calls that fail.
//!
//! Only errors count, because a release may well change its redirects, its 4xx or its speed.

use std::collections::VecDeque;

use super::finding::Severity;
use super::statistics::{LIKELY, Test};
use crate::history::BURST_MS;
use crate::policy::{Thresholds, fraction};
use crate::rate::Rate;
use crate::text::percent;

/// A baseline has this many seconds with calls, so that of a quiet instance reaches further back.
const SECONDS_MAX: usize = 60;
const BURST_SECONDS: u64 = BURST_MS / 1000;
/// How long errors that may be chance extend a trial.
const EXTENSION_MS: u64 = 10_000;

/// The calls that one start of an instance has finished.
#[derive(Debug, Clone, Default)]
pub struct CallLog {
    total: Rate,
    /// The last seconds that had calls, oldest first.
    seconds: VecDeque<Second>,
    /// The burst with the most errors.
    worst: Rate,
    now_ms: u64,
}

#[derive(Debug, Clone, Copy)]
struct Second {
    number: u64,
    calls: Rate,
}

impl CallLog {
    /// Takes a reading of the instance's counters, at least once a second.
    pub fn record(&mut self, finished: u64, errors: u64, now_ms: u64) {
        // The two counters are not read at the same moment.
        let bad = (errors as f64 - self.total.bad).max(0.0);
        let total = (finished as f64 - self.total.total).max(bad);
        let (calls, number) = (Rate { bad, total }, now_ms / 1000);
        (self.total, self.now_ms) = (self.total + calls, now_ms);
        match self.seconds.back_mut() {
            Some(last) if last.number == number => last.calls = last.calls + calls,
            _ if total > 0.0 => self.seconds.push_back(Second { number, calls }),
            _ => {}
        }
        if self.seconds.len() > SECONDS_MAX {
            self.seconds.pop_front();
        }
        let latest = self.burst_until(number);
        if latest.bad > self.worst.bad {
            self.worst = latest;
        }
    }

    /// The verdict on this start, or `None` while it needs more time. `before` is the previous
    /// start, and the trial lasts at least until `end_ms` unless it fails.
    pub fn judge(&self, before: &Self, end_ms: u64) -> Option<Result<(), String>> {
        let test = Test {
            staged: self.total,
            sustained: self.total - self.worst,
            latest: self.burst_until(self.now_ms / 1000),
            margin: fraction(Thresholds::default().errors),
            tests: 1,
            ..before.baseline()
        };
        let is_overdue = self.now_ms >= end_ms.saturating_add(EXTENSION_MS);
        match test.run() {
            Some(Severity::Doubt | Severity::Hint) if !is_overdue => None,
            Some(Severity::Doubt | Severity::Failure) => Some(Err(reason(&test))),
            _ => (self.now_ms >= end_ms).then_some(Ok(())),
        }
    }

    /// The part of a test that describes this start as the reference.
    fn baseline(&self) -> Test {
        let calls = || self.seconds.iter().map(|it| it.calls);
        let all: Rate = calls().sum();
        let last = self.burst_until(self.seconds.back().map_or(0, |it| it.number));
        // An outage that has just begun is what the release must be compared with.
        let (before, burst) = if last.excess(all - last, 0.0) >= LIKELY {
            (last, 0.0)
        } else {
            let deviations = calls().map(|it| (it.bad - all.share() * it.total).powi(2));
            let dispersion = deviations.sum::<f64>() / all.bad.max(1.0);
            (all, (dispersion - 1.0).max(0.0))
        };
        Test {
            before,
            prior: before.share(),
            burst,
            ..Test::default()
        }
    }

    fn burst_until(&self, second: u64) -> Rate {
        let recent = self.seconds.iter().rev();
        let recent = recent.take_while(|it| it.number + BURST_SECONDS > second);
        recent.map(|it| it.calls).sum()
    }
}

fn reason(Test { staged, before, .. }: &Test) -> String {
    let against = if before.total > 0.0 {
        format!(", against {} before", percent(before.share()))
    } else {
        String::new()
    };
    format!("{} of {} calls failed{against}", staged.bad, staged.total)
}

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
            self.log.record(self.calls, self.errors, now_ms);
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
            if let Some(verdict) = new.log.judge(&old.log, TRIAL_MS) {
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
