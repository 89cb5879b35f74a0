//! The applied rows in sled: for quick restarts, and never the only copy.
//!
//! Owns the folder `rows/` and the thread that writes it. Rows and position are opaque.
//!
//! sled 0.34 syncs rarely and is known to lose writes at a power cut, so nothing here is trusted
//! because it was written, only because it adds up. Rows change together with the applied position;
//! they are stored in sorted runs, each piece of which has a checksum and tells its place, so that a
//! lost row shows as well as a changed one. Whoever gets [`RowsError::Damaged`] or [`RowsError::Unfinished`] wipes the rows, opens them again and
//! rebuilds them from snapshot and log. [`RowsError::Newer`] is no damage: they are wiped only if these hold all that is in them.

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

use db::{LOOKS, Pulse};
use queue::Shared;
use tree::{Fault, RowTree};

pub use queue::ROWS_PENDING_BYTES_MAX;

const FOLDER: &str = "rows";

/// Exists while an opening is under way. sled may take for ever, or end the process, on files that
/// it does not like; the next start then knows.
const OPENING: &str = "rows.opening";

/// Has a byte for each time that an opening which never finished was tried again.
const AGAIN: &str = "rows.again";

/// Where rows are put that cannot be opened.
const UNREAD: &str = "rows.unread";

/// So often it is.
const TRIES: usize = 3;

/// Exists once something was written: rows that are empty were lost then. sled takes files for new ones
/// whose beginning is damaged.
const WRITTEN: &str = "rows.written";

/// How long sled may take to tidy up in a folder that is to be removed.
const TIDYING_MAX: Duration = Duration::from_secs(1);

/// The end of the first bucket of commit times, as in etcd.
const COMMIT_BUCKET: Duration = Duration::from_millis(1);

/// Why the rows cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum RowsError {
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
        "the rows at {path} are damaged ({fault}); they have to be wiped and rebuilt from snapshot and log"
    )]
    Damaged {
        /// The folder.
        path: PathBuf,
        /// What is wrong.
        fault: String,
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
pub struct Loaded {
    /// The position that the rows are of; `None` if there are none yet.
    pub applied: Option<Bytes>,
    /// Key and value of every row, ordered by key.
    pub rows: Vec<(Bytes, Bytes)>,
}

/// Changes that belong together.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RowsBatch {
    /// Rows to set.
    pub puts: Vec<(Bytes, Bytes)>,
    /// Keys of rows to remove; removed ahead of the puts.
    pub deletes: Vec<Bytes>,
    /// The position that the rows are of afterwards.
    pub applied: Bytes,
}

/// Rows in a stable order, made while they are written.
pub(crate) type RowsIter = Box<dyn Iterator<Item = (Bytes, Bytes)> + Send>;

/// The open rows. Clones share them. When the last one is dropped, what is pending is written.
#[derive(Clone)]
pub struct Rows {
    shared: Arc<Shared>,
    commit_times: SharedHistogram,
    _thread: Arc<WriterThread>,
}

impl Rows {
    /// Opens the rows of a data directory and reads and checks all of them.
    ///
    /// # Errors
    /// [`RowsError`] says whether to wipe and rebuild them.
    pub fn open(data_dir: &DataDir) -> Result<(Self, Loaded), RowsError> {
        let path = data_dir.path().join(FOLDER);
        let marker = data_dir.path().join(OPENING);
        let fail = |action, path: &Path, source| {
            Err(RowsError::Io {
                action,
                path: path.to_owned(),
                source,
            })
        };
        if marker.exists() {
            return Err(RowsError::Unfinished { path });
        }
        if let Err(source) = durable::create_folder(&path) {
            return fail("create", &path, source);
        }
        if let Err(source) = durable::replace_file(&marker, b"") {
            return fail("write", &marker, source);
        }
        let written = data_dir.path().join(WRITTEN);
        let pulse = Pulse::default();
        let (tree, loaded) = match read(path.clone(), &pulse) {
            Ok((_, loaded)) if loaded.applied.is_none() && written.exists() => {
                let fault = "all that was in them is gone".to_owned();
                return Err(RowsError::Damaged { path, fault });
            }
            Ok(opened) => opened,
            Err(Fault::Damage(fault)) => return Err(RowsError::Damaged { path, fault }),
            Err(Fault::Io(source)) => return fail("read", &path, source),
            Err(Fault::Newer { found, known }) => {
                // This opening did finish: the next one is to say the same.
                if let Err(source) = durable::remove_file(&marker) {
                    return fail("remove", &marker, source);
                }
                return Err(RowsError::Newer { path, found, known });
            }
        };
        for done in [marker.clone(), data_dir.path().join(AGAIN)] {
            if let Err(source) = durable::remove_file(&done) {
                return fail("remove", &done, source);
            }
        }
        let shared = Arc::new(Shared::new());
        let commit_times = SharedHistogram::new(COMMIT_BUCKET);
        let writer = writer::Writer {
            commit_times: commit_times.clone(),
            shared: Arc::clone(&shared),
            tree,
            marker,
            unwritten: (!written.exists()).then_some(written),
        };
        let locked = data_dir.clone();
        let handle = match thread::Builder::new()
            .name("skein-rows".to_owned())
            .spawn(move || {
                lifecycle::yield_to_others();
                writer.run(&pulse);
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
        let rows = Self {
            shared,
            commit_times,
            _thread,
        };
        Ok((rows, loaded))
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
    pub fn try_again(data_dir: &DataDir) -> io::Result<()> {
        let (marker, again) = (data_dir.path().join(OPENING), data_dir.path().join(AGAIN));
        let tried = fs::read(&again).unwrap_or_default();
        if !marker.exists() {
            return Ok(());
        }
        if tried.len() < TRIES {
            durable::replace_file(&again, &[&tried[..], b"."].concat())?;
        } else {
            let aside = data_dir.path().join(UNREAD);
            if aside.exists() {
                fs::remove_dir_all(&aside)?;
            }
            fs::rename(data_dir.path().join(FOLDER), aside)?;
            durable::remove_file(&again)?;
        }
        durable::remove_file(&marker)
    }

    /// Removes the rows of a data directory, and the mark of an opening that never finished.
    ///
    /// # Errors
    /// What the system reports.
    pub fn wipe(data_dir: &DataDir) -> io::Result<()> {
        let folder = data_dir.path().join(FOLDER);
        remove_patiently(|| fs::remove_dir_all(&folder))?;
        durable::sync_folder(data_dir.path())?;
        durable::remove_file(&data_dir.path().join(OPENING))?;
        durable::remove_file(&data_dir.path().join(WRITTEN))
    }

    /// Queues changes. They are merged with what is pending and written together with it, a
    /// moment later. Blocks while [`ROWS_PENDING_BYTES_MAX`] bytes are pending. After a failure,
    /// changes are dropped: the rows stay behind, and the next opening finds them unfinished.
    pub fn write(&self, batch: RowsBatch) {
        self.shared.write(batch);
    }

    /// Replaces all rows, as after the installation of a snapshot. Drops what is pending. The rows
    /// are made while they are written; should making them fail, the next opening finds them
    /// unfinished. A crash on the way leaves what was there before.
    pub fn rebuild(
        &self,
        rows: impl Iterator<Item = (Bytes, Bytes)> + Send + 'static,
        applied: Bytes,
    ) {
        self.shared.rebuild(Box::new(rows), applied);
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

fn read(path: PathBuf, pulse: &Pulse) -> Result<(RowTree, Loaded), Fault> {
    let trees = pulse.clone();
    let work = move || {
        // sled's threads come from whoever opens it, and are as that one is.
        let tree = lifecycle::background(|| RowTree::open(&path, trees))?;
        let loaded = tree.load()?;
        Ok((tree, loaded))
    };
    pulse.watch(|| LOOKS, work)
}

/// Removes a folder, if it is there. sled's threads may still tidy up in one that it has just let go of:
/// then it is tried again for [`TIDYING_MAX`].
fn remove_patiently(mut remove: impl FnMut() -> io::Result<()>) -> io::Result<()> {
    let begin = Instant::now();
    loop {
        match remove() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            Err(error)
                if error.kind() == io::ErrorKind::DirectoryNotEmpty
                    && begin.elapsed() < TIDYING_MAX =>
            {
                thread::sleep(Duration::from_millis(10));
            }
            done => return done,
        }
    }
}

impl fmt::Debug for Rows {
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
