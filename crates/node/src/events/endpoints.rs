//! Records the endpoints that fail or pass their health checks again, and outlier ejections.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use mesh_health::{Health, HealthView};
use mesh_report::event::{Event, EventKind};
use mesh_report::view::Severity;
use proxy_server::ProxyServer;
use tokio::sync::watch;

use crate::state::event_log::EventLog;

/// How long changes are collected, so that a burst costs one comparison.
const BATCH_DELAY: Duration = Duration::from_millis(250);

/// Never returns.
pub(crate) async fn record_health(mut views: watch::Receiver<Arc<HealthView>>, events: EventLog) {
    let mut before = views.borrow_and_update().clone();
    while views.changed().await.is_ok() {
        let now = views.borrow_and_update().clone();
        health_changes(&before, &now, |event| events.record(event));
        before = now;
        tokio::time::sleep(BATCH_DELAY).await;
    }
    std::future::pending().await
}

fn health_changes(before: &HealthView, now: &HealthView, mut record: impl FnMut(Event)) {
    for change in now.clusters.changed_since(&before.clusters) {
        for (address, health) in change.now.into_iter().flatten() {
            let was = change.before.and_then(|it| it.get(address));
            let event = |message| event(change.cluster, *address, message);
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
pub(crate) async fn record_ejections(proxy: Arc<ProxyServer>, events: EventLog) {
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
            for (address, cause) in now.iter().filter(|it| !before.contains_key(it.0)) {
                let message = format!("was ejected by outlier detection ({cause})");
                events.record(event(&cluster, *address, &message).with_severity(Severity::Warning));
            }
            for address in before.keys().filter(|it| !now.contains_key(it)) {
                events.record(event(&cluster, *address, "is no longer ejected"));
            }
            if !now.is_empty() {
                ejected.insert(cluster, now);
            }
        }
    }
    std::future::pending().await
}

fn event(cluster: &str, address: SocketAddr, message: &str) -> Event {
    let cluster = cluster.strip_prefix("default/").unwrap_or(cluster);
    Event::new(EventKind::Endpoint, format!("{cluster} {address}"), message)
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
        health_changes(&before, &now, |it| {
            lines.push(format!("{} {}", it.subject, it.message));
        });
        let expected = [
            "web 10.0.0.1:2 fails its health checks",
            "web 10.0.0.1:3 passes its health checks again",
        ];
        assert_eq!(lines, expected);
    }
}
