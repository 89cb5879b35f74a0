//! Deletes the modules that no Plugin names: previous versions, and abandoned uploads.
//!
//! They are kept for a while, so that an upload can finish and an update can be rolled back. Every
//! member measures that time on its own clock, and only the leader deletes. A restart starts the
//! time again, so it can delay a deletion but never hasten one.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use proxy_config::{ConfigSet, Kind, ModuleId};
use store_mvcc::{
    Caller, Command, Compare, CompareResult, CompareTarget, DeleteOp, Image, KeyRange, Op, TxnOp,
};
use store_raft::{Role, Store};
use store_server::{LeaderDeadline, Limits, Writer};

use crate::blocking;
use crate::plugins::chunks::{self, Stored};

const INTERVAL: Duration = Duration::from_secs(60);
/// How long an unused module is kept.
const RETENTION: Duration = Duration::from_secs(24 * 3600);
/// The limit for all unused modules together. Beyond it, the oldest are deleted early.
const UNUSED_BYTES_MAX: usize = 256 << 20;
/// A module that was written or used more recently is never deleted, as its upload may be running.
const RETENTION_MIN: Duration = Duration::from_secs(10 * 60);

/// The task that deletes unused modules.
pub(crate) struct Collector<F> {
    pub(crate) store: Store,
    pub(crate) writer: Writer,
    pub(crate) limits: Limits,
    /// Returns the config of an image, or a newer one. It may block.
    pub(crate) config: F,
}

impl<F: Fn(&Image) -> ConfigSet + Clone + Send + Sync + 'static> Collector<F> {
    /// Never returns.
    pub(crate) async fn run(self) {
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
            let (digest, fault) = (&module.digest, status.message());
            tracing::warn!(%digest, fault, "failed to delete an unused module; retrying");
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
    }
    modules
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
