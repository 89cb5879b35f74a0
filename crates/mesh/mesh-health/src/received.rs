//! The reports received from one peer, and their expiry.
//!
//! A peer holds one lease for all its reports, so unchanged reports are never sent again. Until
//! the lease has arrived, each report expires on its own.

use std::time::{Duration, Instant};

use crate::{ClusterMap, Report};

/// How long a peer's reports stay fresh after the last lease renewal arrived.
pub const REPORT_LEASE: Duration = Duration::from_secs(15);

/// A health report with the time of its arrival.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReceivedReport {
    /// The report.
    pub report: Report,
    /// When it arrived here.
    pub received: Instant,
}

impl ReceivedReport {
    /// When the report expires if the peer has no lease.
    pub(crate) fn expiry(&self) -> Instant {
        self.received + self.report.fresh_for
    }
}

/// Everything that one peer reports. Cheap to clone.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PeerReports {
    /// The reports, fresh or not.
    pub clusters: ClusterMap<ReceivedReport>,
    /// When the last renewal of the lease arrived; `None`: the peer has no lease.
    pub renewed: Option<Instant>,
    /// Whether the lease lasts without renewals, until the peer gives it up or is down.
    pub is_held: bool,
}

impl PeerReports {
    /// The report on `cluster`, if it is fresh at `now`.
    pub fn fresh(&self, cluster: &str, now: Instant) -> Option<&Report> {
        let received = self.clusters.get(cluster)?;
        let expiry = self.lease_expiry().unwrap_or_else(|| received.expiry());
        (self.is_held || now <= expiry).then_some(&received.report)
    }

    pub(crate) fn has_lapsed(&self, now: Instant) -> bool {
        !self.is_held && self.lease_expiry().is_some_and(|expiry| expiry < now)
    }

    fn lease_expiry(&self) -> Option<Instant> {
        self.renewed.map(|renewed| renewed + REPORT_LEASE)
    }
}
