//! Tells a real rise in a share of requests from chance and from a burst.
//!
//! Testing `n` series at once multiplies the chance of a false alarm by `n`, so it lowers the
//! evidence by `ln n`.

use super::finding::Severity;
use crate::rate::Rate;

/// The evidence that fails a stage. It is high because the test is repeated at every step.
pub(super) const CLEAR: f64 = 8.0;
/// The same for an outcome that the reference never had.
const CLEAR_IF_NEW: f64 = 5.0;
/// The evidence that fails a stage when its time is up.
pub(super) const LIKELY: f64 = 3.0;
/// The evidence that extends a stage, if the reference has bad requests too.
const WEAK: f64 = 1.0;
/// `CLEAR` and `LIKELY` for a series without any success. Its first success ends that test.
const CLEARLY_DOWN: f64 = 5.5;
const LIKELY_DOWN: f64 = 2.0;
/// This many ordinary requests outside a burst show that it was only that.
const RECOVERED: f64 = 30.0;
/// A series whose share has risen by this much is down.
const DOWN: f64 = 0.5;

/// One share on the staged nodes, with what it can be compared to.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Test {
    pub(super) staged: Rate,
    /// The same without its worst seconds.
    pub(super) sustained: Rate,
    /// The same in the last seconds.
    pub(super) latest: Rate,
    pub(super) before: Rate,
    pub(super) unchanged: Rate,
    pub(super) unchanged_before: Rate,
    /// The share to expect of a series about which little is known.
    pub(super) prior: f64,
    /// How many further requests used to fail together with one.
    pub(super) burst: f64,
    /// The rise that is tolerated, as a fraction of one.
    pub(super) margin: f64,
    /// Whether the share also varies with the machine's load, as that of slow requests does.
    pub(super) drifts: bool,
    /// How many tests are made at once.
    pub(super) tests: usize,
}

impl Test {
    pub(super) fn run(&self) -> Option<Severity> {
        let reference = self.reference();
        let exceeds = |rate: Rate, other: Rate| rate.share() > other.share() + self.margin;
        if !exceeds(self.staged, reference) {
            return None;
        }
        let is_continuing = exceeds(self.latest, reference);
        let down = self.evidence_of_no_success();
        if self.unchanged.total > 0.0 && !exceeds(self.staged, self.unchanged) {
            return self.shared_outage();
        }
        if !exceeds(self.sustained, reference) {
            return match down >= LIKELY_DOWN {
                true => Some(Severity::Doubt),
                false => (self.is_notable() && (is_continuing || self.sustained.total < RECOVERED))
                    .then_some(Severity::Hint),
            };
        }
        let [whole, sustained] = [self.staged, self.sustained].map(|it| self.evidence(it));
        let whole = whole - self.penalty();
        let clear = if reference.bad == 0.0 {
            CLEAR_IF_NEW
        } else {
            CLEAR
        };
        if (whole >= clear && sustained >= clear / 2.0)
            || (down >= CLEARLY_DOWN && self.staged.bad > 1.0 && !self.is_shared())
        {
            Some(Severity::Failure)
        } else if (whole >= LIKELY && sustained >= LIKELY / 2.0) || down >= LIKELY_DOWN {
            Some(Severity::Doubt)
        } else {
            self.shared_outage()
                .max(self.is_notable().then_some(Severity::Hint))
        }
    }

    /// Whether the unchanged nodes have got worse as well.
    fn is_shared(&self) -> bool {
        self.before.total > 0.0 && self.unchanged.share() > self.before.share() + self.margin
    }

    /// An outage on all nodes is no evidence against the change, but none for it either. The change
    /// may even cause it, through the health of endpoints that nodes share.
    fn shared_outage(&self) -> Option<Severity> {
        let is_down = |it: Rate| it.share() >= self.before.share() + DOWN;
        let has_lasted =
            self.sustained.excess(self.before, DOWN / 2.0) / (1.0 + self.burst) >= LIKELY;
        if !self.is_shared() {
            None
        } else if (is_down(self.latest) && has_lasted)
            || self.evidence_of_no_success() >= LIKELY_DOWN
        {
            Some(Severity::Doubt)
        } else {
            is_down(self.latest).then_some(Severity::Hint)
        }
    }

    /// The baseline. The unchanged nodes add to its sample if they agree with it.
    fn reference(&self) -> Rate {
        let both = self.before + self.unchanged;
        if both.total == 0.0 {
            Rate::of_share(self.prior, 100.0)
        } else if self.is_shared() || self.before.share() > self.unchanged.share() {
            self.before
        } else {
            both
        }
    }

    fn evidence(&self, rate: Rate) -> f64 {
        let reference = self.reference();
        let mut past = rate.excess(reference, self.margin);
        // A short baseline shows that an outcome is new long before it bounds the size of the rise.
        if !self.drifts && reference.share() < self.margin / 4.0 {
            let size = 2.0 * rate.above(reference.share() + self.margin);
            past = past.max(rate.excess(reference, 0.0).min(size));
        }
        let concurrent = rate.excess(self.unchanged, self.margin).min(past);
        let discounted = past / (1.0 + self.burst);
        // Nodes that had the same bursts would have this one too.
        let is_alike = self.unchanged_before.share() >= self.before.share() / 2.0;
        match (self.is_shared(), is_alike) {
            (true, true) => concurrent,
            (true, false) => concurrent.min(discounted),
            (false, true) => concurrent.max(discounted),
            (false, false) => discounted,
        }
    }

    /// How unlikely it is that every request is bad, if that is so. This decides for a rare route,
    /// whose baseline is too small for a comparison of shares.
    fn evidence_of_no_success(&self) -> f64 {
        if self.staged.bad < self.staged.total {
            return 0.0;
        }
        let reference = self.reference();
        let chance = (reference.bad + 0.05 + 4.0 * self.prior.sqrt()) / (reference.total + 4.0);
        -chance.max(0.01).ln() * self.staged.bad / (1.0 + self.burst) - self.penalty()
    }

    fn is_notable(&self) -> bool {
        let reference = self.reference();
        reference.share() <= self.margin || self.staged.excess(reference, self.margin) >= WEAK
    }

    fn penalty(&self) -> f64 {
        (self.tests.max(1) as f64).ln()
    }
}

#[cfg(test)]
mod tests {
    use Severity::{Doubt, Failure, Hint};

    use super::*;

    fn rate([bad, total]: [u64; 2]) -> Rate {
        Rate::new(bad, total)
    }

    fn steady(staged: [u64; 2], unchanged: [u64; 2], before: [u64; 2]) -> Test {
        Test {
            staged: rate(staged),
            sustained: rate(staged.map(|it| it * 2 / 3)),
            latest: rate(staged),
            unchanged: rate(unchanged),
            before: rate(before),
            margin: 0.02,
            tests: 3,
            ..Test::default()
        }
    }

    #[test]
    fn a_series_without_any_success_fails_at_its_second_request() {
        assert_eq!(steady([1, 1], [0, 0], [0, 3]).run(), Some(Doubt));
        assert_eq!(steady([2, 2], [0, 0], [0, 3]).run(), Some(Failure));
        assert_eq!(steady([2, 2], [0, 0], [3, 6]).run(), Some(Hint));
    }

    #[test]
    fn a_shared_outage_neither_fails_nor_passes() {
        assert_eq!(steady([50, 50], [1, 1], [0, 9000]).run(), Some(Doubt));
        assert_eq!(steady([10, 50], [20, 100], [0, 9000]).run(), None);
    }

    #[test]
    fn one_burst_is_tolerated_once_it_is_over() {
        let mut test = steady([150, 1000], [0, 0], [0, 9000]);
        test.sustained = rate([0, 700]);
        assert_eq!(test.run(), Some(Hint));
        test.latest = rate([0, 300]);
        assert_eq!(test.run(), None);
    }

    #[test]
    fn a_certain_rise_within_the_margin_is_tolerated() {
        assert_eq!(steady([1900, 100_000], [0, 100_000], [0, 0]).run(), None);
        assert_eq!(
            steady([2500, 100_000], [0, 100_000], [0, 0]).run(),
            Some(Failure)
        );
    }
}
