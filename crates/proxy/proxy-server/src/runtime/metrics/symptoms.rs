//! The proxy's part of a node's symptoms.

use std::collections::{BTreeMap, BTreeSet};

use mesh_report::report::{
    Availability, EndpointState, FailureQuery, FlowErrors, Health, Symptoms,
};

use super::ProxyMetrics;
use super::endpoints::EndpointEvidence;
use crate::cluster::EndpointSet;

/// The most clusters and certificates that are listed.
const LISTED_MAX: usize = 200;
/// The most endpoints that are listed for one cluster.
const ENDPOINTS_LISTED_MAX: usize = 5;

impl ProxyMetrics {
    /// The symptoms of traffic, endpoints and certificates, given the flows with recent errors.
    pub fn symptoms(&self, flows: Vec<FlowErrors>) -> Symptoms {
        let (mut clusters, mut down) = (self.availability(&[]), BTreeMap::new());
        let health = self.sources().health.clone();
        for (key, shared) in &self.clusters(&[]) {
            if let (Some(counts), Some(set)) =
                (clusters.get_mut(&**key), shared.endpoint_set.newest())
            {
                let evidence = EndpointEvidence::new(shared, &health);
                subtract_failing(counts, &evidence, &set);
                if counts.healthy < counts.endpoints.max(1) {
                    let states = evidence.states(&set, None, EndpointState::is_down);
                    down.insert(
                        key.to_string(),
                        Vec::from_iter(states.take(ENDPOINTS_LISTED_MAX)),
                    );
                }
            }
        }
        let used = BTreeSet::from_iter(flows.iter().filter_map(|it| it.cluster.as_deref()));
        clusters.retain(|key, it| {
            it.healthy < it.endpoints || (it.endpoints == 0 && used.contains(key.as_str()))
        });
        let mut clusters = Vec::from_iter(clusters);
        clusters.sort_by_key(|it| it.1.healthy);
        clusters.truncate(LISTED_MAX);
        let clusters = BTreeMap::from_iter(clusters);
        down.retain(|key, states| clusters.contains_key(key) && !states.is_empty());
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
            clusters,
            down_endpoints: down,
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

/// Takes the endpoints that fail their traffic out of `counts`, which go by probes and ejections.
fn subtract_failing(counts: &mut Availability, evidence: &EndpointEvidence<'_>, set: &EndpointSet) {
    // An unchecked endpoint that refuses connections is not available.
    let is_avoided = |it: &EndpointState| {
        it.is_backing_off && it.health == Health::Unknown && it.ejection.is_none()
    };
    let avoided = evidence.states(set, None, is_avoided).count();
    counts.healthy = counts.healthy.saturating_sub(avoided as u32);
    // Retries hide one such endpoint among several.
    let unreached = evidence.unreached.len() as u32;
    if unreached < counts.endpoints {
        counts.healthy = counts.healthy.min(counts.endpoints - unreached);
    }
    // An application that hangs may pass its probe, and fails no connect.
    let troubles = evidence.troubles.values();
    let unresponsive = troubles.filter(|it| it.is_unresponsive).count() as u32;
    counts.healthy = (counts.healthy).min(counts.endpoints.saturating_sub(unresponsive));
}
