//! The leader's measurements: turns cumulative counters into the traffic of a stage and of the
//! unchanged nodes over the same time.

use std::collections::BTreeMap;
use std::mem;

use model::NodeName;

use crate::observation::{Node, Report};
use crate::record::Audience;
use crate::traffic::{Counts, Traffic};

/// "Recent" traffic covers between one and two of these periods.
const PERIOD_MS: u64 = 10_000;

/// The last readings of each node's counters.
#[derive(Debug, Default)]
pub(crate) struct Readings(BTreeMap<NodeName, Reading>);

#[derive(Debug)]
struct Reading {
    incarnation: u64,
    has_applied: bool,
    latest: Traffic,
    /// The counters at the start of the previous and of the current period.
    marks: [Traffic; 2],
    marked_at_ms: u64,
}

impl Readings {
    /// Takes new readings, and returns the traffic since the last ones.
    pub(crate) fn update(&mut self, nodes: &[Node], audience: &Audience, now_ms: u64) -> Window {
        let mut window = Window::default();
        let mut known = mem::take(&mut self.0);
        for node in nodes {
            let mut reading = known.remove(&node.name);
            if let Some(report) = node.usable_report() {
                // Traffic across a restart or the switch of versions belongs to neither side.
                match reading.as_mut().filter(|it| it.is_continued_by(report)) {
                    Some(reading) => {
                        let traffic = reading.advance(report, now_ms);
                        if !report.has_applied {
                            window.unchanged.add(&traffic);
                        } else if audience.contains(&node.name) {
                            window.changed.add(&traffic);
                            window.nodes.insert(node.name.clone(), traffic.total);
                        }
                    }
                    None => reading = Some(Reading::new(report, now_ms)),
                }
            }
            self.0.extend(reading.map(|it| (node.name.clone(), it)));
        }
        window
    }

    /// A node's traffic in the last seconds.
    pub(crate) fn recent(&self, node: &NodeName) -> Traffic {
        let reading = self.0.get(node);
        reading.map_or_else(Traffic::default, |it| it.latest.since(&it.marks[0]))
    }
}

impl Reading {
    fn new(report: &Report, now_ms: u64) -> Self {
        Self {
            incarnation: report.incarnation,
            has_applied: report.has_applied,
            latest: report.traffic.clone(),
            marks: [report.traffic.clone(), report.traffic.clone()],
            marked_at_ms: now_ms,
        }
    }

    fn is_continued_by(&self, report: &Report) -> bool {
        self.incarnation == report.incarnation && self.has_applied == report.has_applied
    }

    fn advance(&mut self, report: &Report, now_ms: u64) -> Traffic {
        if now_ms.saturating_sub(self.marked_at_ms) >= PERIOD_MS {
            self.marks[0] = mem::replace(&mut self.marks[1], report.traffic.clone());
            self.marked_at_ms = now_ms;
        }
        let earlier = mem::replace(&mut self.latest, report.traffic.clone());
        self.latest.since(&earlier)
    }
}

/// The traffic of both sides over one span of time.
#[derive(Debug, Clone, Default)]
pub(crate) struct Window {
    pub(crate) changed: Traffic,
    pub(crate) unchanged: Traffic,
    /// The share of each node in `changed`.
    pub(crate) nodes: BTreeMap<NodeName, Counts>,
}

impl Window {
    fn add(&mut self, other: &Self) {
        self.changed.add(&other.changed);
        self.unchanged.add(&other.unchanged);
        for (node, counts) in &other.nodes {
            self.nodes.entry(node.clone()).or_default().add(counts);
        }
    }
}

/// The traffic of one stage, as far as this leader has seen it.
#[derive(Debug, Default)]
pub(crate) struct Windows {
    pub(crate) whole: Window,
    /// The last seconds alone, so that a long healthy past does not hide a late failure.
    pub(crate) recent: Window,
    period: Window,
    period_since_ms: u64,
}

impl Windows {
    pub(crate) fn add(&mut self, window: &Window, now_ms: u64) {
        // Both sides must cover the same time, or an outage that they share would tell them apart.
        if window.nodes.is_empty() {
            return;
        }
        if now_ms.saturating_sub(self.period_since_ms) >= PERIOD_MS {
            self.recent = mem::take(&mut self.period);
            self.period_since_ms = now_ms;
        }
        for sum in [&mut self.whole, &mut self.recent, &mut self.period] {
            sum.add(window);
        }
    }
}
