//! What an agent holds of the store, and how an update reaches its proxy.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use control_api::agent as pb;
use lifecycle::block_in_place;
use model::{ConfigRevision, MeshId};
use node_base::state::active_config::ActiveConfig;
use node_config::plugins::cache::ModuleCache;
use node_proxy::discovery::registrations::Registrations;
use node_trust::records::RecordSet;
use proxy_config::migration::{CURRENT, Edition, OLDEST, migrate, source_edition};
use proxy_config::{Change, ConfigSet, ModuleId};
use proxy_server::{ProxyServer, UsedServices};
use tokio::sync::watch;

use crate::source::{FeedSource, ReceivedConfig};
use crate::wire::{
    self, CANARIES_KEY, EDITION_KEY, MIGRATED_KEY, ROLLBACK_KEY, SAMPLE_MARK, Section,
};

/// How long deletions wait for the config that no longer needs them to become active.
const ACTIVATION_TIMEOUT: Duration = Duration::from_secs(5);
/// An update with more entries than this is applied off the runtime's thread.
const INLINE_ENTRIES_MAX: usize = 64;

/// The parts of the data plane that the feed supplies.
pub struct Consumers {
    pub proxy: Arc<ProxyServer>,
    pub registrations: Arc<Registrations>,
    pub modules: Arc<ModuleCache>,
    pub active: watch::Receiver<Arc<ActiveConfig>>,
}

/// All pages of one update.
#[derive(Debug, Default)]
pub struct Update {
    pub(crate) entries: Vec<pb::Entry>,
    pub(crate) deleted: Vec<String>,
    pub(crate) position: pb::Position,
    pub(crate) stamp: Option<u64>,
}

/// The entries that an agent holds.
pub struct Replica {
    consumers: Consumers,
    digests: BTreeMap<String, u64>,
    position: pb::Position,
    /// The stamp of the config at `position`.
    pub(crate) stamp: Option<u64>,
    rewinds: u64,
    /// Whether an update has arrived since the start.
    is_synced: bool,
    /// The resources as the servers have sent them.
    stored: ConfigSet,
    first_edition: Edition,
    config: watch::Sender<ReceivedConfig>,
    chunks: BTreeMap<String, Bytes>,
    /// `None` until the first update, so that the certificates on disk keep serving.
    certificates: watch::Sender<Option<Arc<RecordSet>>>,
}

impl Replica {
    /// Starts from the config and the endpoints that the proxy is serving.
    pub fn new(consumers: Consumers) -> Self {
        let active = consumers.active.borrow().clone();
        let resources = active.resources().clone();
        let config = resources
            .resources()
            .map(|it| (it.key(), it.canonical_json()));
        let endpoints = consumers.registrations.key_values().into_iter();
        let held = config.chain(endpoints.map(|(key, value)| (key, value.into_bytes())));
        let sampled = consumers.registrations.sampled().into_iter();
        let held = held.chain(sampled.map(|it| (wire::endpoint_prefix(&it), SAMPLE_MARK.into())));
        let first_edition = source_edition(&resources);
        let edition = wire::encode_edition(first_edition);
        let held = held.chain(edition.map(|value| (EDITION_KEY.to_owned(), value)));
        Self {
            digests: held.map(|(key, it)| (key, wire::digest(&it))).collect(),
            position: pb::Position {
                mesh_id: active.mesh_id.map_or(0, |id| id.0),
                revision: consumers.registrations.revision(active.mesh_id),
                config_revision: active.revision().0,
                staged_version: 0,
            },
            stamp: None,
            rewinds: 0,
            is_synced: false,
            stored: resources.clone(),
            first_edition,
            config: watch::Sender::new(ReceivedConfig {
                mesh_id: active.mesh_id,
                revision: active.revision(),
                canaries: BTreeSet::new(),
                last_rollback: ConfigRevision::default(),
                stamp: None,
                rewinds: 0,
                resources,
            }),
            chunks: BTreeMap::new(),
            certificates: watch::Sender::new(None),
            consumers,
        }
    }

    pub fn config_source(&self) -> FeedSource {
        FeedSource::new(self.config.subscribe())
    }

    pub fn certificates(&self) -> watch::Receiver<Option<Arc<RecordSet>>> {
        self.certificates.subscribe()
    }

    pub fn used_services(&self) -> &UsedServices {
        self.consumers.proxy.used_services()
    }

    /// The number of Services of whose instances this is only a sample.
    pub(crate) fn sampled_count(&self) -> usize {
        self.consumers.registrations.sampled().len()
    }

    /// The request that resumes from this state.
    pub fn request(&self, data_key: Bytes) -> pb::SubscribeRequest {
        pb::SubscribeRequest {
            data_key,
            mesh_id: self.position.mesh_id,
            revision: self.position.revision,
            config_revision: self.position.config_revision,
            digests: self.digests.clone(),
        }
    }

    /// Prepares for a stream that starts at `first`. A server starts below this agent's version
    /// only after a quorum has confirmed that the version is lost.
    pub(crate) fn resume_at(&mut self, first: &pb::Position) {
        let (from, to) = (self.position.config_revision, first.config_revision);
        if first.mesh_id == self.position.mesh_id && to < from {
            tracing::warn!(from, to, "the mesh's history went back; following it");
            self.rewinds += 1;
        }
    }

    /// The keys that are held, but are not among `entries`.
    pub(crate) fn missing_from(&self, entries: &[pb::Entry]) -> Vec<String> {
        let present: BTreeSet<&String> = entries.iter().map(|entry| &entry.key).collect();
        let missing = self.digests.keys().filter(|key| !present.contains(key));
        missing.cloned().collect()
    }

    /// Applies an update, make before break: what the new config needs is in place before it
    /// becomes active, and what only the old one needs stays until then.
    pub async fn apply(&mut self, update: Update) {
        let (config, others): (Vec<_>, Vec<_>) =
            changes(&update).partition(|change| Section::of(change.key) == Some(Section::Config));
        let (puts, deletions): (Vec<_>, Vec<_>) =
            others.into_iter().partition(|it| it.entry.is_some());
        self.position = update.position;
        self.stamp = update.stamp;
        let mut is_config_new = false;
        offload(puts.len() + config.len(), || {
            self.apply_beside_config(&puts);
            is_config_new = self.apply_config(&config);
        });
        self.is_synced = true;
        if deletions.is_empty() {
            return;
        }
        if is_config_new {
            let (mesh_id, revision) = (self.mesh_id(), self.position.config_revision);
            let stamp = self.stamp;
            let is_active = |it: &Arc<ActiveConfig>| {
                it.mesh_id == mesh_id
                    && it.revision() >= ConfigRevision(revision)
                    && it.stamp == stamp
            };
            let activated = self.consumers.active.wait_for(is_active);
            // After the timeout the deletions matter more: they may be of dead endpoints.
            drop(tokio::time::timeout(ACTIVATION_TIMEOUT, activated).await);
        }
        offload(deletions.len(), || self.apply_beside_config(&deletions));
    }

    fn mesh_id(&self) -> Option<MeshId> {
        Some(MeshId(self.position.mesh_id)).filter(|id| id.0 != 0)
    }

    /// Returns whether the reconciler has a config to apply.
    fn apply_config(&mut self, changes: &[KeyChange<'_>]) -> bool {
        changes.iter().for_each(|change| self.record(change));
        let before = self.config.borrow().clone();
        let mut next = ReceivedConfig {
            mesh_id: self.mesh_id(),
            revision: ConfigRevision(self.position.config_revision),
            stamp: self.stamp,
            rewinds: self.rewinds,
            ..before.clone()
        };
        if let Some(change) = changes.iter().find(|it| it.key == EDITION_KEY) {
            let decoded = change.entry.map(|it| wire::decode_edition(&it.value));
            self.first_edition = decoded.unwrap_or(OLDEST);
        }
        if let Some(change) = changes.iter().find(|it| it.key == CANARIES_KEY) {
            let decoded = change.entry.map(|it| serde_json::from_slice(&it.value));
            next.canaries = decoded.and_then(Result::ok).unwrap_or_default();
        }
        if let Some(change) = changes.iter().find(|it| it.key == ROLLBACK_KEY) {
            let decoded = change.entry.map(|it| serde_json::from_slice(&it.value));
            next.last_rollback = ConfigRevision(decoded.and_then(Result::ok).unwrap_or(0));
        }
        let resources = changes.iter().filter(|it| {
            ![EDITION_KEY, MIGRATED_KEY, CANARIES_KEY, ROLLBACK_KEY].contains(&it.key)
        });
        if !changes.is_empty() {
            self.stored.apply(resources.map(KeyChange::stored));
            let is_migrated = self.digests.contains_key(MIGRATED_KEY);
            let first = if is_migrated {
                CURRENT
            } else {
                self.first_edition
            };
            next.resources = migrate(&self.stored, first);
        }
        let is_new = !self.is_synced
            || next.stamp != before.stamp
            || next.canaries != before.canaries
            || (next.mesh_id, next.revision) != (before.mesh_id, before.revision)
            || next.resources.changed_since(&before.resources).count() > 0;
        let is_published = is_new && next.revision.0 > 0;
        if is_published {
            self.config.send_replace(next);
        }
        is_published
    }

    fn apply_beside_config(&mut self, changes: &[KeyChange<'_>]) {
        let (mut endpoints, mut sampled) = (Vec::new(), Vec::new());
        let mut records = Vec::new();
        let mut has_module_change = false;
        for change in changes {
            match Section::of(change.key) {
                Some(Section::Endpoints) => match wire::marked_service(change.key) {
                    Some(service) => sampled.push((service, change.entry.is_some())),
                    None => endpoints.push(change.stored()),
                },
                Some(Section::Records(key)) => records.push((key, change.entry)),
                Some(Section::Modules) => {
                    has_module_change = true;
                    match change.entry {
                        Some(it) => self.chunks.insert(it.key.clone(), it.value.clone()),
                        None => self.chunks.remove(change.key),
                    };
                }
                Some(Section::Config) | None => continue,
            }
            self.record(change);
        }
        if has_module_change {
            self.supply_modules();
        }
        if !records.is_empty() || !self.is_synced {
            self.apply_records(&records);
        }
        let registrations = &self.consumers.registrations;
        let changed = registrations.receive(&endpoints, self.mesh_id(), self.position.revision);
        if !changed.is_empty() {
            self.consumers.proxy.set_discovered(changed);
        }
        if !sampled.is_empty() {
            registrations.set_sampled(&sampled);
            self.consumers.proxy.set_sampled(sampled);
        }
    }

    fn supply_modules(&self) {
        let mut modules = BTreeMap::<ModuleId, Vec<Bytes>>::new();
        for (key, chunk) in &self.chunks {
            if let Some(module) = ModuleId::of_chunk(key.as_bytes()) {
                modules.entry(module).or_default().push(chunk.clone());
            }
        }
        self.consumers.modules.supply(modules);
    }

    fn apply_records(&self, changes: &[(&str, Option<&pb::Entry>)]) {
        let held = self.certificates.borrow().clone();
        let mut records = held.map(Arc::unwrap_or_clone).unwrap_or_default();
        for &(key, entry) in changes {
            match entry.map(|entry| wire::decode_record(&entry.value)) {
                Some(Ok(record)) => drop(records.insert(key.to_owned(), record)),
                // The parser's message could quote a part of the value.
                Some(Err(_)) => tracing::warn!(key, "ignoring a record that cannot be decoded"),
                None => drop(records.remove(key)),
            }
        }
        self.certificates.send_replace(Some(Arc::new(records)));
    }

    fn record(&mut self, change: &KeyChange<'_>) {
        match change.entry {
            Some(it) => self.digests.insert(it.key.clone(), wire::digest(&it.value)),
            None => self.digests.remove(change.key),
        };
    }
}

/// One change of an update.
struct KeyChange<'a> {
    key: &'a str,
    /// `None` if the key is deleted.
    entry: Option<&'a pb::Entry>,
}

impl<'a> KeyChange<'a> {
    fn stored(&self) -> Change<'a> {
        Change {
            key: self.key.as_bytes(),
            value: self.entry.map(|entry| &entry.value[..]),
            mod_revision: self.entry.map_or(0, |entry| entry.mod_revision),
        }
    }
}

fn changes(update: &Update) -> impl Iterator<Item = KeyChange<'_>> {
    let puts = update.entries.iter().map(|entry| KeyChange {
        key: &entry.key,
        entry: Some(entry),
    });
    let deleted = update.deleted.iter();
    puts.chain(deleted.map(|key| KeyChange { key, entry: None }))
}

fn offload(entries: usize, work: impl FnOnce()) {
    if entries > INLINE_ENTRIES_MAX {
        block_in_place(work);
    } else {
        work();
    }
}
