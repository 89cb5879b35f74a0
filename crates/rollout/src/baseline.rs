//! The state of the staged nodes before they got the change.
//!
//! It cannot be measured again, so the record holds a bounded copy for the next leader.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use model::NodeName;
use serde::{Deserialize, Serialize};

use crate::observation::{Endpoints, Report};
use crate::rate::Rate;
use crate::traffic::{Counts, Traffic};

/// The stored series. A new leader compares the others with the unchanged nodes or their parent.
const STORED_SERIES_MAX: usize = 100;
/// The stored clusters. A new leader compares the others with the unchanged nodes only.
const STORED_CLUSTERS_MAX: usize = 300;
/// The stored refusals of one node. Beyond that, only a rise in their number is noticed.
const STORED_REFUSALS_MAX: usize = 16;
/// Longer names are not stored.
const NAME_BYTES_MAX: usize = 300;

/// The evidence that a node's recent traffic differs from its earlier traffic.
const DIFFERENT: f64 = 3.0;

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Baseline {
    /// When the current stage started, in the roll-out's own time.
    pub(crate) taken_at_ms: u64,
    /// The nodes that are judged.
    pub(crate) nodes: BTreeMap<NodeName, NodeBaseline>,
    /// Their traffic in the seconds before the change.
    pub(crate) recent: Traffic,
    /// A larger sample of their traffic; see [`usual_traffic`].
    pub(crate) usual: Traffic,
    pub(crate) clusters: BTreeMap<String, Endpoints>,
}

impl Baseline {
    /// The part that is stored.
    pub(crate) fn bounded(&self) -> Self {
        let clusters = self.clusters.iter();
        let clusters = clusters.filter(|(name, it)| it.healthy > 0 && name.len() <= NAME_BYTES_MAX);
        let clusters = clusters.take(STORED_CLUSTERS_MAX);
        Self {
            taken_at_ms: self.taken_at_ms,
            nodes: self.nodes.clone(),
            recent: bounded_traffic(&self.recent),
            usual: bounded_traffic(&self.usual),
            clusters: clusters.map(|(name, it)| (name.clone(), *it)).collect(),
        }
    }
}

/// A node's traffic since it started, except where its recent traffic contradicts that. An outage
/// that is over must not excuse a new one, and one that has just begun is not the change's fault.
pub(crate) fn usual_traffic(lifetime: &Traffic, recent: &Traffic) -> Traffic {
    let choose = |lifetime: Counts, recent: Counts| {
        let differs = |bad: fn(&Counts) -> u64| {
            let rate = |it: &Counts| Rate::new(bad(it), it.requests);
            rate(&recent).difference(rate(&lifetime)) >= DIFFERENT
        };
        match differs(|it| it.errors) || differs(|it| it.client_errors) {
            true => recent,
            false => lifetime,
        }
    };
    let mut usual = lifetime.clone();
    usual.total = choose(usual.total, recent.total);
    for (series, counts) in &mut usual.series {
        *counts = choose(*counts, recent.get(Some(series)));
    }
    usual
}

/// Prefers the series that already failed, because they would otherwise be blamed on the change.
fn bounded_traffic(traffic: &Traffic) -> Traffic {
    let mut series = Vec::from_iter(&traffic.series);
    series.retain(|(series, _)| series.name_bytes() <= NAME_BYTES_MAX);
    series
        .sort_by_key(|(_, it)| Reverse((it.errors.saturating_add(it.client_errors), it.requests)));
    let kept = series.into_iter().take(STORED_SERIES_MAX);
    Traffic {
        total: traffic.total,
        series: kept.map(|(series, it)| (series.clone(), *it)).collect(),
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct NodeBaseline {
    /// The node's process when the current stage started.
    pub(crate) incarnation: u64,
    /// The node's usual traffic before the change.
    pub(crate) requests: u64,
    pub(crate) errors: u64,
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    refused: BTreeSet<String>,
    refused_count: usize,
}

impl NodeBaseline {
    pub(crate) fn new(report: &Report, usual: &Traffic) -> Self {
        let refused = report.refused.keys();
        let refused = refused.filter(|name| name.len() <= NAME_BYTES_MAX);
        Self {
            incarnation: report.incarnation,
            requests: usual.total.requests,
            errors: usual.total.errors,
            refused: refused.take(STORED_REFUSALS_MAX).cloned().collect(),
            refused_count: report.refused.len(),
        }
    }

    /// A resource that the node refuses now and did not refuse before, with the reason.
    pub(crate) fn new_refusal<'a>(&self, report: &'a Report) -> Option<(&'a String, &'a String)> {
        let is_complete = self.refused.len() == self.refused_count;
        if !is_complete && report.refused.len() <= self.refused_count {
            return None;
        }
        let mut refused = report.refused.iter();
        refused.find(|(name, _)| !self.refused.contains(*name))
    }
}
