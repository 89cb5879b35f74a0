//! Snapshot files: complete copies of the applied state, up to which the log can be purged.
//!
//! Their contents are opaque. A file gets its final name in `snapshots/` only when it is complete,
//! durable and verified. The newest two are kept, so that one corrupt file does not leave the node
//! without a snapshot.
//!
//! ```text
//! file:   head block, data blocks, end block
//! block:  crc32 u32 | payload bytes u32 | ordinal u32 | kind u8 | zeros to 16 | payload
//! ```

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::{fs, io};

use bincode::{Decode, Encode};
use parking_lot::{Mutex, MutexGuard};
use rustix::io::Errno;

use crate::codec::Format;
use crate::data_dir::DataDir;
use crate::file::durable;

mod archive;
mod block;
#[cfg(any(test, fuzzing))]
pub(crate) mod fuzz;
mod reader;
mod writer;

pub use archive::{Archive, ArchiveError, ArchiveWriter, archive_bytes};
pub use reader::{Snapshot, SnapshotBlocks};
pub use writer::{SealedSnapshot, SnapshotWriter};

const DIR_NAME: &str = "snapshots";
const EXTENSION: &str = "snap";

/// How many snapshots are kept. Older ones are removed when a new one is published.
const RETAINED: usize = 2;

const HEAD_FORMAT: Format = Format {
    magic: *b"SKsn",
    version: 1,
};
const END_FORMAT: Format = Format {
    magic: *b"SKse",
    version: 1,
};

#[derive(Encode, Decode)]
struct HeadRecord {
    index: u64,
    meta: Vec<u8>,
}

#[derive(Encode, Decode)]
struct EndRecord {
    data_bytes: u64,
}

/// A cloneable handle to a node's snapshots.
#[derive(Debug, Clone)]
pub struct SnapshotStore {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    dir: PathBuf,
    catalog: Mutex<Catalog>,
    /// Gives concurrent writers distinct temporary file names.
    writers: AtomicU64,
    _data_dir: DataDir,
}

#[derive(Debug, Default)]
struct Catalog {
    /// Newest first.
    intact: Vec<Snapshot>,
    corrupt: Vec<CorruptSnapshot>,
}

/// A snapshot file that cannot be used.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CorruptSnapshot {
    /// The file.
    pub path: PathBuf,
    /// What is wrong with it.
    pub reason: String,
}

impl SnapshotStore {
    /// Opens and verifies the snapshots of a data directory. Corrupt files are logged, listed by
    /// [`SnapshotStore::corrupt`] and left in place.
    ///
    /// # Errors
    /// An I/O error, or `Unsupported` if a snapshot was written by a newer binary.
    pub fn open(data_dir: &DataDir) -> io::Result<Self> {
        let dir = data_dir.path().join(DIR_NAME);
        durable::create_dir(&dir)?;
        let mut catalog = Catalog::default();
        let found = list(&dir)?;
        // The listed files are relied on from now on, but their names may not be durable if the
        // process died between the rename and the sync.
        atomic_file::sync_dir(&dir)?;
        for path in found {
            match Snapshot::open(&path) {
                Ok(snapshot) => catalog.intact.push(snapshot),
                // A newer format is not corruption, and the file must not be cleaned up.
                Err(error) if error.kind() == io::ErrorKind::Unsupported => {
                    let text = format!(
                        "{}: {error}; run the newer skein that wrote it",
                        path.display()
                    );
                    return Err(io::Error::new(error.kind(), text));
                }
                // Neither is a resource limit or a missing permission. A read error is.
                Err(error) if is_transient(&error) => return Err(error),
                Err(error) => {
                    let reason = error.to_string();
                    tracing::error!(path = %path.display(), error = reason, "skipped a corrupt snapshot");
                    catalog.corrupt.push(CorruptSnapshot { path, reason });
                }
            }
        }
        let inner = Inner {
            dir,
            catalog: Mutex::new(catalog),
            writers: AtomicU64::new(0),
            _data_dir: data_dir.clone(),
        };
        Ok(Self {
            inner: Arc::new(inner),
        })
    }

    /// The intact snapshot with the highest index.
    pub fn newest(&self) -> Option<Snapshot> {
        self.catalog().intact.first().cloned()
    }

    /// The second newest intact snapshot. A node falls back to it if the newest is corrupt, so the
    /// log after it must be kept.
    pub fn older(&self) -> Option<Snapshot> {
        self.catalog().intact.get(1).cloned()
    }

    /// The files that were corrupt when the store was opened.
    pub fn corrupt(&self) -> Vec<CorruptSnapshot> {
        self.catalog().corrupt.clone()
    }

    /// Starts a snapshot of the state at log index `index`. It is not visible until
    /// [`SnapshotWriter::finish`], and dropping the writer removes it.
    ///
    /// # Errors
    /// An I/O error.
    pub fn begin(&self, index: u64, meta: &[u8]) -> io::Result<SnapshotWriter> {
        // A clean-up job may have deleted it.
        if !self.inner.dir.exists() {
            durable::create_dir(&self.inner.dir)?;
        }
        let ordinal = self.inner.writers.fetch_add(1, Ordering::Relaxed);
        let path = self.inner.dir.join(format!("{index:016x}.{EXTENSION}"));
        let temp = atomic_file::temp_path(&path.with_extension(format!("{ordinal}")));
        SnapshotWriter::begin(
            self,
            path,
            temp,
            &HeadRecord {
                index,
                meta: meta.to_vec(),
            },
        )
    }

    /// Adds a published snapshot, and removes all but the newest two.
    fn register(&self, snapshot: Snapshot) -> io::Result<()> {
        let mut catalog = self.catalog();
        catalog
            .intact
            .retain(|existing| existing.index() != snapshot.index());
        catalog
            .corrupt
            .retain(|existing| existing.path != snapshot.path());
        catalog.intact.push(snapshot);
        catalog
            .intact
            .sort_by_key(|existing| std::cmp::Reverse(existing.index()));
        while catalog.intact.len() > RETAINED {
            let Some(old) = catalog.intact.pop() else {
                break;
            };
            durable::remove_file(old.path())?;
        }
        // Keep corrupt files as evidence until there is a full set of intact ones.
        if catalog.intact.len() == RETAINED {
            for old in catalog.corrupt.drain(..) {
                durable::remove_file(&old.path)?;
            }
        }
        Ok(())
    }

    fn catalog(&self) -> MutexGuard<'_, Catalog> {
        self.inner.catalog.lock()
    }
}

/// Whether the error comes from the environment and not from the file's contents.
fn is_transient(error: &io::Error) -> bool {
    let transient = [
        Errno::MFILE,
        Errno::NFILE,
        Errno::NOMEM,
        Errno::ACCESS,
        Errno::PERM,
    ];
    Errno::from_io_error(error).is_some_and(|errno| transient.contains(&errno))
}

/// Lists the snapshot files in `dir`, highest index first, and removes temporary files.
fn list(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        let Some(name) = path.file_name().and_then(|name| name.to_str()) else {
            continue;
        };
        if name.ends_with(atomic_file::TEMP_SUFFIX) {
            durable::remove_file(&path)?;
        } else if name
            .strip_suffix(EXTENSION)
            .is_some_and(|stem| stem.ends_with('.'))
        {
            found.push(path);
        }
    }
    // The names are fixed-width indices.
    found.sort_by(|a, b| b.cmp(a));
    Ok(found)
}

#[cfg(test)]
mod tests;
