//! A node's recent traffic: 15 minutes of totals, and a minute by flow and endpoint. Servers also
//! keep the totals of the whole mesh.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::Report;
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

/// The total traffic of the mesh in the last 15 minutes.
///
/// A node forgets its points when its process ends, so each server keeps their sum. A point that
/// has been added is never taken out again.
#[derive(Debug, Default)]
pub struct MeshTimeline(BTreeMap<u64, Sum>);

#[derive(Debug, Default)]
struct Sum {
    traffic: Traffic,
    /// The incarnations of the processes that `traffic` includes.
    sources: BTreeSet<u64>,
    /// The largest sum of any other server. Each one may lack some nodes, but counts none twice.
    adopted: Traffic,
}

impl MeshTimeline {
    /// Adds the points of `report` that are new, and drops those that have expired.
    pub fn add(&mut self, report: &Report, now_ms: u64) {
        // A node's clock may be ahead. Its later points are added once they are due.
        let times = window_start(now_ms)..=now_ms.saturating_add(INTERVAL_MS);
        self.0.retain(|time_ms, _| times.contains(time_ms));
        let time_of = |it: &Point| Some(nearest_point(it.time_ms)).filter(|it| times.contains(it));
        for point in &report.timeline {
            let Some(time_ms) = time_of(point) else {
                continue;
            };
            let sum = self.0.entry(time_ms).or_default();
            if sum.sources.insert(report.incarnation) {
                sum.traffic.add(&point.traffic);
            }
        }
        for point in &report.mesh_timeline {
            let Some(time_ms) = time_of(point) else {
                continue;
            };
            let sum = self.0.entry(time_ms).or_default();
            sum.adopted = larger(sum.adopted, point.traffic);
        }
    }

    /// The points of the 15 minutes that end at `end_ms`, oldest first.
    pub fn points(&self, end_ms: u64) -> Vec<Point> {
        let sums = self.0.range(window_start(end_ms)..=end_ms);
        let points = sums.map(|(&time_ms, sum)| Point {
            time_ms,
            traffic: larger(sum.traffic, sum.adopted),
        });
        points.collect()
    }
}

fn window_start(end_ms: u64) -> u64 {
    end_ms.saturating_sub(INTERVAL_MS * POINTS_MAX as u64 - 1)
}

fn larger(one: Traffic, other: Traffic) -> Traffic {
    std::cmp::max_by_key(other, one, |it| it.requests)
}

fn nearest_point(time_ms: u64) -> u64 {
    time_ms.saturating_add(INTERVAL_MS / 2) / INTERVAL_MS * INTERVAL_MS
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// A process that had one request in each of these intervals.
    fn report(incarnation: u64, intervals: impl Iterator<Item = u64>) -> Report {
        let point = |interval| Point {
            time_ms: interval * INTERVAL_MS,
            traffic: Traffic {
                requests: 1,
                ..Traffic::default()
            },
        };
        Report {
            incarnation,
            timeline: intervals.map(point).collect(),
            ..Report::default()
        }
    }

    fn requests(mesh: &MeshTimeline, interval: u64) -> Vec<u64> {
        let points = mesh.points(interval * INTERVAL_MS);
        points.iter().map(|it| it.traffic.requests).collect()
    }

    #[test]
    fn an_outage_stays_a_drop_on_the_survivor_and_on_a_restarted_server() {
        let (mut survivor, mut restarted) = (MeshTimeline::default(), MeshTimeline::default());
        for incarnation in [1, 2, 3] {
            survivor.add(&report(incarnation, 1..=2), 2 * INTERVAL_MS);
        }
        let mut reports = [report(1, 1..=6), report(4, 5..=6), report(5, 5..=6)];
        reports[0].mesh_timeline = survivor.points(6 * INTERVAL_MS);
        for mesh in [&mut survivor, &mut restarted] {
            for report in &reports {
                mesh.add(report, 6 * INTERVAL_MS);
            }
            assert_eq!(requests(mesh, 6), [3, 3, 1, 1, 3, 3]);
        }
    }

    #[test]
    fn only_fifteen_minutes_are_kept() {
        let mut mesh = MeshTimeline::default();
        for now in [300, 400, 200] {
            mesh.add(&report(1, 0..1000), now * INTERVAL_MS);
            assert_eq!(mesh.0.len(), POINTS_MAX + 1);
            assert_eq!(requests(&mesh, now), [1; POINTS_MAX]);
        }
    }

    proptest! {
        #[test]
        fn servers_that_exchange_their_sums_count_nothing_twice_and_lose_nothing(
            steps in prop::collection::vec((0..2_usize, 0..3_u64, any::<bool>()), 0..30),
        ) {
            let mut servers = [MeshTimeline::default(), MeshTimeline::default()];
            let mut seen = BTreeSet::new();
            for (server, incarnation, adopts) in steps {
                let mut report = report(incarnation, 1..=1);
                if adopts {
                    report.mesh_timeline = servers[1 - server].points(INTERVAL_MS);
                }
                seen.insert(incarnation);
                let before = requests(&servers[server], 1).pop().unwrap_or(0);
                servers[server].add(&report, INTERVAL_MS);
                let after = requests(&servers[server], 1)[0];
                prop_assert!((before..=seen.len() as u64).contains(&after));
            }
        }
    }
}
