//! The write-ahead log: Raft's entries, vote and commit position, with group commit.
//!
//! Entries are opaque. The log is append-only: an entry, a vote, a commit position, a truncation
//! and a purge are one record each ([`record`]), in call order. Truncation overwrites nothing, so a
//! crash cannot undo half of it.
//!
//! Records are written in batches, each synced before the next starts ([`writer`]), to preallocated
//! segments ([`segment`]). Each segment begins with a summary of all earlier ones, so purged
//! segments can simply be deleted. At startup the records are replayed ([`recovery`]).

use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::{fmt, io};

use bytes::Bytes;
use tokio::time::Instant;

use self::index::{Location, LogIndex, Source};
use self::queue::{Failure, Shared};
use self::record::{HEADER_BYTES, Header, Kind, Record};
use self::recovery::Recovery;
use self::segment::{Segment, SegmentStart};
use self::summary::Summary;
use self::writer::ActiveSegment;
use crate::data_dir::DataDir;
use crate::file::durable;

mod disk;
mod error;
#[cfg(any(test, fuzzing))]
pub(crate) mod fuzz;
mod index;
mod queue;
mod record;
mod recovery;
mod salvage;
mod scan;
mod segment;
mod summary;
mod writer;

pub use disk::{Disk, RealDisk};
pub use error::WalError;
pub use queue::{Done, QUEUE_BYTES_MAX, QUEUE_JOBS_MAX, SYNC_TIMES, WalCounters};
pub use salvage::{Salvage, SalvagedEntry};
pub use summary::Purged;
pub use writer::WalWriter;

/// The maximum payload size of an entry, vote or log id.
pub const ENTRY_BYTES_MAX: usize = 64 * 1024 * 1024;

const DIR_NAME: &str = "wal";

/// The bounds of [`WalOptions::segment_bytes`].
const SEGMENT_BYTES: Range<u64> = 4096..(1 << 30) + 1;

/// Options for opening the log.
#[derive(Debug, Clone)]
pub struct WalOptions {
    /// The preallocated size of a segment file in bytes, from 4 KiB to 1 GiB.
    pub segment_bytes: u64,
    /// How many bytes of the newest payloads are cached in memory. Older ones are read from the
    /// files. Unwritten payloads are always cached.
    pub cache_bytes: usize,
    /// How segments are written and synced.
    pub disk: Arc<dyn Disk>,
}

impl Default for WalOptions {
    fn default() -> Self {
        Self {
            segment_bytes: 64 * 1024 * 1024,
            cache_bytes: 4 * 1024 * 1024,
            disk: Arc::new(RealDisk),
        }
    }
}

/// The result of recovering the log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Recovered {
    /// The number of segment files.
    pub segments: usize,
    /// The torn write that was discarded, if there was one.
    pub torn: Option<TornTail>,
}

/// A write that a crash interrupted. It had not been acknowledged.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TornTail {
    /// The file.
    pub path: PathBuf,
    /// The offset at which the write started.
    pub offset: u64,
    /// The bytes discarded.
    pub bytes: u64,
}

/// The log's bounds, vote and commit position, including changes that are not yet durable.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WalState {
    /// The index of the first entry, or `None` if the log is empty.
    pub first: Option<u64>,
    /// The index of the last entry, or `None` if the log is empty.
    pub last: Option<u64>,
    /// The last purged entry.
    pub purged: Option<Purged>,
    /// The last vote saved.
    pub vote: Option<Bytes>,
    /// The last commit position saved.
    pub committed: Option<Bytes>,
}

/// A handle to the open log. Dropping the last clone still writes everything that is queued.
///
/// A change is visible to readers when its call returns, and changes reach the disk in call order.
/// After a failed write or sync, all later changes and reads fail, because memory is then ahead of
/// the disk by an unknown amount.
#[derive(Clone)]
pub struct Wal {
    shared: Arc<Shared>,
    _thread: Arc<WriterThread>,
}

impl Wal {
    /// Opens the log of a data directory, or creates it.
    ///
    /// # Errors
    /// The log is corrupt, of a newer format, or cannot be accessed.
    pub fn open(data_dir: &DataDir, options: WalOptions) -> Result<(Self, Recovered), WalError> {
        if !SEGMENT_BYTES.contains(&options.segment_bytes) {
            return Err(WalError::SegmentBytes(options.segment_bytes));
        }
        let dir = data_dir.path().join(DIR_NAME);
        durable::create_dir(&dir).map_err(io_error("create", &dir))?;
        // The previous process may have died before the directory entries were durable.
        atomic_file::sync_dir(&dir).map_err(io_error("sync", &dir))?;
        let created_marker = data_dir.path().join(writer::CREATED_FILE);
        let Recovery {
            log_index,
            active,
            batch,
            torn,
        } = match recovery::recover(&dir, options.cache_bytes)? {
            Some(recovery) => recovery,
            None if created_marker.exists() => {
                return Err(WalError::corrupt(
                    &dir,
                    0,
                    "its segments are gone".to_owned(),
                ));
            }
            None => create_first_segment(&dir, &options).map_err(io_error("write", &dir))?,
        };
        check_marker(&created_marker, &dir, active.segment.number)?;
        let summary = log_index.summary().clone();
        let shared = Arc::new(Shared::new(log_index));
        let disk = Arc::clone(&options.disk);
        let writer = WalWriter {
            shared: Arc::clone(&shared),
            dir: dir.clone(),
            options,
            active,
            summary,
            batch,
            buffer: Vec::new(),
            mean_batch_bytes: 0,
            taken: None,
            finished_at: Instant::now(),
            failure: None,
            data_dir: data_dir.clone(),
            checked_at: Instant::now(),
        };
        writer.remove_purged().map_err(io_error("clean", &dir))?;
        let builder = thread::Builder::new().name("skein-wal".to_owned());
        let handle = disk
            .adopt(writer)
            .map(|writer| builder.spawn(move || writer.run()))
            .transpose()
            .map_err(io_error("start the writer of", &dir))?;
        let thread = WriterThread {
            shared: Arc::clone(&shared),
            handle,
        };
        let recovered = Recovered {
            segments: shared.lock().log_index.segments().count(),
            torn,
        };
        Ok((
            Self {
                shared,
                _thread: Arc::new(thread),
            },
            recovered,
        ))
    }

    /// A log that is only read, and has no files. It ends before any gap in `entries`.
    pub fn in_memory(entries: Vec<(u64, Bytes)>, committed: Option<Bytes>) -> Self {
        let mut log_index = LogIndex::new(usize::MAX);
        for (index, payload) in entries {
            let kind = Kind::Entry;
            if log_index
                .apply(&Record {
                    kind,
                    index,
                    payload,
                })
                .is_err()
            {
                break;
            }
        }
        let shared = Arc::new(Shared::new(log_index));
        if let Some(committed) = committed {
            shared.save_committed(committed);
        }
        let thread = WriterThread {
            shared: Arc::clone(&shared),
            handle: None,
        };
        Self {
            shared,
            _thread: Arc::new(thread),
        }
    }

    /// Appends entries, which must follow the last one without a gap. They are readable when this
    /// returns, and `done` is called when they are durable.
    ///
    /// Blocks while the queue is full ([`QUEUE_JOBS_MAX`], [`QUEUE_BYTES_MAX`]). A gap, or an entry
    /// above [`ENTRY_BYTES_MAX`], fails with `InvalidInput` and changes nothing. An empty list is a
    /// barrier: `done` is called after all earlier operations.
    pub fn append(&self, entries: Vec<(u64, Bytes)>, done: Done) {
        let entry = |(index, payload)| Record {
            kind: Kind::Entry,
            index,
            payload,
        };
        self.shared
            .submit(entries.into_iter().map(entry).collect(), done);
    }

    /// Saves the vote; `done` is called when it is durable.
    pub fn save_vote(&self, vote: Bytes, done: Done) {
        self.submit_one(Kind::Vote, 0, vote, done);
    }

    /// Saves the commit position with the next batch, without forcing a sync. After a crash an
    /// older position may be found, but never one that is ahead of the entries.
    pub fn save_committed(&self, committed: Bytes) {
        self.shared.save_committed(committed);
    }

    /// Saves the commit position; `done` is called when it is durable. It may be beyond the last
    /// entry.
    pub fn save_committed_now(&self, committed: Bytes, done: Done) {
        // Replace any lazily saved position, which would otherwise be written after this one.
        self.shared.save_committed(committed.clone());
        self.submit_one(Kind::Committed, 0, committed, done);
    }

    /// Removes all entries after `index`, or all entries. `done` is called when that is durable.
    pub fn truncate_after(&self, index: Option<u64>, done: Done) {
        let from = index.map_or(0, |index| index.saturating_add(1));
        self.submit_one(Kind::Truncate, from, Bytes::new(), done);
    }

    /// Removes all entries up to and including `index`, which may be beyond the last entry; the log
    /// then continues at `index + 1`. `id` is kept as [`WalState::purged`]. `done` is called when
    /// that is durable. An index that is already purged changes nothing.
    pub fn purge_to(&self, index: u64, id: Bytes, done: Done) {
        self.submit_one(Kind::Purge, index, id, done);
    }

    /// Reads the entries in `range` that the log has, in order.
    ///
    /// # Errors
    /// The log has failed, an I/O error, or `InvalidData` with the file and offset of an entry
    /// whose checksum does not match.
    pub fn read(&self, range: Range<u64>) -> io::Result<Vec<(u64, Bytes)>> {
        self.read_up_to(range, usize::MAX)
    }

    /// Like [`Wal::read`], but stops before the entry that would exceed `bytes_max` payload bytes.
    /// The first entry is always returned.
    ///
    /// # Errors
    /// See [`Wal::read`].
    pub fn read_up_to(&self, range: Range<u64>, bytes_max: usize) -> io::Result<Vec<(u64, Bytes)>> {
        let mut sources = Vec::new();
        {
            let state = self.shared.lock();
            if let Some(failure) = &state.failure {
                return Err(failure.to_error());
            }
            let mut bytes = 0;
            for (index, source) in state.log_index.sources(range) {
                bytes += source.size();
                if bytes > bytes_max && !sources.is_empty() {
                    break;
                }
                sources.push((index, source));
            }
        }
        sources
            .into_iter()
            .map(|(index, source)| match source {
                Source::Cached(payload) => Ok((index, payload)),
                Source::Stored(segment, location) => {
                    read_entry(&segment, location, index).map(|payload| (index, payload))
                }
            })
            .collect()
    }

    /// The log's bounds, vote and commit position.
    pub fn state(&self) -> WalState {
        let state = self.shared.lock();
        let summary = state.log_index.summary();
        let has_entries = !summary.is_empty();
        WalState {
            first: has_entries.then_some(summary.first),
            last: has_entries.then(|| summary.next - 1),
            purged: summary.purged.clone(),
            vote: summary.vote.clone(),
            committed: summary.committed.clone(),
        }
    }

    /// The error that stopped the log, if any.
    pub fn failure(&self) -> Option<io::Error> {
        let state = self.shared.lock();
        state.failure.as_ref().map(Failure::to_error)
    }

    /// Whether the [`Wal::failure`] is that the log was deleted, moved or replaced. Reopening it
    /// would not bring its records back.
    pub fn is_lost(&self) -> bool {
        *self.shared.is_lost.borrow()
    }

    /// Resolves once [`Wal::is_lost`].
    pub async fn lost(&self) {
        let mut is_lost = self.shared.is_lost.subscribe();
        // `self` holds the sender.
        let _ = is_lost.wait_for(|is_lost| *is_lost).await;
    }

    /// Makes an idle log write to the disk without adding a record. A problem then shows in
    /// [`Wal::busy_since`] or [`Wal::failure`].
    pub fn probe(&self) {
        self.shared.probe();
    }

    /// When the write that is in progress began.
    pub fn busy_since(&self) -> Option<Instant> {
        self.shared.lock().busy_since
    }

    /// Write statistics since the log was opened.
    pub fn counters(&self) -> WalCounters {
        self.shared.counters()
    }

    fn submit_one(&self, kind: Kind, index: u64, payload: Bytes, done: Done) {
        self.shared.submit(
            vec![Record {
                kind,
                index,
                payload,
            }],
            done,
        );
    }
}

impl fmt::Debug for Wal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Wal")
            .field("state", &self.state())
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
        let Some(handle) = self.handle.take() else {
            return;
        };
        // The last handle may be dropped in a callback, which runs on the writer thread itself.
        if handle.thread().id() != thread::current().id() && handle.join().is_err() {
            tracing::error!("the log writer panicked");
        }
    }
}

fn check_marker(marker: &Path, dir: &Path, newest_segment: u64) -> Result<(), WalError> {
    let recorded = std::fs::read_to_string(marker).ok();
    let recorded = recorded.and_then(|it| it.parse().ok());
    if recorded > Some(newest_segment) {
        let reason = "its newest segment is gone".to_owned();
        return Err(WalError::corrupt(dir, 0, reason));
    }
    if recorded == Some(newest_segment) {
        return Ok(());
    }
    match atomic_file::replace(marker, newest_segment.to_string().as_bytes()) {
        // The log must open on a full disk, and the next segment updates the marker.
        Err(_) if marker.exists() => Ok(()),
        written => written.map_err(io_error("write", marker)),
    }
}

fn create_first_segment(dir: &Path, options: &WalOptions) -> io::Result<Recovery> {
    let summary = Summary::default();
    let active = ActiveSegment::create(dir, options, &SegmentStart::new(1, &summary, 1), 0)?;
    let mut log_index = LogIndex::new(options.cache_bytes);
    log_index.add_segment(Arc::clone(&active.segment));
    Ok(Recovery {
        log_index,
        active,
        batch: 2,
        torn: None,
    })
}

fn read_entry(segment: &Segment, location: Location, index: u64) -> io::Result<Bytes> {
    let mut bytes = vec![0; HEADER_BYTES + location.payload_bytes as usize];
    let offset = u64::from(location.offset);
    segment.file.read_exact_at(&mut bytes, offset)?;
    let header = bytes
        .first_chunk::<HEADER_BYTES>()
        .and_then(|header| Header::decode(header, segment.position(offset)))
        .filter(|header| header.kind == Kind::Entry && header.index == index);
    let payload = Bytes::from(bytes).split_off(HEADER_BYTES);
    if header.is_some_and(|header| header.matches_payload(&payload)) {
        return Ok(payload);
    }
    let reason = "entry checksum mismatch".to_owned();
    let corrupt = WalError::corrupt(&segment.path, offset, reason);
    Err(io::Error::new(io::ErrorKind::InvalidData, corrupt))
}

fn io_error(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> WalError + use<> {
    let path = path.to_owned();
    move |source| WalError::Io {
        action,
        path,
        source,
    }
}

#[cfg(test)]
mod tests;
