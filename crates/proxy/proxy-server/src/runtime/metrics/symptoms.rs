//! The proxy's part of a node's symptoms.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use mesh_report::report::{
    Availability, EndpointState, FailureQuery, FlowErrors, Health, Symptoms,
};
use proxy_config::compiled::{CompiledConfig, Protocol, Split, is_service_domain};
use proxy_config::{Authority, Domain};

use super::ProxyMetrics;
use super::endpoints::EndpointEvidence;
use crate::cluster::EndpointSet;

/// The most clusters and certificates that are listed.
pub(super) const LISTED_MAX: usize = 200;
/// The most endpoints that are listed for one cluster.
const ENDPOINTS_LISTED_MAX: usize = 5;

impl ProxyMetrics {
    /// The symptoms of traffic, endpoints and certificates, given the flows with recent errors.
    pub fn symptoms(&self, flows: Vec<FlowErrors>) -> Symptoms {
        let (mut clusters, mut down) = (self.availability(&[]), BTreeMap::new());
        let (health, mut stopped) = (self.sources().health.clone(), BTreeSet::new());
        for (key, shared) in &self.clusters(&[]) {
            if let (Some(counts), Some(set)) =
                (clusters.get_mut(&**key), shared.endpoint_set.newest())
            {
                let evidence = EndpointEvidence::new(shared, &health);
                subtract_failing(counts, &evidence, &set);
                // Until `instance_wait` has passed, calls wait for an instance to return.
                if let Some(service) = set
                    .cluster
                    .service
                    .as_ref()
                    .filter(|_| counts.endpoints == 0)
                    && shared.absence.since_loss() >= Some(service.instance_wait)
                {
                    stopped.insert(key.to_string());
                }
                if counts.healthy < counts.endpoints.max(1) {
                    let states = evidence.states(&set, None, EndpointState::is_down);
                    down.insert(
                        key.to_string(),
                        Vec::from_iter(states.take(ENDPOINTS_LISTED_MAX)),
                    );
                }
            }
        }
        if !stopped.is_empty() {
            let config = Arc::clone(&self.sources().config);
            let routed = routed_clusters(&config);
            stopped.retain(|key| routed.contains(key.as_str()));
        }
        let used = flows.iter().filter_map(|it| it.cluster.as_deref());
        let used = BTreeSet::from_iter(used.chain(stopped.iter().map(String::as_str)));
        clusters.retain(|key, it| {
            it.healthy < it.endpoints || (it.endpoints == 0 && used.contains(key.as_str()))
        });
        let mut clusters = Vec::from_iter(clusters);
        clusters.sort_by_key(|it| it.1.healthy);
        clusters.truncate(LISTED_MAX);
        let clusters = BTreeMap::from_iter(clusters);
        down.retain(|key, states| clusters.contains_key(key) && !states.is_empty());
        stopped.retain(|key| clusters.contains_key(key));
        let mut symptoms = Symptoms {
            flows,
            outages: self.outages(&clusters),
            clusters,
            down_endpoints: down,
            stopped_services: stopped,
            unusable_certificates: self.unusable_certificates(),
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

    fn unusable_certificates(&self) -> Vec<(String, String)> {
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
        unusable.take(LISTED_MAX).collect()
    }

    /// Those of `clusters` that are in use and have no healthy endpoint.
    fn outages(&self, clusters: &BTreeMap<String, Availability>) -> BTreeSet<String> {
        let down = clusters.iter().filter(|(_, it)| it.healthy == 0);
        let mut down = BTreeSet::from_iter(down.map(|(key, _)| key.clone()));
        if !down.is_empty() {
            let config = Arc::clone(&self.sources().config);
            let used = used_clusters(&config);
            down.retain(|key| used.contains(key.as_str()));
        }
        down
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

/// The keys of the clusters that listeners, filters or the routes of calls between services need.
pub(super) fn used_clusters(config: &CompiledConfig) -> BTreeSet<&str> {
    let hosts = config.virtual_hosts.values();
    let hosts = hosts.filter(|it| it.domains().iter().any(names_service));
    let routes = hosts.flat_map(|it| it.routes());
    let splits = routes.filter_map(|(_, route)| route.action.split());
    let targets = splits.flat_map(|it| &it.targets).map(|it| &it.cluster);
    // Every Service has a route to itself, which shows no use.
    let targets = targets.filter(|it| it.service.is_none());
    let called = config.filters.iter().flat_map(|it| it.kind.clusters());
    let called = called.filter_map(|name| config.clusters.get(name));
    let mut used = routed_clusters(config);
    used.extend(targets.chain(called).map(|it| &*it.key));
    used
}

fn names_service(authority: &Authority) -> bool {
    matches!(&authority.domain, Domain::Exact(host) if is_service_domain(host))
}

/// The keys of the clusters to which the listeners send their clients' traffic.
fn routed_clusters(config: &CompiledConfig) -> BTreeSet<&str> {
    let mut splits: Vec<&Split> = Vec::new();
    for listener in config.listeners.values() {
        match &listener.protocol {
            Protocol::Http(http) => {
                let routes = http
                    .router
                    .virtual_hosts()
                    .into_iter()
                    .flat_map(|it| it.routes());
                splits.extend(routes.filter_map(|(_, route)| route.action.split()));
            }
            Protocol::Tcp(tcp) => splits.push(&tcp.to),
            Protocol::Udp(udp) => splits.push(&udp.to),
            Protocol::TlsPassthrough(tls) => {
                splits.extend(tls.routes.routes().iter().map(|it| &it.to).chain(&tls.to));
            }
        }
    }
    let targets = splits.into_iter().flat_map(|it| &it.targets);
    targets.map(|it| &*it.cluster.key).collect()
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
