//! A file that gets its name only when it is finished.
//!
//! Until then it has none, so that even a killed process leaves nothing behind. Where the file
//! system cannot do that, it has a hidden name.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use rustix::fs::{AtFlags, CWD};

/// Sync after this many bytes, so that other users of the disk do not wait for the whole file.
const SYNC_BYTES: usize = 4 * 1024 * 1024;

/// Tells apart the hidden names that one process uses for the same file.
static NEXT_NUMBER: AtomicU64 = AtomicU64::new(0);

/// A file that is being written. Dropping it removes it.
#[derive(Debug)]
pub struct PartialFile {
    /// Dropped first, because a mount may create the file only when it is closed.
    file: File,
    unsynced: usize,
    location: ClosedFile,
}

/// A file that is written, but does not have its final name yet. Dropping it removes it.
#[derive(Debug)]
pub struct ClosedFile {
    temp: PathBuf,
    unnamed: Option<Unnamed>,
    finished: bool,
}

/// A file without a name, which exists for as long as it is open.
#[derive(Debug)]
struct Unnamed {
    reader: File,
    /// The path of `reader` below `/proc`.
    path: PathBuf,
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
        let number = NEXT_NUMBER.fetch_add(1, Ordering::Relaxed);
        hidden.push(format!(".{}-{number}.part", std::process::id()));
        let temp = path.with_file_name(hidden);
        let mut options = OpenOptions::new();
        options.write(true).mode(0o600);
        let (file, unnamed) = match create_unnamed(options.clone(), &path.with_file_name(".")) {
            Some((file, unnamed)) => (file, Some(unnamed)),
            None => (options.create(true).truncate(true).open(&temp)?, None),
        };
        Ok(Self {
            file,
            unsynced: 0,
            location: ClosedFile {
                temp,
                unnamed,
                finished: false,
            },
        })
    }

    /// Syncs the file, evicts it from the page cache where possible, and closes it, so that later
    /// reads come from the disk. A mounted bucket stores the file, or fails to, only at that point.
    ///
    /// # Errors
    /// An I/O error.
    pub fn close(self) -> io::Result<ClosedFile> {
        self.file.sync_all()?;
        super::evict(&self.file);
        // Dropping a file ignores the error.
        nix::unistd::close(self.file)?;
        Ok(self.location)
    }
}

impl ClosedFile {
    /// The path at which this process can read it.
    pub fn path(&self) -> &Path {
        self.unnamed.as_ref().map_or(&self.temp, |it| &it.path)
    }

    /// Durably renames the file to `path`.
    ///
    /// # Errors
    /// An I/O error.
    pub fn finish(mut self, path: &Path) -> io::Result<()> {
        if let Some(unnamed) = &self.unnamed {
            // A link cannot replace a file.
            super::durable::remove_file(&self.temp)?;
            rustix::fs::linkat(CWD, &unnamed.path, CWD, &self.temp, AtFlags::SYMLINK_FOLLOW)?;
            unnamed.reader.sync_all()?;
        }
        fs::rename(&self.temp, path)?;
        self.finished = true;
        atomic_file::sync_parent(path)
    }
}

#[cfg(not(target_os = "linux"))]
fn create_unnamed(_: OpenOptions, _: &Path) -> Option<(File, Unnamed)> {
    None
}

#[cfg(target_os = "linux")]
fn create_unnamed(mut options: OpenOptions, dir: &Path) -> Option<(File, Unnamed)> {
    use std::os::fd::AsRawFd;
    let file = options
        .custom_flags(rustix::fs::OFlags::TMPFILE.bits().cast_signed())
        .open(dir)
        .ok()?;
    let path_of = |file: &File| PathBuf::from(format!("/proc/self/fd/{}", file.as_raw_fd()));
    let reader = File::open(path_of(&file)).ok()?;
    let path = path_of(&reader);
    Some((file, Unnamed { reader, path }))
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

impl Drop for ClosedFile {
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
        let file = file.close().unwrap();
        assert_eq!(fs::read(file.path()).unwrap(), b"new");
        assert_eq!(contents(), ["old"]);
        file.finish(&path).unwrap();
        assert_eq!(contents(), ["new"]);
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn a_closed_file_is_no_longer_open_for_writing() {
        use std::os::unix::fs::PermissionsExt;
        let dir = tempfile::tempdir().unwrap();
        let inside = dir.path().canonicalize().unwrap();
        // The mode of a descriptor's link shows how the file was opened.
        let writers = || {
            let links = fs::read_dir("/proc/self/fd").unwrap().flatten();
            let own =
                links.filter(|it| fs::read_link(it.path()).is_ok_and(|to| to.starts_with(&inside)));
            own.filter(|it| it.metadata().unwrap().permissions().mode() & 0o200 != 0)
                .count()
        };
        let file = PartialFile::create(&dir.path().join("backup")).unwrap();
        assert_eq!(writers(), 1);
        let file = file.close().unwrap();
        assert_eq!(writers(), 0);
        drop(file);
        assert_eq!(dir.path().read_dir().unwrap().count(), 0);
    }
}
