//! The last-known-good config on the node's own disk. The proxy serves from it at boot, before Raft
//! and gossip are up, or if they never come up.
//!
//! It consists of a base file and a journal of changes since the base was written.

pub(crate) mod changes;
#[cfg(test)]
mod tests;

use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use model::{ConfigRevision, MeshId};
use proxy_config::ConfigSet;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use changes::{Journal, JournalEntry};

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

/// The file exists but cannot be used.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LoadError {
    #[error("failed to read {path}: {source}")]
    Read {
        path: PathBuf,
        source: std::io::Error,
    },
    #[error("{path} is corrupt ({error}); it is ignored, and will be rebuilt from live data")]
    Corrupt { path: PathBuf, error: String },
}

impl LastKnownGood {
    /// Loads the base and replays the journal. Returns `None` if the node has never run a config.
    pub(crate) fn load(data_dir: &Path) -> Result<Option<Self>, LoadError> {
        let loaded = read(data_dir.join(FILE), HEADER)?;
        Ok(loaded.map(|(base, checksum)| changes::replay(data_dir, checksum, base)))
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
        (mesh_id, config_revision): (Option<MeshId>, ConfigRevision),
    ) -> std::io::Result<()> {
        let text = |item: &proxy_config::Resource| {
            String::from_utf8_lossy(&item.canonical_json()).into_owned()
        };
        let mut guard = self.written.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(mut written) = guard.take() {
            let changed = resources.changed_since(&written.resources);
            let changed =
                changed.map(|id| (id.key(), resources.resource(&id).map(|item| text(item))));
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
        let all = resources.resources().map(|item| (item.key(), text(item)));
        let mut all: Vec<_> = all.collect();
        // Sort as replay does, so that equal configs give equal files.
        all.sort_unstable();
        let base = LastKnownGood {
            mesh_id,
            config_revision,
            resources: all,
        };
        let (sum, bytes) = write(&self.data_dir.join(FILE), HEADER, &base)?;
        *guard = Some(Written {
            resources: resources.clone(),
            bytes,
            journal: Journal::create(&self.data_dir, sum)?,
        });
        Ok(())
    }

    /// Merges the journal into the base file, which is the only one that older versions read.
    pub(crate) fn compact(&self) -> std::io::Result<()> {
        let mut guard = self.written.lock().unwrap_or_else(PoisonError::into_inner);
        let path = self.data_dir.join(FILE);
        // An unreadable file was already reported at startup.
        let Ok(Some((base, sum))) = read::<LastKnownGood>(path.clone(), HEADER) else {
            return Ok(());
        };
        let newest = changes::replay(&self.data_dir, sum, base.clone());
        if newest != base {
            *guard = None;
            write(&path, HEADER, &newest)?;
        }
        Ok(())
    }
}

/// Loads a file; `None` if it does not exist.
pub(crate) fn load<T: DeserializeOwned>(
    path: PathBuf,
    header: &str,
) -> Result<Option<T>, LoadError> {
    Ok(read(path, header)?.map(|(content, _)| content))
}

/// Replaces a file atomically and durably.
pub(crate) fn save<T: Serialize>(path: &Path, header: &str, content: &T) -> std::io::Result<()> {
    write(path, header, content).map(drop)
}

/// Like [`load`], and also returns the checksum.
fn read<T: DeserializeOwned>(path: PathBuf, header: &str) -> Result<Option<(T, u32)>, LoadError> {
    let bytes = match std::fs::read(&path) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
        Err(source) => return Err(LoadError::Read { path, source }),
    };
    match decode(&bytes, header) {
        Ok(found) => Ok(Some(found)),
        Err(error) => Err(LoadError::Corrupt { path, error }),
    }
}

/// Like [`save`], and returns the checksum and size of the file.
fn write<T: Serialize>(path: &Path, header: &str, content: &T) -> std::io::Result<(u32, usize)> {
    let (bytes, sum) = framed(header, &serde_json::to_vec(content)?);
    store_disk::replace_file(path, &bytes)?;
    Ok((sum, bytes.len()))
}

/// The bytes of a file with this body, and its checksum.
pub(crate) fn framed(header: &str, body: &[u8]) -> (Vec<u8>, u32) {
    let sum = crc32fast::hash(body);
    let header = format!("{header}{sum:08x}\n");
    ([header.as_bytes(), body].concat(), sum)
}

fn decode<T: DeserializeOwned>(bytes: &[u8], prefix: &str) -> Result<(T, u32), String> {
    let end = bytes
        .iter()
        .position(|&byte| byte == b'\n')
        .ok_or("it has no header line")?;
    let (header, body) = (&bytes[..end], &bytes[end + 1..]);
    let stored = header
        .strip_prefix(prefix.as_bytes())
        .ok_or("its format is unknown")?;
    let sum = crc32fast::hash(body);
    if stored != format!("{sum:08x}").as_bytes() {
        return Err("its checksum does not match".to_owned());
    }
    let content = serde_json::from_slice(body).map_err(|error| error.to_string())?;
    Ok((content, sum))
}
