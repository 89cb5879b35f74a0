//! The command's private mounts.
//!
//! glibc reaches nscd and systemd-resolved over Unix sockets, and they resolve names in the
//! machine's network. These mounts make it send DNS queries itself, which the namespace redirects.

use std::ffi::CStr;
use std::fs::File;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::{io, thread};

use nix::sched::{CloneFlags, unshare};
use rustix::fs::{CWD, Mode, OFlags};
use rustix::mount::{
    MountFlags, MountPropagationFlags, MoveMountFlags, OpenTreeFlags, UnmountFlags, mount,
    mount_bind, mount_change, mount_remount, move_mount, open_tree, unmount,
};

const NSCD_DIRECTORY: &str = "/var/run/nscd";
const NETWORK_SETTINGS: &str = "/proc/sys/net";
/// Any directory that exists on every machine. The command never sees it covered.
const SCRATCH_DIRECTORY: &str = "/dev";
const SCRATCH_FILE: &str = "/dev/copy";
const TMPFS_OPTIONS: &CStr = c"mode=755";
const READ_ONLY: MountFlags = MountFlags::RDONLY
    .union(MountFlags::NOSUID)
    .union(MountFlags::NODEV)
    .union(MountFlags::NOEXEC);

/// Gives this thread a mount namespace, which still receives the machine's later mounts.
pub(super) fn set_up(is_command_root: bool) -> io::Result<()> {
    enter_new_namespace()?;
    if Path::new(NSCD_DIRECTORY).is_dir() {
        mount("tmpfs", NSCD_DIRECTORY, "tmpfs", READ_ONLY, TMPFS_OPTIONS)?;
    }
    if is_command_root {
        // Root owns these files, so it needs no capability to write them.
        mount_bind(NETWORK_SETTINGS, NETWORK_SETTINGS)?;
        mount_remount(NETWORK_SETTINGS, MountFlags::BIND | READ_ONLY, "")?;
    }
    Ok(())
}

/// Covers `original` with a read-only file in memory, and returns its only writable descriptor.
/// This needs Linux 5.2, which can move a mount between namespaces.
pub(super) fn cover(
    original: &File,
    fill: impl FnOnce(&File) -> io::Result<()>,
) -> io::Result<File> {
    let creator = thread::Builder::new().spawn(|| -> io::Result<(File, OwnedFd)> {
        enter_new_namespace()?;
        let copy = create_scratch_file()?;
        Ok((
            copy,
            open_tree(CWD, SCRATCH_FILE, OpenTreeFlags::OPEN_TREE_CLONE)?,
        ))
    })?;
    let (copy, detached) = creator
        .join()
        .expect("the thread only makes system calls")?;
    fill(&copy)?;
    let flags = MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH | MoveMountFlags::MOVE_MOUNT_T_EMPTY_PATH;
    move_mount(detached, "", original, "", flags)?;
    Ok(copy)
}

/// Like [`cover`], on any kernel. A running command would lose the scratch directory meanwhile.
pub(super) fn cover_at_start(
    original: &File,
    fill: impl FnOnce(&File) -> io::Result<()>,
) -> io::Result<File> {
    let copy = create_scratch_file()?;
    fill(&copy)?;
    let mounted = mount_bind(SCRATCH_FILE, path_of(original));
    unmount(SCRATCH_DIRECTORY, UnmountFlags::DETACH)?;
    mounted?;
    Ok(copy)
}

/// A path that leads to this very file, even if it has been replaced or covered.
pub(super) fn path_of(file: &File) -> PathBuf {
    format!("/proc/self/fd/{}", file.as_raw_fd()).into()
}

fn enter_new_namespace() -> io::Result<()> {
    unshare(CloneFlags::CLONE_NEWNS)?;
    let flags = MountPropagationFlags::DOWNSTREAM | MountPropagationFlags::REC;
    Ok(mount_change("/", flags)?)
}

fn create_scratch_file() -> io::Result<File> {
    let writable = MountFlags::empty();
    mount("tmpfs", SCRATCH_DIRECTORY, "tmpfs", writable, TMPFS_OPTIONS)?;
    let flags = OFlags::RDWR | OFlags::CREATE | OFlags::EXCL;
    let file = rustix::fs::open(SCRATCH_FILE, flags, Mode::RUSR)?;
    mount_bind(SCRATCH_FILE, SCRATCH_FILE)?;
    mount_remount(SCRATCH_FILE, MountFlags::BIND | READ_ONLY, "")?;
    Ok(file.into())
}
