//! Deletes the modules that no Plugin names, neither in the config nor in its history.
//!
//! They are kept for a while, so that an upload can finish and its Plugin can be applied. Every
//! member measures that time on its own clock, and only the leader deletes. A restart starts the
//! time again, so it can delay a deletion but never hasten one.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use model::ConfigRevision;
use node_base::blocking;
use proxy_config::{ConfigSet, Kind, ModuleId, ResourceId, parse_value};
use store_mvcc::{
    Caller, Command, Compare, CompareResult, CompareTarget, DeleteOp, Image, KeyRange, Op, TxnOp,
    config_history,
};
use store_raft::{Role, Store};
use store_server::{LeaderDeadline, Limits, Writer};

use crate::history;
use crate::plugins::chunks::{self, Stored};

const INTERVAL: Duration = Duration::from_secs(60);
/// How long an unused module is kept.
const RETENTION: Duration = Duration::from_secs(24 * 3600);
/// The limit for all unused modules together. Beyond it, the oldest are deleted early.
const UNUSED_BYTES_MAX: usize = 256 << 20;
/// The limit for the modules that only the config history names. Beyond it, those of the oldest
/// versions count as unused.
const HISTORY_BYTES_MAX: usize = 256 << 20;
/// A module that was written or used more recently is never deleted, as its upload may be running.
const RETENTION_MIN: Duration = Duration::from_secs(10 * 60);

/// The task that deletes unused modules.
pub struct Collector<F> {
    pub store: Store,
    pub writer: Writer,
    pub limits: Limits,
    /// Returns the config of an image, or a newer one. It may block.
    pub config: F,
}

impl<F: Fn(&Image) -> ConfigSet + Clone + Send + Sync + 'static> Collector<F> {
    /// Never returns.
    pub async fn run(self) {
        let mut unused = UnusedModules::default();
        loop {
            tokio::time::sleep(INTERVAL).await;
            let (image, config) = (self.store.image(), self.config.clone());
            let found = blocking::run(move || find_unused(&image, config)).await;
            let now = Instant::now();
            unused.update(found, now);
            if self.store.status().role == Role::Leader {
                for (module, stored) in unused.expired(now) {
                    self.delete(module, stored).await;
                }
            }
        }
    }

    /// Admission rejects the deletion if a Plugin has named the module in the meantime.
    async fn delete(&self, module: &ModuleId, stored: Stored) {
        let command = deletion(module, stored);
        let deadline = LeaderDeadline::internal(&self.limits);
        let result = self.writer.submit(&Caller::Internal, command, deadline);
        if let Err(status) = result.await {
            let (digest, error) = (&module.digest, status.message());
            tracing::warn!(%digest, error, "failed to delete an unused module; retrying");
        }
    }
}

fn find_unused(image: &Image, config: impl Fn(&Image) -> ConfigSet) -> BTreeMap<ModuleId, Stored> {
    let mut modules = chunks::list(image);
    if !modules.is_empty() {
        let config = config(image);
        let plugins = config.of_kind(Kind::Plugin);
        let used: BTreeSet<_> = plugins.filter_map(|plugin| plugin.module()).collect();
        modules.retain(|module, _| !used.contains(module));
        keep_for_history(image, &mut modules, HISTORY_BYTES_MAX);
    }
    modules
}

/// Removes from `unused` the modules that a rollback would need, newest first, up to `bytes_max`.
/// Those of the last change are always kept, because a roll-out may be reverted.
fn keep_for_history(image: &Image, unused: &mut BTreeMap<ModuleId, Stored>, bytes_max: usize) {
    let oldest = image.oldest_config_revision();
    let last = history::versions(image).next_back();
    let before_last = last.map_or(oldest, |last| history::preceding(last.number).max(oldest));
    let mut bytes = 0;
    for module in replaced_modules(image, before_last, image.config_revision()) {
        bytes += unused.remove(&module).map_or(0, |stored| stored.bytes);
    }
    for module in replaced_modules(image, oldest, before_last).iter().rev() {
        bytes += unused.get(module).map_or(0, |stored| stored.bytes);
        if bytes > bytes_max {
            return;
        }
        unused.remove(module);
    }
}

/// The modules of the Plugins that the versions in a range replaced or deleted, oldest first.
fn replaced_modules(
    image: &Image,
    after: ConfigRevision,
    through: ConfigRevision,
) -> Vec<ModuleId> {
    let range = config_history::previous_values(after, through);
    let modules = image.live(&range).filter_map(|kv| {
        let key = config_history::config_key(kv.key())?;
        let key = String::from_utf8_lossy(&key);
        ResourceId::from_key(&key).filter(|id| id.kind == Kind::Plugin)?;
        parse_value(&key, kv.value()).ok()?.module()
    });
    modules.collect()
}

/// Deletes a module, unless an upload has written to it again.
fn deletion(module: &ModuleId, stored: Stored) -> Command {
    let range = KeyRange::prefix(module.prefix());
    Command::Txn(TxnOp {
        compares: vec![Compare {
            range: range.clone(),
            result: CompareResult::Less,
            target: CompareTarget::Mod(stored.mod_revision + 1),
        }],
        success: vec![Op::Delete(DeleteOp::new(range))],
        failure: Vec::new(),
    })
}

/// Tracks for how long each module has been unused and unchanged.
#[derive(Default)]
struct UnusedModules(BTreeMap<ModuleId, Unused>);

struct Unused {
    stored: Stored,
    since: Instant,
}

impl UnusedModules {
    fn update(&mut self, found: BTreeMap<ModuleId, Stored>, now: Instant) {
        let tracked = found.into_iter().map(|(module, stored)| {
            let known = self.0.get(&module).filter(|known| known.stored == stored);
            let since = known.map_or(now, |known| known.since);
            (module, Unused { stored, since })
        });
        self.0 = tracked.collect();
    }

    /// The modules to delete, oldest first.
    fn expired(&self, now: Instant) -> Vec<(&ModuleId, Stored)> {
        let mut by_age: Vec<_> = self.0.iter().collect();
        by_age.sort_by_key(|(_, unused)| (unused.since, unused.stored.mod_revision));
        let mut bytes: usize = self.0.values().map(|unused| unused.stored.bytes).sum();
        let mut expired = Vec::new();
        for (module, unused) in by_age {
            let is_full = bytes > UNUSED_BYTES_MAX;
            if now - unused.since >= if is_full { RETENTION_MIN } else { RETENTION } {
                bytes -= unused.stored.bytes;
                expired.push((module, unused.stored));
            }
        }
        expired
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::testing::Recorder;
    use crate::plugins::testing::{TestStore, id_of, plugin};

    fn expired(unused: &UnusedModules, now: Instant) -> Vec<ModuleId> {
        let expired = unused.expired(now).into_iter();
        expired.map(|(module, _)| module.clone()).collect()
    }

    #[test]
    fn a_module_expires_once_it_has_been_unused_and_unchanged_for_the_retention() {
        let mut store = TestStore::new();
        for module in [b"used", b"idle", b"busy"] {
            store.upload(module);
        }
        let config = |_: &Image| ConfigSet::from_iter([plugin("a", b"used")]);
        let (mut unused, start) = (UnusedModules::default(), Instant::now());
        unused.update(find_unused(&store.image(), config), start);
        store.upload(b"busy");
        let later = start + RETENTION - INTERVAL;
        unused.update(find_unused(&store.image(), config), later);
        assert!(expired(&unused, later).is_empty());
        assert_eq!(expired(&unused, start + RETENTION), [id_of(b"idle")]);
    }

    #[test]
    fn beyond_the_size_limit_the_oldest_expire_early() {
        let half = |mod_revision: u8| {
            let stored = Stored {
                bytes: UNUSED_BYTES_MAX / 2,
                mod_revision: mod_revision.into(),
            };
            (id_of(&[mod_revision]), stored)
        };
        let (mut unused, start) = (UnusedModules::default(), Instant::now());
        unused.update((1..=4).map(half).collect(), start);
        assert!(expired(&unused, start + INTERVAL).is_empty());
        let oldest = [id_of(&[1]), id_of(&[2])];
        assert_eq!(expired(&unused, start + RETENTION_MIN), oldest);
    }

    #[test]
    fn the_history_keeps_the_modules_of_its_newest_versions() {
        let modules = [b"first", b"other", b"third", b"final"];
        let mut recorder = Recorder::default();
        for module in modules {
            let plugin = plugin("a", module);
            recorder.set(&[(plugin.key().into(), plugin.canonical_json().into())].into());
        }
        let unused_within = |bytes_max| {
            let stored = Stored {
                bytes: 5,
                mod_revision: 1,
            };
            let mut unused = modules[..3].iter().map(|it| (id_of(*it), stored)).collect();
            keep_for_history(&recorder.machine.image(), &mut unused, bytes_max);
            unused.into_keys().collect::<BTreeSet<_>>()
        };
        assert_eq!(unused_within(15), BTreeSet::new());
        assert_eq!(unused_within(10), [id_of(b"first")].into());
        assert_eq!(unused_within(0), [id_of(b"first"), id_of(b"other")].into());
    }

    #[test]
    fn a_deletion_spares_a_module_that_was_written_again() {
        let (mut store, module) = (TestStore::new(), id_of(b"module"));
        let current = |store: &TestStore| deletion(&module, chunks::list(&store.image())[&module]);
        store.upload(b"module");
        let stale = current(&store);
        store.upload(b"module");
        store.commit(stale);
        assert_eq!(chunks::read(&store.image(), &module).unwrap(), b"module");
        store.commit(current(&store));
        assert!(chunks::list(&store.image()).is_empty());
    }
}
