//! The endpoints of each cluster, with the mesh's shared health.
//!
//! The node's own proxy has discovered the endpoints of most clusters. A cluster whose `nodes`
//! selects only xDS clients is *foreign*: its endpoints are discovered here, and are not probed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use mesh_health::HealthView;
use node_proxy::discovery::registrations::Registrations;
use proxy_config::DnsName;
use proxy_config::compiled::{Cluster, CompiledConfig, DiscoveryTarget, Endpoint};
use proxy_dns::{DnsDiscovery, RefreshTimings, Resolver};
use proxy_server::{ClusterUpdates, ProxyServer};
use tokio::sync::watch;
use xds_resources::Health;

/// How long an update waits for the first lookup of a new name, as the reconciler does.
const FIRST_LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);

type Discovered = BTreeMap<DiscoveryTarget, Arc<[Endpoint]>>;

/// Follows everything that changes endpoints without a change of the config.
pub struct Endpoints {
    proxy: Arc<ProxyServer>,
    cluster_updates: ClusterUpdates,
    health_updates: watch::Receiver<Arc<HealthView>>,
    /// As of the last [`Self::take_changes`].
    health: Arc<HealthView>,
    registrations: Arc<Registrations>,
    registration_updates: watch::Receiver<u64>,
    /// The count of registration changes at the last [`Self::take_changes`].
    registration_count: u64,
    dns: Arc<DnsDiscovery>,
    /// The names that `dns` resolves.
    names: BTreeSet<DnsName>,
    resolved_updates: watch::Receiver<Arc<Discovered>>,
    /// As of the last [`Self::take_changes`].
    resolved: Arc<Discovered>,
}

/// The clusters whose endpoints or health may have changed.
#[derive(Default)]
pub(crate) struct Changes {
    pub(crate) keys: BTreeSet<Arc<str>>,
    /// Every foreign cluster.
    pub(crate) foreign: bool,
    /// Every cluster.
    pub(crate) all: bool,
}

impl Endpoints {
    pub fn new(
        proxy: Arc<ProxyServer>,
        health: watch::Receiver<Arc<HealthView>>,
        registrations: Arc<Registrations>,
        resolver: Resolver,
    ) -> Self {
        let (results, resolved_updates) = watch::channel(Arc::new(Discovered::new()));
        let record = move |found: Vec<(DiscoveryTarget, Arc<[Endpoint]>)>| {
            results.send_modify(|all| {
                let all = Arc::make_mut(all);
                all.extend(found);
                all.retain(|_, endpoints| !endpoints.is_empty());
            });
        };
        let dns = DnsDiscovery::new(resolver, RefreshTimings::default(), Vec::new(), record);
        Self {
            cluster_updates: proxy.cluster_updates(),
            proxy,
            health_updates: health,
            health: Arc::default(),
            registration_updates: registrations.changes(),
            registration_count: 0,
            registrations,
            dns: Arc::new(dns),
            names: BTreeSet::new(),
            resolved_updates,
            resolved: Arc::default(),
        }
    }

    /// The task that resolves the names of foreign clusters. Never returns.
    pub fn lookups(&self) -> impl Future<Output = ()> + use<> {
        let dns = Arc::clone(&self.dns);
        async move { dns.run().await }
    }

    /// Waits until [`Self::take_changes`] may have news. Cancel safe.
    pub(crate) async fn changed(&mut self) {
        tokio::select! {
            true = self.cluster_updates.changed() => {}
            Ok(()) = self.health_updates.changed() => {}
            Ok(()) = self.registration_updates.changed() => {}
            Ok(()) = self.resolved_updates.changed() => {}
            else => std::future::pending().await,
        }
    }

    /// What has changed since the last call.
    pub(crate) fn take_changes(&mut self) -> Changes {
        let updated = self.cluster_updates.take();
        let health = self.health_updates.borrow_and_update().clone();
        let count = *self.registration_updates.borrow_and_update();
        let resolved = self.resolved_updates.borrow_and_update().clone();
        let mut changes = Changes {
            all: updated.is_none(),
            keys: updated.into_iter().flatten().collect(),
            foreign: count != self.registration_count || !Arc::ptr_eq(&resolved, &self.resolved),
        };
        let verdicts = health.clusters.changed_since(&self.health.clusters);
        (changes.keys).extend(verdicts.map(|change| change.cluster.clone()));
        (self.health, self.registration_count, self.resolved) = (health, count, resolved);
        changes
    }

    /// Resolves the names in these foreign clusters, and no others, from now on. Waits briefly for
    /// new ones, so that no route moves to a cluster before it has endpoints.
    pub(crate) async fn resolve(&mut self, clusters: &[Arc<Cluster>]) {
        let lookups = clusters.iter().flat_map(|cluster| cluster.lookups.iter());
        let names = lookups.filter_map(|lookup| match &lookup.origin {
            DiscoveryTarget::Name(name) => Some(name.clone()),
            DiscoveryTarget::Service(_) | DiscoveryTarget::LocalInstances(_) => None,
        });
        let names = BTreeSet::from_iter(names);
        let added = Vec::from_iter(names.difference(&self.names).cloned());
        self.dns.add_and_wait(&added, FIRST_LOOKUP_TIMEOUT).await;
        (self.dns).remove(&Vec::from_iter(self.names.difference(&names).cloned()));
        self.names = names;
    }

    /// `cluster` with its discovered endpoints. `own` is this node's config. Returns `None` if the
    /// proxy has already moved on to a config without the cluster.
    pub(crate) fn discovered(
        &self,
        cluster: &Arc<Cluster>,
        own: &CompiledConfig,
    ) -> Option<Arc<Cluster>> {
        if cluster.lookups.is_empty() {
            return Some(Arc::clone(cluster));
        }
        if !is_foreign(cluster, own) {
            return self.proxy.cluster(&cluster.key);
        }
        let registry = self.registrations.registry();
        let found = cluster.lookups.iter().filter_map(|lookup| {
            let endpoints = match &lookup.origin {
                DiscoveryTarget::Service(service) => registry.endpoints(service),
                origin => self.resolved.get(origin)?.clone(),
            };
            Some((lookup.origin.clone(), endpoints))
        });
        let found = Discovered::from_iter(found);
        Some(cluster.with_discovered(|origin| found.get(origin)))
    }

    /// As in the proxy, an endpoint without a verdict gets traffic unless its cluster holds it back.
    pub fn health(&self, cluster: &Cluster, endpoint: &Endpoint) -> Health {
        let Some(probe) = &cluster.probe else {
            return Health::Healthy;
        };
        let (key, address) = (&cluster.key, endpoint.address);
        let is_eligible = match self.health.health(key, address) {
            mesh_health::Health::Healthy => true,
            mesh_health::Health::Unhealthy => false,
            mesh_health::Health::Unknown if probe.fail_closed => false,
            mesh_health::Health::Unknown => {
                !(probe.hold_new_endpoints && self.proxy.is_held(key, None, address))
            }
        };
        match is_eligible {
            true => Health::Healthy,
            false => Health::Unhealthy,
        }
    }
}

/// Whether `cluster` is missing from `own`, this node's config.
pub(crate) fn is_foreign(cluster: &Cluster, own: &CompiledConfig) -> bool {
    own.clusters.get(&cluster.name).is_none()
}
