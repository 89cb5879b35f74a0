//! The last minutes of a node's traffic by flow and config revision: a roll-out's baseline.

use model::ConfigRevision;
use serde::{Deserialize, Serialize};

use super::counters::Counters;
use super::symptoms::{FlowErrors, flow_errors};

/// How far back the history reaches.
const HISTORY_MS: u64 = 300_000;
/// The flows and calls in all intervals. Beyond this, intervals are merged, and then dropped.
const ENTRIES_MAX: usize = 10_000;
/// The longest interval that merging creates.
const MERGED_MS_MAX: u64 = 61_000;

/// The traffic between two readings of a node's counters.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Interval {
    /// The revision of the config at its start.
    pub first_revision: ConfigRevision,
    /// The revision of the config at its end.
    pub last_revision: ConfigRevision,
    /// The traffic, without that of endpoints.
    pub counters: Counters,
}

/// Turns periodic readings of a process's counters into a bounded list of intervals.
#[derive(Debug, Default)]
pub struct TrafficHistory {
    latest: Counters,
    revision: ConfigRevision,
    /// Oldest first.
    intervals: Vec<Interval>,
}

impl TrafficHistory {
    /// The history of a process that has started with the config of `revision`.
    pub fn new(revision: ConfigRevision) -> Self {
        Self {
            revision,
            ..Self::default()
        }
    }

    /// Adds a reading that was taken under the config of `revision`.
    pub fn record(&mut self, reading: &Counters, revision: ConfigRevision) {
        self.intervals.push(self.current(reading, revision));
        (self.latest, self.revision) = (reading.clone(), revision);
        let span_ms = |it: &Interval| it.counters.span_ms;
        while self.intervals[1..].iter().map(span_ms).sum::<u64>() >= HISTORY_MS {
            self.intervals.remove(0);
        }
        while self.intervals.len() > 1 && self.entries() > ENTRIES_MAX {
            self.shrink();
        }
    }

    /// The intervals up to the reading `now`, oldest first and without gaps.
    pub fn intervals(&self, now: &Counters, revision: ConfigRevision) -> Vec<Interval> {
        let recorded = self.intervals.iter().cloned();
        recorded.chain([self.current(now, revision)]).collect()
    }

    /// The flows with recent errors, up to the reading `now`.
    pub fn flow_errors(&self, now: &Counters) -> Vec<FlowErrors> {
        let current = self.current(now, self.revision);
        let all = self.intervals.iter().chain([&current]).rev();
        flow_errors(&Vec::from_iter(all.map(|it| &it.counters)))
    }

    fn current(&self, now: &Counters, revision: ConfigRevision) -> Interval {
        Interval {
            first_revision: self.revision,
            last_revision: revision,
            counters: Counters {
                endpoints: Vec::new(),
                ..now.since(&self.latest)
            },
        }
    }

    fn entries(&self) -> usize {
        let all = self.intervals.iter().map(|it| &it.counters);
        all.map(|it| it.flows.len() + it.calls.len() + it.in_flight.len())
            .sum()
    }

    /// Merges the shortest two neighbours of one revision, or else drops the oldest interval.
    fn shrink(&mut self) {
        let pairs = self.intervals.windows(2).enumerate();
        let mergeable = pairs.filter_map(|(index, pair)| {
            let span_ms = pair[0].counters.span_ms + pair[1].counters.span_ms;
            let is_pure = |it: &Interval| it.first_revision == it.last_revision;
            (pair.iter().all(is_pure) && span_ms <= MERGED_MS_MAX).then_some((span_ms, index))
        });
        let Some((span_ms, index)) = mergeable.min() else {
            self.intervals.remove(0);
            return;
        };
        let earlier = self.intervals.remove(index).counters;
        let later = &mut self.intervals[index].counters;
        *later = Counters {
            span_ms,
            in_flight: std::mem::take(&mut later.in_flight),
            ..Counters::sum([&earlier, &*later])
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::Flow;

    /// A reading of `flows` flows that have had one success a second.
    fn reading(seconds: u64, flows: u64) -> Counters {
        let flow = |series: u64| {
            let mut flow = Flow {
                series,
                ..Flow::default()
            };
            flow.key.listener = series.to_string().into();
            flow.traffic.outcomes.successes = seconds;
            flow
        };
        Counters {
            span_ms: seconds * 1000,
            flows: (0..flows).map(flow).collect(),
            has_outcomes: true,
            ..Counters::default()
        }
    }

    #[test]
    fn the_history_is_bounded_and_keeps_rates_and_revisions_exact() {
        for (flows, covered_secs) in [(2, 300..=305), (400, 300..=365), (2500, 20..=245)] {
            let mut history = TrafficHistory::new(ConfigRevision(1));
            for seconds in (5..=350).step_by(5) {
                let revision = ConfigRevision(if seconds < 340 { 1 } else { 2 });
                history.record(&reading(seconds, flows), revision);
                assert!(history.entries() <= ENTRIES_MAX);
            }
            let intervals = history.intervals(&reading(352, flows), ConfigRevision(2));
            for Interval { counters, .. } in &intervals {
                let successes = counters.flows[0].traffic.outcomes.successes;
                assert_eq!(counters.per_second(successes), 1.0);
                assert!(counters.has_outcomes);
            }
            let seconds = |revisions| -> u64 {
                let all = intervals.iter();
                let found = all.filter(|it| (it.first_revision.0, it.last_revision.0) == revisions);
                found.map(|it| it.counters.span_ms / 1000).sum()
            };
            assert_eq!((seconds((1, 2)), seconds((2, 2))), (5, 12));
            assert!(covered_secs.contains(&(seconds((1, 1)) + 17)), "{flows}");
        }
    }
}
