//! Keeps the endpoints that fail their health checks on disk, so that a restarted node avoids them
//! until their first result. A passed check is not kept: it may no longer be true.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use mesh_health::{Health, HealthView, Merger};
use node_base::last_known_good::file;
use node_base::state::info::NodeInfo;
use proxy_config::compiled::Cluster;
use proxy_server::ProxyServer;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

/// The file's name in the data directory.
const FILE: &str = "last-known-failures.json";
/// The file's header; the number is the format version.
const HEADER: &str = "skein last-known-failures 1 ";
/// The shortest time between two writes.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);
/// A failure that no check confirms is forgotten this long after the checks should have.
const CONFIRM_MARGIN: Duration = Duration::from_secs(15);
/// However slow the checks are.
const CONFIRM_TIME_MAX: Duration = Duration::from_secs(3600);

/// The failing endpoints, by cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedFailures(BTreeMap<String, BTreeSet<SocketAddr>>);

impl SavedFailures {
    /// The failures that the previous run saved; none if the file is missing or damaged.
    pub fn load(data_dir: &Path) -> Self {
        let saved = file::load(data_dir.join(FILE), HEADER).unwrap_or_else(|error| {
            tracing::warn!(%error, "failed to load the saved health check failures");
            None
        });
        saved.unwrap_or_default()
    }

    /// Passes the failures to the proxy. Call it before the proxy gets its first config.
    pub fn restore(&self, proxy: &ProxyServer) {
        let mut view = HealthView::default();
        for (key, addresses) in &self.0 {
            let health = addresses
                .iter()
                .map(|address| (*address, Health::Unhealthy));
            view.clusters.insert(key.as_str().into(), health.collect());
        }
        proxy.set_health(Arc::new(view));
    }

    /// Keeps the file up to date; never returns.
    pub async fn persist(
        mut self,
        mut views: watch::Receiver<Arc<HealthView>>,
        proxy: Arc<ProxyServer>,
        info: Arc<NodeInfo>,
    ) {
        let (mut before, mut is_dirty) = (Arc::<HealthView>::default(), false);
        let mut has_failed = false;
        while views.changed().await.is_ok() {
            let view = views.borrow_and_update().clone();
            let changes = view.clusters.changed_since(&before.clusters);
            let mut keys = BTreeSet::from_iter(changes.map(|change| change.cluster.to_string()));
            keys.extend(self.0.keys().cloned());
            for key in keys {
                let cluster = proxy.cluster(&key);
                is_dirty |= self.update(key, cluster.as_deref(), &view);
            }
            before = view;
            if is_dirty {
                let failures = self.clone();
                let save = move |dir: &Path| file::save(&dir.join(FILE), HEADER, &failures);
                let result = info.with_data_dir(save).await;
                is_dirty = result.is_err();
                if let Err(error) = result {
                    if !has_failed {
                        tracing::warn!(%error, "failed to save the health check failures");
                    }
                    views.mark_changed();
                }
                has_failed = is_dirty;
            }
            tokio::time::sleep(SAVE_INTERVAL).await;
        }
        std::future::pending().await
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Makes `merger` treat the endpoints as unhealthy until they have a verdict.
    pub(super) fn recall(&self, merger: &mut Merger, proxy: &ProxyServer) {
        for (key, addresses) in &self.0 {
            let cluster = proxy.cluster(key);
            let probe = cluster.as_ref().and_then(|cluster| cluster.probe.as_ref());
            let checks = probe.map_or(Duration::ZERO, |probe| {
                let check = probe.every.saturating_add(probe.timeout);
                check.saturating_mul(probe.unhealthy_after)
            });
            let until = Instant::now() + checks.min(CONFIRM_TIME_MAX) + CONFIRM_MARGIN;
            merger.recall(key.as_str().into(), addresses.clone(), until);
        }
    }

    /// Returns whether the failures of this cluster changed. One stays while its endpoint has no
    /// verdict, as when the probers stop before this node does.
    fn update(&mut self, key: String, cluster: Option<&Cluster>, view: &HealthView) -> bool {
        let before = self.0.remove(&key).unwrap_or_default();
        // A cluster that fails closed waits for its first results anyway.
        let cluster = cluster.filter(|cluster| cluster.probe.is_some() && !cluster.fails_closed());
        let endpoints = cluster.iter().flat_map(|cluster| cluster.endpoints.iter());
        let addresses = endpoints.map(|endpoint| endpoint.address);
        let failing = addresses.filter(|address| match view.health(&key, *address) {
            Health::Unhealthy => true,
            Health::Unknown => before.contains(address),
            Health::Healthy => false,
        });
        let failing = BTreeSet::from_iter(failing);
        let has_changed = failing != before;
        if !failing.is_empty() {
            self.0.insert(key, failing);
        }
        has_changed
    }
}
