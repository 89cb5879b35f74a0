//! Merges the health reports of all nodes into one view.
//!
//! Only clusters whose inputs changed are merged again. The order of reports does not matter, and
//! missing or stale reports make an endpoint unknown, never unhealthy. The one exception is a failure
//! that is recalled from before a restart.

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
    /// The clusters of the last merge.
    merged: BTreeSet<Arc<str>>,
    recalled: BTreeMap<Arc<str>, Recalled>,
    view: HealthView,
}

/// The endpoints of one cluster that failed before a restart, and have had no verdict since.
#[derive(Debug)]
struct Recalled {
    addresses: BTreeSet<SocketAddr>,
    until: Instant,
}

/// The fresh verdicts on one endpoint.
#[derive(Debug, Clone, Copy)]
pub struct Opinions {
    /// Its address.
    pub address: SocketAddr,
    /// Whether it is assigned to this node.
    pub is_prober: bool,
    /// This node's verdict.
    pub own: Option<Verdict>,
    /// Those of its other probers.
    pub peers: Tally,
}

/// A count of verdicts.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Tally {
    /// The healthy ones.
    pub healthy: usize,
    /// The unhealthy ones.
    pub unhealthy: usize,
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
            merged: BTreeSet::new(),
            recalled: BTreeMap::new(),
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

    /// The clusters that the last [`Merger::merge`] covered.
    pub fn merged(&self) -> &BTreeSet<Arc<str>> {
        &self.merged
    }

    /// The verdicts on each probed endpoint of `cluster` that are fresh at `now`.
    pub fn opinions(&self, cluster: &str, now: Instant) -> Vec<Opinions> {
        let local = self.local_reports.get(cluster);
        let endpoints = self.assignment.clusters().get(cluster).into_iter();
        let opinions = endpoints.flatten().map(|(address, probers)| {
            let verdicts = probers
                .iter()
                .filter_map(|node| self.peers.get(node)?.fresh(cluster, now))
                .filter_map(|report| report.verdicts.get(address).copied());
            Opinions {
                address: *address,
                is_prober: probers.contains(&self.local_id),
                own: local.and_then(|report| report.verdicts.get(address).copied()),
                peers: Tally::of(verdicts),
            }
        });
        opinions.collect()
    }

    /// Treats each of these endpoints as unhealthy until it has a verdict, or at most `until`.
    pub fn recall(&mut self, cluster: Arc<str>, addresses: BTreeSet<SocketAddr>, until: Instant) {
        self.dirty.insert(Arc::clone(&cluster));
        self.recalled.insert(cluster, Recalled { addresses, until });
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
        for cluster in dirty.iter().cloned() {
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
        self.merged = dirty;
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
        self.recalled.retain(|cluster, recalled| {
            if recalled.until < now {
                self.dirty.insert(Arc::clone(cluster));
            }
            recalled.until >= now && !recalled.addresses.is_empty()
        });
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

    fn merge_cluster(&mut self, cluster: &str, now: Instant) -> BTreeMap<SocketAddr, Health> {
        let opinions = self.opinions(cluster, now);
        let mut recalled = self.recalled.get_mut(cluster);
        let merged = opinions.into_iter().filter_map(|endpoint| {
            let mut verdict = endpoint.own.or_else(|| endpoint.peers.majority());
            if let Some(Recalled { addresses, .. }) = recalled.as_deref_mut() {
                if verdict.is_some() {
                    addresses.remove(&endpoint.address);
                } else if addresses.contains(&endpoint.address) {
                    verdict = Some(Verdict::Unhealthy);
                }
            }
            Some((endpoint.address, Health::from(verdict?)))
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

impl Tally {
    fn of(verdicts: impl Iterator<Item = Verdict>) -> Self {
        let mut tally = Self::default();
        for verdict in verdicts {
            match verdict {
                Verdict::Healthy => tally.healthy += 1,
                Verdict::Unhealthy => tally.unhealthy += 1,
            }
        }
        tally
    }

    pub(crate) fn majority(self) -> Option<Verdict> {
        if self.unhealthy > self.healthy {
            return Some(Verdict::Unhealthy);
        }
        (self.healthy > 0).then_some(Verdict::Healthy)
    }
}

#[cfg(test)]
mod full;
#[cfg(test)]
mod incremental_tests;
#[cfg(test)]
mod tests;
