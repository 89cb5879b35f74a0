//! Measures the file systems that this node writes to.

use std::path::{Path, PathBuf};
use std::time::Duration;

use mesh_report::report::Disk;
use node_base::blocking;
use rustix::fs::{Access, StatVfs, access, statvfs};
use tokio::time::timeout;

#[derive(Clone)]
pub(super) struct Directory {
    description: String,
    path: PathBuf,
    /// The space that it needs besides that for a snapshot.
    reserve_bytes: u64,
    holds_data: bool,
}

impl Directory {
    pub(super) fn new(purpose: &str, path: &Path, reserve_bytes: u64) -> Self {
        Self {
            description: format!("{purpose} directory {}", path.display()),
            path: path.to_owned(),
            reserve_bytes,
            holds_data: false,
        }
    }

    pub(super) fn of_data(path: &Path, reserve_bytes: u64) -> Self {
        Self {
            holds_data: true,
            ..Self::new("data", path, reserve_bytes)
        }
    }

    /// `None` for a file system without a size, as some network mounts are.
    pub(super) async fn measure(self, snapshot_bytes: u64, limit: Duration) -> Option<Disk> {
        let path = self.path.clone();
        let measure = move || writable_file_system(&path);
        let measured = timeout(limit, blocking::run_detached(&self.description, measure));
        let mut disk = Disk {
            directory: self.description.clone(),
            holds_data: Some(self.holds_data),
            needed_bytes: self.reserve_bytes + snapshot_bytes,
            ..Disk::default()
        };
        match measured.await {
            Ok(Ok(stats)) if stats.f_blocks == 0 => return None,
            Ok(Ok(stats)) => {
                disk.free_bytes = stats.f_bavail.saturating_mul(stats.f_frsize);
                disk.total_bytes = stats.f_blocks.saturating_mul(stats.f_frsize);
                let lacks_inodes = stats.f_files > 0 && stats.f_favail == 0;
                disk.error = lacks_inodes.then(|| "no inode is free".to_owned());
            }
            Ok(Err(error)) => disk.error = Some(error.to_string()),
            Err(_) => disk.error = Some(blocking::UNRESPONSIVE.to_owned()),
        }
        Some(disk)
    }
}

/// A directory that is yet to be created is judged by its closest ancestor.
fn writable_file_system(path: &Path) -> rustix::io::Result<StatVfs> {
    let existing = path.ancestors().find(|it| it.exists());
    let existing = existing.unwrap_or_else(|| Path::new("."));
    access(existing, Access::WRITE_OK)?;
    statvfs(existing)
}
