//! Writes a snapshot to a temporary file, verifies it and publishes it.

use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::path::PathBuf;

use planted::Bug;

use super::block::{self, BLOCK_BYTES, HEADER_BYTES, Kind};
use super::{END_FORMAT, EndRecord, HEAD_FORMAT, HeadRecord, Snapshot, SnapshotStore};
use crate::codec;
use crate::file::durable;

/// Sync after this many bytes. The log shares the disk, and its syncs would otherwise wait for the
/// whole snapshot.
const SYNC_BYTES: u64 = 4 * 1024 * 1024;

/// A snapshot being written. The data is passed through [`Write`].
#[derive(Debug)]
pub struct SnapshotWriter {
    store: SnapshotStore,
    path: PathBuf,
    temp: PathBuf,
    file: File,
    /// Data that does not fill a block yet.
    block: Vec<u8>,
    next_ordinal: u32,
    data_bytes: u64,
    unsynced: u64,
    finished: bool,
}

impl SnapshotWriter {
    /// Starts a snapshot in `temp`, to be published as `path`.
    pub(super) fn begin(
        store: &SnapshotStore,
        path: PathBuf,
        temp: PathBuf,
        head: &HeadRecord,
    ) -> io::Result<Self> {
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(true)
            .open(&temp)?;
        let mut writer = Self {
            store: store.clone(),
            path,
            temp,
            file,
            block: Vec::with_capacity(BLOCK_BYTES),
            next_ordinal: 0,
            data_bytes: 0,
            unsynced: 0,
            finished: false,
        };
        writer.put(Kind::Head, &codec::encode(HEAD_FORMAT, head))?;
        Ok(writer)
    }

    /// Syncs the snapshot, verifies it from disk and publishes it. Once this returns, the log may
    /// be purged up to the snapshot.
    ///
    /// # Errors
    /// An I/O error, or `InvalidData` if verification fails. The snapshot is then discarded.
    pub fn finish(self) -> io::Result<Snapshot> {
        self.seal()?.publish()
    }

    /// Does every step of [`SnapshotWriter::finish`] that needs disk space. Only the rename
    /// remains.
    ///
    /// # Errors
    /// See [`SnapshotWriter::finish`].
    pub fn seal(mut self) -> io::Result<SealedSnapshot> {
        self.put_block()?;
        let end = EndRecord {
            data_bytes: self.data_bytes,
        };
        self.put(Kind::End, &codec::encode(END_FORMAT, &end))?;
        self.file.sync_all()?;
        // Verification must read the disk.
        crate::file::evict(&self.file);
        let snapshot = Snapshot::open(&self.temp)?;
        Ok(SealedSnapshot {
            writer: self,
            snapshot,
        })
    }

    fn put_block(&mut self) -> io::Result<()> {
        if self.block.is_empty() {
            return Ok(());
        }
        let block = std::mem::take(&mut self.block);
        self.put(Kind::Data, &block)?;
        self.data_bytes += block.len() as u64;
        self.block = block;
        self.block.clear();
        Ok(())
    }

    fn put(&mut self, kind: Kind, payload: &[u8]) -> io::Result<()> {
        let header = block::header(kind, self.next_ordinal, payload)?;
        self.file.write_all(&header)?;
        self.file.write_all(payload)?;
        self.next_ordinal += 1;
        self.unsynced += (HEADER_BYTES + payload.len()) as u64;
        if self.unsynced >= SYNC_BYTES {
            self.file.sync_data()?;
            self.unsynced = 0;
        }
        Ok(())
    }
}

/// A snapshot that is complete, durable and verified, but not yet published. Dropping it removes
/// the file.
#[derive(Debug)]
pub struct SealedSnapshot {
    writer: SnapshotWriter,
    snapshot: Snapshot,
}

impl SealedSnapshot {
    /// Renames the snapshot to its final name and adds it to the store.
    ///
    /// # Errors
    /// An I/O error.
    pub fn publish(mut self) -> io::Result<Snapshot> {
        let writer = &mut self.writer;
        // The planted bug skips the rename, so the snapshot works until a crash loses it.
        if !planted::is(Bug::EarlyPurge) {
            atomic_file::publish(&writer.temp, &writer.path)?;
        }
        writer.finished = true;
        let snapshot = self.snapshot.renamed(&writer.path);
        writer.store.register(snapshot.clone())?;
        Ok(snapshot)
    }
}

impl Write for SnapshotWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let taken = bytes.len().min(BLOCK_BYTES - self.block.len());
        self.block.extend_from_slice(&bytes[..taken]);
        if self.block.len() == BLOCK_BYTES {
            self.put_block()?;
        }
        Ok(taken)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Drop for SnapshotWriter {
    fn drop(&mut self) {
        if !self.finished
            && let Err(error) = durable::remove_file(&self.temp)
        {
            // The next open removes it.
            tracing::debug!(path = %self.temp.display(), %error, "failed to remove an unfinished snapshot");
        }
    }
}
