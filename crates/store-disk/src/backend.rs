//! The applied rows in sled: for quick restarts, and never the only copy.
//!
//! Owns the folder `rows/` and the thread that writes it. Rows and position are opaque.
//!
//! sled 0.34 syncs rarely and is known to lose writes at a power cut, so nothing here is trusted
//! because it was written, only because it adds up. Rows change together with the applied position;
//! they are stored in sorted runs, each piece of which has a checksum and tells its place, so that a
//! lost row shows as well as a changed one. Whoever gets [`BackendError::Corrupt`] or [`BackendError::Unfinished`] wipes the rows, opens them again and
//! rebuilds them from snapshot and log. [`BackendError::Newer`] is no damage: they are wiped only if these hold all that is in them.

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
mod queue;
mod run;
mod tree;
mod writer;

use db::{STALL_POLLS, Watchdog};
use queue::Shared;
use tree::{LsmTree, TreeError};

pub use queue::BACKEND_PENDING_BYTES_MAX;

const DIR_NAME: &str = "rows";

/// Exists while an opening is under way. sled may take for ever, or end the process, on files that
/// it does not like; the next start then knows.
const OPENING_FILE: &str = "rows.opening";

/// Has a byte for each time that an opening which never finished was tried again.
const RETRIES_FILE: &str = "rows.again";

/// Where rows are put that cannot be opened.
const UNREADABLE_DIR: &str = "rows.unread";

/// So often it is.
const OPEN_ATTEMPTS_MAX: usize = 3;

/// Exists once something was written: rows that are empty were lost then. sled takes files for new ones
/// whose beginning is damaged.
const WRITTEN_FILE: &str = "rows.written";

/// How long sled may take to tidy up in a folder that is to be removed.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(1);

/// The end of the first bucket of commit times, as in etcd.
const COMMIT_BUCKET: Duration = Duration::from_millis(1);

/// Why the rows cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum BackendError {
    /// An earlier opening did not get to its end, or an earlier write failed.
    #[error(
        "the rows at {path} were left unfinished; they have to be wiped and rebuilt from snapshot and log"
    )]
    Unfinished {
        /// The folder.
        path: PathBuf,
    },
    /// The rows do not add up.
    #[error(
        "the rows at {path} are damaged ({reason}); they have to be wiped and rebuilt from snapshot and log"
    )]
    Corrupt {
        /// The folder.
        path: PathBuf,
        /// What is wrong.
        reason: String,
    },
    /// A newer binary wrote them.
    #[error(
        "the rows at {path} have format version {found}, and this binary reads up to {known}; run the newer skein that wrote them"
    )]
    Newer {
        /// The folder.
        path: PathBuf,
        /// The version found in them.
        found: u16,
        /// The newest version that this binary knows.
        known: u16,
    },
    /// The system refused something that has nothing to do with the rows' content.
    #[error("cannot {action} {path} ({source}); check the disk and its mount")]
    Io {
        /// What was being done, as an imperative.
        action: &'static str,
        /// The file.
        path: PathBuf,
        /// What the system said.
        source: io::Error,
    },
}

/// What was in the rows when they were opened.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct BackendContents {
    /// The position that the rows are of; `None` if there are none yet.
    pub applied: Option<Bytes>,
    /// Key and value of every row, ordered by key.
    pub kvs: Vec<(Bytes, Bytes)>,
}

/// Changes that belong together.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct BackendBatch {
    /// Rows to set.
    pub puts: Vec<(Bytes, Bytes)>,
    /// Keys of rows to remove; removed ahead of the puts.
    pub deletes: Vec<Bytes>,
    /// The position that the rows are of afterwards.
    pub applied: Bytes,
}

/// Rows in a stable order, made while they are written.
pub(crate) type KvIter = Box<dyn Iterator<Item = (Bytes, Bytes)> + Send>;

/// The open rows. Clones share them. When the last one is dropped, what is pending is written.
#[derive(Clone)]
pub struct Backend {
    shared: Arc<Shared>,
    commit_times: SharedHistogram,
    _thread: Arc<WriterThread>,
}

impl Backend {
    /// Opens the rows of a data directory and reads and checks all of them.
    ///
    /// # Errors
    /// [`BackendError`] says whether to wipe and rebuild them.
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
        if let Err(source) = durable::replace_file(&marker, b"") {
            return fail("write", &marker, source);
        }
        let written = data_dir.path().join(WRITTEN_FILE);
        let watchdog = Watchdog::default();
        let (tree, loaded) = match read(path.clone(), &watchdog) {
            Ok((_, loaded)) if loaded.applied.is_none() && written.exists() => {
                let reason = "all that was in them is gone".to_owned();
                return Err(BackendError::Corrupt { path, reason });
            }
            Ok(opened) => opened,
            Err(TreeError::Corrupt(reason)) => return Err(BackendError::Corrupt { path, reason }),
            Err(TreeError::Io(source)) => return fail("read", &path, source),
            Err(TreeError::Newer { found, known }) => {
                // This opening did finish: the next one is to say the same.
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
        let shared = Arc::new(Shared::new());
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

    /// How long each write of changes takes. The handle does not keep the rows open.
    pub fn commit_times(&self) -> SharedHistogram {
        self.commit_times.clone()
    }

    /// Has the next opening try again what an earlier one never finished, in place of taking the rows for lost: for
    /// when there may be little else. All that is read of them is checked. After three tries it is their fault, and
    /// they are put aside.
    ///
    /// # Errors
    /// What the system reports.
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
            durable::replace_file(&retries_file, &[&attempts[..], b"."].concat())?;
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

    /// Removes the rows of a data directory, and the mark of an opening that never finished.
    ///
    /// # Errors
    /// What the system reports.
    pub fn wipe(data_dir: &DataDir) -> io::Result<()> {
        let dir = data_dir.path().join(DIR_NAME);
        remove_with_retries(|| fs::remove_dir_all(&dir))?;
        durable::sync_dir(data_dir.path())?;
        durable::remove_file(&data_dir.path().join(OPENING_FILE))?;
        durable::remove_file(&data_dir.path().join(WRITTEN_FILE))
    }

    /// Queues changes. They are merged with what is pending and written together with it, a
    /// moment later. Blocks while [`BACKEND_PENDING_BYTES_MAX`] bytes are pending. After a failure,
    /// changes are dropped: the rows stay behind, and the next opening finds them unfinished.
    pub fn write(&self, batch: BackendBatch) {
        self.shared.write(batch);
    }

    /// Replaces all rows, as after the installation of a snapshot. Drops what is pending. The rows
    /// are made while they are written; should making them fail, the next opening finds them
    /// unfinished. A crash on the way leaves what was there before.
    pub fn rebuild(
        &self,
        kvs: impl Iterator<Item = (Bytes, Bytes)> + Send + 'static,
        applied: Bytes,
    ) {
        self.shared.rebuild(Box::new(kvs), applied);
    }

    /// Blocks until everything queued so far is in the rows' files.
    ///
    /// # Errors
    /// The failure of the rows, if they failed.
    pub fn flush(&self) -> io::Result<()> {
        self.shared.flush()
    }

    /// Why the rows take no more changes, if they failed. The node works on without them.
    pub fn failure(&self) -> Option<String> {
        self.shared.failure()
    }
}

fn read(path: PathBuf, watchdog: &Watchdog) -> Result<(LsmTree, BackendContents), TreeError> {
    let tree_watchdog = watchdog.clone();
    let work = move || {
        // sled's threads come from whoever opens it, and are as that one is.
        let tree = lifecycle::run_low_priority(|| LsmTree::open(&path, tree_watchdog))?;
        let loaded = tree.load()?;
        Ok((tree, loaded))
    };
    watchdog.watch(|| STALL_POLLS, work)
}

/// Removes a folder, if it is there. sled's threads may still tidy up in one that it has just let go of:
/// then it is tried again for [`CLEANUP_TIMEOUT`].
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
        f.debug_struct("Rows")
            .field("failure", &self.failure())
            .finish_non_exhaustive()
    }
}

/// Ends the writer, and waits for its last write, when the last handle is gone.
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
            tracing::error!("the rows' writer panicked");
        }
    }
}

#[cfg(test)]
mod tests;
