//! A node's recent traffic: 15 minutes of totals, and a minute by flow and endpoint.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::counters::Counters;
use super::traffic::Traffic;

/// The time between two points. Nodes take them at multiples of it on their wall clocks.
pub const POINT_INTERVAL: Duration = Duration::from_secs(5);
/// The number of points that a node keeps: 15 minutes.
pub const POINTS_MAX: usize = 180;
/// The longest span for which a node keeps its traffic by flow and endpoint.
pub const WINDOW_MAX: Duration = Duration::from_secs(60);

const INTERVAL_MS: u64 = POINT_INTERVAL.as_millis() as u64;
const INTERVALS_MAX: usize = (WINDOW_MAX.as_secs() / POINT_INTERVAL.as_secs()) as usize;

/// The total traffic of one [`POINT_INTERVAL`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Point {
    /// The end of the interval, in milliseconds since the Unix epoch.
    pub time_ms: u64,
    /// What was counted in it.
    pub traffic: Traffic,
}

/// Turns periodic readings of a process's counters into its recent traffic.
#[derive(Debug, Default)]
pub struct Recorder {
    latest: Counters,
    /// The differences between the last readings, oldest first.
    intervals: VecDeque<Counters>,
    points: VecDeque<Point>,
}

impl Recorder {
    /// Adds a reading that was taken at `time_ms` on the wall clock.
    pub fn record(&mut self, time_ms: u64, reading: Counters) {
        let interval = reading.since(&self.latest);
        self.latest = reading;
        let time_ms = nearest_point(time_ms);
        // The wall clock may have been set back.
        self.points.retain(|point| point.time_ms <= time_ms);
        // The points of all nodes are added up.
        let traffic = interval.first_hops();
        match self.points.back_mut().filter(|it| it.time_ms == time_ms) {
            Some(point) => point.traffic.add(&traffic),
            None => self.points.push_back(Point { time_ms, traffic }),
        }
        self.intervals.push_back(interval);
        if self.points.len() > POINTS_MAX {
            self.points.pop_front();
        }
        if self.intervals.len() > INTERVALS_MAX {
            self.intervals.pop_front();
        }
    }

    /// The traffic up to the reading `now`, over the shortest recorded span that covers `window`,
    /// or over all that is recorded.
    pub fn recent(&self, now: &Counters, window: Duration) -> Counters {
        let current = now.since(&self.latest);
        let mut span_ms = current.span_ms;
        let earlier = self.intervals.iter().rev().take_while(|interval| {
            let is_needed = Duration::from_millis(span_ms) < window;
            if is_needed {
                span_ms += interval.span_ms;
            }
            is_needed
        });
        let mut sum = Counters::sum(earlier.chain([&current]));
        // Views would take a listener's successful handshakes for traffic without a route.
        sum.flows
            .retain(|flow| flow.traffic.requests > 0 || flow.traffic.errors > 0);
        Counters { span_ms, ..sum }
    }

    /// The points, oldest first.
    pub fn timeline(&self) -> Vec<Point> {
        self.points.iter().copied().collect()
    }
}

/// Adds up the timelines of several nodes, for the 15 minutes that end at `now_ms`.
pub fn merge_timelines<'a>(all: impl IntoIterator<Item = &'a [Point]>, now_ms: u64) -> Vec<Point> {
    let start_ms = now_ms.saturating_sub(INTERVAL_MS * POINTS_MAX as u64);
    let mut sums: BTreeMap<u64, Traffic> = BTreeMap::new();
    for point in all.into_iter().flatten() {
        let time_ms = nearest_point(point.time_ms);
        if start_ms < time_ms && time_ms <= now_ms {
            sums.entry(time_ms).or_default().add(&point.traffic);
        }
    }
    let point = |(time_ms, traffic)| Point { time_ms, traffic };
    sums.into_iter().map(point).collect()
}

fn nearest_point(time_ms: u64) -> u64 {
    time_ms.saturating_add(INTERVAL_MS / 2) / INTERVAL_MS * INTERVAL_MS
}
