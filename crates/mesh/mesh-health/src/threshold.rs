//! Healthy and unhealthy thresholds: turns consecutive probe results for one endpoint into a
//! verdict.

use std::num::NonZeroU32;

/// The result of one probe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Observation {
    /// The endpoint responded as expected within the timeout.
    Success,
    /// The probe failed or timed out.
    Failure,
}

/// One node's verdict on one endpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Verdict {
    /// The endpoint may receive traffic.
    Healthy,
    /// The endpoint should not receive traffic.
    Unhealthy,
}

/// Turns observations into a verdict.
///
/// As in Envoy, an endpoint without a verdict becomes healthy on its first success, so that a new
/// node need not wait. It becomes unhealthy only after `unhealthy_after` consecutive failures.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Threshold {
    unhealthy_after: NonZeroU32,
    healthy_after: NonZeroU32,
    verdict: Option<Verdict>,
    /// Consecutive observations that contradict the verdict.
    streak: u32,
}

impl Threshold {
    /// Starts from `verdict`, which may be inherited from an earlier prober of the endpoint. A
    /// threshold of 0 is treated as 1.
    pub fn new(unhealthy_after: u32, healthy_after: u32, verdict: Option<Verdict>) -> Self {
        let at_least_one = |count| NonZeroU32::new(count).unwrap_or(NonZeroU32::MIN);
        Self {
            unhealthy_after: at_least_one(unhealthy_after),
            healthy_after: at_least_one(healthy_after),
            verdict,
            streak: 0,
        }
    }

    /// The verdict so far.
    pub fn verdict(&self) -> Option<Verdict> {
        self.verdict
    }

    /// Records one observation. Returns the new verdict if it changed.
    pub fn observe(&mut self, observation: Observation) -> Option<Verdict> {
        let (target, needed) = match (observation, self.verdict) {
            (Observation::Success, None) => (Verdict::Healthy, NonZeroU32::MIN),
            (Observation::Success, _) => (Verdict::Healthy, self.healthy_after),
            (Observation::Failure, _) => (Verdict::Unhealthy, self.unhealthy_after),
        };
        if self.verdict == Some(target) {
            self.streak = 0;
            return None;
        }
        self.streak = self.streak.saturating_add(1);
        if self.streak < needed.get() {
            return None;
        }
        self.streak = 0;
        self.verdict = Some(target);
        self.verdict
    }
}

#[cfg(test)]
mod tests {
    use super::Observation::{Failure, Success};
    use super::*;

    #[test]
    fn only_consecutive_results_change_the_verdict() {
        let mut threshold = Threshold::new(3, 2, None);
        assert_eq!(
            threshold.observe(Success),
            Some(Verdict::Healthy),
            "the first success counts"
        );
        for observation in [Failure, Failure, Success, Failure, Failure] {
            assert_eq!(threshold.observe(observation), None);
        }
        assert_eq!(threshold.observe(Failure), Some(Verdict::Unhealthy));
        assert_eq!(threshold.observe(Failure), None, "reported once");
        assert_eq!(threshold.observe(Success), None);
        assert_eq!(threshold.observe(Failure), None);
        assert_eq!(threshold.observe(Success), None);
        assert_eq!(threshold.observe(Success), Some(Verdict::Healthy));
    }

    #[test]
    fn an_unknown_endpoint_needs_the_full_unhealthy_threshold() {
        let mut threshold = Threshold::new(2, 5, None);
        assert_eq!(threshold.observe(Failure), None);
        assert_eq!(threshold.verdict(), None);
        assert_eq!(threshold.observe(Failure), Some(Verdict::Unhealthy));
    }

    #[test]
    fn an_inherited_verdict_needs_the_full_threshold_to_change() {
        let mut threshold = Threshold::new(1, 2, Some(Verdict::Unhealthy));
        assert_eq!(threshold.observe(Success), None);
        assert_eq!(threshold.observe(Success), Some(Verdict::Healthy));
    }

    #[test]
    fn a_threshold_of_zero_means_one() {
        let mut threshold = Threshold::new(0, 0, Some(Verdict::Healthy));
        assert_eq!(threshold.observe(Failure), Some(Verdict::Unhealthy));
        assert_eq!(threshold.observe(Success), Some(Verdict::Healthy));
    }
}
