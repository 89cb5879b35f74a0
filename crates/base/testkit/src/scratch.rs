//! Temporary directories whose speed does not depend on the machine's disk.

use rustix::fs::{StatVfsMountFlags, statvfs};
use tempfile::TempDir;

const MEMORY: &str = "/dev/shm";
/// Containers often have only 64 MiB there.
const FREE_BYTES_MIN: u64 = 2 << 30;

/// A temporary directory, in memory if possible, so that no other program can stall an fsync.
pub fn scratch_dir() -> TempDir {
    let is_usable = statvfs(MEMORY).is_ok_and(|it| {
        it.f_bavail * it.f_frsize >= FREE_BYTES_MIN
            && !it.f_flag.contains(StatVfsMountFlags::NOEXEC)
    });
    // Simulated processes all draw the same names, and a collision would change a run.
    let prefix = format!(".tmp{}-", std::process::id());
    let in_memory = is_usable.then(|| TempDir::with_prefix_in(&prefix, MEMORY).ok());
    in_memory
        .flatten()
        .unwrap_or_else(|| TempDir::with_prefix(&prefix).unwrap())
}
