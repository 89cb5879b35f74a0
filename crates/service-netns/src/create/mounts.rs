//! The command's private mounts.
//!
//! glibc reaches nscd and systemd-resolved over Unix sockets, and they resolve names in the
//! machine's network. These mounts make it send DNS queries itself, which the namespace redirects.

use std::ffi::CStr;
use std::io;
use std::path::Path;

use nix::sched::{CloneFlags, unshare};
use rustix::mount::{
    MountFlags, MountPropagationFlags, UnmountFlags, mount, mount_bind, mount_bind_recursive,
    mount_change, mount_remount, unmount,
};

use super::etc::{self, Etc};

const NSCD_DIRECTORY: &str = "/var/run/nscd";
const NETWORK_SETTINGS: &str = "/proc/sys/net";
/// Any directory that exists on every machine. It is covered only briefly, and for this thread.
const SCRATCH_DIRECTORY: &str = "/dev";
const TMPFS_OPTIONS: &CStr = c"mode=755";
const READ_ONLY: MountFlags = MountFlags::RDONLY
    .union(MountFlags::NOSUID)
    .union(MountFlags::NODEV)
    .union(MountFlags::NOEXEC);

/// Gives this thread a mount namespace, which still receives the machine's later mounts.
pub(super) fn set_up(domain: &str, uid: u32) -> io::Result<Etc> {
    unshare(CloneFlags::CLONE_NEWNS)?;
    mount_change(
        "/",
        MountPropagationFlags::DOWNSTREAM | MountPropagationFlags::REC,
    )?;
    if Path::new(NSCD_DIRECTORY).is_dir() {
        mount("tmpfs", NSCD_DIRECTORY, "tmpfs", READ_ONLY, TMPFS_OPTIONS)?;
    }
    if uid == 0 {
        // Root owns these files, so it needs no capability to write them.
        mount_bind(NETWORK_SETTINGS, NETWORK_SETTINGS)?;
        mount_remount(NETWORK_SETTINGS, MountFlags::BIND | READ_ONLY, "")?;
    }
    let writable = MountFlags::empty();
    mount("tmpfs", SCRATCH_DIRECTORY, "tmpfs", writable, TMPFS_OPTIONS)?;
    let etc = Etc::build(Path::new(SCRATCH_DIRECTORY), domain, uid)?;
    mount_bind_recursive(SCRATCH_DIRECTORY, etc::PATH)?;
    mount_remount(etc::PATH, MountFlags::BIND | READ_ONLY, "")?;
    unmount(SCRATCH_DIRECTORY, UnmountFlags::DETACH)?;
    Ok(etc)
}
