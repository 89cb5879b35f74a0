//! A cache of the committed config, parsed and linked once per node.
//!
//! Admission, dry runs and the reconciler share it. Advancing to a newer image costs work
//! proportional to what changed. During a staged roll-out it also holds the previous config, so that
//! a config and the decision about which nodes may run it always come from the same image.

use std::sync::Arc;

use model::{CONFIG_PREFIX, ConfigRevision, NodeName};
use parking_lot::{Mutex, MutexGuard};
use planted::Bug;
use proxy_config::migration::{migrate, readable_by_0_6};
use proxy_config::{Change, ConfigSet, Validated};
use store_mvcc::{Image, KeyRange};

use crate::staging::record::{self, Current};
use crate::{history, migration};

/// The newest committed config requested on this node. Clones share it.
#[derive(Debug, Clone, Default)]
pub struct ConfigCache {
    cached: Arc<Mutex<CachedConfig>>,
}

/// The config of one image.
#[derive(Debug, Clone, Default)]
pub struct CachedConfig {
    /// The image's config revision.
    pub config_revision: ConfigRevision,
    /// The image's store revision; 0 if the cache is empty or invalidated.
    revision: i64,
    /// The committed resources, as they are stored.
    pub stored: ConfigSet,
    /// The same under the current defaults. It differs only while the [`migration`] is pending.
    pub set: ConfigSet,
    /// The last config that linked without errors. Normally this is `set`.
    pub checked: Validated,
    /// The result of the most recently admitted change. It is usually what commits next, and then
    /// need not be parsed or linked again.
    pub expected: Option<Validated>,
    /// The latest version that was a rollback or a revert; 0 if none is known.
    pub last_rollback: ConfigRevision,
    /// The active roll-out.
    pub rollout: Option<Current>,
    /// The config that waiting nodes run; set while the roll-out has not reached all nodes.
    pub previous: Option<Arc<Self>>,
}

impl ConfigCache {
    /// Seeds the cache with the config that this node already runs, so that unchanged resources are
    /// reused.
    pub fn starting_from(checked: Option<Validated>) -> Self {
        let checked = checked.unwrap_or_default();
        let cached = CachedConfig {
            stored: checked.resources().clone(),
            set: checked.resources().clone(),
            checked,
            ..CachedConfig::default()
        };
        Self {
            cached: Arc::new(Mutex::new(cached)),
        }
    }

    /// The config of `image`, or a newer one if the cache is already ahead.
    pub fn at_least(&self, image: &Image) -> MutexGuard<'_, CachedConfig> {
        let mut cached = self.lock();
        cached.advance(image);
        cached
    }

    /// Forces a full reload on the next access, because earlier images may have been corrupt or
    /// from another mesh.
    pub fn invalidate(&self) {
        let mut cached = self.lock();
        (cached.revision, cached.config_revision) = Default::default();
        (cached.rollout, cached.previous) = (None, None);
        cached.last_rollback = ConfigRevision::default();
    }

    fn lock(&self) -> MutexGuard<'_, CachedConfig> {
        self.cached.lock()
    }
}

impl CachedConfig {
    /// The config that `node` should run.
    pub fn for_node(&self, node: &NodeName) -> &Self {
        let is_waiting = self.rollout.as_ref().is_some_and(|it| it.is_waiting(node));
        let previous = self.previous.as_deref().filter(|_| is_waiting);
        previous.unwrap_or(self)
    }

    /// The configs that some node should run, oldest first.
    pub fn served(&self) -> impl Iterator<Item = &Self> {
        self.previous.as_deref().into_iter().chain([self])
    }

    fn advance(&mut self, image: &Image) {
        if image.revision() < self.revision {
            return;
        }
        let before = self.checked.clone();
        if image.config_revision() != self.config_revision || self.revision == 0 {
            self.read(image);
            self.set = migrate(&self.stored, migration::first_edition(image));
            self.link();
            self.previous = None;
            let rollback = history::last_rollback(image, self.config_revision);
            self.last_rollback = rollback.unwrap_or(self.last_rollback);
        }
        self.config_revision = image.config_revision();
        self.revision = image.revision();

        record::refresh(&mut self.rollout, image);
        let known = self.previous.take();
        if let Some(staged) = self.rollout.as_ref().filter(|it| it.is_staged()) {
            // A data key rotation reseals the history without a new config revision.
            let is_current =
                |it: &Arc<Self>| !history::changed_since(image, staged.version(), it.revision);
            let known = known.filter(is_current);
            self.previous = known.or_else(|| Some(Arc::new(self.undone(image, staged, before))));
        }
    }

    /// This config without the staged change. `base` is any linked config, preferably a similar one.
    fn undone(&self, image: &Image, staged: &Current, base: Validated) -> Self {
        let mut stored = self.stored.clone();
        match history::previous_values(image, staged.version()) {
            Some(values) => {
                let changes = values.iter().map(|(key, value)| Change {
                    key,
                    value: value.as_deref(),
                    mod_revision: 0,
                });
                stored.apply_reusing(changes, base.resources());
            }
            None => {
                tracing::error!(
                    version = %staged.version(),
                    "the history lacks the staged version; waiting nodes keep their config"
                );
                stored = readable_by_0_6(base.resources());
            }
        }
        let set = migrate(&stored, migration::first_edition(image));
        Self {
            config_revision: staged.previous_revision(),
            revision: image.revision(),
            last_rollback: self.last_rollback,
            checked: base.next(&set).unwrap_or(base),
            stored,
            set,
            ..Self::default()
        }
    }

    /// Reads the changed keys, or all of them if the history in between was compacted.
    fn read(&mut self, image: &Image) {
        let empty = ConfigSet::default();
        let expected = self.expected.as_ref().map(Validated::resources);
        match image.changes_since(self.revision + 1) {
            Ok(changes) if self.revision > 0 => {
                let kvs = changes.flat_map(|changes| changes.events.iter());
                let kvs = kvs.map(|changed| &changed.kv);
                let config = kvs.filter(|kv| kv.key().starts_with(CONFIG_PREFIX.as_bytes()));
                let config = config.filter(|kv| !planted::is(Bug::HalfConfig) || kv.id().sub == 0);
                let changes = config.map(|kv| Change {
                    key: kv.key(),
                    value: (!kv.is_tombstone()).then_some(kv.value()),
                    mod_revision: kv.mod_revision,
                });
                self.stored
                    .apply_reusing(changes, expected.unwrap_or(&empty));
            }
            _ => {
                let config = KeyRange::prefix(CONFIG_PREFIX);
                let kvs = image.live(&config);
                let kvs = kvs.map(|kv| (kv.shared_key(), kv.shared_value(), kv.mod_revision));
                self.stored = expected.unwrap_or(&self.stored).replaced(kvs);
            }
        }
    }

    fn link(&mut self) {
        let expected = self.expected.take();
        let expected = expected.filter(|expected| expected.is_same_as(&self.set));
        let next = expected.as_ref().unwrap_or(&self.checked).next(&self.set);
        if let Ok(next) = next {
            self.checked = next;
        }
    }
}

#[cfg(test)]
mod tests {
    use node_trust::secrets::data_keys::DataKeys;
    use proxy_config::compiled::TargetNode;
    use proxy_config::{Resource, ResourceId, compile};
    use store_mvcc::{Command, Machine, Proposal, PutOp};
    use store_server::Admission;

    use super::*;
    use crate::admission::ConfigAdmission;

    const KEY: &str = "/skein/config/default/Cluster/a";

    fn cluster(port: u16) -> Command {
        let common = r#""schema":1,"kind":"Cluster","namespace":"default","name":"a""#;
        let value = format!(r#"{{{common},"endpoints":["10.0.0.1:{port}"]}}"#);
        Command::Put(PutOp::new(KEY, value))
    }

    fn apply(machine: &mut Machine, command: Command) {
        if machine.image().config_revision().0 == 0 {
            migration::record_new_mesh(machine);
        }
        let outcome = machine.apply(&Proposal {
            config_guard: Some(machine.image().config_revision()),
            ..Proposal::new(command)
        });
        outcome.result.expect("applied");
    }

    fn resource(set: &ConfigSet) -> Arc<Resource> {
        let id = ResourceId::from_key(KEY).unwrap();
        set.resource(&id).expect("the resource exists").clone()
    }

    fn target() -> TargetNode {
        TargetNode {
            node: "n1".parse().unwrap(),
            labels: Default::default(),
            proxy_ip: [127, 0, 0, 1].into(),
        }
    }

    /// A cluster on port 80 has been admitted, but is not committed yet.
    fn admitted() -> (ConfigCache, Machine) {
        let (cache, machine) = (ConfigCache::default(), Machine::new());
        let admission = ConfigAdmission::new(cache.clone(), DataKeys::for_test());
        admission.admit(&machine.image(), cluster(80)).unwrap();
        (cache, machine)
    }

    #[test]
    fn an_admitted_config_is_not_parsed_or_linked_again() {
        let (cache, mut machine) = admitted();
        let expected = cache.lock().expected.clone().unwrap();
        apply(&mut machine, cluster(80));
        let newest = cache.at_least(&machine.image()).clone();
        assert!(Arc::ptr_eq(
            &resource(expected.resources()),
            &resource(&newest.set)
        ));
        assert!(newest.checked.is_same_as(&newest.set) && newest.expected.is_none());
        let compiled = |checked: &Validated| {
            let config = checked
                .compile(&target(), None, newest.config_revision)
                .config;
            config.clusters.values().next().expect("compiled").clone()
        };
        assert!(Arc::ptr_eq(
            &compiled(&expected),
            &compiled(&newest.checked)
        ));
    }

    #[test]
    fn an_admitted_config_is_reused_after_a_full_reload() {
        let (cache, mut machine) = admitted();
        let expected = cache.lock().expected.clone().unwrap();
        apply(&mut machine, cluster(80));
        // As before the first config of a mesh.
        cache.invalidate();
        let newest = cache.at_least(&machine.image()).clone();
        assert!(Arc::ptr_eq(
            &resource(expected.resources()),
            &resource(&newest.set)
        ));
    }

    #[test]
    fn an_admitted_config_is_discarded_if_another_commits() {
        let (cache, mut machine) = admitted();
        apply(&mut machine, cluster(81));
        let newest = cache.at_least(&machine.image()).clone();
        let config = newest
            .checked
            .compile(&target(), None, newest.config_revision);
        let cluster = config.config.clusters.values().next().unwrap().clone();
        assert_eq!(cluster.endpoints[0].address.port(), 81);
    }

    #[test]
    fn the_config_loaded_from_disk_is_reused() {
        let mut machine = Machine::new();
        apply(&mut machine, cluster(80));
        let image = machine.image();
        let Command::Put(put) = cluster(80) else {
            unreachable!("it is a put")
        };
        let disk = ConfigSet::from_pairs([(put.key, put.value, 0)]);
        let previous = compile(&disk, &target(), None, image.config_revision());
        let cache = ConfigCache::starting_from(previous.checked());
        let newest = cache.at_least(&image).clone();
        let current = newest
            .checked
            .compile(&target(), Some(&previous), newest.config_revision);
        for (before, now) in previous
            .config
            .clusters
            .values()
            .zip(current.config.clusters.values())
        {
            assert!(Arc::ptr_eq(before, now));
        }
        assert_eq!(current.config.clusters.len(), 1);
        assert!(Arc::ptr_eq(&resource(&disk), &resource(&newest.set)));
    }

    #[test]
    fn an_older_image_is_ignored_until_the_cache_is_invalidated() {
        let (cache, mut machine) = (ConfigCache::default(), Machine::new());
        apply(&mut machine, cluster(80));
        let older = machine.image();
        apply(&mut machine, cluster(81));
        let newer = cache.at_least(&machine.image()).config_revision;
        assert_eq!(cache.at_least(&older).config_revision, newer);
        cache.invalidate();
        assert_eq!(
            cache.at_least(&older).config_revision,
            older.config_revision()
        );
    }
}
