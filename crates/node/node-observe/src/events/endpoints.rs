//! Records the endpoints that fail or pass their health checks again, and outlier ejections.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use mesh_health::{Health, HealthView};
use mesh_report::cause::Cause;
use mesh_report::event::{Event, EventKind};
use mesh_report::scope::namespace_of;
use mesh_report::view::{InstanceHealth, Severity};
use node_base::state::event_log::EventLog;
use node_services::LocalInstances;
use node_services::catalog::Catalog;
use proxy_server::ProxyServer;
use tokio::sync::watch;

use crate::instance_causes::InstanceCauses;

/// How long changes are collected, so that a burst costs one comparison.
const BATCH_DELAY: Duration = Duration::from_millis(250);
/// The most failures that are remembered. Beyond that, recoveries are not reported.
const FAILING_MAX: usize = 10_000;

/// The endpoints whose last event is a failure, by cluster and address.
#[derive(Default)]
struct Failing(BTreeSet<(Arc<str>, SocketAddr)>);

/// Never returns.
pub async fn record_health(
    mut views: watch::Receiver<Arc<HealthView>>,
    causes: InstanceCauses,
    events: EventLog,
) {
    let InstanceCauses { catalog, instances } = &causes;
    let is_news = |cluster: &str, address| is_news(catalog, instances, cluster, address);
    let mut before = views.borrow_and_update().clone();
    let mut failing = Failing::default();
    failing.update(&HealthView::default(), &before, is_news);
    while views.changed().await.is_ok() {
        let now = views.borrow_and_update().clone();
        for change in failing.update(&before, &now, is_news) {
            let label = label(&catalog.proxy, &change.cluster, change.address);
            let event = |message| event(&change.cluster, &label, message);
            events.record(if change.has_failed {
                let failure = event("fails its health checks").with_cause(cause(&causes, &change));
                failure.with_severity(Severity::Warning)
            } else {
                event("passes its health checks again")
            });
        }
        before = now;
        tokio::time::sleep(BATCH_DELAY).await;
    }
    std::future::pending().await
}

/// Why an endpoint has failed, if this node knows.
fn cause(causes: &InstanceCauses, change: &Change) -> Option<Cause> {
    let proxy = &causes.catalog.proxy;
    let cluster = proxy.cluster(&change.cluster)?;
    if cluster.service.is_none() {
        return proxy.probe_cause(&change.cluster, change.address);
    }
    let endpoint = cluster
        .endpoints
        .iter()
        .find(|it| it.address == change.address)?;
    causes.of(&cluster, endpoint)
}

/// A failure or a recovery.
struct Change {
    cluster: Arc<str>,
    address: SocketAddr,
    has_failed: bool,
}

impl Failing {
    /// An instance that restarts is absent for a while, so a recovery need not follow its failure
    /// directly.
    fn update(
        &mut self,
        before: &HealthView,
        now: &HealthView,
        is_news: impl Fn(&str, SocketAddr) -> bool,
    ) -> Vec<Change> {
        let mut changes = Vec::new();
        for change in now.clusters.changed_since(&before.clusters) {
            for (&address, health) in change.now.into_iter().flatten() {
                let was = change.before.and_then(|it| it.get(&address));
                let cluster = Arc::clone(change.cluster);
                let key = (Arc::clone(&cluster), address);
                let has_failed = match health {
                    Health::Unhealthy if was != Some(health) && is_news(&cluster, address) => {
                        if self.0.len() >= FAILING_MAX {
                            self.0.pop_first();
                        }
                        self.0.insert(key);
                        true
                    }
                    Health::Healthy if self.0.remove(&key) => false,
                    _ => continue,
                };
                changes.push(Change {
                    cluster,
                    address,
                    has_failed,
                });
            }
        }
        changes
    }
}

/// Whether this node should report that an endpoint is unhealthy. An instance's node reports its own
/// verdicts, because no other can distinguish a failure from a planned stop.
fn is_news(catalog: &Catalog, instances: &LocalInstances, key: &str, address: SocketAddr) -> bool {
    let Some(cluster) = catalog.proxy.cluster(key) else {
        return false;
    };
    let Some(service) = &cluster.service else {
        return true;
    };
    let endpoint = cluster.endpoints.iter().find(|it| it.address == address);
    match endpoint.and_then(|it| it.instance.as_ref()) {
        Some(it) if it.node == *instances.node() => !instances.is_draining(&service.name, &it.id),
        Some(_) => {
            (catalog.condition(key, address)).is_some_and(|it| it != InstanceHealth::Unhealthy)
        }
        None => false,
    }
}

/// Never returns.
pub async fn record_ejections(proxy: Arc<ProxyServer>, events: EventLog) {
    let mut updates = proxy.cluster_updates();
    let mut ejected: BTreeMap<Arc<str>, BTreeMap<SocketAddr, &str>> = BTreeMap::new();
    while updates.changed().await {
        tokio::time::sleep(BATCH_DELAY).await;
        // After an overrun, a cluster's ejections are noticed with its next update.
        let mut clusters = updates.take().unwrap_or_default();
        clusters.extend(ejected.keys().cloned());
        clusters.sort_unstable();
        clusters.dedup();
        for cluster in clusters {
            let before = ejected.remove(&cluster).unwrap_or_default();
            let Some(now) = proxy.ejected_endpoints(&cluster) else {
                continue;
            };
            for (address, kind) in now.iter().filter(|it| !before.contains_key(it.0)) {
                let label = label(&proxy, &cluster, *address);
                let message = format!("was ejected by outlier detection ({kind})");
                let ejected = event(&cluster, &label, &message).with_severity(Severity::Warning);
                events.record(ejected.with_cause(proxy.attempt_cause(&cluster, &label)));
            }
            for address in before.keys().filter(|it| !now.contains_key(it)) {
                let label = label(&proxy, &cluster, *address);
                events.record(event(&cluster, &label, "is no longer ejected"));
            }
            if !now.is_empty() {
                ejected.insert(cluster, now);
            }
        }
    }
    std::future::pending().await
}

/// The endpoint as users know it. An instance and a Unix socket have a synthetic address.
fn label(proxy: &ProxyServer, cluster: &str, address: SocketAddr) -> String {
    let cluster = proxy.cluster(cluster);
    let mut endpoints = cluster.iter().flat_map(|cluster| cluster.endpoints.iter());
    match endpoints.find(|endpoint| endpoint.address == address) {
        Some(endpoint) => endpoint.label(),
        None => address.to_string(),
    }
}

fn event(cluster: &str, address: &str, message: &str) -> Event {
    let name = cluster.strip_prefix("default/").unwrap_or(cluster);
    Event::new(EventKind::Endpoint, format!("{name} {address}"), message)
        .in_namespace(namespace_of(cluster))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_failures_and_recoveries_are_events() {
        use Health::{Healthy, Unhealthy, Unknown};
        let view = |states: [Health; 4]| {
            let address = |port| SocketAddr::from(([10, 0, 0, 1], port));
            let mut view = HealthView::default();
            let endpoints = (1..).map(address).zip(states).collect();
            view.clusters.insert("default/web".into(), endpoints);
            view
        };
        let (mut failing, mut before) = (Failing::default(), HealthView::default());
        // The last endpoint is stopped on purpose.
        let mut step = |states| {
            let now = view(states);
            let changes = failing.update(&before, &now, |_, it| it.port() != 4);
            before = now;
            Vec::from_iter(changes.iter().map(|it| (it.address.port(), it.has_failed)))
        };
        assert_eq!(step([Unknown, Healthy, Unhealthy, Unhealthy]), [(3, true)]);
        assert_eq!(step([Healthy, Unhealthy, Unhealthy, Healthy]), [(2, true)]);
        assert_eq!(step([Healthy, Unknown, Healthy, Healthy]), [(3, false)]);
        assert_eq!(step([Healthy; 4]), [(2, false)]);
    }
}
