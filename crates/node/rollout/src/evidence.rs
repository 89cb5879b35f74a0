//! The traffic of a stage and of the unchanged nodes over the same time.

use std::collections::{BTreeMap, VecDeque};

use model::NodeName;

use crate::attribution::OldInstances;
use crate::history::BURST_MS;
use crate::observation::Node;
use crate::record::Audience;
use crate::traffic::Interval;

/// The traffic of both sides over one span of time.
#[derive(Debug, Clone, Default)]
pub(crate) struct Window {
    pub(crate) changed: BTreeMap<NodeName, Interval>,
    pub(crate) unchanged: BTreeMap<NodeName, Interval>,
    /// By service, where its Settings change.
    pub(crate) old: BTreeMap<String, OldInstances>,
}

impl Window {
    /// The traffic since the last observation.
    pub(crate) fn observe(nodes: &[Node], audience: &Audience) -> Self {
        let mut window = Self::default();
        for node in nodes {
            let Some(report) = node.usable_report() else {
                continue;
            };
            let traffic = report.traffic.clone().map(|it| (node.name.clone(), it));
            if !report.has_applied {
                window.unchanged.extend(traffic);
            } else if audience.contains(&node.name) {
                window.changed.extend(traffic);
            }
        }
        // Both sides must cover the same time, or an outage that they share would tell them apart.
        if window.changed.is_empty() {
            window.unchanged.clear();
        }
        window
    }

    /// Appends the window that follows this one.
    pub(crate) fn extend(&mut self, next: &Self) {
        for (service, old) in &next.old {
            self.old.entry(service.clone()).or_default().extend(old);
        }
        for (sums, next) in [
            (&mut self.changed, &next.changed),
            (&mut self.unchanged, &next.unchanged),
        ] {
            for (node, interval) in next {
                sums.entry(node.clone()).or_default().extend(interval);
            }
        }
    }

    pub(crate) fn span_ms(&self) -> u64 {
        self.changed
            .values()
            .map(|it| it.span_ms)
            .max()
            .unwrap_or(0)
    }
}

/// The observations of the last [`BURST_MS`], each with its time.
#[derive(Debug, Default)]
pub(crate) struct Latest(VecDeque<(u64, Window)>);

impl Latest {
    /// Adds an observation, and returns the sum.
    pub(crate) fn slide(&mut self, window: &Window, now_ms: u64) -> Window {
        self.0
            .retain(|(at_ms, _)| now_ms.saturating_sub(*at_ms) < BURST_MS);
        self.0.push_back((now_ms, window.clone()));
        let mut sum = Window::default();
        self.0.iter().for_each(|(_, it)| sum.extend(it));
        sum
    }
}
