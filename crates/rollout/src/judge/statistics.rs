//! Tells a real rise in a share of requests from chance.
//!
//! The measure is the log-likelihood ratio of a G-test between two proportions. Chance reaches a
//! value of `x` with a probability below `e^-x`, so testing `n` series at once raises each limit by
//! `ln n`.

use super::finding::Severity;
use crate::stage::Reference;

/// The evidence that fails a stage. It is high because the test is repeated at every step.
const CLEAR: f64 = 8.0;
/// The evidence that unchanged nodes with few requests must add to that of the baseline.
const SUPPORTING: f64 = 5.0;
/// The evidence that keeps a stage from passing.
const DOUBTFUL: f64 = 2.5;
/// The evidence that a node's recent traffic differs from its earlier traffic.
const DIFFERENT: f64 = 3.0;
/// Fewer bad requests than this never fail a stage, and fewer than `DOUBT_MIN` only delay it.
const FAILURE_MIN: f64 = 3.0;
const DOUBT_MIN: f64 = 5.0;
/// With this many requests, the unchanged nodes alone are a sufficient reference.
pub(super) const SUFFICIENT: f64 = 20.0;

/// A number of bad requests among a total.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Rate {
    pub(super) bad: f64,
    pub(super) total: f64,
}

impl Rate {
    pub(super) fn new(bad: u64, total: u64) -> Self {
        Self {
            bad: bad.min(total) as f64,
            total: total as f64,
        }
    }

    pub(super) fn share(self) -> f64 {
        self.bad / self.total.max(1.0)
    }

    /// The larger sample, unless the recent one contradicts it.
    pub(super) fn representative(recent: Self, lifetime: Self) -> Self {
        let is_different = recent.difference(lifetime) >= DIFFERENT;
        match is_different || lifetime.total < recent.total {
            true => recent,
            false => lifetime,
        }
    }

    /// The evidence that this share exceeds that of `reference` by more than `margin`.
    fn excess(self, reference: Self, margin: f64) -> f64 {
        let allowed = Self {
            bad: (reference.share() + margin).min(1.0) * reference.total,
            total: reference.total,
        };
        match self.share() > allowed.share() {
            true => self.difference(allowed),
            false => 0.0,
        }
    }

    fn difference(self, other: Self) -> f64 {
        let pooled = Self {
            bad: self.bad + other.bad,
            total: self.total + other.total,
        };
        self.log_likelihood() + other.log_likelihood() - pooled.log_likelihood()
    }

    fn log_likelihood(self) -> f64 {
        let term = |count: f64| match count > 0.0 {
            true => count * (count / self.total).ln(),
            false => 0.0,
        };
        term(self.bad) + term(self.total - self.bad)
    }
}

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
        // The unchanged nodes excuse a shared outage, and the past excuses a node with other clients.
        let excuses = |it: Rate| it.total > 0.0 && changed.share() <= it.share() + margin;
        if changed.bad < 2.0 || excuses(unchanged) || excuses(self.before) {
            return None;
        }
        let penalty = (self.tests.max(1) as f64).ln();
        let concurrent = changed.excess(unchanged, margin) - penalty;
        let past = changed.excess(self.assumed.unwrap_or(self.before), margin) - penalty;
        let evidence = match unchanged.total >= SUFFICIENT {
            true => concurrent,
            false => concurrent.max(past),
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
        assert_eq!(severity([200, 1000], [0, 9000], [19, 100]), None);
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
