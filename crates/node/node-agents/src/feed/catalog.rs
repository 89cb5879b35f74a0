//! Everything in one image that any agent may need. A server builds it once per change.

use std::sync::Arc;

use bytes::Bytes;
use model::{ConfigRevision, ENDPOINT_PREFIX, INTERNAL_PREFIX, NodeName};
use node_config::cache::CachedConfig;
use node_config::migration;
use node_config::staging::record::Current;
use node_proxy::{acme, tickets};
use node_trust::records;
use proxy_config::{ConfigSet, SelectorTerms, Validated};
use store_mvcc::{Image, KeyRange, SharedKeyValue};

use crate::feed::entry::{Endpoints, Entries, Entry};
use crate::feed::samples::Samples;
use crate::wire;

/// Cheap to clone.
#[derive(Clone, Default)]
pub(super) struct Catalog {
    /// Increases with every catalog, also when a repair repeats a revision.
    pub(super) sequence: u64,
    pub(super) revision: i64,
    pub(super) config_revision: ConfigRevision,
    pub(super) last_rollback: ConfigRevision,
    /// As it is stored. Each agent migrates it, so one of 0.6 gets what it can read.
    pub(super) config: ConfigSet,
    /// The values of [`wire::EDITION_KEY`] and [`wire::MIGRATED_KEY`].
    pub(super) migration: [Option<Bytes>; 2],
    /// The last config that linked without errors.
    pub(super) linked: Validated,
    pub(super) terms: SelectorTerms,
    pub(super) endpoints: Endpoints,
    pub(super) samples: Samples,
    /// The chunks of the modules that Plugins name.
    pub(super) modules: Entries,
    /// The records of automatic HTTPS, including those that never leave the servers.
    pub(super) certificates: Entries,
    pub(super) ticket_keys: Option<Entry>,
    /// The active roll-out, while it has not reached all nodes.
    pub(super) staged: Option<Current>,
    /// The catalog of the agents that wait for `staged`. It has the same sequence number.
    previous: Option<Arc<Self>>,
}

/// Whether anything that agents get, besides the config, may differ between the images.
pub(super) fn is_changed(before: &Image, after: &Image) -> bool {
    let Ok(changes) = after.changes_since(before.revision() + 1) else {
        return true;
    };
    let mut events = changes.flat_map(|changes| &changes.events);
    events.any(|event| event.kv.key().starts_with(ENDPOINT_PREFIX.as_bytes()))
        || records::changed(before, after, acme::PREFIX)
        || records::changed(before, after, tickets::KEY)
        || records::changed(before, after, migration::CONFINEMENT)
}

impl Catalog {
    /// The catalog that `agent` may receive: this one, or that of the previous version.
    pub(super) fn for_agent<'a>(self: &'a Arc<Self>, agent: &NodeName) -> &'a Arc<Self> {
        let previous = self.previous.as_ref().filter(|_| !self.is_for(agent));
        previous.unwrap_or(self)
    }

    /// Whether `agent` should run this catalog's config.
    pub(super) fn is_for(&self, agent: &NodeName) -> bool {
        let staged = self.staged.as_ref();
        staged.is_none_or(|staged| staged.is_waiting(agent) != self.is_ahead())
    }

    /// Whether only the nodes in a roll-out's stages run this catalog's config.
    pub(super) fn is_ahead(&self) -> bool {
        self.previous.is_some()
    }

    /// Moves to `image`, which is at least as new as `config`. The cost is proportional to the
    /// changes since `before`, the previous image; without one, everything is read again.
    pub(super) fn advance(&mut self, before: Option<&Image>, image: &Image, config: CachedConfig) {
        self.sequence += 1;
        self.revision = image.revision();
        self.staged = config.rollout.clone().filter(Current::is_staged);
        let endpoints = self.endpoints.clone();
        self.read_entries(before, image);
        self.samples.advance(&endpoints, &self.endpoints);
        self.ticket_keys = records::get(image, tickets::KEY).map(Entry::of_record);
        let known = self.previous.take();
        let previous = config.previous.as_deref().map(|config| {
            let mut previous = Self {
                sequence: self.sequence,
                revision: self.revision,
                staged: self.staged.clone(),
                endpoints: self.endpoints.clone(),
                samples: self.samples.clone(),
                certificates: self.certificates.clone(),
                ticket_keys: self.ticket_keys.clone(),
                ..known.as_deref().unwrap_or(&*self).clone()
            };
            previous.set_config(image, config, before.is_none());
            Arc::new(previous)
        });
        self.previous = previous;
        self.set_config(image, &config, before.is_none());
    }

    fn set_config(&mut self, image: &Image, config: &CachedConfig, is_reload: bool) {
        if is_reload {
            self.modules.clear();
        }
        if is_reload || config.config_revision != self.config_revision {
            self.read_modules(image, &config.set);
            let sent = migration::first_edition_for_0_6(image);
            self.migration = [
                wire::encode_edition(sent).map(Bytes::from),
                (sent != migration::first_edition(image)).then(Bytes::new),
            ];
        }
        self.terms.advance(&config.set);
        self.terms.agents_get_all_secrets =
            migration::agents_get_all_secrets_in(image, config.config_revision);
        self.config_revision = config.config_revision;
        self.last_rollback = config.last_rollback;
        self.config = config.stored.clone();
        self.linked = config.checked.clone();
    }

    /// Reads the endpoints and certificates.
    fn read_entries(&mut self, before: Option<&Image>, image: &Image) {
        let certificates = format!("{INTERNAL_PREFIX}{}", acme::PREFIX);
        let changes = before.and_then(|it| image.changes_since(it.revision() + 1).ok());
        if changes.is_none() {
            self.endpoints.clear();
            self.certificates.clear();
        }
        let mut apply = |kv: &SharedKeyValue| {
            if kv.key().starts_with(ENDPOINT_PREFIX.as_bytes()) {
                set_endpoint(&mut self.endpoints, kv);
            } else if kv.key().starts_with(certificates.as_bytes()) {
                let key = String::from_utf8_lossy(&kv.key()[INTERNAL_PREFIX.len()..]);
                let entry = records::get(image, &key).map(Entry::of_record);
                set(&mut self.certificates, kv, entry);
            }
        };
        if let Some(changes) = changes {
            let events = changes.flat_map(|changes| changes.events.iter());
            return events.for_each(|event| apply(&event.kv));
        }
        for prefix in [ENDPOINT_PREFIX, &certificates] {
            let range = KeyRange::prefix(prefix.to_owned());
            image.live(&range).for_each(&mut apply);
        }
    }

    /// A module cannot change while a Plugin names it, so known chunks are not hashed again.
    fn read_modules(&mut self, image: &Image, config: &ConfigSet) {
        let known = std::mem::take(&mut self.modules);
        let plugins = config.of_kind(proxy_config::Kind::Plugin);
        for module in plugins.filter_map(|plugin| plugin.module()) {
            for chunk in image.live(&KeyRange::prefix(module.prefix())) {
                let entry = known.get(&*String::from_utf8_lossy(chunk.key())).cloned();
                let entry = entry.unwrap_or_else(|| Entry::plain(chunk.shared_value(), 0));
                set(&mut self.modules, chunk, Some(entry));
            }
        }
    }
}

fn set_endpoint(endpoints: &mut Endpoints, kv: &SharedKeyValue) {
    let Some(service) = wire::service_of(&String::from_utf8_lossy(kv.key())) else {
        return;
    };
    let entries = endpoints.entry(service.clone()).or_default();
    let entry = || Entry::plain(kv.shared_value(), kv.mod_revision);
    set(entries, kv, (!kv.is_tombstone()).then(entry));
    if entries.is_empty() {
        endpoints.remove(&service);
    }
}

fn set(entries: &mut Entries, kv: &SharedKeyValue, entry: Option<Entry>) {
    let key: Arc<str> = String::from_utf8_lossy(kv.key()).into();
    match entry {
        Some(entry) => entries.insert(key, entry),
        None => entries.remove(&key),
    };
}
