//! A file that gets its name only when it is finished.
//!
//! Until then it has none, so that even a killed process leaves nothing behind. Where the file
//! system cannot do that, it has a hidden name.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, CWD};

/// Sync after this many bytes, so that other users of the disk do not wait for the whole file.
const SYNC_BYTES: usize = 4 * 1024 * 1024;

/// A file that does not have its final name yet. Dropping it removes it.
#[derive(Debug)]
pub struct PartialFile {
    temp: PathBuf,
    /// Its path below `/proc`, while it has no name.
    unnamed: Option<PathBuf>,
    file: File,
    unsynced: usize,
    finished: bool,
}

impl PartialFile {
    /// Creates an owner-only temporary file next to `path`.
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
        let mut options = OpenOptions::new();
        options.write(true).mode(0o600);
        let (file, unnamed) = match create_unnamed(options.clone(), &path.with_file_name(".")) {
            Some((file, unnamed)) => (file, Some(unnamed)),
            None => (options.create(true).truncate(true).open(&temp)?, None),
        };
        Ok(Self {
            temp,
            unnamed,
            file,
            unsynced: 0,
            finished: false,
        })
    }

    /// The path at which this process can read it.
    pub fn path(&self) -> &Path {
        self.unnamed.as_ref().unwrap_or(&self.temp)
    }

    /// Syncs the file and evicts it from the page cache, where possible, so that later reads come
    /// from the disk.
    ///
    /// # Errors
    /// An I/O error.
    pub fn sync(&self) -> io::Result<()> {
        self.file.sync_all()?;
        super::evict(&self.file);
        Ok(())
    }

    /// Durably renames the file to `path`.
    ///
    /// # Errors
    /// An I/O error.
    pub fn finish(mut self, path: &Path) -> io::Result<()> {
        if let Some(unnamed) = &self.unnamed {
            // A link cannot replace a file.
            super::durable::remove_file(&self.temp)?;
            rustix::fs::linkat(CWD, unnamed, CWD, &self.temp, AtFlags::SYMLINK_FOLLOW)?;
            self.file.sync_all()?;
        }
        fs::rename(&self.temp, path)?;
        self.finished = true;
        atomic_file::sync_parent(path)
    }
}

#[cfg(not(target_os = "linux"))]
fn create_unnamed(_: OpenOptions, _: &Path) -> Option<(File, PathBuf)> {
    None
}

#[cfg(target_os = "linux")]
fn create_unnamed(mut options: OpenOptions, dir: &Path) -> Option<(File, PathBuf)> {
    use std::os::fd::AsRawFd;
    let file = options
        .custom_flags(rustix::fs::OFlags::TMPFILE.bits().cast_signed())
        .open(dir)
        .ok()?;
    let path = PathBuf::from(format!("/proc/self/fd/{}", file.as_raw_fd()));
    File::open(&path).is_ok().then_some((file, path))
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_directory_is_unchanged_until_the_file_is_finished() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("backup");
        let contents = || {
            let entries = dir.path().read_dir().unwrap();
            Vec::from_iter(entries.map(|it| fs::read_to_string(it.unwrap().path()).unwrap()))
        };
        fs::write(&path, "old").unwrap();
        let mut file = PartialFile::create(&path).unwrap();
        file.write_all(b"new").unwrap();
        assert_eq!(fs::read(file.path()).unwrap(), b"new");
        assert_eq!(contents(), ["old"]);
        file.finish(&path).unwrap();
        assert_eq!(contents(), ["new"]);
    }
}
