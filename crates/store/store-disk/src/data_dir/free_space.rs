//! Checks whether the data directory's disk has free space.

use std::fs::File;
use std::io;

use super::DataDir;
use crate::file::durable;
use crate::file::space::{is_disk_full, reserve};

impl DataDir {
    /// The free space of the disk, regardless of any quota.
    ///
    /// # Errors
    /// An I/O error.
    pub fn free_bytes(&self) -> io::Result<u64> {
        let stats = rustix::fs::statvfs(self.path())?;
        Ok(stats.f_bavail.saturating_mul(stats.f_frsize))
    }

    /// Whether `bytes` more fit on the disk. The space is also allocated briefly, because a quota
    /// may allow less than the disk has free, and synced, which fails on a broken disk.
    ///
    /// # Errors
    /// Any I/O error other than a full disk.
    pub fn has_space(&self, bytes: u64) -> io::Result<bool> {
        let path = atomic_file::temp_path(&self.path().join("room"));
        // A probe file left by a crash would occupy the space being checked for.
        durable::remove_file(&path)?;
        if self.free_bytes()? < bytes {
            return Ok(false);
        }
        let reserved = File::create(&path).and_then(|file| {
            reserve(&file, bytes)?;
            file.sync_all()
        });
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
    fn reports_free_space_and_leaves_no_probe_file() {
        let dir = tempfile::tempdir().unwrap();
        let data = DataDir::open(dir.path()).unwrap();
        let names = || std::fs::read_dir(dir.path()).unwrap().count();
        let before = names();
        assert!(data.has_space(4096).unwrap());
        assert!(!data.has_space(1 << 42).unwrap());
        assert_eq!(names(), before);
    }
}
