//! Reads one version of a file, and fails if the file is overwritten meanwhile. Appends and
//! changes of its metadata do no harm.

use std::fs::{File, Metadata};
use std::io::IoSliceMut;
use std::ops::Range;
use std::os::fd::OwnedFd;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{Statx, makedev};
use rustix::io::{Errno, ReadWriteFlags, preadv2};
use tokio::sync::OwnedSemaphorePermit;

use super::error::FileError;
use super::pool::{self, Queue};
use super::watch::Watch;

/// The most that a response holds in memory, unless it shares a cached content.
pub(crate) const CHUNK_BYTES: u64 = 64 * 1024;
/// The most that one job sends, so that others get its thread.
const SEND_BYTES_MAX: u64 = 16 << 20;
/// A job waits for a socket that took this much at once, for at most [`FAST_CLIENT_WAIT`].
const FAST_CLIENT_BYTES_MIN: usize = 512 * 1024;
const FAST_CLIENT_WAIT: Timespec = Timespec {
    tv_sec: 0,
    tv_nsec: 20_000_000,
};
/// This much of each end of a file is compared to distinguish an append from a longer version.
const END_BYTES: u64 = 1024;
/// Two writes within this time may get the same timestamp, on the coarsest file systems.
const TIMESTAMP_RESOLUTION_SECS: u64 = 2;

/// Identifies a file's content on this node. Unlike the mtime, the ctime cannot be set back.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Version {
    device: u64,
    inode: u64,
    pub(super) size: u64,
    mtime: (i64, i64),
    ctime: (i64, i64),
    /// The next write is certain to change the ctime.
    pub(super) is_settled: bool,
}

impl Version {
    pub(super) fn new(metadata: &Metadata) -> Self {
        Self {
            device: metadata.dev(),
            inode: metadata.ino(),
            size: metadata.len(),
            mtime: (metadata.mtime(), metadata.mtime_nsec()),
            ctime: (metadata.ctime(), metadata.ctime_nsec()),
            is_settled: is_settled(metadata.ctime()),
        }
    }

    pub(super) fn of_status(status: &Statx) -> Self {
        Self {
            device: makedev(status.stx_dev_major, status.stx_dev_minor),
            inode: status.stx_ino,
            size: status.stx_size,
            mtime: (status.stx_mtime.tv_sec, status.stx_mtime.tv_nsec.into()),
            ctime: (status.stx_ctime.tv_sec, status.stx_ctime.tv_nsec.into()),
            is_settled: is_settled(status.stx_ctime.tv_sec),
        }
    }

    /// With its device.
    pub(super) fn inode(&self) -> (u64, u64) {
        (self.device, self.inode)
    }

    /// `None` in the future, and for the 0 or 1 that reproducible builds give every version.
    pub(super) fn modified(&self) -> Option<SystemTime> {
        let seconds = u64::try_from(self.mtime.0).ok().filter(|it| *it > 1)?;
        let time = UNIX_EPOCH.checked_add(Duration::from_secs(seconds));
        time.filter(|it| *it <= SystemTime::now())
    }

    pub(super) fn is_current(&self, file: &File) -> Result<bool, FileError> {
        let now = Self::new(&file.metadata()?);
        Ok((now.size, now.mtime, now.ctime) == (self.size, self.mtime, self.ctime))
    }

    fn read_ends(&self, file: &File) -> Result<[Bytes; 2], FileError> {
        let last = self.size - END_BYTES..self.size;
        Ok([read_chunk(file, &(0..END_BYTES))?, read_chunk(file, &last)?])
    }
}

fn is_settled(ctime: i64) -> bool {
    let now = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
    now.abs_diff(ctime.unsigned_abs()) > TIMESTAMP_RESOLUTION_SECS
}

/// Reads the first chunk of `range`. Blocks.
pub(super) fn read_chunk(file: &File, range: &Range<u64>) -> Result<Bytes, FileError> {
    let mut chunk = vec![0; (range.end - range.start).min(CHUNK_BYTES) as usize];
    file.read_exact_at(&mut chunk, range.start)?;
    Ok(chunk.into())
}

/// A file that is too large to be read at once.
#[derive(Debug)]
pub(crate) struct OpenFile {
    /// With the permit for its descriptor.
    open: Option<(File, OwnedSemaphorePermit)>,
    pub(super) version: Version,
    ends: [Bytes; 2],
    watch: Option<Watch>,
    queue: Queue,
}

impl OpenFile {
    /// Blocks.
    pub(super) fn new(
        file: File,
        permit: OwnedSemaphorePermit,
        version: Version,
        queue: Queue,
    ) -> Result<Arc<Self>, FileError> {
        Ok(Arc::new(Self {
            watch: Watch::new(&file).filter(|_| version.is_current(&file) == Ok(true)),
            ends: version.read_ends(&file)?,
            open: Some((file, permit)),
            version,
            queue,
        }))
    }

    /// Checks that the file still starts with the version that was opened.
    fn verify(&self) -> Result<(), FileError> {
        let (file, version) = (self.file(), self.version);
        if version.is_current(file)? {
            return Ok(());
        }
        let is_unwritten = match self.watch {
            Some(_) => Watch::new(file) == self.watch,
            None => Version::new(&file.metadata()?).mtime == version.mtime,
        };
        // The size is read second, so that it includes the append that ended the watch.
        let is_intact = (is_unwritten || file.metadata()?.len() > version.size)
            && version.read_ends(file)? == self.ends;
        is_intact.then_some(()).ok_or(FileError::Changed)
    }

    fn read_verified(&self, range: &Range<u64>) -> Result<Bytes, FileError> {
        let chunk = read_chunk(self.file(), range)?;
        self.verify().map(|()| chunk)
    }

    pub(super) fn file(&self) -> &File {
        &self.open.as_ref().expect("only `drop` takes it").0
    }

    /// Reads the start of `range`, on this thread if it is in the page cache. The last chunk always
    /// goes to the pool, so that no response completes without a check of the version.
    pub(crate) async fn read(self: &Arc<Self>, range: Range<u64>) -> Result<Bytes, FileError> {
        if range.end - range.start > CHUNK_BYTES {
            let mut chunk = vec![0; CHUNK_BYTES as usize];
            let buffers = &mut [IoSliceMut::new(&mut chunk)];
            if let Ok(count @ 1..) =
                preadv2(self.file(), buffers, range.start, ReadWriteFlags::NOWAIT)
            {
                chunk.truncate(count);
                return Ok(chunk.into());
            }
        }
        let this = self.clone();
        self.queue.run(move || this.read_verified(&range)).await
    }

    /// Sends as much of `range` as the socket takes, without copying it, and returns that count. The
    /// last byte is returned rather than sent, because reading it checks the version.
    ///
    /// After `None`, ordinary reads and writes must take over, which show whether the file or the
    /// socket has failed.
    pub(crate) async fn send(
        self: &Arc<Self>,
        socket: OwnedFd,
        range: Range<u64>,
    ) -> Option<(u64, Bytes)> {
        let this = self.clone();
        let sending = self.queue.run(move || {
            let last = range.end - 1;
            let end = last.min(range.start + SEND_BYTES_MAX);
            let mut offset = range.start;
            let mut count = this.send_once(&socket, &mut offset, end)?;
            // From here on, the next job reports any error, so that the count is not lost.
            while offset < end && this.wait_for_fast_client(&socket, count) {
                count = this.send_once(&socket, &mut offset, end).unwrap_or(0);
            }
            let rest = (offset == last).then(|| this.read_verified(&(last..range.end)));
            let rest = rest.and_then(Result::ok).unwrap_or_default();
            Ok((offset - range.start, rest))
        });
        sending.await.ok()
    }

    fn send_once(&self, socket: &OwnedFd, offset: &mut u64, end: u64) -> Result<usize, FileError> {
        self.verify()?;
        let count = (end - *offset) as usize;
        match rustix::fs::sendfile(socket, self.file(), Some(offset), count) {
            Ok(0) => Err(FileError::Changed),
            Err(Errno::AGAIN) => Ok(0),
            sent => Ok(sent?),
        }
    }

    /// Whether a socket that just took `count` bytes takes more. Waiting here costs one wake-up, and
    /// returning to the worker costs three.
    fn wait_for_fast_client(&self, socket: &OwnedFd, count: usize) -> bool {
        let mut writable = [PollFd::new(socket, PollFlags::OUT)];
        count >= FAST_CLIENT_BYTES_MIN
            && self.queue.has_spare_threads()
            && poll(&mut writable, Some(&FAST_CLIENT_WAIT)) == Ok(1)
    }
}

impl Drop for OpenFile {
    /// Closing blocks on a network file system, and when it frees a deleted file.
    fn drop(&mut self) {
        let open = (self.watch.take(), self.open.take());
        pool::spawn(move || drop(open));
    }
}
