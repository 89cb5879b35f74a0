//! The state of the staged nodes before they got the change.
//!
//! It cannot be measured again, so the record holds a bounded copy for the next leader.

use core::net::SocketAddr;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use model::NodeName;
use serde::{Deserialize, Serialize};

use crate::history::Usual;
use crate::observation::{Endpoints, Report};
use crate::scope::Scope;
use crate::series::{Flow, Series};

/// The stored flows of all nodes. A new leader takes the others from the nodes' histories, if those
/// still reach back far enough.
const STORED_FLOWS_MAX: usize = 64;
/// The stored clusters. A new leader compares the others with the unchanged nodes only.
const STORED_CLUSTERS_MAX: usize = 300;
/// The stored refusals of one node. Beyond that, only a rise in their number is noticed.
const STORED_REFUSALS_MAX: usize = 16;
/// Longer names are not stored.
const NAME_BYTES_MAX: usize = 300;

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Baseline {
    /// When the current stage started, in the roll-out's own time.
    pub(crate) taken_at_ms: u64,
    /// The nodes that are judged.
    pub(crate) nodes: BTreeMap<NodeName, NodeBaseline>,
    pub(crate) clusters: BTreeMap<String, Endpoints>,
}

impl Baseline {
    /// The part that is stored.
    pub(crate) fn bounded(&self, scope: Scope<'_>) -> Self {
        let clusters = self.clusters.iter();
        let clusters = clusters.filter(|(name, it)| it.healthy > 0 && name.len() <= NAME_BYTES_MAX);
        let clusters = clusters.take(STORED_CLUSTERS_MAX);
        Self {
            taken_at_ms: self.taken_at_ms,
            nodes: self.bounded_nodes(scope),
            clusters: clusters.map(|(name, it)| (name.clone(), *it)).collect(),
        }
    }

    /// Prefers the flows that already failed, which would otherwise be blamed on the change.
    fn bounded_nodes(&self, scope: Scope<'_>) -> BTreeMap<NodeName, NodeBaseline> {
        let mut nodes = self.nodes.clone();
        let mut flows = Vec::new();
        for (name, node) in &mut nodes {
            flows.extend(node.flows.drain(..).map(|it| (name.clone(), it)));
        }
        flows.retain(|(_, (flow, _))| flow.name_bytes() <= NAME_BYTES_MAX);
        flows.sort_by_cached_key(|(_, (flow, Usual { counts, .. }))| {
            Reverse((
                scope.watches(flow),
                counts.requests - counts.successes(),
                counts.requests,
            ))
        });
        for (name, flow) in flows.into_iter().take(STORED_FLOWS_MAX) {
            nodes.entry(name).or_default().flows.push(flow);
        }
        for NodeBaseline {
            listeners, flows, ..
        } in nodes.values_mut()
        {
            let entries = BTreeSet::from_iter(flows.iter().flat_map(|(flow, _)| &flow.entry));
            listeners.retain(|name, _| entries.contains(&Series::Listener(name.clone())));
        }
        nodes
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct NodeBaseline {
    /// The node's process when the current stage started.
    pub(crate) incarnation: u64,
    /// The node's usual traffic before the change.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) flows: Vec<(Flow, Usual)>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) listeners: BTreeMap<String, SocketAddr>,
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    refused: BTreeSet<String>,
    refused_count: usize,
}

impl NodeBaseline {
    pub(crate) fn new(report: &Report, flows: Vec<(Flow, Usual)>) -> Self {
        let refused = report.refused.keys();
        let refused = refused.filter(|name| name.len() <= NAME_BYTES_MAX);
        Self {
            incarnation: report.incarnation,
            flows,
            listeners: report.listeners.clone().unwrap_or_default(),
            refused: refused.take(STORED_REFUSALS_MAX).cloned().collect(),
            refused_count: report.refused.len(),
        }
    }

    /// Adds the flows that the stored copy lacks.
    pub(crate) fn complete(&mut self, flows: Vec<(Flow, Usual)>) {
        let all = BTreeMap::from_iter(flows.into_iter().chain(self.flows.drain(..)));
        self.flows = Vec::from_iter(all);
    }

    /// Whether clients still used the listener. A connection or stream may outlast any silence.
    pub(crate) fn has_clients(&self, listener: &Series) -> bool {
        self.flows.iter().any(
            |(
                flow,
                Usual {
                    counts, arrivals, ..
                },
            )| {
                let is_open = [counts.sessions, counts.waiting, counts.streaming] != [0; 3];
                flow.entry.as_ref() == Some(listener)
                    && (is_open || (*arrivals > 0 && counts.served() > 0))
            },
        )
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
