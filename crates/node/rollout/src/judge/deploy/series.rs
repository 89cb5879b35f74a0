//! One kind of failure among the calls to a start of an instance, second by second.

use std::collections::VecDeque;

use crate::history::BURST_MS;
use crate::judge::statistics::{LIKELY, Test};
use crate::rate::Rate;

/// A baseline has this many seconds with calls, so that of a quiet instance reaches further back.
const SECONDS_MAX: usize = 60;
const BURST_SECONDS: u64 = BURST_MS / 1000;
/// The intervals between calls that are sparse traffic. With longer ones, an instance is idle.
const SPARSE_MS: std::ops::RangeInclusive<u64> = 2000..=30_000;
/// The number of recent intervals that show sparse traffic.
const INTERVALS: std::ops::RangeInclusive<usize> = 2..=4;

#[derive(Debug, Clone, Default)]
pub(super) struct Series {
    pub(super) total: Rate,
    /// The last seconds that had calls, oldest first.
    seconds: VecDeque<Second>,
    /// The burst with the most failures.
    worst: Rate,
    now: u64,
}

#[derive(Debug, Clone, Copy)]
struct Second {
    number: u64,
    calls: Rate,
}

impl Series {
    pub(super) fn record(&mut self, calls: u64, failures: u64, now_ms: u64) {
        // The two counters are not read at the same moment.
        let bad = (failures as f64 - self.total.bad).max(0.0);
        let total = (calls as f64 - self.total.total).max(bad);
        let (calls, number) = (Rate { bad, total }, now_ms / 1000);
        (self.total, self.now) = (self.total + calls, number);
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

    /// Compares this start with the one `before`. `others` are the calls to the other instances
    /// meanwhile, which count only if they fail about as often.
    pub(super) fn test(&self, before: &Self, others: Rate, margin: f64) -> Test {
        let mut test = Test {
            staged: self.total,
            sustained: self.total - self.worst,
            latest: self.burst_until(self.now),
            margin,
            tests: 1,
            ..before.baseline()
        };
        // Their counters arrive late, so an exact comparison would find a difference.
        if others.total >= self.total.total / 4.0
            && others.share() >= self.total.share() / 2.0
            && others.share() > test.before.share() + margin
        {
            test.unchanged = self.total;
            test.before.total = test.before.total.max(1.0);
        }
        test
    }

    /// The mean time between the last calls, if they are sparse and have not stopped.
    pub(super) fn sparse_interval_ms(&self) -> Option<u64> {
        let count = self.seconds.len().saturating_sub(1).min(*INTERVALS.end());
        let last = self.seconds.back().filter(|_| INTERVALS.contains(&count))?;
        let first = self.seconds.iter().nth_back(count)?;
        let interval = (last.number - first.number) * 1000 / count as u64;
        let has_stopped = (self.now - last.number) * 1000 > 3 * interval;
        (SPARSE_MS.contains(&interval) && !has_stopped).then_some(interval)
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
