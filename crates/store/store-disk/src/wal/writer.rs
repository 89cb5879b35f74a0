//! The log's writer thread, which implements group commit.
//!
//! It takes the queued operations, writes and syncs them, then runs their callbacks in order. Each
//! batch is durable before the next starts; recovery relies on that to distinguish a torn tail from
//! corruption. The writer never continues after an error, because the state after a failed sync is
//! unknown and a second sync would falsely report success.
//!
//! Writes to a deleted file succeed, so a batch counts only if its segment still has its name.

use std::io;
use std::panic::{self, AssertUnwindSafe};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use planted::Bug;
use tokio::time::Instant;

use super::WalOptions;
use super::index::Location;
use super::queue::{BATCH_BYTES_MAX, Failure, Job, Queued, Shared};
use super::record::{self, Kind};
use super::segment::{Segment, SegmentStart};
use super::summary::Summary;
use crate::data_dir::DataDir;
use crate::file::{durable, location};
use crate::panics::describe;

/// How far zeros are written ahead of the records. The first sync of a preallocated block also
/// updates file metadata, and this pays that cost for many blocks at once.
const ZEROS_AHEAD: usize = 128 * 1024;

/// Larger batches share that cost among their own blocks, and zeros would write each block twice.
/// Recovery does not need the zeros, because a preallocated block reads the same.
const SMALL_BATCH_BYTES: usize = 16 * 1024;

/// The buffer capacity that is retained between batches, in bytes.
const BUFFER_KEPT: usize = 256 * 1024;

/// How often a busy writer checks that the older segments still exist.
const OLDER_SEGMENTS_INTERVAL: Duration = Duration::from_secs(1);

/// Distinguishes a directory that never had a log from one that lost it. It holds the number of the
/// newest segment, or of an older one if an earlier release has written the log since.
pub(super) const CREATED_FILE: &str = "log-begun";

/// The segment that is being written.
pub(super) struct ActiveSegment {
    pub(super) segment: Arc<Segment>,
    /// The offset of the next record. Only zeros follow.
    pub(super) position: u64,
    /// The offset up to which zeros have been written.
    pub(super) zeroed_to: u64,
}

/// Writes a log's queued operations to its disk.
pub struct WalWriter {
    pub(super) shared: Arc<Shared>,
    pub(super) dir: PathBuf,
    pub(super) options: WalOptions,
    pub(super) active: ActiveSegment,
    /// Covers the written records only. The index's summary is ahead of it.
    pub(super) summary: Summary,
    /// Number of the next batch.
    pub(super) batch: u64,
    pub(super) buffer: Vec<u8>,
    /// A moving average, because under load small batches alternate with large ones.
    pub(super) mean_batch_bytes: usize,
    /// The batch between [`Self::begin`] and [`Self::finish`], and when the previous one was finished.
    pub(super) taken: Option<Vec<Job>>,
    pub(super) finished_at: Instant,
    pub(super) failure: Option<Failure>,
    /// Keeps the directory locked until the last write is done.
    pub(super) data_dir: DataDir,
    /// When the older segments were last found in place.
    pub(super) checked_at: Instant,
}

fn is_displaced(segment: &Segment) -> bool {
    location::is_displaced(&segment.file, &segment.path)
}

impl ActiveSegment {
    /// Creates a segment that can hold at least one record of `record_bytes`.
    pub(super) fn create(
        dir: &Path,
        options: &WalOptions,
        start: &SegmentStart,
        record_bytes: u64,
    ) -> io::Result<Self> {
        let position = start.position();
        let length = options.segment_bytes.max(position + record_bytes);
        let segment = Segment::create(dir, start, length, &*options.disk)?;
        Ok(Self {
            segment: Arc::new(segment),
            position,
            zeroed_to: position,
        })
    }

    fn has_space(&self, bytes: u64) -> bool {
        self.position + bytes <= self.segment.length
    }
}

impl WalWriter {
    /// Takes the next batch if one is due, without waiting. Returns whether there is one to finish.
    pub fn begin(&mut self) -> bool {
        self.taken = self
            .taken
            .take()
            .or_else(|| self.shared.try_take(self.finished_at));
        self.taken.is_some()
    }

    /// Writes and syncs the batch that [`Self::begin`] took, and runs its callbacks.
    pub fn finish(&mut self) {
        if let Some(jobs) = self.taken.take() {
            self.complete(jobs);
            self.shared.lock().busy_since = None;
            self.finished_at = Instant::now();
        }
    }

    /// Whether the log was dropped, so that nothing more will be queued.
    pub fn is_closed(&self) -> bool {
        self.shared.lock().closed
    }

    /// Writes until the log is closed.
    pub(super) fn run(mut self) {
        while let Some(jobs) = self
            .shared
            .take(|| self.failure.is_none() && self.lost_segment().is_some())
        {
            self.complete(jobs);
        }
    }

    fn complete(&mut self, jobs: Vec<Job>) {
        if self.failure.is_none() {
            // A panic is a bug, but callers must not wait forever because of it.
            let outcome = panic::catch_unwind(AssertUnwindSafe(|| self.write(&jobs)))
                .unwrap_or_else(|panic| Err(io::Error::other(describe(&*panic))));
            if let Err(error) = outcome {
                self.fail(&error);
            }
        }
        for done in jobs.into_iter().filter_map(|job| job.done) {
            let outcome = self
                .failure
                .as_ref()
                .map_or(Ok(()), |failure| Err(failure.to_error()));
            if let Err(panic) = panic::catch_unwind(AssertUnwindSafe(|| done(outcome))) {
                tracing::error!(panic = describe(&*panic), "a log callback panicked");
            }
        }
    }

    fn fail(&mut self, error: &io::Error) {
        // A missing directory also causes other errors.
        let lost = self.lost_segment();
        let is_lost = error.kind() == io::ErrorKind::NotFound || lost.is_some();
        let failure = if is_lost {
            Failure::lost()
        } else {
            Failure::new(error)
        };
        let (path, lost_segment) = (self.dir.display(), lost.map(|it| it.number));
        tracing::error!(%path, lost_segment, error = %failure.to_error(), "the log failed");
        self.failure = Some(failure);
        // Under the lock, so that no caller sees the failure without its cause.
        let mut state = self.shared.lock();
        state.failure.clone_from(&self.failure);
        self.shared.is_lost.send_replace(is_lost);
    }

    /// Keeps a start from taking the older segments for the whole log, if this one is deleted.
    fn record_newest_segment(&self) {
        let marker = self.data_dir.path().join(CREATED_FILE);
        let number = self.active.segment.number.to_string();
        // Otherwise the path leads nowhere, or to another node's files.
        if !self.data_dir.is_displaced()
            && let Err(error) = atomic_file::replace(&marker, number.as_bytes())
        {
            tracing::warn!(%error, "failed to record the newest segment of the log");
        }
    }

    /// The oldest segment that no longer has its name.
    fn lost_segment(&self) -> Option<Arc<Segment>> {
        let segments = Vec::from_iter(self.shared.lock().log_index.segments().cloned());
        segments.into_iter().find(|it| is_displaced(it))
    }

    fn check_not_lost(&mut self, is_probe: bool) -> io::Result<()> {
        let is_lost = if is_probe || self.checked_at.elapsed() >= OLDER_SEGMENTS_INTERVAL {
            self.checked_at = Instant::now();
            self.lost_segment().is_some()
        } else {
            is_displaced(&self.active.segment)
        };
        if is_lost {
            return Err(io::ErrorKind::NotFound.into());
        }
        Ok(())
    }

    fn write(&mut self, jobs: &[Job]) -> io::Result<()> {
        if jobs.is_empty() {
            return self.probe();
        }
        let mut batch: Vec<&Queued> = Vec::new();
        let mut bytes = 0;
        for queued in jobs.iter().flat_map(|job| &job.records) {
            let more = record::stored_bytes(queued.record.payload.len());
            let full =
                bytes + more > BATCH_BYTES_MAX as u64 || !self.active.has_space(bytes + more);
            if full && !batch.is_empty() {
                self.commit(&batch)?;
                batch.clear();
                bytes = 0;
            }
            if !self.active.has_space(bytes + more) {
                self.rotate(more)?;
            }
            batch.push(queued);
            bytes += more;
        }
        if !batch.is_empty() {
            self.commit(&batch)?;
        }
        self.check_not_lost(false)?;
        let mut written = jobs.iter().flat_map(|job| &job.records);
        if written.any(|queued| queued.record.kind == Kind::Purge) {
            self.remove_purged()?;
        }
        Ok(())
    }

    /// Rewrites a zero after the last record, because a sync of clean pages may not reach the disk.
    fn probe(&mut self) -> io::Result<()> {
        let (disk, file) = (&self.options.disk, &self.active.segment.file);
        if self.active.has_space(1) {
            disk.write_all_at(file, &[0], self.active.position)?;
        }
        disk.sync_data(file)?;
        self.check_not_lost(true)
    }

    /// Writes and syncs one batch, which must fit in the active segment.
    fn commit(&mut self, batch: &[&Queued]) -> io::Result<()> {
        let start = self.active.position;
        let segment = Arc::clone(&self.active.segment);
        let mut locations = Vec::with_capacity(batch.len());
        self.buffer.clear();
        for (at, queued) in batch.iter().enumerate() {
            let record = &queued.record;
            let offset = start + self.buffer.len() as u64;
            let ends = at + 1 == batch.len();
            record::encode(
                &mut self.buffer,
                record,
                self.batch,
                ends,
                segment.position(offset),
            );
            self.summary.apply(record).map_err(io::Error::other)?;
            if record.kind == Kind::Entry {
                let location = Location {
                    segment: segment.number,
                    offset: u32::try_from(offset).map_err(io::Error::other)?,
                    payload_bytes: u32::try_from(record.payload.len()).map_err(io::Error::other)?,
                };
                locations.push((record.index, queued.ticket, location));
            }
        }
        self.write_buffer(batch.len())?;
        self.batch += 1;

        let mut state = self.shared.lock();
        state.busy_since = Some(Instant::now());
        for (index, ticket, location) in locations {
            state.log_index.set_location(index, ticket, location);
        }
        state.log_index.evict();
        Ok(())
    }

    /// Writes the buffer after the last record, and syncs it.
    fn write_buffer(&mut self, records: usize) -> io::Result<()> {
        let disk = &*self.options.disk;
        let file = &self.active.segment.file;
        let start = self.active.position;
        let bytes = self.buffer.len();
        let end = start + bytes as u64;
        self.mean_batch_bytes = (7 * self.mean_batch_bytes + bytes) / 8;
        if end > self.active.zeroed_to && self.mean_batch_bytes <= SMALL_BATCH_BYTES {
            let to = (end + ZEROS_AHEAD as u64).min(self.active.segment.length);
            self.buffer
                .resize(usize::try_from(to - start).map_err(io::Error::other)?, 0);
            self.active.zeroed_to = to;
        }
        disk.write_all_at(file, &self.buffer, start)?;
        let started = Instant::now();
        if !planted::is(Bug::AckBeforeSync) || self.batch.is_multiple_of(64) {
            disk.sync_data(file)?;
        }
        let duration = started.elapsed();
        self.active.position = end;
        self.buffer.clear();
        self.buffer.shrink_to(BUFFER_KEPT);
        let counters = &self.shared.counters;
        counters.record_sync(duration);
        counters
            .records
            .fetch_add(records as u64, Ordering::Relaxed);
        counters.bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        Ok(())
    }

    /// Switches to a new segment that can hold a record of `record_bytes`.
    fn rotate(&mut self, record_bytes: u64) -> io::Result<()> {
        // A new segment would hide the loss, or overwrite one of another log.
        self.check_not_lost(false)?;
        let number = self.active.segment.number + 1;
        let start = SegmentStart::new(number, &self.summary, self.batch);
        self.active = ActiveSegment::create(&self.dir, &self.options, &start, record_bytes)?;
        self.record_newest_segment();
        self.batch += 1;
        self.shared
            .lock()
            .log_index
            .add_segment(Arc::clone(&self.active.segment));
        Ok(())
    }

    /// Deletes the segments whose entries are all durably purged, oldest first.
    pub(super) fn remove_purged(&self) -> io::Result<()> {
        let Some(purged) = &self.summary.purged else {
            return Ok(());
        };
        loop {
            let segment = self
                .shared
                .lock()
                .log_index
                .take_purged_segment(purged.index);
            let Some(segment) = segment else {
                return Ok(());
            };
            // Each deletion is durable before the next, so a gap in the numbers always means data
            // loss.
            durable::remove_file(&segment.path)?;
            tracing::debug!(path = %segment.path.display(), "removed a purged segment");
        }
    }
}
