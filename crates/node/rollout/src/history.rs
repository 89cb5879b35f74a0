//! A node's last minutes without the change, and what they show to be usual for each flow.

use std::collections::{BTreeSet, VecDeque};

use serde::{Deserialize, Serialize};

use crate::rate::Rate;
use crate::series::Flow;
use crate::traffic::{Counts, Interval, is_zero};

/// The oldest intervals are dropped beyond this many, or this many flows in all of them.
const INTERVALS_MAX: usize = 72;
const ENTRIES_MAX: usize = 30_000;
/// This many of the newest intervals stay as they were read. Older ones are merged.
const UNMERGED: usize = 8;
const MERGED_MS: u64 = 5000;
/// A rate is measured over this time, or longer until it rests on this many requests.
const RATE_SPAN_MS: f64 = 60_000.0;
const RATE_REQUESTS: f64 = 20.0;
/// The peak of a gauge is that of this time.
const PEAK_SPAN_MS: f64 = 10_000.0;
/// A flow has stopped if it has been silent for this long, and this many requests are missing.
const STOPPED_MS: f64 = 1500.0;
const STOPPED_REQUESTS: f64 = 5.0;
/// An outage fails this much more than the best interval, with this evidence.
const OUTAGE_RISE: f64 = 0.15;
const OUTAGE_EVIDENCE: f64 = 6.0;
/// Trouble that lasts no longer than this is a burst, not an outage.
pub(crate) const BURST_MS: u64 = 3000;
/// So is trouble up to this long that recurs.
const RECURRING_BURST_MS: f64 = 8000.0;

/// What one flow is like on one node without the change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Usual {
    /// Its outcomes, and the peaks of its gauges.
    pub(crate) counts: Counts,
    /// Its rate is this many requests in `span_ms`; 0 if it has stopped.
    pub(crate) arrivals: u64,
    pub(crate) span_ms: u64,
    /// How many further requests tend to arrive together with one.
    #[serde(skip_serializing_if = "is_zero")]
    pub(crate) batch: u64,
    /// How many further requests tend to fail together with one.
    #[serde(skip_serializing_if = "is_zero")]
    pub(crate) burst: u64,
    /// The old requests that were still waiting. Their end is not the change's doing.
    #[serde(skip_serializing_if = "is_zero")]
    pub(crate) stuck: u64,
}

impl Usual {
    /// The requests to expect in `span_ms`.
    pub(crate) fn expected(&self, span_ms: u64) -> f64 {
        self.arrivals as f64 * span_ms as f64 / self.span_ms.max(1) as f64
    }

    fn of(points: &[Point]) -> Self {
        let typical = without_outages(points);
        let peak = |gauge: fn(&Counts) -> u64| {
            newest(points, PEAK_SPAN_MS, 0.0)
                .iter()
                .map(|it| gauge(&it.counts))
                .max()
        };
        let counts = Counts {
            waiting: peak(|it| it.waiting).unwrap_or(0),
            streaming: peak(|it| it.streaming).unwrap_or(0),
            ..Counts::sum(typical.iter().map(|it| &it.counts))
        };
        let recent = newest(points, RATE_SPAN_MS, RATE_REQUESTS);
        let rate: Rate = recent.iter().map(Point::arrivals).sum();
        let failing: Rate = typical.iter().map(Point::failing).sum();
        Self {
            counts,
            arrivals: if has_stopped(points) {
                0
            } else {
                rate.bad as u64
            },
            span_ms: rate.total as u64,
            batch: overdispersion(recent.iter().map(Point::arrivals), rate.share(), 1.0),
            burst: overdispersion(
                typical.iter().map(Point::failing),
                failing.share(),
                1.0 - failing.share(),
            ),
            stuck: points.last().map_or(0, |it| it.counts.waiting),
        }
    }
}

/// The intervals of one node, oldest first.
#[derive(Debug, Default)]
pub(crate) struct History(VecDeque<Interval>);

impl History {
    pub(crate) fn push(&mut self, interval: Interval) {
        let intervals = &mut self.0;
        intervals.push_back(interval);
        if let Some(at) = intervals.len().checked_sub(UNMERGED + 2)
            && intervals[at]
                .span_ms
                .saturating_add(intervals[at + 1].span_ms)
                <= MERGED_MS
            && let Some(next) = intervals.remove(at + 1)
        {
            intervals[at].extend(&next);
        }
        let entries = |all: &VecDeque<Interval>| all.iter().map(|it| it.flows.len()).sum::<usize>();
        while intervals.len() > INTERVALS_MAX
            || (intervals.len() > UNMERGED + 2 && entries(intervals) > ENTRIES_MAX)
        {
            intervals.pop_front();
        }
    }

    pub(crate) fn usual(&self) -> Vec<(Flow, Usual)> {
        let flows = BTreeSet::from_iter(self.0.iter().flat_map(|it| it.flows.keys()));
        let usual = |flow: &Flow| {
            let intervals = self.0.iter().skip_while(|it| !it.flows.contains_key(flow));
            let points = intervals.map(|it| Point {
                span_ms: it.span_ms as f64,
                counts: it.flows.get(flow).copied().unwrap_or_default(),
            });
            let mut usual = Usual::of(&Vec::from_iter(points));
            // A few requests in the last moments are a rare flow, not the start of a busy one.
            if (usual.arrivals as f64) < STOPPED_REQUESTS {
                let spans = self.0.iter().map(|it| it.span_ms as f64);
                usual.span_ms = usual
                    .span_ms
                    .max(spans.sum::<f64>().min(RATE_SPAN_MS / 4.0) as u64);
            }
            (flow.clone(), usual)
        };
        flows.into_iter().map(usual).collect()
    }
}

/// One flow in one interval.
#[derive(Debug, Clone, Copy)]
struct Point {
    span_ms: f64,
    counts: Counts,
}

impl Point {
    /// Requests per millisecond.
    fn arrivals(&self) -> Rate {
        Rate {
            bad: self.counts.requests as f64,
            total: self.span_ms,
        }
    }

    fn failing(&self) -> Rate {
        let requests = self.counts.requests;
        Rate::new(requests - self.counts.successes(), requests)
    }
}

/// The fewest of the newest points that cover both amounts, or else all.
fn newest(points: &[Point], span_ms: f64, requests: f64) -> &[Point] {
    let mut covered = Rate::default();
    let start = points.iter().rposition(|it| {
        covered = covered + it.arrivals();
        covered.total >= span_ms && covered.bad >= requests
    });
    &points[start.unwrap_or(0)..]
}

/// Whether the silence at the end is longer than chance and the earlier pauses explain.
fn has_stopped(points: &[Point]) -> bool {
    let pauses = points.split(|it| it.counts.requests > 0);
    let mut pauses_ms = pauses.map(|pause| pause.iter().map(|it| it.span_ms).sum::<f64>());
    let silent_ms = pauses_ms.next_back().unwrap_or(0.0);
    let all: Rate = points.iter().map(Point::arrivals).sum();
    let missing = all.bad * (all.total / (all.total - silent_ms).max(1.0)).ln();
    silent_ms >= STOPPED_MS
        && missing >= STOPPED_REQUESTS
        && pauses_ms.all(|ms| silent_ms > 2.0 * ms)
}

/// An outage that is over must not excuse a new one, and one that continues is the baseline.
fn without_outages(points: &[Point]) -> Vec<Point> {
    let points = Vec::from_iter(
        points
            .iter()
            .copied()
            .filter(|it| it.counts != Counts::default()),
    );
    let all: Rate = points.iter().map(Point::failing).sum();
    let rates = points
        .iter()
        .map(Point::failing)
        .filter(|it| it.total > 0.0);
    let best = rates.map(Rate::share).fold(1.0, f64::min);
    let is_raised = |it: &Point| it.failing().share() > best + OUTAGE_RISE;
    let outage_ms = |run: &[Point]| {
        let own: Rate = run.iter().map(Point::failing).sum();
        let rest = all - own;
        let down_ms = |it: &Point| (it.failing().share() - rest.share()) * it.span_ms;
        let down_ms: f64 = run.iter().map(down_ms).sum();
        (down_ms > BURST_MS as f64 && own.excess(rest, 0.0) >= OUTAGE_EVIDENCE).then_some(down_ms)
    };
    let runs = Vec::from_iter(points.chunk_by(|a, b| is_raised(a) == is_raised(b)));
    let outages = Vec::from_iter(runs.iter().filter_map(|run| outage_ms(run)));
    if outages.len() > 1 && outages.iter().all(|ms| *ms <= RECURRING_BURST_MS) {
        return points;
    }
    match runs.last().filter(|run| outage_ms(run).is_some()) {
        Some(continuing) => continuing.to_vec(),
        None => runs
            .into_iter()
            .filter(|run| outage_ms(run).is_none())
            .flatten()
            .copied()
            .collect(),
    }
}

/// By how many times the variance of `rates` exceeds that of independent events, if it clearly
/// does (Pearson's statistic). Such events have a variance of `scale` times their expected number.
fn overdispersion(rates: impl Iterator<Item = Rate>, mean: f64, scale: f64) -> u64 {
    let (mut statistic, mut freedom) = (0.0, -1.0_f64);
    for rate in rates.filter(|it| it.total * mean * scale > 0.0) {
        let expected = rate.total * mean;
        // One event in a short interval would otherwise dominate the sum.
        statistic += (rate.bad - expected).powi(2) / (expected * scale).max(0.5);
        freedom += 1.0;
    }
    match freedom > 0.0 && statistic > freedom + 2.0 * (2.0 * freedom).sqrt() {
        true => (statistic / freedom - 1.0).ceil() as u64,
        false => 0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// From intervals of 5 s, each with its requests and errors.
    fn usual(intervals: &[[u64; 2]]) -> Usual {
        let point = |&[requests, errors]: &[u64; 2]| Point {
            span_ms: 5000.0,
            counts: Counts {
                requests,
                errors,
                ..Counts::default()
            },
        };
        Usual::of(&Vec::from_iter(intervals.iter().map(point)))
    }

    #[test]
    fn an_outage_counts_only_while_it_lasts() {
        assert_eq!(
            usual(&[[50, 0], [50, 20], [50, 50], [50, 0]]).counts.errors,
            0
        );
        assert_eq!(
            usual(&[[50, 0], [50, 0], [50, 50], [50, 50]])
                .counts
                .served(),
            0
        );
    }

    #[test]
    fn bursts_stay_and_are_measured() {
        let bursty = usual(&[[50, 15], [50, 0], [50, 0], [50, 15], [50, 0], [50, 0]]);
        assert_eq!((bursty.counts.errors, bursty.burst), (30, 13));
        assert_eq!(usual(&[[50, 4], [50, 6], [50, 3], [50, 7]]).burst, 0);
    }

    #[test]
    fn a_pause_between_batches_is_not_the_end_of_a_flow() {
        assert_eq!(usual(&[[50, 0], [50, 0], [0, 0]]).arrivals, 0);
        let batches = usual(&[[50, 0], [0, 0], [0, 0], [50, 0], [0, 0]]);
        assert!(batches.arrivals == 100 && batches.batch > 30, "{batches:?}");
    }
}
