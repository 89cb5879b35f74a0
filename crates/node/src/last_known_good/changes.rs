//! What changed since the last-known-good config was written whole: a file beside it that only grows,
//! so that a change of one resource costs one line, however large the config is.
//!
//! Owns the form of that file: a first line that names the whole one it belongs to, then a line for
//! each config that came into force, with a checksum of its own. A line counts whole or not at all,
//! and none behind one that does not count. Never decides when all is written whole again.

use std::collections::BTreeMap;
use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::path::Path;

use model::{ConfigRevision, MeshId};
use serde::{Deserialize, Serialize};

use super::LastKnownGood;

/// The file's name in the data directory.
pub(crate) const FILE: &str = "last-known-good.changes";
/// The first words of the file; the number is the format. Then the checksum of the whole one.
const HEADER: &str = "skein last-known-good changes 1 ";

/// From one config in force to the next.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct JournalEntry {
    pub(super) mesh_id: Option<MeshId>,
    pub(super) config_revision: ConfigRevision,
    /// The keys that changed, each with its text; `None`: it is gone.
    pub(super) changed: Vec<(String, Option<String>)>,
}

/// The file, open for more.
#[derive(Debug)]
pub(super) struct Journal {
    file: File,
    pub(super) bytes: usize,
}

impl Journal {
    /// Begins anew in `data_dir`, with nothing changed since the whole file of this checksum.
    pub(super) fn create(data_dir: &Path, base_checksum: u32) -> io::Result<Self> {
        let path = data_dir.join(FILE);
        store_disk::replace_file(&path, first_line(base_checksum).as_bytes())?;
        let file = OpenOptions::new().append(true).open(path)?;
        Ok(Self { file, bytes: 0 })
    }

    /// Adds a line, durably. After an error the file must not be used again: it may end in half a line.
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

/// A line with this body.
pub(crate) fn frame_line(body: &[u8]) -> Vec<u8> {
    let sum = format!("{:08x} ", crc32fast::hash(body));
    [sum.as_bytes(), body, b"\n"].concat()
}

/// Brings `whole`, the content of the file of this checksum, up to the last change that was written
/// after it.
pub(super) fn replay(data_dir: &Path, base_checksum: u32, base: LastKnownGood) -> LastKnownGood {
    let path = data_dir.join(FILE);
    let bytes = match std::fs::read(&path) {
        Ok(bytes) => bytes,
        Err(error) => {
            if error.kind() != io::ErrorKind::NotFound {
                tracing::warn!(path = %path.display(), fault = %error, "cannot read the newest changes of the config; an older one is served until the store tells the newest");
            }
            return base;
        }
    };
    // Those of another whole file are older than this one: it was just written when the node ended.
    let Some(lines) = bytes.strip_prefix(first_line(base_checksum).as_bytes()) else {
        return base;
    };
    let LastKnownGood {
        mut mesh_id,
        mut config_revision,
        resources,
    } = base;
    let mut resources: BTreeMap<String, String> = resources.into_iter().collect();
    for line in lines.split_inclusive(|&byte| byte == b'\n') {
        let Some(entry) = JournalEntry::read(line) else {
            tracing::warn!(path = %path.display(), %config_revision, "a change of the config is not whole, as after a power cut; the config before it is served until the store tells the newest");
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
        resources: resources.into_iter().collect(),
    }
}
