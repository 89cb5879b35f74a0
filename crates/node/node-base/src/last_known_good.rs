//! The last-known-good config on the node's own disk. The proxy serves from it at boot, before Raft
//! and gossip are up, or if they never come up.
//!
//! It consists of a base file and a journal of changes since the base was written. The configs
//! before it are in `previous`.

pub mod file;
pub(crate) mod journal;
pub mod previous;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use file::{LoadError, read, write};
use journal::{Journal, JournalEntry};
use model::{ConfigRevision, MeshId};
use parking_lot::Mutex;
use previous::{Undo, UndoWriter};
use proxy_config::migration::{CURRENT, Edition, OLDEST, named_edition, readable_by_0_6};
use proxy_config::{ConfigSet, Resource};
use serde::{Deserialize, Serialize};

/// The file's name in the data directory.
pub(crate) const FILE: &str = "last-known-good.json";
/// The file's header; the number is the format version.
pub(crate) const HEADER: &str = "skein last-known-good 1 ";
/// The base is rewritten when the journal is larger than both the base and this. So each byte is
/// written about twice, and a start reads at most twice the size of the config.
const JOURNAL_BYTES_MIN: usize = 64 << 10;

/// The stored form of a config.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LastKnownGood {
    /// The mesh that the config belongs to.
    pub mesh_id: Option<MeshId>,
    pub config_revision: ConfigRevision,
    /// The edition that the resources are migrated from, unless the Defaults name one. Skein 0.6
    /// reads it too.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub first_edition: Option<Edition>,
    /// Where 0.4 to 0.6 saved an edition after v0.3.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub later_first_edition: Option<Edition>,
    /// The store key and canonical JSON of each resource.
    pub resources: Vec<(String, String)>,
}

impl LastKnownGood {
    fn first_edition(&self) -> Edition {
        (self.later_first_edition.or(self.first_edition)).unwrap_or(OLDEST)
    }

    /// Loads the base and replays the journal. Returns `None` if the node has never run a config.
    pub fn load(data_dir: &Path) -> Result<Option<Self>, LoadError> {
        let loaded = read(data_dir.join(FILE), HEADER)?;
        Ok(loaded.map(|(base, checksum)| journal::replay(data_dir, checksum, base)))
    }
}

/// Keeps the last-known-good config up to date, with writes proportional to each change.
#[derive(Debug)]
pub struct ConfigWriter {
    data_dir: PathBuf,
    /// What this process has written. If `None`, the next save rewrites the base.
    written: Mutex<Option<Written>>,
    /// `None` until it is first needed.
    undo: Mutex<Option<UndoWriter>>,
}

#[derive(Debug)]
struct Written {
    mesh_id: Option<MeshId>,
    revision: ConfigRevision,
    first_edition: Edition,
    resources: ConfigSet,
    /// The size of the base file.
    bytes: usize,
    journal: Journal,
}

impl ConfigWriter {
    pub fn new(data_dir: PathBuf) -> Self {
        Self {
            data_dir,
            written: Mutex::default(),
            undo: Mutex::default(),
        }
    }

    /// Durably saves a config. A crash at any point leaves either this config or the previous one.
    pub fn save(
        &self,
        resources: &ConfigSet,
        mesh_id: Option<MeshId>,
        config_revision: ConfigRevision,
    ) -> std::io::Result<()> {
        // The next start may be of 0.6, which would reject Defaults with a newer field.
        let resources = &readable_by_0_6(resources);
        let undo = self.undo_of(resources, mesh_id, config_revision);
        let undo_file = undo.map(|undo| self.with_undo_writer(|writer| writer.push(&undo)));
        self.replace(resources, mesh_id, config_revision)?;
        // Synced last, so that it does not delay the config that matters more.
        let synced = undo_file.map(|file| file.and_then(|file| file.sync_data()));
        if let Some(Err(error)) = synced {
            tracing::warn!(%error, "failed to keep the previous config on disk");
        }
        Ok(())
    }

    /// The Plugins of the previous configs, whose modules must stay on disk.
    pub fn previous_plugins(&self) -> Vec<ConfigSet> {
        self.with_undo_writer(|writer| writer.plugins())
    }

    fn with_undo_writer<T>(&self, work: impl FnOnce(&mut UndoWriter) -> T) -> T {
        work(
            self.undo
                .lock()
                .get_or_insert_with(|| UndoWriter::open(&self.data_dir)),
        )
    }

    /// What leads back from `resources` to the saved config, if that is another version of the same
    /// mesh.
    fn undo_of(
        &self,
        resources: &ConfigSet,
        mesh_id: Option<MeshId>,
        revision: ConfigRevision,
    ) -> Option<Undo> {
        let (saved_mesh_id, to, previous, first_edition) = match &*self.written.lock() {
            Some(written) => {
                let previous = changes(resources, &written.resources);
                (
                    written.mesh_id,
                    written.revision,
                    previous,
                    written.first_edition,
                )
            }
            None => {
                let saved = LastKnownGood::load(&self.data_dir).ok()??;
                let first_edition = saved.first_edition();
                let previous = changes_to_saved(resources, saved.resources);
                (
                    saved.mesh_id,
                    saved.config_revision,
                    previous,
                    first_edition,
                )
            }
        };
        let now = SystemTime::now().duration_since(UNIX_EPOCH);
        (saved_mesh_id == mesh_id && to != revision && to.0 > 0).then(|| Undo {
            mesh_id,
            from: revision,
            to,
            first_edition: Some(first_edition),
            replaced_unix: now.unwrap_or_default().as_secs(),
            previous,
        })
    }

    fn replace(
        &self,
        resources: &ConfigSet,
        mesh_id: Option<MeshId>,
        config_revision: ConfigRevision,
    ) -> std::io::Result<()> {
        let mut guard = self.written.lock();
        // While the Defaults name an edition, the saved one matters only for the previous configs.
        let saved = || match &*guard {
            Some(written) => Some(written.first_edition),
            None => Some(LastKnownGood::load(&self.data_dir).ok()??.first_edition()),
        };
        let edition = named_edition(resources).map_or(CURRENT, |named| saved().unwrap_or(named));
        // Only the base file holds it.
        let has_edition = |written: &Written| written.first_edition == edition;
        if let Some(mut written) = guard.take().filter(has_edition) {
            let entry = JournalEntry {
                mesh_id,
                config_revision,
                changed: changes(&written.resources, resources),
            };
            let line = entry.line()?;
            if written.journal.bytes + line.len() <= written.bytes.max(JOURNAL_BYTES_MIN) {
                written.journal.append(&line)?;
                (written.mesh_id, written.revision) = (mesh_id, config_revision);
                written.resources = resources.clone();
                *guard = Some(written);
                return Ok(());
            }
        }
        let all = resources
            .resources()
            .map(|resource| (resource.key(), text(resource)));
        let mut all: Vec<_> = all.collect();
        // Sort as replay does, so that equal configs give equal files.
        all.sort_unstable();
        let base = LastKnownGood {
            mesh_id,
            config_revision,
            first_edition: Some(edition),
            later_first_edition: None,
            resources: all,
        };
        let (checksum, bytes) = write(&self.data_dir.join(FILE), HEADER, &base)?;
        *guard = Some(Written {
            mesh_id,
            revision: config_revision,
            first_edition: edition,
            resources: resources.clone(),
            bytes,
            journal: Journal::create(&self.data_dir, checksum)?,
        });
        Ok(())
    }

    /// Merges the journal into the base file, which is the only one that older versions read.
    pub fn compact(&self) -> std::io::Result<()> {
        let mut guard = self.written.lock();
        let path = self.data_dir.join(FILE);
        // An unreadable file was already reported at startup.
        let Ok(Some((base, checksum))) = read::<LastKnownGood>(path.clone(), HEADER) else {
            return Ok(());
        };
        let newest = journal::replay(&self.data_dir, checksum, base.clone());
        if newest != base {
            *guard = None;
            write(&path, HEADER, &newest)?;
        }
        Ok(())
    }
}

fn text(resource: &Resource) -> String {
    String::from_utf8_lossy(&resource.canonical_json()).into_owned()
}

/// The keys that differ, with their values in `to`.
fn changes(from: &ConfigSet, to: &ConfigSet) -> Vec<(String, Option<String>)> {
    let changed = to.changed_since(from);
    let changed = changed.map(|id| (id.key(), to.resource(&id).map(|it| text(it))));
    changed.collect()
}

/// Like [`changes`], towards the resources in a file.
fn changes_to_saved(from: &ConfigSet, to: Vec<(String, String)>) -> Vec<(String, Option<String>)> {
    let mut to: BTreeMap<String, String> = to.into_iter().collect();
    let mut changed = Vec::new();
    for resource in from.resources() {
        let value = to.remove(&resource.key());
        if value.as_ref() != Some(&text(resource)) {
            changed.push((resource.key(), value));
        }
    }
    changed.extend(to.into_iter().map(|(key, value)| (key, Some(value))));
    changed
}
