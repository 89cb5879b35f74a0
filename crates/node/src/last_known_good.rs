//! The config this node last ran without fault, on its own disk: what it serves from at boot, before
//! Raft or gossip are up, and when they never come up.
//!
//! Owns the form of such a file: one header line with a format version and a checksum, then JSON; and
//! when it is written whole: for most configs, what changed is added to a file beside it. Never compiles.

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
/// The first words of the file; the number is the format.
pub(crate) const HEADER: &str = "skein last-known-good 1 ";
/// All is written whole again when the changes are larger than the whole file and than this. So each
/// byte is written about twice, and a start reads at most twice as much as there is.
const JOURNAL_BYTES_MIN: usize = 64 << 10;

/// A config as resources, and where it comes from.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LastKnownGood {
    /// The mesh whose config it is.
    pub(crate) mesh_id: Option<MeshId>,
    /// The accepted config change that it is.
    pub(crate) config_revision: ConfigRevision,
    /// Each resource: its key in the store and its text.
    pub(crate) resources: Vec<(String, String)>,
}

/// The file is there and cannot be used.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LoadError {
    /// The system cannot read it.
    #[error("cannot read {path}: {source}")]
    Read {
        /// The file.
        path: PathBuf,
        /// What the system said.
        source: std::io::Error,
    },
    /// Its content is not what was written.
    #[error(
        "{path} is damaged ({error}); this node does without it until the store tells it the \
         same again"
    )]
    Corrupt {
        /// The file.
        path: PathBuf,
        /// What is wrong.
        error: String,
    },
}

impl LastKnownGood {
    /// What `data_dir` holds; `None` on a node that never ran a config.
    pub(crate) fn load(data_dir: &Path) -> Result<Option<Self>, LoadError> {
        let loaded = read(data_dir.join(FILE), HEADER)?;
        Ok(loaded.map(|(base, checksum)| changes::replay(data_dir, checksum, base)))
    }
}

/// The copy in a data directory, kept up to date at the cost of what changes.
#[derive(Debug)]
pub(crate) struct ConfigWriter {
    data_dir: PathBuf,
    /// `None`: it is not known to be what this process wrote, so it is written whole next.
    written: Mutex<Option<Written>>,
}

#[derive(Debug)]
struct Written {
    resources: ConfigSet,
    /// The size of the whole file.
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

    /// Makes it these resources, which are a config of that mesh and revision, durably. After a crash
    /// at any moment it is either this config or the one before.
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
        // As changes leave them: the same config is the same file, however it came about.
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

    /// Puts the changes into the whole file as well, which is all that an older version reads.
    pub(crate) fn compact(&self) -> std::io::Result<()> {
        let mut guard = self.written.lock().unwrap_or_else(PoisonError::into_inner);
        let path = self.data_dir.join(FILE);
        // One that cannot be read was told of at the start.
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

/// What the file of this format holds; `None` if there is none.
pub(crate) fn load<T: DeserializeOwned>(
    path: PathBuf,
    header: &str,
) -> Result<Option<T>, LoadError> {
    Ok(read(path, header)?.map(|(content, _)| content))
}

/// Replaces a file of this format, durably and whole.
pub(crate) fn save<T: Serialize>(path: &Path, header: &str, content: &T) -> std::io::Result<()> {
    write(path, header, content).map(drop)
}

/// What a file holds, and its checksum.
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

/// As [`save`]; the checksum and the size of what was written.
fn write<T: Serialize>(path: &Path, header: &str, content: &T) -> std::io::Result<(u32, usize)> {
    let (bytes, sum) = framed(header, &serde_json::to_vec(content)?);
    store_disk::replace_file(path, &bytes)?;
    Ok((sum, bytes.len()))
}

/// A file with this body, and its checksum.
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
