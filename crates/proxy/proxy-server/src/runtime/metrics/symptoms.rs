//! The proxy's part of a node's symptoms.

use std::collections::BTreeSet;
use std::time::Duration;

use mesh_health::Reports;
use mesh_report::report::{FailureQuery, FlowErrors, Health, ReportRequest, Symptoms};
use tokio::time::Instant;

use super::ProxyMetrics;

/// The most clusters and certificates that are listed.
const LISTED_MAX: usize = 200;
/// How long a failed connect counts against an endpoint that has not been reached since.
const UNREACHED_TIME: Duration = Duration::from_secs(15);

impl ProxyMetrics {
    /// The symptoms of traffic, endpoints and certificates, given the flows with recent errors.
    pub fn symptoms(&self, flows: Vec<FlowErrors>) -> Symptoms {
        let mut clusters = self.availability(&[]);
        let notable = ReportRequest {
            notable_only: true,
            ..ReportRequest::default()
        };
        // An unchecked endpoint that refuses connections is not available.
        for (cluster, endpoints) in self.endpoints(&notable, &Reports::default()) {
            let avoided = endpoints.iter().filter(|it| {
                it.is_backing_off && it.health == Health::Unknown && it.ejection.is_none()
            });
            if let Some(it) = clusters.get_mut(&cluster) {
                it.healthy = it.healthy.saturating_sub(avoided.count() as u32);
            }
        }
        // Retries hide one such endpoint among several, and its back-off is over between requests.
        let now = Instant::now();
        for (key, shared) in &self.clusters(&[]) {
            let start = now.checked_sub(UNREACHED_TIME).unwrap_or(now);
            let unreached = shared.connect_backoffs.unreached_since(start) as u32;
            if let Some(it) = clusters
                .get_mut(&**key)
                .filter(|it| unreached < it.endpoints)
            {
                it.healthy = it.healthy.min(it.endpoints - unreached);
            }
        }
        // An application that hangs may pass its probe, and fails no connect.
        for (key, shared) in &self.clusters(&[]) {
            if let Some(counts) = clusters.get_mut(&**key) {
                let unresponsive = shared.attempts.unresponsive(now) as u32;
                let responsive = counts.endpoints.saturating_sub(unresponsive);
                counts.healthy = counts.healthy.min(responsive);
            }
        }
        let used = BTreeSet::from_iter(flows.iter().filter_map(|it| it.cluster.as_deref()));
        clusters.retain(|key, it| {
            it.healthy < it.endpoints || (it.endpoints == 0 && used.contains(key.as_str()))
        });
        let mut clusters = Vec::from_iter(clusters);
        clusters.sort_by_key(|it| it.1.healthy);
        clusters.truncate(LISTED_MAX);
        let certificates = [
            ("Listener", self.certificates.listener_statuses()),
            ("Cluster", self.certificates.cluster_statuses()),
        ];
        let unusable = certificates.iter().flat_map(|(kind, statuses)| {
            statuses.iter().filter_map(move |it| {
                Some((
                    format!("{kind}/{}", it.name),
                    it.reload_error.as_ref()?.to_string(),
                ))
            })
        });
        let mut symptoms = Symptoms {
            flows,
            clusters: clusters.into_iter().collect(),
            unusable_certificates: unusable.take(LISTED_MAX).collect(),
            ..Symptoms::default()
        };
        if !symptoms.flows.is_empty() {
            symptoms.explain_flows(&self.failures(&FailureQuery {
                client_errors: false,
                limit: usize::MAX,
                ..FailureQuery::default()
            }));
        }
        symptoms
    }

    /// The access log lines that were dropped since the start.
    pub fn lost_log_lines(&self) -> u64 {
        self.stats.logs.dropped()
    }

    /// The spans that were dropped or rejected since the start.
    pub fn lost_spans(&self) -> u64 {
        let counts = self.spans.counts();
        counts.failed + counts.dropped
    }
}
