//! File system helpers: crash-safe changes, disk space and partially written files.
//!
//! Only Linux runs a store. Other systems compile this crate so that their client can read a backup.

pub(crate) mod durable;
pub(crate) mod location;
pub(crate) mod partial;
pub(crate) mod space;

/// Evicts `file` from the page cache, so that later reads come from the disk. This is only advice, and
/// an in-memory file system ignores it.
pub(crate) fn evict(file: &std::fs::File) {
    #[cfg(target_os = "linux")]
    if let Err(error) = rustix::fs::fadvise(file, 0, None, rustix::fs::Advice::DontNeed) {
        tracing::debug!(%error, "reading a file from the page cache");
    }
    #[cfg(not(target_os = "linux"))]
    let _ = file;
}
