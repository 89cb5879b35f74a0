//! The committed config, parsed and linked once for all who need it on this node: the judge of
//! changes, dry runs, and who brings it into force.
//!
//! Owns the way from image to image, at the cost of what changed. Never compiles for a node and
//! never judges.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use model::{CONFIG_PREFIX, ConfigRevision};
use planted::Bug;
use proxy_config::{Change, ConfigSet, Validated};
use store_mvcc::{Image, KeyRange};

/// The newest committed config that anybody here asked for. A clone is another handle.
#[derive(Debug, Clone, Default)]
pub(crate) struct ConfigCache {
    cached: Arc<Mutex<CachedConfig>>,
}

/// The config of one image.
#[derive(Debug, Clone, Default)]
pub(crate) struct CachedConfig {
    /// The image's config revision.
    pub(crate) config_revision: ConfigRevision,
    /// The image's revision; 0: nothing was read yet, or what was is not to be trusted.
    revision: i64,
    /// Its resources.
    pub(crate) set: ConfigSet,
    /// What was last found consistent: `set`, unless that is not.
    pub(crate) checked: Validated,
    /// What the change that was admitted last leads to. Most often it is what comes next, and then
    /// neither parsed nor linked again.
    pub(crate) expected: Option<Validated>,
}

impl ConfigCache {
    /// Begins with what this node ran before: what of it is still committed is shared.
    pub(crate) fn starting_from(checked: Option<Validated>) -> Self {
        let checked = checked.unwrap_or_default();
        let cached = CachedConfig {
            set: checked.resources().clone(),
            checked,
            ..CachedConfig::default()
        };
        Self {
            cached: Arc::new(Mutex::new(cached)),
        }
    }

    /// The config of `image`, or of a newer one that somebody has asked for.
    pub(crate) fn at_least(&self, image: &Image) -> MutexGuard<'_, CachedConfig> {
        let mut cached = self.lock();
        cached.advance(image);
        cached
    }

    /// Reads all of it again the next time: the images that it came from may have been wrong, or
    /// another mesh's.
    pub(crate) fn invalidate(&self) {
        let mut cached = self.lock();
        (cached.revision, cached.config_revision) = Default::default();
    }

    fn lock(&self) -> MutexGuard<'_, CachedConfig> {
        self.cached.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl CachedConfig {
    fn advance(&mut self, image: &Image) {
        if image.revision() < self.revision {
            return;
        }
        if image.config_revision() != self.config_revision || self.revision == 0 {
            self.read(image);
            self.link();
        }
        self.config_revision = image.config_revision();
        self.revision = image.revision();
    }

    /// Reads what changed, or all of it if the history in between was compacted.
    fn read(&mut self, image: &Image) {
        let empty = ConfigSet::default();
        let expected = self.expected.as_ref().map(Validated::resources);
        match image.changes_since(self.revision + 1) {
            Ok(changes) if self.revision > 0 => {
                let kvs = changes.flat_map(|changes| changes.events.iter());
                let kvs = kvs.map(|changed| &changed.kv);
                let config = kvs.filter(|kv| kv.key.starts_with(CONFIG_PREFIX.as_bytes()));
                let config = config.filter(|kv| !planted::is(Bug::HalfConfig) || kv.id().sub == 0);
                let changes = config.map(|kv| Change {
                    key: &kv.key,
                    value: (!kv.is_tombstone()).then_some(&kv.value[..]),
                    mod_revision: kv.mod_revision,
                });
                self.set.apply_reusing(changes, expected.unwrap_or(&empty));
            }
            _ => {
                let config = KeyRange::prefix(CONFIG_PREFIX);
                let kvs = image.live(&config);
                let kvs = kvs.map(|kv| (kv.key.clone(), kv.value.clone(), kv.mod_revision));
                self.set = expected.unwrap_or(&self.set).replaced(kvs);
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
    use proxy_config::compiled::TargetNode;
    use proxy_config::{Resource, ResourceId, compile};
    use store_mvcc::{Command, Machine, Proposal, PutOp};
    use store_server::Admission;

    use super::*;
    use crate::config::admission::ConfigAdmission;
    use crate::secrets::data_keys::DataKeys;

    const KEY: &str = "/skein/config/default/Cluster/a";

    fn cluster(port: u16) -> Command {
        let common = r#""schema":1,"kind":"Cluster","namespace":"default","name":"a""#;
        let value = format!(r#"{{{common},"endpoints":["10.0.0.1:{port}"]}}"#);
        Command::Put(PutOp::new(KEY, value))
    }

    fn apply(machine: &mut Machine, command: Command) {
        let outcome = machine.apply(&Proposal {
            config_guard: Some(machine.image().config_revision()),
            ..Proposal::new(command)
        });
        outcome.result.expect("applied");
    }

    fn resource(set: &ConfigSet) -> Arc<Resource> {
        let id = ResourceId::from_key(KEY).unwrap();
        set.resource(&id).expect("it is there").clone()
    }

    fn target() -> TargetNode {
        TargetNode {
            node: "n1".parse().unwrap(),
            labels: Default::default(),
            proxy_ip: [127, 0, 0, 1].into(),
        }
    }

    /// A cluster at port 80 may be written, and is not yet.
    fn admitted() -> (ConfigCache, Machine) {
        let (cache, machine) = (ConfigCache::default(), Machine::new());
        let admission = ConfigAdmission::new(cache.clone(), DataKeys::for_test());
        admission.admit(&machine.image(), cluster(80)).unwrap();
        (cache, machine)
    }

    #[test]
    fn what_was_admitted_is_neither_parsed_nor_linked_again() {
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
    fn what_was_admitted_is_shared_though_all_is_read_again() {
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
    fn what_was_admitted_and_came_otherwise_does_not_count() {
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
    fn what_ran_before_goes_on_as_it_is() {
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
    fn an_older_image_changes_nothing_unless_the_newer_one_was_wrong() {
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
