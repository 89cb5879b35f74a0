//! Decides whether a series of request counts shows that traffic is failing.

use crate::merge::ERRORS_MIN;
use crate::report::FlowErrors;

/// The share of errors that traffic must exceed by more than chance.
const ERRORS_PERCENT: u64 = 5;
/// The standard deviations that count as more than chance, with every node judged every few seconds.
const DEVIATIONS: f64 = 3.0;
/// An open problem lasts until the recent share is below this, so that its alert's timer keeps running.
const OPEN_ERRORS_PERCENT: u64 = 2;
/// The recent share is taken over at least this many intervals and requests, if there were that many.
const INTERVALS_MIN: usize = 4;
const REQUESTS_MIN: u64 = 100;
/// Traffic has recovered once this many errors were to be expected, and none came.
const EXPECTED_ERRORS: u64 = 5;

/// The requests and errors in each interval, newest first.
pub(super) struct Series(Vec<(u64, u64)>);

impl Series {
    pub(super) fn sum(flows: &[&FlowErrors]) -> Self {
        let intervals = flows.iter().map(|it| it.counts.len()).max().unwrap_or(0);
        let at = |index| {
            flows
                .iter()
                .filter_map(|it| it.counts.get(index))
                .fold((0, 0), add)
        };
        Self((0..intervals).map(at).collect())
    }

    /// The newest interval with an error.
    pub(super) fn latest_error(&self) -> Option<usize> {
        self.0.iter().position(|it| it.1 > 0)
    }

    /// The errors since the last interval with a success.
    pub(super) fn consecutive_errors(&self) -> u64 {
        let failed = self
            .0
            .iter()
            .take_while(|(requests, errors)| errors >= requests);
        failed.fold((0, 0), add).1
    }

    /// The share of errors in the latest interval with requests.
    pub(super) fn latest_percent(&self) -> u64 {
        let latest = self.0.iter().find(|(requests, _)| *requests > 0);
        latest.map_or(0, |(requests, errors)| {
            errors.saturating_mul(100) / requests
        })
    }

    /// The recent share of errors, unless it is small or the traffic has recovered.
    pub(super) fn failing_percent(&self, is_open: bool) -> Option<u64> {
        let (clean, earlier) = self.0.split_at(self.latest_error()?);
        let sums = earlier.iter().scan((0, 0), |sum, count| {
            *sum = add(*sum, count);
            Some(*sum)
        });
        let sums = Vec::from_iter(sums);
        let enough = sums
            .iter()
            .enumerate()
            .position(|(index, sum)| index + 1 >= INTERVALS_MIN && sum.0 >= REQUESTS_MIN);
        let windows = &sums[enough.unwrap_or(sums.len() - 1)..];
        let (requests, errors) = windows[0];
        let percent = errors.saturating_mul(100) / requests.max(errors);
        let is_significant = windows.iter().any(|&(requests, errors)| {
            let allowed = requests as f64 * ERRORS_PERCENT as f64 / 100.0;
            errors >= ERRORS_MIN && errors as f64 >= allowed + DEVIATIONS * allowed.sqrt()
        });
        let expected = clean.iter().fold((0, 0), add).0.saturating_mul(percent) / 100;
        let least = if is_open {
            OPEN_ERRORS_PERCENT
        } else {
            ERRORS_PERCENT
        };
        (is_significant && percent >= least && expected < EXPECTED_ERRORS).then_some(percent)
    }
}

fn add(sum: (u64, u64), count: &(u64, u64)) -> (u64, u64) {
    (sum.0.saturating_add(count.0), sum.1.saturating_add(count.1))
}
