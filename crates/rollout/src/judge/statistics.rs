//! Tells a real rise in a share of requests from chance.
//!
//! Testing `n` series at once multiplies the chance of a false alarm by `n`, so it raises each
//! limit on the evidence by `ln n`.

use super::finding::Severity;
use crate::rate::Rate;
use crate::stage::Reference;

/// The evidence that fails a stage. It is high because the test is repeated at every step.
const CLEAR: f64 = 8.0;
/// The evidence that unchanged nodes with few requests must add to that of the baseline.
const SUPPORTING: f64 = 5.0;
/// The evidence that keeps a stage from passing.
const DOUBTFUL: f64 = 2.5;
/// Fewer bad requests than this never fail a stage, and fewer than `DOUBT_MIN` only delay it.
const FAILURE_MIN: f64 = 3.0;
const DOUBT_MIN: f64 = 5.0;
/// With this many requests, the unchanged nodes alone are a sufficient reference.
pub(super) const SUFFICIENT: f64 = 20.0;

/// One share on the staged nodes, with what it can be compared to.
#[derive(Debug, Clone, Copy)]
pub(super) struct Test {
    pub(super) changed: Rate,
    pub(super) unchanged: Rate,
    pub(super) before: Rate,
    /// What to expect instead of `before`, where that is too small a sample or out of date.
    pub(super) assumed: Option<Rate>,
    /// The rise that is tolerated, as a fraction of one.
    pub(super) margin: f64,
    /// How many tests are made at once.
    pub(super) tests: usize,
}

/// A rise that chance does not explain well.
#[derive(Debug, Clone, Copy)]
pub(super) struct Rise {
    pub(super) severity: Severity,
    pub(super) changed: Rate,
    pub(super) reference: Rate,
    pub(super) origin: Reference,
}

impl Test {
    pub(super) fn run(self) -> Option<Rise> {
        let Self {
            changed,
            unchanged,
            margin,
            ..
        } = self;
        // The unchanged nodes excuse a shared outage, and the past a node with other clients.
        let excuses = |it: Rate| it.total > 0.0 && changed.share() <= it.share() + margin;
        if changed.bad < 2.0 || excuses(unchanged) || excuses(self.before) {
            return None;
        }
        let penalty = (self.tests.max(1) as f64).ln();
        let concurrent = changed.excess(unchanged, margin) - penalty;
        let past = changed.excess(self.assumed.unwrap_or(self.before), margin) - penalty;
        let was_worse = self.assumed.is_none() && self.before.share() > unchanged.share();
        let evidence = match (unchanged.total >= SUFFICIENT, was_worse) {
            (true, true) => concurrent.min(past),
            (true, false) => concurrent,
            (false, _) => concurrent.max(past),
        };
        let is_supported = unchanged.total == 0.0 || concurrent >= SUPPORTING;
        let severity = if evidence >= CLEAR && is_supported && changed.bad >= FAILURE_MIN {
            Severity::Failure
        } else if evidence < DOUBTFUL {
            return None;
        } else if changed.bad >= DOUBT_MIN {
            Severity::Doubt
        } else {
            Severity::Hint
        };
        let (origin, reference) = match (unchanged.total > 0.0, self.before.total > 0.0) {
            (true, _) => (Reference::UnchangedNodes, unchanged),
            (false, true) => (Reference::Before, self.before),
            (false, false) => (Reference::None, Rate::default()),
        };
        Some(Rise {
            severity,
            changed,
            reference,
            origin,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn severity(changed: [u64; 2], unchanged: [u64; 2], before: [u64; 2]) -> Option<Severity> {
        let rate = |[bad, total]: [u64; 2]| Rate::new(bad, total);
        let test = Test {
            changed: rate(changed),
            unchanged: rate(unchanged),
            before: rate(before),
            assumed: None,
            margin: 0.02,
            tests: 3,
        };
        test.run().map(|rise| rise.severity)
    }

    #[test]
    fn a_total_failure_is_clear_after_a_few_requests() {
        assert_eq!(severity([6, 6], [0, 12], [0, 10]), Some(Severity::Failure));
        assert_eq!(severity([4, 4], [0, 0], [0, 500]), Some(Severity::Failure));
    }

    #[test]
    fn two_errors_are_at_most_a_hint() {
        assert_eq!(severity([2, 2], [0, 9000], [0, 9000]), Some(Severity::Hint));
        assert_eq!(severity([2, 50], [0, 100], [0, 9000]), None);
    }

    #[test]
    fn either_reference_excuses_errors() {
        assert_eq!(severity([50, 50], [1, 1], [0, 9000]), None);
        assert_eq!(severity([250, 1000], [0, 9000], [19, 100]), None);
    }

    #[test]
    fn a_few_good_requests_elsewhere_do_not_rule_out_a_shared_outage() {
        assert_eq!(severity([15, 50], [0, 4], [0, 9000]), Some(Severity::Doubt));
    }

    #[test]
    fn a_certain_rise_within_the_margin_is_tolerated() {
        assert_eq!(severity([1900, 100_000], [0, 100_000], [0, 0]), None);
        assert_eq!(
            severity([2500, 100_000], [0, 100_000], [0, 0]),
            Some(Severity::Failure)
        );
    }
}
