//! Compares the endpoints that take traffic under the old and the new health settings.
//!
//! Both probes run at the same time, so a failover during the roll-out is no difference. The load
//! balancer's own code turns their results into the endpoints that it would use.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use futures_util::future::join_all;
use mesh_health::{Health, HealthView};
use proxy_balance::{Availability, EndpointGroups};
use proxy_config::compiled::{Balance, Cluster, Endpoint, EndpointSource, HealthCheck, Labels};

use super::check::{Failure, Selection};
use super::dial;
use crate::health_check::connectors::Connectors;
use crate::runtime::server::ProxyServer;

/// A larger cluster is reported as unverified.
const ENDPOINTS_MAX: usize = 1024;
const CONCURRENT_ENDPOINTS_MAX: usize = 32;

/// One version of the cluster, with its discovered endpoints.
struct Side {
    cluster: Cluster,
    failing: BTreeSet<SocketAddr>,
}

/// What the load balancer makes of one subset.
#[derive(Default)]
struct Selected {
    used: BTreeSet<SocketAddr>,
    is_panic: bool,
}

/// Whether the same endpoints may be selected differently.
pub(super) fn differs(old: &Cluster, new: &Cluster) -> bool {
    let rules = |it: &Cluster| {
        (
            it.fails_closed(),
            it.panic_threshold,
            it.overprovisioning_factor,
        )
    };
    let has_health = old.probe.is_some() || new.service.is_some();
    !has_same_probe(old, new) || (has_health && rules(old) != rules(new))
}

fn has_same_probe(old: &Cluster, new: &Cluster) -> bool {
    let [old, new] = [old, new].map(|cluster| {
        let probe = cluster.probe.as_ref();
        probe.map(|it| (&it.kind, it.port, it.timeout, &it.healthy_statuses))
    });
    old == new
}

pub(super) async fn compare(
    selection: &Selection,
    proxy: &ProxyServer,
    connectors: &Connectors,
) -> Result<(), Failure> {
    let Selection { old, new, .. } = selection;
    let live = proxy.cluster(&new.key);
    let live = live.ok_or_else(|| Failure::unclear("it is not active"))?;
    if live.endpoints.len() > ENDPOINTS_MAX {
        return Err(Failure::unclear("it has too many endpoints to compare"));
    }
    let [mut before, mut after] = [old, new].map(|it| Side::new(it, &live));
    let kept = live.endpoints.iter().filter(|it| was_listed(it, old));
    before.cluster.endpoints = kept.cloned().collect();
    for batch in live.endpoints.chunks(CONCURRENT_ENDPOINTS_MAX) {
        let mut probes = Vec::new();
        for endpoint in batch {
            probes.push(Box::pin(passes(endpoint, selection, proxy, connectors)));
        }
        let results = join_all(probes).await;
        for (endpoint, (passed, passes)) in batch.iter().zip(results) {
            before.failing.extend((!passed).then_some(endpoint.address));
            after.failing.extend((!passes).then_some(endpoint.address));
        }
    }
    let harm = (selection.subsets.iter())
        .find_map(|it| harm(&before, &after, it.as_ref(), selection.passed_elsewhere));
    harm.map_or(Ok(()), |it| {
        Err(Failure::new(format!(
            "{it} (if that is intended, use --all-now)"
        )))
    })
}

/// An endpoint that the change adds was not excluded.
fn was_listed(endpoint: &Endpoint, old: &Cluster) -> bool {
    old.service.is_some()
        || matches!(endpoint.source, EndpointSource::Local(_))
        || old
            .endpoints
            .iter()
            .any(|it| it.address == endpoint.address)
        || old
            .lookups
            .iter()
            .any(|it| dial::is_from(endpoint, &it.origin))
}

/// The results of the old and the new probe. A connection stands in for a missing old one.
async fn passes(
    endpoint: &Endpoint,
    selection: &Selection,
    proxy: &ProxyServer,
    connectors: &Connectors,
) -> (bool, bool) {
    let Selection { old, new, .. } = selection;
    if new.service.is_some() {
        // Only its own node probes an instance.
        let health = proxy.health().health(&new.key, endpoint.address);
        let is_healthy = Availability::admits(new, health);
        return (is_healthy, is_healthy);
    }
    let dialer = proxy.local_dialer().for_cluster(&new.key);
    // An endpoint that new TLS settings make reachable is repaired.
    let probe = old.probe.clone().map(|it| HealthCheck {
        tls: new.probe.as_ref().unwrap_or(&it).tls.clone(),
        ..it
    });
    let before = Box::pin(dial::one(
        endpoint,
        new,
        probe.as_ref(),
        &dialer,
        connectors,
    ));
    if new.probe.is_none() || has_same_probe(old, new) {
        let passed = before.await.is_ok();
        return (passed, passed || new.probe.is_none());
    }
    let after = Box::pin(dial::one(
        endpoint,
        new,
        new.probe.as_ref(),
        &dialer,
        connectors,
    ));
    let (before, after) = tokio::join!(before, after);
    (before.is_ok(), after.is_ok())
}

fn harm(
    before: &Side,
    after: &Side,
    subset: Option<&Labels>,
    passed_elsewhere: bool,
) -> Option<String> {
    let (was, now) = (before.select(subset), after.select(subset));
    // A probe that failed everywhere distinguished nothing, so this is a repair.
    if was.used.is_subset(&before.failing) && !passed_elsewhere {
        return None;
    }
    if now.is_panic && !was.is_panic {
        return Some("panic mode starts, which sends traffic to unhealthy endpoints".to_owned());
    }
    before.cluster.probe.as_ref()?;
    let mut excluded = (before.cluster.endpoints.iter())
        .filter(|it| before.failing.contains(&it.address) && !was.used.contains(&it.address));
    if let Some(entering) = excluded.clone().find(|it| now.used.contains(&it.address)) {
        return Some(format!(
            "{} was excluded, and now takes traffic",
            entering.label()
        ));
    }
    let label = excluded.next()?.label();
    (before.cluster.fails_closed() && !after.cluster.fails_closed()).then(|| {
        format!("without `fail_closed`, the excluded {label} takes traffic until it is probed")
    })
}

impl Side {
    fn new(settings: &Cluster, live: &Cluster) -> Self {
        Self {
            cluster: Cluster {
                probe: settings.probe.clone(),
                panic_threshold: settings.panic_threshold,
                overprovisioning_factor: settings.overprovisioning_factor,
                // It needs no hash table.
                balance: Balance::Random,
                ..live.clone()
            },
            failing: BTreeSet::new(),
        }
    }

    fn select(&self, subset: Option<&Labels>) -> Selected {
        // Every endpoint has a result, so none is left to `fail_closed`.
        let cluster = Cluster {
            probe: None,
            ..self.cluster.clone()
        };
        let failing = self
            .failing
            .iter()
            .map(|address| (*address, Health::Unhealthy));
        let view = HealthView {
            version: 0,
            clusters: [(cluster.key.clone(), failing.collect())].into(),
        };
        let availability = Availability::new(&cluster, &view, |_| false);
        let groups = EndpointGroups::new(&cluster, &availability, None);
        let group = groups.index_of(subset).and_then(|it| groups.group(it));
        group.map_or_else(Selected::default, |group| Selected {
            used: group
                .indices()
                .map(|it| cluster.endpoints[it].address)
                .collect(),
            is_panic: group.is_panic(),
        })
    }
}
