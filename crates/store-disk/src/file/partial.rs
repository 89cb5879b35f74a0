//! A file that is written under a temporary name, and removed unless it is finished.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

/// Sync after this many bytes, so that other users of the disk do not wait for the whole file.
const SYNC_BYTES: usize = 4 * 1024 * 1024;

/// A file that does not have its final name yet. Dropping it removes it.
#[derive(Debug)]
pub struct PartialFile {
    temp: PathBuf,
    file: File,
    unsynced: usize,
    finished: bool,
}

impl PartialFile {
    /// Creates a hidden, owner-only temporary file next to `path`, with this process's id in its
    /// name.
    ///
    /// # Errors
    /// An I/O error.
    pub fn create(path: &Path) -> io::Result<Self> {
        let name = path.file_name().ok_or_else(|| {
            io::Error::new(io::ErrorKind::InvalidInput, "the path has no file name")
        })?;
        let mut hidden = std::ffi::OsString::from(".");
        hidden.push(name);
        hidden.push(format!(".{}.part", std::process::id()));
        let temp = path.with_file_name(hidden);
        let file = OpenOptions::new()
            .write(true)
            .create(true)
            .truncate(true)
            .mode(0o600)
            .open(&temp)?;
        Ok(Self {
            temp,
            file,
            unsynced: 0,
            finished: false,
        })
    }

    /// The temporary path.
    pub fn path(&self) -> &Path {
        &self.temp
    }

    /// Syncs the file and evicts it from the page cache, where possible, so that later reads come
    /// from the disk.
    ///
    /// # Errors
    /// An I/O error.
    pub fn sync(&self) -> io::Result<()> {
        self.file.sync_all()?;
        let advice = rustix::fs::Advice::DontNeed;
        if let Err(error) = rustix::fs::fadvise(&self.file, 0, None, advice) {
            tracing::debug!(%error, "verifying the file from the page cache");
        }
        Ok(())
    }

    /// Durably renames the file to `path`.
    ///
    /// # Errors
    /// An I/O error.
    pub fn finish(mut self, path: &Path) -> io::Result<()> {
        fs::rename(&self.temp, path)?;
        self.finished = true;
        atomic_file::sync_parent(path)
    }
}

impl Write for PartialFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.file.write(bytes)?;
        self.unsynced += written;
        if self.unsynced >= SYNC_BYTES {
            self.file.sync_data()?;
            self.unsynced = 0;
        }
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Drop for PartialFile {
    fn drop(&mut self) {
        if !self.finished {
            // There is no caller left to handle an error.
            let _ = fs::remove_file(&self.temp);
        }
    }
}
