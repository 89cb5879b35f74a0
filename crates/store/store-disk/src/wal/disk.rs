//! The log writer's two disk operations, as a trait so that tests can count, delay or fail them.

use std::fmt;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use super::WalWriter;

/// Writes and syncs segment files. Outside of fault injection tests this is [`RealDisk`].
pub trait Disk: Send + Sync + fmt::Debug {
    /// Writes all of `bytes` at `offset`.
    ///
    /// # Errors
    /// An I/O error, after which the log accepts no more writes.
    fn write_all_at(&self, file: &File, bytes: &[u8], offset: u64) -> io::Result<()>;

    /// Returns once everything written to `file` is on stable storage (`fdatasync`).
    ///
    /// # Errors
    /// An I/O error, after which the log accepts no more writes.
    fn sync_data(&self, file: &File) -> io::Result<()>;

    /// Offers the writer of a log that has just been opened. A simulated disk keeps it and runs it in
    /// steps. Any other returns it, and it gets a thread.
    fn adopt(&self, writer: WalWriter) -> Option<WalWriter> {
        Some(writer)
    }
}

/// Calls `pwrite` and `fdatasync`.
#[derive(Debug, Clone, Copy, Default)]
pub struct RealDisk;

impl Disk for RealDisk {
    fn write_all_at(&self, file: &File, bytes: &[u8], offset: u64) -> io::Result<()> {
        file.write_all_at(bytes, offset)
    }

    fn sync_data(&self, file: &File) -> io::Result<()> {
        file.sync_data()
    }
}
