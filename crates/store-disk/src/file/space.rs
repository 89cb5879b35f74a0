//! Room on the disk.
//!
//! Owns how it is reserved, and what counts as a full disk. Never makes room.

use std::fs::File;
use std::io;

use rustix::fs::FallocateFlags;
use rustix::io::Errno;

use crate::data_dir::DataDir;
use crate::file::durable;

/// Whether `error` ends by itself when somebody makes room.
pub fn is_disk_full(error: &io::Error) -> bool {
    use io::ErrorKind::{QuotaExceeded, StorageFull};
    matches!(error.kind(), StorageFull | QuotaExceeded)
}

/// Reserves the blocks of a file of this length, so that a full disk shows here and not in the middle
/// of a write.
pub(crate) fn reserve(file: &File, length: u64) -> io::Result<()> {
    match rustix::fs::fallocate(file, FallocateFlags::empty(), 0, length) {
        Ok(()) => Ok(()),
        // Some file systems cannot reserve; a sparse file reads the same.
        Err(Errno::OPNOTSUPP | Errno::NOSYS) => file.set_len(length),
        Err(error) => Err(error.into()),
    }
}

impl DataDir {
    /// Whether there is room for so many bytes more. It is also reserved for a moment, as a quota may
    /// allow less than the disk has.
    ///
    /// # Errors
    /// What the system reports, but for a full disk.
    pub fn has_space(&self, bytes: u64) -> io::Result<bool> {
        let path = durable::temp_path(&self.path().join("room"));
        // One that a crash left takes the very room that is looked for.
        durable::remove_file(&path)?;
        let stats = rustix::fs::statvfs(self.path())?;
        if stats.f_bavail.saturating_mul(stats.f_frsize) < bytes {
            return Ok(false);
        }
        let reserved = File::create(&path).and_then(|file| reserve(&file, bytes));
        durable::remove_file(&path)?;
        match reserved {
            Err(error) if is_disk_full(&error) => Ok(false),
            reserved => reserved.map(|()| true),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_no_disk_has_is_not_there_and_nothing_is_left_of_the_attempt() {
        let dir = tempfile::tempdir().unwrap();
        let data = DataDir::open(dir.path()).unwrap();
        let names = || std::fs::read_dir(dir.path()).unwrap().count();
        let before = names();
        assert!(data.has_space(4096).unwrap());
        assert!(!data.has_space(1 << 42).unwrap());
        assert_eq!(names(), before);
    }
}
