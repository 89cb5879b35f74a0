//! Records the endpoints that fail or pass their health checks again, and outlier ejections.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use mesh_health::{Health, HealthView};
use mesh_report::event::{Event, EventKind};
use mesh_report::scope::namespace_of;
use mesh_report::view::Severity;
use node_base::state::event_log::EventLog;
use proxy_server::ProxyServer;
use tokio::sync::watch;

/// How long changes are collected, so that a burst costs one comparison.
const BATCH_DELAY: Duration = Duration::from_millis(250);

/// Never returns.
pub async fn record_health(
    mut views: watch::Receiver<Arc<HealthView>>,
    proxy: Arc<ProxyServer>,
    events: EventLog,
) {
    let mut before = views.borrow_and_update().clone();
    while views.changed().await.is_ok() {
        let now = views.borrow_and_update().clone();
        let label = |cluster: &str, address| label(&proxy, cluster, address);
        health_changes(&before, &now, label, |event| events.record(event));
        before = now;
        tokio::time::sleep(BATCH_DELAY).await;
    }
    std::future::pending().await
}

fn health_changes(
    before: &HealthView,
    now: &HealthView,
    label: impl Fn(&str, SocketAddr) -> String,
    mut record: impl FnMut(Event),
) {
    for change in now.clusters.changed_since(&before.clusters) {
        for (address, health) in change.now.into_iter().flatten() {
            let was = change.before.and_then(|it| it.get(address));
            let event = |message| event(change.cluster, &label(change.cluster, *address), message);
            match (was == Some(&Health::Unhealthy), health) {
                (false, Health::Unhealthy) => {
                    record(event("fails its health checks").with_severity(Severity::Warning));
                }
                (true, Health::Healthy) => record(event("passes its health checks again")),
                _ => {}
            }
        }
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
            let event = |address, message: &str| {
                event(&cluster, &label(&proxy, &cluster, address), message)
            };
            for (address, cause) in now.iter().filter(|it| !before.contains_key(it.0)) {
                let message = format!("was ejected by outlier detection ({cause})");
                events.record(event(*address, &message).with_severity(Severity::Warning));
            }
            for address in before.keys().filter(|it| !now.contains_key(it)) {
                events.record(event(*address, "is no longer ejected"));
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
        let before = view([Unknown, Healthy, Unhealthy, Unhealthy]);
        let now = view([Healthy, Unhealthy, Healthy, Unhealthy]);
        let mut lines = Vec::new();
        let label = |_: &str, address: SocketAddr| address.to_string();
        health_changes(&before, &now, label, |it| {
            lines.push(format!("{} {}", it.subject, it.message));
        });
        let expected = [
            "web 10.0.0.1:2 fails its health checks",
            "web 10.0.0.1:3 passes its health checks again",
        ];
        assert_eq!(lines, expected);
    }
}
