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

use std::fmt;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use bytes::Bytes;

use crate::data_dir::DataDir;
use crate::file::durable;
use crate::histogram::SharedHistogram;

mod db;
mod error;
mod queue;
mod run;
mod tree;
mod writer;

use db::{STALL_POLLS, Watchdog};
use error::TreeError;
use queue::{Batch, Shared};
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

/// How long sled's threads may keep writing to a directory that is being removed.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(1);

/// The upper bound of the first commit latency bucket, as in etcd.
const COMMIT_BUCKET: Duration = Duration::from_millis(1);

/// An error from opening the backend.
#[derive(Debug, thiserror::Error)]
pub enum BackendError {
    /// An earlier open did not complete, or an earlier write failed.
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
    /// The key-values to set. They are consumed on the writer thread.
    pub puts: P,
    /// The keys to delete. Deletes are applied before puts.
    pub deletes: Vec<Bytes>,
    /// The applied position after this batch.
    pub applied: Bytes,
}

/// A handle to the open backend. Dropping the last clone writes any pending changes.
#[derive(Clone)]
pub struct Backend {
    shared: Arc<Shared>,
    commit_times: SharedHistogram,
    _thread: Arc<WriterThread>,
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
        let written = data_dir.path().join(WRITTEN_FILE);
        let watchdog = Watchdog::default();
        let (tree, loaded) = match read(path.clone(), &watchdog) {
            Ok((_, loaded)) if loaded.applied.is_none() && written.exists() => {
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
        for file in [marker.clone(), data_dir.path().join(RETRIES_FILE)] {
            if let Err(source) = durable::remove_file(&file) {
                return fail("remove", &file, source);
            }
        }
        let shared = Arc::new(Shared::default());
        let commit_times = SharedHistogram::new(COMMIT_BUCKET);
        let writer = writer::Writer {
            commit_times: commit_times.clone(),
            shared: Arc::clone(&shared),
            tree,
            marker,
            written_marker: (!written.exists()).then_some(written),
        };
        let locked = data_dir.clone();
        let handle = match thread::Builder::new()
            .name("skein-rows".to_owned())
            .spawn(move || {
                lifecycle::lower_thread_priority();
                writer.run(&watchdog);
                // The directory stays locked until the last write is done.
                drop(locked);
            }) {
            Ok(handle) => handle,
            Err(source) => return fail("start the writer of", &path, source),
        };
        let _thread = Arc::new(WriterThread {
            shared: Arc::clone(&shared),
            handle: Some(handle),
        });
        let backend = Self {
            shared,
            commit_times,
            _thread,
        };
        Ok((backend, loaded))
    }

    /// The commit latency histogram. It does not keep the backend open.
    pub fn commit_times(&self) -> SharedHistogram {
        self.commit_times.clone()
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
        let dir = data_dir.path().join(DIR_NAME);
        remove_with_retries(|| fs::remove_dir_all(&dir))?;
        atomic_file::sync_dir(data_dir.path())?;
        durable::remove_file(&data_dir.path().join(OPENING_FILE))?;
        durable::remove_file(&data_dir.path().join(WRITTEN_FILE))
    }

    /// Queues a batch. Blocks while the writer is several batches behind.
    ///
    /// After a failure, batches are dropped, and the next open reports
    /// [`BackendError::Unfinished`].
    pub fn write<P>(&self, batch: BackendBatch<P>)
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
        self.shared.push(Batch {
            changes: Box::new(changes),
            applied: batch.applied,
            is_rebuild: false,
        });
    }

    /// Replaces all contents, for example after a snapshot is installed, and drops pending changes.
    ///
    /// The iterator is consumed on the writer thread. If it panics, the next open reports
    /// [`BackendError::Unfinished`]. A crash during the rebuild leaves the previous contents.
    pub fn rebuild(
        &self,
        kvs: impl Iterator<Item = (Bytes, Bytes)> + Send + 'static,
        applied: Bytes,
    ) {
        self.shared.push(Batch {
            changes: Box::new(kvs.map(|(key, value)| (key, Some(value)))),
            applied,
            is_rebuild: true,
        });
    }

    /// Blocks until everything queued so far has been written to sled's files.
    ///
    /// # Errors
    /// The backend has failed.
    pub fn flush(&self) -> io::Result<()> {
        self.shared.flush()
    }

    /// The error that stopped the backend, if any. The node keeps running without it.
    pub fn failure(&self) -> Option<String> {
        self.shared.failure()
    }
}

fn read(path: PathBuf, watchdog: &Watchdog) -> Result<(LsmTree, BackendContents), TreeError> {
    let tree_watchdog = watchdog.clone();
    let work = move || {
        // sled's threads inherit the scheduling priority of the thread that opens it.
        let tree = lifecycle::run_low_priority(|| LsmTree::open(&path, tree_watchdog))?;
        let loaded = tree.load()?;
        Ok((tree, loaded))
    };
    watchdog.watch(|| STALL_POLLS, work)
}

/// Removes a directory if it exists. sled's threads may still be writing to it just after it was
/// closed, so the removal is retried for [`CLEANUP_TIMEOUT`].
fn remove_with_retries(mut remove: impl FnMut() -> io::Result<()>) -> io::Result<()> {
    let started = Instant::now();
    loop {
        match remove() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            Err(error)
                if error.kind() == io::ErrorKind::DirectoryNotEmpty
                    && started.elapsed() < CLEANUP_TIMEOUT =>
            {
                thread::sleep(Duration::from_millis(10));
            }
            result => return result,
        }
    }
}

impl fmt::Debug for Backend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Backend")
            .field("failure", &self.failure())
            .finish_non_exhaustive()
    }
}

/// Stops the writer and waits for its last write when the last handle is dropped.
struct WriterThread {
    shared: Arc<Shared>,
    handle: Option<JoinHandle<()>>,
}

impl Drop for WriterThread {
    fn drop(&mut self) {
        self.shared.close();
        if self
            .handle
            .take()
            .is_some_and(|handle| handle.join().is_err())
        {
            tracing::error!("the backend writer panicked");
        }
    }
}

#[cfg(test)]
mod tests;
