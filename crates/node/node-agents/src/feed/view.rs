//! The entries that one class of agents receives, except for endpoints. All agents of the class
//! share the view.

use std::sync::Arc;

use model::{INTERNAL_PREFIX, MODULE_PREFIX};
use node_proxy::{acme, tickets};
use proxy_config::compiled::TargetNode;
use proxy_config::{Compiled, Kind, NodeClass, Selection};

use crate::feed::catalog::Catalog;
use crate::feed::entry::{Entries, Entry, below, changes, set};
use crate::wire::{CANARIES_KEY, EDITION_KEY, MIGRATED_KEY, ROLLBACK_KEY, Section};

/// Cheap to clone.
#[derive(Clone)]
pub(super) struct View {
    pub(super) catalog: Arc<Catalog>,
    pub(super) entries: Entries,
    pub(super) selection: Selection,
    /// The subset of `entries` that holds records.
    certificates: Entries,
    /// Kept only while the mesh has managed certificates.
    compiled: Option<CompiledFor>,
}

/// The config of one agent of the class.
#[derive(Clone)]
struct CompiledFor {
    agent: TargetNode,
    compiled: Compiled,
}

impl View {
    pub(super) fn new(class: NodeClass) -> Self {
        Self {
            catalog: Arc::default(),
            entries: Entries::new(),
            selection: Selection::new(class),
            certificates: Entries::new(),
            compiled: None,
        }
    }

    /// The view of a newer catalog, under which `agent` is of this view's class.
    pub(super) fn advanced(&self, catalog: Arc<Catalog>, agent: &TargetNode) -> Self {
        let mut next = Self {
            catalog,
            ..self.clone()
        };
        next.selection.advance(&next.catalog.config);
        next.update_config(self);
        if next.catalog.config_revision != self.catalog.config_revision
            || !next.catalog.certificates.ptr_eq(&self.catalog.certificates)
        {
            next.update_certificates(agent);
        }
        if next.catalog.config_revision != self.catalog.config_revision
            || next.catalog.ticket_keys != self.catalog.ticket_keys
        {
            let entry = next.catalog.ticket_keys.clone();
            let entry = entry.filter(|_| tickets::is_needed_by(next.selection.resources()));
            let key = format!("{INTERNAL_PREFIX}{}", tickets::KEY);
            set(&mut next.entries, &key.into(), entry);
        }
        next
    }

    fn update_config(&mut self, before: &Self) {
        if self.catalog.migration != before.catalog.migration {
            let values = self.catalog.migration.clone();
            for (key, value) in [EDITION_KEY, MIGRATED_KEY].into_iter().zip(values) {
                let entry = value.map(|value| Entry::plain(value, 0));
                set(&mut self.entries, &key.into(), entry);
            }
        }
        if self.catalog.last_rollback != before.catalog.last_rollback {
            let number = Some(self.catalog.last_rollback.0).filter(|it| *it > 0);
            let entry = number.map(|it| Entry::plain(it.to_string().into(), 0));
            set(&mut self.entries, &ROLLBACK_KEY.into(), entry);
        }
        let staged = self
            .catalog
            .staged
            .as_ref()
            .filter(|_| self.catalog.is_ahead());
        let canaries = staged.map(|it| it.canaries()).filter(|it| !it.is_empty());
        let entry = canaries.map(|it| Entry::plain(serde_json::json!(it).to_string().into(), 0));
        set(&mut self.entries, &CANARIES_KEY.into(), entry);
        let resources = self.selection.resources();
        let mut has_plugin_change = false;
        for id in resources.changed_since(before.selection.resources()) {
            has_plugin_change |= id.kind == Kind::Plugin;
            let entry = resources.resource(&id).map(Entry::of_resource);
            set(&mut self.entries, &id.key().into(), entry);
        }
        if has_plugin_change {
            for (key, _) in below(&before.entries, MODULE_PREFIX) {
                self.entries.remove(key);
            }
            let plugins = resources.of_kind(Kind::Plugin);
            for module in plugins.filter_map(|plugin| plugin.module()) {
                for (key, chunk) in below(&self.catalog.modules, &module.prefix()) {
                    self.entries.insert(key.clone(), chunk.clone());
                }
            }
        }
    }

    fn update_certificates(&mut self, agent: &TargetNode) {
        let catalog = &self.catalog;
        let previous = self.compiled.take();
        let mut needed = Entries::new();
        if !catalog.certificates.is_empty() {
            // Compiling is incremental only for the same node.
            let class = catalog.terms.class_of(agent);
            let previous = previous.filter(|it| catalog.terms.class_of(&it.agent) == class);
            let agent = previous.as_ref().map_or(agent, |it| &it.agent).clone();
            let previous = previous.as_ref().map(|it| &it.compiled);
            let revision = catalog.config_revision;
            let compiled = catalog.linked.compile(&agent, previous, revision);
            let copies = acme::CopyFilter::new(&compiled);
            for (key, entry) in &catalog.certificates {
                let Some(Section::Records(relative)) = Section::of(key) else {
                    continue;
                };
                let prefix = key.strip_suffix(relative).unwrap_or_default();
                let exists = |other: &str| {
                    catalog
                        .certificates
                        .contains_key(format!("{prefix}{other}").as_str())
                };
                if acme::is_needed_by(relative, &compiled.config, exists)
                    && !matches!(entry, Entry::Record(it) if copies.withholds(relative, it))
                {
                    needed.insert(key.clone(), entry.clone());
                }
            }
            self.compiled = Some(CompiledFor { agent, compiled });
        }
        for (key, entry) in changes(&self.certificates, &needed) {
            set(&mut self.entries, key, entry.cloned());
        }
        self.certificates = needed;
    }
}
