//! The process's limit on open files.

use std::io;
use std::os::fd::{AsFd, AsRawFd as _};

use rustix::io::Errno;
use rustix::process::{Resource, getrlimit};

/// Fails if fewer than `reserved` descriptors are left beside this new one.
///
/// # Errors
/// `EMFILE`.
pub fn leave_descriptors(new: &impl AsFd, reserved: u64) -> io::Result<()> {
    // A new descriptor has the lowest free number, so all below it are in use.
    let limit = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    let used = u64::from(new.as_fd().as_raw_fd().unsigned_abs());
    match used < limit - reserved.min(limit / 4) {
        true => Ok(()),
        false => Err(Errno::MFILE.into()),
    }
}

/// Whether this process lacks descriptors or memory, which says nothing about any peer.
pub fn is_exhausted(error: &io::Error) -> bool {
    matches!(
        Errno::from_io_error(error),
        Some(Errno::MFILE | Errno::NFILE | Errno::NOBUFS | Errno::NOMEM)
    )
}
