//! A non-incremental merge: the reference implementation for tests of [`super::Merger`].

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use model::NodeId;

use super::Tally;
use crate::{Assignment, ClusterMap, Health, HealthView, Report};

/// Another node's report on one cluster, as it was received.
#[derive(Debug, Clone, Copy)]
pub(super) struct Received<'a> {
    /// The reporting node.
    pub(super) node: NodeId,
    /// The cluster as `namespace/name`.
    pub(super) cluster: &'a str,
    /// The report.
    pub(super) report: &'a Report,
    /// The time since it arrived.
    pub(super) age: Duration,
}

/// All inputs of a merge.
#[derive(Debug, Clone, Copy)]
pub(super) struct Evidence<'a> {
    /// This node.
    pub(super) local_id: NodeId,
    /// This node's reports by cluster (`namespace/name`). Always fresh.
    pub(super) local_reports: &'a BTreeMap<Arc<str>, Report>,
    /// The peers' reports.
    pub(super) received: &'a [Received<'a>],
}

/// Merges all reports by the rule documented on [`super::Merger`].
///
/// The assignment contains only live nodes, so reports from dead nodes are ignored, as are expired
/// ones. The version is that of `previous`, plus one if anything changed.
pub(super) fn merge(
    evidence: &Evidence<'_>,
    assignment: &Assignment,
    previous: &HealthView,
) -> HealthView {
    let reports = newest_fresh(evidence);
    let mut clusters = ClusterMap::default();
    for (cluster, endpoints) in assignment.clusters() {
        let local = evidence.local_reports.get(cluster);
        let merged: BTreeMap<SocketAddr, Health> = endpoints
            .iter()
            .filter_map(|(address, probers)| {
                let direct = local
                    .and_then(|report| report.verdicts.get(address))
                    .copied();
                let opinions = probers
                    .iter()
                    .filter_map(|node| reports.get(&(*node, &**cluster)))
                    .filter_map(|received| received.report.verdicts.get(address).copied());
                let verdict = direct.or_else(|| Tally::of(opinions).majority())?;
                Some((*address, Health::from(verdict)))
            })
            .collect();
        if !merged.is_empty() {
            clusters.insert(Arc::clone(cluster), merged);
        }
    }
    let version = previous.version + u64::from(clusters != previous.clusters);
    HealthView { version, clusters }
}

/// The newest fresh report for each peer and cluster. Ties are broken by content, so that input
/// order does not matter.
fn newest_fresh<'a>(evidence: &Evidence<'a>) -> BTreeMap<(NodeId, &'a str), Received<'a>> {
    let mut newest: BTreeMap<_, Received<'a>> = BTreeMap::new();
    for received in evidence.received {
        if received.age > received.report.fresh_for || received.node == evidence.local_id {
            continue;
        }
        match newest.entry((received.node, received.cluster)) {
            Entry::Vacant(entry) => {
                entry.insert(*received);
            }
            Entry::Occupied(mut entry) => {
                let other = entry.get();
                if (other.age, received.report) > (received.age, other.report) {
                    entry.insert(*received);
                }
            }
        }
    }
    newest
}
