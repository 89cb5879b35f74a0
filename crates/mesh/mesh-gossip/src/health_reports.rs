//! Health reports as gossip keys: which to write, and which to decode again. Does no I/O.
//!
//! Each cluster's report is one key, written only when it changes. The reports of a live node stay
//! fresh until it declares that they have lapsed.

use std::sync::Arc;
use std::time::{Duration, Instant};

use chitchat::NodeState;
use mesh_health::{PeerReports, REPORT_LEASE, ReceivedReport, Report, Reports};
use model::NodeId;

/// A report's gossip key is this prefix followed by the cluster's `namespace/name`.
const HEALTH_PREFIX: &str = "health/";

/// The key whose every new version renews the lease. Its value has no meaning to the reader.
pub(crate) const LEASE_KEY: &str = "report-lease";

/// The key that is not empty while a node's health checks have stopped publishing.
pub(crate) const LAPSED_KEY: &str = "reports-lapsed";

const RENEW_INTERVAL: Duration = Duration::from_secs(REPORT_LEASE.as_secs() / 3);

/// This node's reports as they were last published.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Published {
    reports: Reports,
    /// The period in which they were published. A new one wakes the driver, so that unchanged
    /// reports do not lapse.
    renewal: u64,
}

impl Published {
    pub(crate) fn new(reports: Reports, uptime: Duration) -> Self {
        let renewal = uptime.as_secs() / RENEW_INTERVAL.as_secs();
        Self { reports, renewal }
    }
}

/// Pending writes to this node's gossip state.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Writes {
    /// The new value of [`LEASE_KEY`].
    pub(crate) lease: Option<String>,
    /// Report keys with their new values; `None` deletes the key.
    pub(crate) reports: Vec<(String, Option<String>)>,
}

/// Tracks which reports this node's gossip state contains.
#[derive(Debug, Default)]
pub(crate) struct Outbox {
    written: Reports,
    /// The last value of [`LEASE_KEY`].
    lease: u64,
}

impl Outbox {
    pub(crate) fn has_reports(&self) -> bool {
        !self.written.is_empty()
    }

    /// The writes that bring the gossip state up to `published`.
    pub(crate) fn update(&mut self, published: Published) -> Writes {
        let (reports, mut writes) = (published.reports, Writes::default());
        for change in reports.changed_since(&self.written) {
            let key = format!("{HEALTH_PREFIX}{}", change.cluster);
            writes.reports.push((key, change.now.map(Report::encode)));
        }
        // A deletion alone raises no event on the peers.
        if writes.reports.iter().any(|(_, text)| text.is_none()) {
            self.lease += 1;
            writes.lease = Some(self.lease.to_string());
        }
        self.written = reports;
        writes
    }
}

/// The decoded reports of one incarnation of a peer.
#[derive(Debug, Default)]
pub(crate) struct Inbox {
    reports: PeerReports,
    /// The highest version of the peer's state that was read.
    version: u64,
    gc_version: u64,
}

impl Inbox {
    pub(crate) fn reports(&self) -> PeerReports {
        self.reports.clone()
    }

    /// Reads the keys that changed since the last call. Returns how many reports it decoded.
    pub(crate) fn read(&mut self, node: NodeId, state: &NodeState, now: Instant) -> u64 {
        let gc_version = state.last_gc_version();
        if gc_version != self.gc_version && gc_version > self.version {
            // Tombstones were collected before they reached this node, so the full state is being
            // resent.
            *self = Self::default();
        }
        self.gc_version = gc_version;
        let read = std::mem::replace(&mut self.version, state.max_version());
        self.reports.is_held = state.get(LAPSED_KEY).is_none_or(str::is_empty);
        let mut decoded = 0;
        // Chitchat has no index by version, and its listeners are not called for deletions.
        let keys = state.key_values_including_deleted();
        for (key, _) in keys.filter(|(_, value)| value.version > read) {
            if key == LEASE_KEY {
                self.reports.renewed = Some(now);
            } else if let Some(cluster) = key.strip_prefix(HEALTH_PREFIX) {
                let text = state.get(key);
                decoded += u64::from(text.is_some());
                match text.and_then(|text| decode(node, cluster, text)) {
                    Some(report) => {
                        let received = ReceivedReport {
                            report,
                            received: now,
                        };
                        self.reports.clusters.insert(Arc::from(cluster), received);
                    }
                    None => self.reports.clusters.remove(cluster),
                }
            }
        }
        decoded
    }
}

fn decode(node: NodeId, cluster: &str, text: &str) -> Option<Report> {
    Report::decode(text)
        .inspect_err(
            |error| tracing::warn!(%node, cluster, %error, "failed to decode a peer's health report"),
        )
        .ok()
}

#[cfg(test)]
mod tests;
