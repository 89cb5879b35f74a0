//! Registered endpoints: follows `/skein/endpoints/` in the store and passes changed services to
//! the proxy.
//!
//! The registrations are cached on disk, and the cache is served at startup until the store has
//! caught up with it. This module only reads; registrations expire through their leases. An agent
//! gets them from its feed instead.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use imbl::OrdSet;
use lifecycle::block_in_place;
use model::{ENDPOINT_PREFIX, MeshId, NodeName};
use node_base::last_known_good::file::{self, LoadError};
use node_base::state::images::{ImageStream, VerifiedImage};
use node_base::state::info::NodeInfo;
use node_base::state::phase::PhaseHandle;
use node_base::state::store::StoreHandle;
use parking_lot::{Mutex, MutexGuard};
use proxy_config::compiled::{CompiledConfig, DiscoveryTarget, Endpoint, ResourceName};
use proxy_config::{Change, Registry};
use proxy_server::{ProxyServer, UsedServices};
use proxy_syntax::Diagnostic;
use serde::{Deserialize, Serialize};
use store_mvcc::{Image, KeyRange};
use store_raft::Store;
use tokio::sync::watch;

/// The file's name in the data directory.
const FILE: &str = "last-known-endpoints.json";
/// The file's header; the number is the format version.
const HEADER: &str = "skein last-known-endpoints 1 ";
/// The shortest time between two writes of the cache.
const SAVE_INTERVAL: Duration = Duration::from_secs(5);
/// How long a node without cached endpoints waits to catch up before it serves older ones.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(10);

/// The endpoints of some services.
type ServiceEndpoints = Vec<(DiscoveryTarget, Arc<[Endpoint]>)>;

/// The effect of one image.
#[derive(Debug, Default)]
struct Update {
    endpoints: ServiceEndpoints,
    /// The set of invalid registrations may have changed.
    errors_changed: bool,
}

/// All registrations known to this node.
#[derive(Debug)]
pub struct Registrations {
    state: Mutex<State>,
    /// Incremented whenever endpoints change.
    changed: watch::Sender<u64>,
    errors_changed: watch::Sender<()>,
}

#[derive(Debug, Clone, Default)]
struct State {
    registry: Registry,
    mesh_id: Option<MeshId>,
    /// The store revision that the registry reflects; 0 if none.
    revision: i64,
    /// The registry came from the disk or a corrupt state, so it cannot be updated incrementally.
    needs_reload: bool,
    /// The Services of whose instances an agent has only a sample.
    sampled: OrdSet<ResourceName>,
    /// The Services that the previous run used.
    used_before: Arc<[ResourceName]>,
}

/// The on-disk cache.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
struct Saved {
    mesh_id: Option<MeshId>,
    /// The store revision.
    revision: i64,
    /// Each registration's key, value and modification revision.
    rows: Vec<(String, String, i64)>,
    /// The namespace and name of each Service whose rows are only a sample.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    sampled: Vec<(String, String)>,
    /// The same of each Service that the node has used.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    used: Vec<(String, String)>,
}

impl Registrations {
    /// Loads the cache of the previous run; empty on a new node.
    pub fn from_disk(data_dir: &Path) -> Result<Self, LoadError> {
        let saved: Saved = file::load(data_dir.join(FILE), HEADER)?.unwrap_or_default();
        let mut registry = Registry::default();
        for (key, value, mod_revision) in &saved.rows {
            registry.apply(Change {
                key: key.as_bytes(),
                value: Some(value.as_bytes()),
                mod_revision: *mod_revision,
            });
        }
        let service = |(namespace, name): (String, String)| ResourceName {
            namespace: namespace.into(),
            name: name.into(),
        };
        Ok(Self::new(State {
            registry,
            sampled: saved.sampled.into_iter().map(service).collect(),
            used_before: saved.used.into_iter().map(service).collect(),
            mesh_id: saved.mesh_id,
            revision: saved.revision,
            needs_reload: true,
        }))
    }

    pub fn empty() -> Self {
        Self::new(State {
            needs_reload: true,
            ..State::default()
        })
    }

    fn new(state: State) -> Self {
        Self {
            state: Mutex::new(state),
            changed: watch::Sender::new(0),
            errors_changed: watch::Sender::new(()),
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// The endpoints of all services.
    pub fn endpoints(&self) -> ServiceEndpoints {
        let state = self.state();
        let services = state.registry.services();
        services
            .map(|name| state.endpoints_of(name.clone()))
            .collect()
    }

    /// Passes what was loaded to a proxy that starts with `config`.
    pub fn restore(&self, proxy: &ProxyServer, config: &CompiledConfig) {
        proxy.set_discovered(self.endpoints());
        proxy.set_sampled(self.sampled().into_iter().map(|it| (it, true)));
        let used = std::mem::take(&mut self.state().used_before);
        for service in used.iter().filter(|it| config.services.get(it).is_some()) {
            proxy.used_services().insert(service);
        }
    }

    /// The Services of whose instances this node has only a sample.
    pub fn sampled(&self) -> OrdSet<ResourceName> {
        self.state().sampled.clone()
    }

    /// Records whether an agent has only a sample of each of these Services.
    pub fn set_sampled(&self, changes: &[(ResourceName, bool)]) {
        let mut state = self.state();
        for (service, is_sample) in changes {
            match is_sample {
                true => state.sampled.insert(service.clone()),
                false => state.sampled.remove(service),
            };
        }
        self.changed.send_modify(|count| *count += 1);
    }

    /// Advances to `image`, with work proportional to the changes. Only one task may call this.
    fn advance(&self, image: &Image, mesh_id: Option<MeshId>) -> Update {
        // Work on a cheap clone, so that readers are not blocked.
        let mut state = self.state().clone();
        let is_long = image.is_expensive_since(state.revision + 1);
        let mut advance = || state.advance(image);
        let (touched, errors_changed) = if is_long {
            block_in_place(advance)
        } else {
            advance()
        };
        state.mesh_id = mesh_id;
        let endpoints: ServiceEndpoints = touched
            .into_iter()
            .map(|name| state.endpoints_of(name))
            .collect();
        *self.state() = state;
        if !endpoints.is_empty() {
            self.changed.send_modify(|count| *count += 1);
        }
        Update {
            endpoints,
            errors_changed,
        }
    }

    /// Applies the changes that an agent received up to store revision `revision`, and returns the
    /// endpoints of the services that they affect. Only one task may call this.
    pub fn receive(
        &self,
        changes: &[Change<'_>],
        mesh_id: Option<MeshId>,
        revision: i64,
    ) -> ServiceEndpoints {
        let mut state = self.state().clone();
        let had_errors = state.registry.rejected() > 0;
        let apply = |it: &Change<'_>| state.apply(it.key, it.value, it.mod_revision);
        let touched: BTreeSet<ResourceName> = changes.iter().filter_map(apply).collect();
        (state.mesh_id, state.revision) = (mesh_id, revision);
        let has_errors = state.registry.rejected() > 0;
        let endpoints = touched.into_iter().map(|name| state.endpoints_of(name));
        let endpoints: ServiceEndpoints = endpoints.collect();
        *self.state() = state;
        if !endpoints.is_empty() {
            self.changed.send_modify(|count| *count += 1);
        }
        if had_errors || has_errors {
            self.errors_changed.send_replace(());
        }
        endpoints
    }

    /// The key and value of each valid registration.
    pub fn key_values(&self) -> Vec<(String, String)> {
        let registry = self.registry();
        let rows = registry.key_values();
        rows.map(|(key, value, _)| (key, value)).collect()
    }

    /// The store revision that the registrations reflect; 0 if they are of another mesh.
    pub fn revision(&self, mesh_id: Option<MeshId>) -> i64 {
        let state = self.state();
        if state.mesh_id == mesh_id {
            state.revision
        } else {
            0
        }
    }

    pub fn registry(&self) -> Registry {
        self.state().registry.clone()
    }

    /// Whether any service instance is registered in the name of `node`.
    pub fn has_instances_on(&self, node: &NodeName) -> bool {
        let registry = self.registry();
        let mut all = registry
            .services()
            .flat_map(|it| registry.registrations(it));
        all.any(|it| (it.endpoint.instance.as_ref()).is_some_and(|it| it.node == *node))
    }

    /// The numbers of valid and invalid registrations.
    pub fn count(&self) -> (usize, usize) {
        let registry = self.registry();
        (registry.len(), registry.rejected())
    }

    /// The errors of the first `limit` invalid registrations.
    pub fn errors(&self, limit: usize) -> Vec<Diagnostic> {
        self.registry().errors().take(limit).cloned().collect()
    }

    /// Notifies when the endpoints of any service change.
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.changed.subscribe()
    }

    /// Notifies when the result of [`Self::errors`] may have changed.
    pub fn watch_errors(&self) -> watch::Receiver<()> {
        self.errors_changed.subscribe()
    }

    fn saved(&self, used: &UsedServices) -> Saved {
        let state = self.state().clone();
        let pair = |it: &ResourceName| (it.namespace.to_string(), it.name.to_string());
        let used = used.subscribe().borrow().keys().map(pair).collect();
        Saved {
            mesh_id: state.mesh_id,
            revision: state.revision,
            rows: state.registry.key_values().collect(),
            sampled: state.sampled.iter().map(pair).collect(),
            used,
        }
    }
}

impl State {
    fn endpoints_of(&self, service: ResourceName) -> (DiscoveryTarget, Arc<[Endpoint]>) {
        let endpoints = self.registry.endpoints(&service);
        (DiscoveryTarget::Service(service), endpoints)
    }

    /// Returns the services that changed, and whether the invalid registrations did.
    fn advance(&mut self, image: &Image) -> (BTreeSet<ResourceName>, bool) {
        let mut errors_changed = false;
        let is_incremental =
            !self.needs_reload && self.revision > 0 && self.revision <= image.revision();
        let changes = image.changes_since(self.revision + 1);
        let touched = match changes {
            Ok(changes) if is_incremental => {
                let mut touched = BTreeSet::new();
                for kv in changes.flat_map(|changes| changes.events.iter().map(|event| &event.kv)) {
                    if kv.key().starts_with(ENDPOINT_PREFIX.as_bytes()) {
                        let value = (!kv.is_tombstone()).then_some(kv.value());
                        let was_invalid = self.registry.error(kv.key()).is_some();
                        touched.extend(self.apply(kv.key(), value, kv.mod_revision));
                        errors_changed |= was_invalid || self.registry.error(kv.key()).is_some();
                    }
                }
                touched
            }
            _ => {
                errors_changed = true;
                block_in_place(|| self.read_all(image))
            }
        };
        self.needs_reload = false;
        self.revision = image.revision();
        (touched, errors_changed)
    }

    fn read_all(&mut self, image: &Image) -> BTreeSet<ResourceName> {
        let before = std::mem::take(&mut self.registry);
        for kv in image.live(&KeyRange::prefix(ENDPOINT_PREFIX)) {
            self.apply(kv.key(), Some(kv.value()), kv.mod_revision);
        }
        let services = before.services().chain(self.registry.services());
        services.cloned().collect()
    }

    fn apply(
        &mut self,
        key: &[u8],
        value: Option<&[u8]>,
        mod_revision: i64,
    ) -> Option<ResourceName> {
        let touched = self.registry.apply(Change {
            key,
            value,
            mod_revision,
        });
        if let Some(error) = self.registry.error(key) {
            tracing::warn!(%error, "ignoring an invalid endpoint registration");
        }
        touched
    }
}

/// Follows the store and updates the proxy; never returns.
pub async fn follow(
    registrations: Arc<Registrations>,
    info: Arc<NodeInfo>,
    store: StoreHandle,
    proxy: Arc<ProxyServer>,
    phase: PhaseHandle,
) {
    let store = store.opened().await;
    wait_for_saved_revision(&registrations, &info, &store).await;
    let mut images = ImageStream::of(&store);
    loop {
        let VerifiedImage { image, repaired } = images.next().await;
        phase.park_if_stopping().await;
        if repaired {
            registrations.state().needs_reload = true;
        }
        let update = registrations.advance(&image, info.mesh_id());
        if !update.endpoints.is_empty() {
            proxy.set_discovered(update.endpoints);
        }
        if update.errors_changed {
            registrations.errors_changed.send_replace(());
        }
    }
}

/// Waits until the store has reached the cached revision, so that log replay does not bring back
/// old endpoints.
async fn wait_for_saved_revision(registrations: &Registrations, info: &NodeInfo, store: &Store) {
    let (mesh_id, revision) = {
        let state = registrations.state();
        (state.mesh_id, state.revision)
    };
    let mut images = store.images();
    let is_known = revision > 0 && mesh_id == info.mesh_id();
    let reached = images.wait_for(|image| is_known && image.revision() >= revision);
    tokio::select! {
        _ = reached => {}
        () = store.caught_up() => {}
        () = tokio::time::sleep(CATCH_UP_TIMEOUT), if !is_known => {
            tracing::warn!(
                "this node is still catching up; serving the endpoints that it has so far"
            );
        }
    }
}

/// Keeps the cache on disk up to date; never returns.
pub async fn persist(registrations: Arc<Registrations>, used: UsedServices, info: Arc<NodeInfo>) {
    let mut changes = registrations.changed.subscribe();
    let mut uses = used.subscribe();
    loop {
        // Both senders live as long as this task.
        let _ = tokio::select! {
            changed = changes.changed() => changed,
            changed = uses.changed() => changed,
        };
        let (registrations, used) = (Arc::clone(&registrations), used.clone());
        let save =
            move |dir: &Path| file::save(&dir.join(FILE), HEADER, &registrations.saved(&used));
        if let Err(error) = info.with_data_dir(save).await {
            tracing::error!(
                %error,
                "failed to save the registered endpoints; a restart would use older ones"
            );
            changes.mark_changed();
        }
        tokio::time::sleep(SAVE_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests;
