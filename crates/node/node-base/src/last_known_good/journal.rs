//! The append-only journal of the last-known-good config. Changing one resource costs one line,
//! however large the config is.
//!
//! The first line holds the checksum of the base file that the journal extends. Each further line
//! is one applied config revision, with its own checksum. Replay stops at the first invalid line.

use std::collections::BTreeMap;
use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::path::Path;

use model::{ConfigRevision, MeshId};
use serde::{Deserialize, Serialize};

use super::LastKnownGood;

/// The file's name in the data directory.
pub(crate) const FILE: &str = "last-known-good.changes";
/// The file's header; the number is the format version. The base file's checksum follows.
const HEADER: &str = "skein last-known-good changes 1 ";

/// The difference between one applied config and the next.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct JournalEntry {
    pub(super) mesh_id: Option<MeshId>,
    pub(super) config_revision: ConfigRevision,
    /// The changed keys with their new values; `None` for a deletion.
    pub(super) changed: Vec<(String, Option<String>)>,
}

/// The journal, open for appending.
#[derive(Debug)]
pub(super) struct Journal {
    file: File,
    pub(super) bytes: usize,
}

impl Journal {
    /// Replaces the journal with an empty one for the given base file.
    pub(super) fn create(data_dir: &Path, base_checksum: u32) -> io::Result<Self> {
        let path = data_dir.join(FILE);
        atomic_file::replace(&path, first_line(base_checksum).as_bytes())?;
        let file = OpenOptions::new().append(true).open(path)?;
        Ok(Self { file, bytes: 0 })
    }

    /// Appends a line durably. After an error the journal must be dropped, as it may end in a
    /// partial line.
    pub(super) fn append(&mut self, line: &[u8]) -> io::Result<()> {
        self.file.write_all(line)?;
        self.file.sync_data()?;
        self.bytes += line.len();
        Ok(())
    }
}

pub(crate) fn first_line(base_checksum: u32) -> String {
    format!("{HEADER}{base_checksum:08x}\n")
}

impl JournalEntry {
    pub(super) fn line(&self) -> io::Result<Vec<u8>> {
        Ok(frame_line(&serde_json::to_vec(self)?))
    }

    fn read(line: &[u8]) -> Option<Self> {
        let (sum, body) = line.strip_suffix(b"\n")?.split_at_checked(9)?;
        let is_intact = sum == format!("{:08x} ", crc32fast::hash(body)).as_bytes();
        serde_json::from_slice(body).ok().filter(|_| is_intact)
    }
}

/// Adds the checksum and the line break to `body`.
pub(crate) fn frame_line(body: &[u8]) -> Vec<u8> {
    let sum = format!("{:08x} ", crc32fast::hash(body));
    [sum.as_bytes(), body, b"\n"].concat()
}

/// Applies the journal in `data_dir` to `base`.
pub(super) fn replay(data_dir: &Path, base_checksum: u32, base: LastKnownGood) -> LastKnownGood {
    let path = data_dir.join(FILE);
    let bytes = match std::fs::read(&path) {
        Ok(bytes) => bytes,
        Err(error) => {
            if error.kind() != io::ErrorKind::NotFound {
                tracing::warn!(
                    path = %path.display(),
                    %error,
                    "failed to read the last-known-good journal; serving an older config until \
                     the store is available"
                );
            }
            return base;
        }
    };
    // The journal of another base is stale: the node stopped right after rewriting the base.
    let Some(lines) = bytes.strip_prefix(first_line(base_checksum).as_bytes()) else {
        return base;
    };
    let LastKnownGood {
        mut mesh_id,
        mut config_revision,
        first_edition,
        later_first_edition,
        resources,
    } = base;
    let mut resources: BTreeMap<String, String> = resources.into_iter().collect();
    for line in lines.split_inclusive(|&byte| byte == b'\n') {
        let Some(entry) = JournalEntry::read(line) else {
            tracing::warn!(
                path = %path.display(),
                %config_revision,
                "the last-known-good journal has a torn entry, as after a power failure; serving \
                 the preceding config until the store is available"
            );
            break;
        };
        (mesh_id, config_revision) = (entry.mesh_id, entry.config_revision);
        for (key, text) in entry.changed {
            match text {
                Some(text) => drop(resources.insert(key, text)),
                None => drop(resources.remove(&key)),
            }
        }
    }
    LastKnownGood {
        mesh_id,
        config_revision,
        first_edition,
        later_first_edition,
        resources: resources.into_iter().collect(),
    }
}
