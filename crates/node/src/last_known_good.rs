//! The last-known-good config on the node's own disk. The proxy serves from it at boot, before Raft
//! and gossip are up, or if they never come up.
//!
//! It consists of a base file and a journal of changes since the base was written.

pub(crate) mod file;
pub(crate) mod journal;
#[cfg(test)]
mod tests;

use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use model::{ConfigRevision, MeshId};
use proxy_config::ConfigSet;
use serde::{Deserialize, Serialize};

use file::{LoadError, read, write};
use journal::{Journal, JournalEntry};

/// The file's name in the data directory.
pub(crate) const FILE: &str = "last-known-good.json";
/// The file's header; the number is the format version.
pub(crate) const HEADER: &str = "skein last-known-good 1 ";
/// The base is rewritten when the journal is larger than both the base and this. So each byte is
/// written about twice, and a start reads at most twice the size of the config.
const JOURNAL_BYTES_MIN: usize = 64 << 10;

/// The stored form of a config.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LastKnownGood {
    /// The mesh that the config belongs to.
    pub(crate) mesh_id: Option<MeshId>,
    pub(crate) config_revision: ConfigRevision,
    /// The store key and canonical JSON of each resource.
    pub(crate) resources: Vec<(String, String)>,
}

impl LastKnownGood {
    /// Loads the base and replays the journal. Returns `None` if the node has never run a config.
    pub(crate) fn load(data_dir: &Path) -> Result<Option<Self>, LoadError> {
        let loaded = read(data_dir.join(FILE), HEADER)?;
        Ok(loaded.map(|(base, checksum)| journal::replay(data_dir, checksum, base)))
    }
}

/// Keeps the last-known-good config up to date, with writes proportional to each change.
#[derive(Debug)]
pub(crate) struct ConfigWriter {
    data_dir: PathBuf,
    /// What this process has written. If `None`, the next save rewrites the base.
    written: Mutex<Option<Written>>,
}

#[derive(Debug)]
struct Written {
    resources: ConfigSet,
    /// The size of the base file.
    bytes: usize,
    journal: Journal,
}

impl ConfigWriter {
    pub(crate) fn new(data_dir: PathBuf) -> Self {
        Self {
            data_dir,
            written: Mutex::default(),
        }
    }

    /// Durably saves a config. A crash at any point leaves either this config or the previous one.
    pub(crate) fn save(
        &self,
        resources: &ConfigSet,
        mesh_id: Option<MeshId>,
        config_revision: ConfigRevision,
    ) -> std::io::Result<()> {
        let text = |resource: &proxy_config::Resource| {
            String::from_utf8_lossy(&resource.canonical_json()).into_owned()
        };
        let mut guard = self.written.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(mut written) = guard.take() {
            let changed = resources.changed_since(&written.resources);
            let changed = changed.map(|id| {
                (
                    id.key(),
                    resources.resource(&id).map(|resource| text(resource)),
                )
            });
            let entry = JournalEntry {
                mesh_id,
                config_revision,
                changed: changed.collect(),
            };
            let line = entry.line()?;
            if written.journal.bytes + line.len() <= written.bytes.max(JOURNAL_BYTES_MIN) {
                written.journal.append(&line)?;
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
            resources: all,
        };
        let (checksum, bytes) = write(&self.data_dir.join(FILE), HEADER, &base)?;
        *guard = Some(Written {
            resources: resources.clone(),
            bytes,
            journal: Journal::create(&self.data_dir, checksum)?,
        });
        Ok(())
    }

    /// Merges the journal into the base file, which is the only one that older versions read.
    pub(crate) fn compact(&self) -> std::io::Result<()> {
        let mut guard = self.written.lock().unwrap_or_else(PoisonError::into_inner);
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
