//! The traffic and the endpoints of the whole mesh at one moment, which several views share.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use dashboard::graph::{LiveGraph, Topology};
use mesh_report::merge::{self, rates};
use mesh_report::report::{Counters, Report, ReportRequest};
use mesh_report::scope::Scope;
use mesh_report::view::{EndpointRow, Origin, Sample, Traffic};
use model::NodeName;
use node_mesh::reports::{Fetched, Reporters, TrafficLog};

use crate::views::context::{Context, REFRESH};
use crate::views::topology::MeshTopology;

/// Rates are means over at least this many seconds.
pub(super) const RATE_WINDOW_SECS: u64 = 10;
/// How much longer a snapshot is kept for each entry that went into it. An entry costs a few
/// microseconds, so this holds the load at about 1 % of a core whatever the size of the mesh.
const LIFETIME_PER_ENTRY: Duration = Duration::from_micros(250);
const LIFETIME_MAX: Duration = Duration::from_secs(60);
/// How long the nodes get to record a point of their timelines. A point that only some of them have
/// would look like a drop in traffic.
const POINT_DELAY_MS: u64 = 1000;

/// The merged reports of all nodes.
pub(super) struct Snapshot {
    pub(super) origin: Origin,
    pub(super) topology: Topology,
    /// The recent traffic of each node that reported.
    pub(super) nodes: BTreeMap<NodeName, Counters>,
    /// The traffic of all nodes, in which a call between services counts once.
    pub(super) total: Traffic,
    pub(super) history: Vec<Sample>,
    /// Sorted by cluster and address.
    pub(super) endpoints: Vec<EndpointRow>,
    pub(super) graph: Arc<LiveGraph>,
}

/// Fetches the reports for a [`Snapshot`]. One node of each class lists all its endpoints, and the
/// others only those that they probe or avoid, so the size does not grow with nodes × endpoints.
pub(super) async fn fetch(reporters: &Reporters, topology: &MeshTopology) -> [Fetched; 2] {
    let traffic = ReportRequest {
        recent_secs: Some(RATE_WINDOW_SECS),
        timeline: true,
        mesh_timeline: true,
        endpoints: true,
        notable_only: true,
        ..ReportRequest::default()
    };
    let endpoints = ReportRequest {
        endpoints: true,
        ..ReportRequest::default()
    };
    let listings = reporters.named(&topology.representatives, &endpoints);
    tokio::join!(reporters.all(&traffic), listings).into()
}

impl Snapshot {
    pub(super) fn new(
        context: &Context,
        topology: &Topology,
        fetched: [Fetched; 2],
        log: &TrafficLog,
    ) -> Self {
        let [all, listings] = fetched;
        let mut origin = context.origin_of(&all);
        let mut reports = all.reports;
        let both = reports.values().chain(listings.reports.values());
        let fetched_entries: usize = both.map(entries).sum();
        for (node, listing) in listings.reports {
            if let Some(report) = reports.get_mut(&node) {
                report.endpoints = listing.endpoints;
            }
        }
        let traffic = Counters::sum(reports.values().map(|report| &report.recent));
        let endpoints = merge::endpoints(&reports, &traffic);
        let graph = LiveGraph::new(topology, &traffic, &endpoints);
        let points = log.mesh_timeline(origin.time_ms.saturating_sub(POINT_DELAY_MS));
        origin.refresh_ms = lifetime(fetched_entries + graph.vertices().len()).as_millis() as u64;
        let nodes = reports.into_iter().map(|(node, it)| (node, it.recent));
        Self {
            origin,
            topology: topology.clone(),
            nodes: nodes.collect(),
            total: rates(&traffic.first_hops(), traffic.span_ms),
            history: merge::samples(&points),
            endpoints,
            graph: Arc::new(graph),
        }
    }

    /// What `scope` sees of the traffic and the endpoints. The graph still has every vertex, but
    /// only those of visible traffic are not idle.
    pub(super) fn within(&self, scope: &Scope) -> Self {
        let nodes = self.nodes.iter();
        let nodes = BTreeMap::from_iter(nodes.map(|(node, it)| (node.clone(), scope.counters(it))));
        let traffic = Counters::sum(nodes.values());
        let endpoints = self.endpoints.iter().filter(|it| scope.owns(&it.cluster));
        let endpoints = Vec::from_iter(endpoints.cloned());
        Self {
            origin: self.origin.clone(),
            topology: self.topology.clone(),
            graph: Arc::new(LiveGraph::new(&self.topology, &traffic, &endpoints)),
            total: rates(&traffic.total, traffic.span_ms),
            history: Vec::new(),
            nodes,
            endpoints,
        }
    }

    pub(super) fn lifetime(&self) -> Duration {
        Duration::from_millis(self.origin.refresh_ms)
    }

    /// The total traffic of one node, if it reported.
    pub(super) fn traffic_of(&self, node: &str) -> Option<Traffic> {
        let counters = self.counters_of(node)?;
        Some(rates(&counters.total, counters.span_ms))
    }

    /// The graph with the traffic of one node, or of all.
    pub(super) fn graph_of(&self, node: Option<&str>) -> Arc<LiveGraph> {
        let Some(node) = node else {
            return Arc::clone(&self.graph);
        };
        let none = Counters::default();
        let traffic = self.counters_of(node).unwrap_or(&none);
        Arc::new(LiveGraph::new(&self.topology, traffic, &self.endpoints))
    }

    fn counters_of(&self, node: &str) -> Option<&Counters> {
        self.nodes.get(&node.parse::<NodeName>().ok()?)
    }
}

fn entries(report: &Report) -> usize {
    let endpoints: usize = report.endpoints.values().map(Vec::len).sum();
    let series = report.recent.flows.len() + report.recent.endpoints.len();
    endpoints + series + report.timeline.len()
}

/// How long to keep what was merged from this many entries.
pub(super) fn lifetime(entries: usize) -> Duration {
    let entries = u32::try_from(entries).unwrap_or(u32::MAX);
    (LIFETIME_PER_ENTRY.saturating_mul(entries)).clamp(REFRESH, LIFETIME_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_larger_mesh_is_polled_less_often() {
        let lifetimes = [0, 40_000, usize::MAX].map(lifetime);
        assert_eq!(lifetimes, [REFRESH, Duration::from_secs(10), LIFETIME_MAX]);
    }
}
