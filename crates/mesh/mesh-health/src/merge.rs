//! Merges the health reports of all nodes into one view.
//!
//! Only clusters whose inputs changed are merged again. The order of reports does not matter, and
//! missing or stale reports make an endpoint unknown, never unhealthy.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use model::NodeId;

use crate::{Assignment, EndpointKey, Health, HealthView, PeerReports, Reports, Verdict};

/// Keeps this node's health view up to date.
///
/// Only assigned endpoints are in the view, and only their probers' reports count. This node's own
/// verdict takes precedence. Otherwise an endpoint is unhealthy if more than half of its fresh
/// verdicts are unhealthy (2 of 3, 2 of 2, 1 of 1), and unknown if there are none.
#[derive(Debug)]
pub struct Merger {
    local_id: NodeId,
    assignment: Assignment,
    local_reports: Reports,
    peers: BTreeMap<NodeId, PeerReports>,
    /// The peers whose lease had expired at the last merge.
    lapsed: BTreeSet<NodeId>,
    /// When each report of a peer without a lease expires.
    expiries: BTreeSet<(Instant, NodeId, Arc<str>)>,
    /// The clusters whose inputs changed since the last merge.
    dirty: BTreeSet<Arc<str>>,
    view: HealthView,
}

/// An endpoint that has a health check.
#[derive(Debug, Clone, Copy)]
pub struct Probed {
    /// Its address.
    pub address: SocketAddr,
    /// Whether the nodes share the probing; otherwise each probes it for itself.
    pub is_shared: bool,
}

impl Merger {
    /// Creates an empty merger for the node `local_id`.
    pub fn new(local_id: NodeId) -> Self {
        Self {
            local_id,
            assignment: Assignment::default(),
            local_reports: Reports::default(),
            peers: BTreeMap::new(),
            lapsed: BTreeSet::new(),
            expiries: BTreeSet::new(),
            dirty: BTreeSet::new(),
            view: HealthView::default(),
        }
    }

    /// The current assignment of probers.
    pub fn assignment(&self) -> &Assignment {
        &self.assignment
    }

    /// The result of the last [`Merger::merge`].
    pub fn view(&self) -> &HealthView {
        &self.view
    }

    /// Replaces the probed endpoints of `cluster` and chooses their probers among `live`.
    pub fn assign(&mut self, cluster: &Arc<str>, endpoints: &[Probed], live: &BTreeSet<NodeId>) {
        let shared = endpoints.iter().filter(|endpoint| endpoint.is_shared);
        let shared = shared.map(|endpoint| endpoint.address);
        self.assignment.replace(live, cluster, shared);
        for endpoint in endpoints.iter().filter(|endpoint| !endpoint.is_shared) {
            let key = EndpointKey {
                cluster: Arc::clone(cluster),
                address: endpoint.address,
            };
            self.assignment.assign_locally(self.local_id, key);
        }
        self.dirty.insert(Arc::clone(cluster));
    }

    /// Replaces this node's own reports, which are always fresh.
    pub fn set_local_reports(&mut self, reports: &Reports) {
        let changes = reports.changed_since(&self.local_reports);
        self.dirty
            .extend(changes.map(|change| Arc::clone(change.cluster)));
        self.local_reports = reports.clone();
    }

    /// Replaces the reports of all live peers.
    pub fn set_peers(&mut self, peers: BTreeMap<NodeId, PeerReports>) {
        let mut previous = std::mem::take(&mut self.peers);
        let none = PeerReports::default();
        for (&node, now) in &peers {
            let old = previous.remove(&node).unwrap_or_default();
            if old.renewed.is_some() == now.renewed.is_some() {
                self.update_peer(node, &old, now);
            } else {
                // The peer gained or lost its lease, so even unchanged reports expire differently.
                self.update_peer(node, &old, &none);
                self.update_peer(node, &none, now);
            }
        }
        for (node, before) in previous {
            self.update_peer(node, &before, &none);
        }
        self.peers = peers;
    }

    /// Updates the view as of `now`, which must be monotonic. The view's version increases by one
    /// if anything changed. Returns the number of clusters merged.
    pub fn merge(&mut self, now: Instant) -> usize {
        self.expire(now);
        let dirty = std::mem::take(&mut self.dirty);
        let merged = dirty.len();
        let mut changed = false;
        for cluster in dirty {
            let health =
                Some(self.merge_cluster(&cluster, now)).filter(|health| !health.is_empty());
            if health.as_ref() == self.view.clusters.get(&cluster) {
                continue;
            }
            changed = true;
            match health {
                Some(health) => self.view.clusters.insert(cluster, health),
                None => self.view.clusters.remove(&cluster),
            }
        }
        self.view.version += u64::from(changed);
        merged
    }

    fn update_peer(&mut self, node: NodeId, before: &PeerReports, now: &PeerReports) {
        for change in now.clusters.changed_since(&before.clusters) {
            let cluster = || Arc::clone(change.cluster);
            if let Some(report) = change.before.filter(|_| before.renewed.is_none()) {
                self.expiries.remove(&(report.expiry(), node, cluster()));
            }
            if let Some(report) = change.now.filter(|_| now.renewed.is_none()) {
                self.expiries.insert((report.expiry(), node, cluster()));
            }
            self.dirty.insert(cluster());
        }
    }

    /// Marks as dirty the clusters whose reports have expired or become fresh again.
    fn expire(&mut self, now: Instant) {
        while self.expiries.first().is_some_and(|first| first.0 < now) {
            self.dirty
                .extend(self.expiries.pop_first().map(|first| first.2));
        }
        let before = std::mem::take(&mut self.lapsed);
        for (&node, reports) in &self.peers {
            let has_lapsed = reports.has_lapsed(now);
            if has_lapsed {
                self.lapsed.insert(node);
            }
            if has_lapsed != before.contains(&node) {
                self.dirty.extend(reports.clusters.keys().cloned());
            }
        }
    }

    fn merge_cluster(&self, cluster: &str, now: Instant) -> BTreeMap<SocketAddr, Health> {
        let local = self.local_reports.get(cluster);
        let endpoints = self
            .assignment
            .clusters()
            .get(cluster)
            .into_iter()
            .flatten();
        let merged = endpoints.filter_map(|(address, probers)| {
            let direct = local
                .and_then(|report| report.verdicts.get(address))
                .copied();
            let opinions = probers
                .iter()
                .filter_map(|node| self.peers.get(node)?.fresh(cluster, now))
                .filter_map(|report| report.verdicts.get(address).copied());
            let verdict = direct.or_else(|| majority(opinions))?;
            Some((*address, Health::from(verdict)))
        });
        merged.collect()
    }
}

impl From<Verdict> for Health {
    fn from(verdict: Verdict) -> Self {
        match verdict {
            Verdict::Healthy => Self::Healthy,
            Verdict::Unhealthy => Self::Unhealthy,
        }
    }
}

fn majority(opinions: impl Iterator<Item = Verdict>) -> Option<Verdict> {
    let (mut total, mut unhealthy) = (0, 0);
    for opinion in opinions {
        total += 1;
        unhealthy += usize::from(opinion == Verdict::Unhealthy);
    }
    match total {
        0 => None,
        _ if unhealthy * 2 > total => Some(Verdict::Unhealthy),
        _ => Some(Verdict::Healthy),
    }
}

#[cfg(test)]
mod full;
#[cfg(test)]
mod incremental_tests;
#[cfg(test)]
mod tests;
