//! The backend: a copy of the applied state in sled, for fast restarts. It is never the only copy.
//!
//! Key-values and the applied position are opaque, and change together. sled 0.34 syncs rarely and
//! is known to lose writes on power failure, so everything is verified when it is read. Key-values
//! are stored in sorted runs whose chunks carry a checksum and their own position, which detects
//! missing data as well as changed data.
//!
//! On [`BackendError::Corrupt`] or [`BackendError::Unfinished`] the caller wipes the backend and
//! rebuilds it from the snapshot and the log. [`BackendError::Newer`] is not corruption: such a
//! backend is wiped only if the snapshot and the log cover all of it.

use std::path::{Path, PathBuf};
use std::{fmt, fs, io};

use bytes::Bytes;

use crate::data_dir::DataDir;
use crate::file::durable;

mod db;
mod error;
mod files;
#[cfg(any(test, fuzzing))]
pub(crate) mod fuzz;
mod run;
mod tree;

use db::{STALL_POLLS, Watchdog};
use error::TreeError;
use tree::LsmTree;

const DIR_NAME: &str = "rows";

/// Exists while the backend is being opened. sled can hang or abort the process on corrupt files,
/// and this file lets the next start detect that.
const OPENING_FILE: &str = "rows.opening";

/// Holds one byte for each retry of an open that did not complete.
const RETRIES_FILE: &str = "rows.again";

/// Where a backend that cannot be opened is moved.
const UNREADABLE_DIR: &str = "rows.unread";

const OPEN_ATTEMPTS_MAX: usize = 3;

/// Exists once the backend has been written, so that an empty backend is recognized as data loss.
/// sled treats files with a corrupt header as new.
const WRITTEN_FILE: &str = "rows.written";

/// An error from opening the backend.
#[derive(Debug, thiserror::Error)]
pub enum BackendError {
    /// An earlier open did not complete.
    #[error(
        "the backend at {path} was left incomplete and must be rebuilt from the snapshot and the \
         log"
    )]
    Unfinished {
        /// The backend's directory.
        path: PathBuf,
    },
    /// The contents failed verification.
    #[error(
        "the backend at {path} is corrupt ({reason}) and must be rebuilt from the snapshot and \
         the log"
    )]
    Corrupt {
        /// The backend's directory.
        path: PathBuf,
        /// What is wrong.
        reason: String,
    },
    /// The backend was written by a newer binary.
    #[error(
        "the backend at {path} has format version {found}, but this binary supports up to \
         {known}; run the newer skein that wrote it"
    )]
    Newer {
        /// The backend's directory.
        path: PathBuf,
        /// The backend's format version.
        found: u16,
        /// The newest version that this binary supports.
        known: u16,
    },
    /// An I/O error that is unrelated to the contents.
    #[error("failed to {action} {path} ({source}); check the disk and its mount")]
    Io {
        /// The operation that failed, as a verb.
        action: &'static str,
        /// The file.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
}

/// The contents of the backend when it was opened.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct BackendContents {
    /// The applied position, or `None` for an empty backend.
    pub applied: Option<Bytes>,
    /// All key-values, ordered by key.
    pub kvs: Vec<(Bytes, Bytes)>,
}

/// Changes that are written atomically. Puts in ascending order of key are the cheapest to write.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct BackendBatch<P = Vec<(Bytes, Bytes)>> {
    /// The key-values to set. They are produced as they are written, on another thread.
    pub puts: P,
    /// The keys to delete. Deletes are applied before puts.
    pub deletes: Vec<Bytes>,
    /// The applied position after this batch.
    pub applied: Bytes,
}

/// The open backend. Every method blocks, and so does dropping it.
pub struct Backend {
    /// `None` after a failure.
    tree: Option<LsmTree>,
    watchdog: Watchdog,
    data_dir: DataDir,
}

impl Backend {
    /// Opens the backend of a data directory, and reads and verifies all of it.
    ///
    /// # Errors
    /// The [`BackendError`] variant determines whether to wipe and rebuild the backend.
    pub fn open(data_dir: &DataDir) -> Result<(Self, BackendContents), BackendError> {
        let path = data_dir.path().join(DIR_NAME);
        let marker = data_dir.path().join(OPENING_FILE);
        let fail = |action, path: &Path, source| {
            Err(BackendError::Io {
                action,
                path: path.to_owned(),
                source,
            })
        };
        if marker.exists() {
            return Err(BackendError::Unfinished { path });
        }
        if let Err(source) = durable::create_dir(&path) {
            return fail("create", &path, source);
        }
        if let Err(source) = atomic_file::replace(&marker, b"") {
            return fail("write", &marker, source);
        }
        let (backend, loaded) = match Self::read(data_dir) {
            Ok((_, loaded))
                if loaded.applied.is_none() && data_dir.path().join(WRITTEN_FILE).exists() =>
            {
                let reason = "all of its contents are gone".to_owned();
                return Err(BackendError::Corrupt { path, reason });
            }
            Ok(opened) => opened,
            Err(TreeError::Corrupt(reason)) => return Err(BackendError::Corrupt { path, reason }),
            Err(TreeError::Io(source)) => return fail("read", &path, source),
            Err(TreeError::Newer { found, known }) => {
                // This open did complete, so the next one must report the same error.
                if let Err(source) = durable::remove_file(&marker) {
                    return fail("remove", &marker, source);
                }
                return Err(BackendError::Newer { path, found, known });
            }
        };
        for file in [marker, data_dir.path().join(RETRIES_FILE)] {
            if let Err(source) = durable::remove_file(&file) {
                return fail("remove", &file, source);
            }
        }
        Ok((backend, loaded))
    }

    fn read(data_dir: &DataDir) -> Result<(Self, BackendContents), TreeError> {
        let (path, watchdog) = (data_dir.path().join(DIR_NAME), Watchdog::default());
        let tree_watchdog = watchdog.clone();
        let work = move || {
            // sled's threads inherit the scheduling priority of the thread that opens it.
            let tree = lifecycle::run_low_priority(|| LsmTree::open(&path, tree_watchdog))?;
            let loaded = tree.load()?;
            Ok((Some(tree), loaded))
        };
        let (tree, loaded) = watchdog.watch(|| STALL_POLLS, work)?;
        let data_dir = data_dir.clone();
        Ok((
            Self {
                tree,
                watchdog,
                data_dir,
            },
            loaded,
        ))
    }

    /// Lets the next open retry after one that did not complete, instead of treating the backend as
    /// lost. This is for disaster recovery, where it may be the last copy; everything read is still
    /// verified. After three retries the backend is moved aside.
    ///
    /// # Errors
    /// An I/O error.
    pub fn allow_open_retry(data_dir: &DataDir) -> io::Result<()> {
        let (marker, retries_file) = (
            data_dir.path().join(OPENING_FILE),
            data_dir.path().join(RETRIES_FILE),
        );
        let attempts = fs::read(&retries_file).unwrap_or_default();
        if !marker.exists() {
            return Ok(());
        }
        if attempts.len() < OPEN_ATTEMPTS_MAX {
            atomic_file::replace(&retries_file, &[&attempts[..], b"."].concat())?;
        } else {
            let unreadable_dir = data_dir.path().join(UNREADABLE_DIR);
            if unreadable_dir.exists() {
                fs::remove_dir_all(&unreadable_dir)?;
            }
            fs::rename(data_dir.path().join(DIR_NAME), unreadable_dir)?;
            durable::remove_file(&retries_file)?;
        }
        durable::remove_file(&marker)
    }

    /// Removes the backend of a data directory, and its marker files.
    ///
    /// # Errors
    /// An I/O error.
    pub fn wipe(data_dir: &DataDir) -> io::Result<()> {
        // The marker goes first, so that a crash in between is not reported as data loss.
        let unmarked = durable::remove_file(&data_dir.path().join(WRITTEN_FILE));
        files::remove(&data_dir.path().join(DIR_NAME)).and(unmarked)?;
        atomic_file::sync_dir(data_dir.path())?;
        durable::remove_file(&data_dir.path().join(OPENING_FILE))
    }

    /// Whether `bytes` more can be written, without the files exceeding `budget`.
    pub fn has_capacity(&self, bytes: u64, budget: u64) -> bool {
        self.tree.as_ref().is_some_and(|tree| !tree.is_full())
            && files::size(&self.data_dir.path().join(DIR_NAME)) + bytes <= budget
    }

    /// Writes a batch to sled's files. A crash leaves all of it or none.
    ///
    /// # Errors
    /// The backend has failed and is closed. Wipe it.
    pub fn write<P>(&mut self, batch: BackendBatch<P>) -> io::Result<()>
    where
        P: IntoIterator<Item = (Bytes, Bytes), IntoIter: Send + 'static>,
    {
        let mut deletes = batch.deletes;
        deletes.sort_unstable();
        let mut deletes = deletes.into_iter().peekable();
        let mut puts = batch.puts.into_iter().peekable();
        // In key order, so that the batch makes one run.
        let changes = std::iter::from_fn(move || {
            let is_next = |key: &Bytes| puts.peek().is_none_or(|(put, _)| key <= put);
            let delete = deletes.next_if(is_next).map(|key| (key, None));
            delete.or_else(|| puts.next().map(|(key, value)| (key, Some(value))))
        });
        let mut tree = self.tree.take().ok_or(io::ErrorKind::NotConnected)?;
        let work = move || {
            tree.apply(changes, &batch.applied)?;
            tree.merge()?;
            tree.flush()?;
            Ok(tree)
        };
        let written = self.watchdog.watch(|| STALL_POLLS, work);
        self.tree = Some(written.map_err(io::Error::other)?);
        let marker = self.data_dir.path().join(WRITTEN_FILE);
        if !marker.exists() {
            atomic_file::replace(&marker, b"")?;
        }
        Ok(())
    }
}

impl fmt::Debug for Backend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Backend").finish_non_exhaustive()
    }
}

impl Drop for Backend {
    fn drop(&mut self) {
        let tree = self.tree.take();
        let close = move || {
            drop(tree);
            Ok(())
        };
        if let Err(error) = self.watchdog.watch(|| STALL_POLLS, close) {
            tracing::warn!(%error, "failed to close the backend");
        }
    }
}

#[cfg(test)]
mod tests;
