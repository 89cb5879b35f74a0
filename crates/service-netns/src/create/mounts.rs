//! The command's private mounts.
//!
//! glibc reaches nscd and systemd-resolved over Unix sockets, and they resolve names in the
//! machine's network. These mounts make it send DNS queries itself, which the namespace redirects.

use std::ffi::CStr;
use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use nix::sched::{CloneFlags, unshare};
use rustix::mount::{
    MountFlags, MountPropagationFlags, UnmountFlags, mount, mount_bind, mount_change,
    mount_remount, unmount,
};

use super::name_files;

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
pub(super) fn set_up(domain: &str, is_command_root: bool) -> io::Result<()> {
    unshare(CloneFlags::CLONE_NEWNS)?;
    mount_change(
        "/",
        MountPropagationFlags::DOWNSTREAM | MountPropagationFlags::REC,
    )?;
    if Path::new(NSCD_DIRECTORY).is_dir() {
        mount("tmpfs", NSCD_DIRECTORY, "tmpfs", READ_ONLY, TMPFS_OPTIONS)?;
    }
    cover("/etc/nsswitch.conf", name_files::nsswitch)?;
    let system = rustix::system::uname();
    let host_name = system.nodename().to_string_lossy();
    cover("/etc/hosts", |text| name_files::hosts(text, &host_name))?;
    cover("/etc/resolv.conf", |text| {
        name_files::resolv_conf(text, domain, &host_name)
    })?;
    if is_command_root {
        // Root owns these files, so it needs no capability to write them.
        mount_bind(NETWORK_SETTINGS, NETWORK_SETTINGS)?;
        mount_remount(NETWORK_SETTINGS, MountFlags::BIND | READ_ONLY, "")?;
    }
    Ok(())
}

/// Covers a file with a read-only, edited copy in memory, if it exists and needs an edit.
fn cover(path: &str, edit: impl FnOnce(&str) -> Option<String>) -> io::Result<()> {
    let original = fs::read(path).ok();
    let Some(text) = original.and_then(|bytes| edit(&String::from_utf8_lossy(&bytes))) else {
        return Ok(());
    };
    let writable = MountFlags::empty();
    mount("tmpfs", SCRATCH_DIRECTORY, "tmpfs", writable, TMPFS_OPTIONS)?;
    let copy = Path::new(SCRATCH_DIRECTORY).join("copy");
    fs::write(&copy, text)?;
    fs::set_permissions(&copy, Permissions::from_mode(0o644))?;
    mount_remount(SCRATCH_DIRECTORY, READ_ONLY, "")?;
    mount_bind(&copy, path)?;
    Ok(unmount(SCRATCH_DIRECTORY, UnmountFlags::DETACH)?)
}
