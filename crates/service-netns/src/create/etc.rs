//! The command's `/etc`: its own resolver files, and a mount or a link for each other entry.
//!
//! Linux detaches a mount on one of the machine's files when that file is replaced, and overlayfs
//! would keep showing the old version of every replaced file. So the directory itself is private.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::fs::{self, File, Permissions};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::{DirEntryExt, PermissionsExt, chown, symlink};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rustix::fs::{AtFlags, renameat, symlinkat, unlinkat};
use rustix::mount::mount_bind_recursive;
use rustix::net::RecvFlags;

use super::{descriptor, name_files};

pub(super) const PATH: &str = "/etc";
/// Stands for the root directory, so that relative links can lead out of [`MACHINE_ETC`].
const MACHINE: &str = ".machine";
const MACHINE_ETC: &str = ".machine/etc";
const NEW_LINK: &str = ".machine.new";
const OWN_FILES: [&str; 3] = ["hosts", "nsswitch.conf", "resolv.conf"];
/// inotify would be sooner, but a user gets only 128 instances.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);

/// Keeps the names in the command's `/etc` equal to the machine's, which needs no capability.
#[derive(Debug)]
pub struct Etc {
    /// Its queue holds the only writable descriptor of the directory, which setuid programs trust.
    /// If that stayed open, a link to `/proc/self/fd` could make the holder write Settings there.
    directory: UnixStream,
    entries: Mutex<BTreeMap<OsString, Entry>>,
}

#[derive(Debug, PartialEq, Eq)]
enum Entry {
    /// It is mounted if it exists at the start, so that the real paths below it stay the same.
    Directory {
        inode: u64,
    },
    Link(PathBuf),
}

impl Etc {
    /// Fills the empty directory `root`. `uid` is the user that the holder will run as.
    pub(super) fn build(root: &Path, domain: &str, uid: u32) -> io::Result<Self> {
        fs::create_dir_all(root.join(MACHINE_ETC))?;
        fs::set_permissions(root.join(MACHINE), Permissions::from_mode(0o755))?;
        mount_bind_recursive(PATH, root.join(MACHINE_ETC))?;
        for entry in fs::read_dir("/")? {
            let entry = entry?;
            if entry.file_name() != "etc" {
                symlink(entry.path(), root.join(MACHINE).join(entry.file_name()))?;
            }
        }
        let entries = machine_entries()?;
        for (name, entry) in &entries {
            let path = root.join(name);
            if let Entry::Link(target) = entry {
                symlink(target, path)?;
            } else {
                fs::create_dir(&path)?;
                mount_bind_recursive(Path::new(PATH).join(name), path)?;
            }
        }
        write_own_files(root, domain)?;
        chown(root, Some(uid), None)?;
        let (sender, directory) = UnixStream::pair()?;
        descriptor::send(sender, File::open(root)?.as_fd())?;
        Ok(Self {
            directory,
            entries: Mutex::new(entries),
        })
    }

    /// Never returns. It must run on a thread that sees the machine's files.
    pub async fn follow(self: Arc<Self>) {
        let mut has_failed = false;
        loop {
            tokio::time::sleep(REFRESH_INTERVAL).await;
            let result = self.refresh();
            if let (Err(error), false) = (&result, has_failed) {
                tracing::warn!("failed to update the command's {PATH}: {error}");
            }
            has_failed = result.is_err();
        }
    }

    /// Applies the entries that the machine has added or removed, and replaced directories.
    pub fn refresh(&self) -> io::Result<()> {
        let (latest, mut entries) = (machine_entries()?, self.entries.lock());
        if latest == *entries {
            return Ok(());
        }
        let directory = descriptor::receive(&self.directory, RecvFlags::PEEK)?;
        let directory = directory.ok_or(rustix::io::Errno::MFILE)?;
        entries.retain(|name, _| latest.contains_key(name) || !remove(&directory, name));
        for (name, entry) in latest {
            if entries.get(&name) == Some(&entry) {
                continue;
            }
            let target = match &entry {
                Entry::Link(target) => target.clone(),
                Entry::Directory { .. } => Path::new(MACHINE_ETC).join(&name),
            };
            remove(&directory, OsStr::new(NEW_LINK));
            symlinkat(target, &directory, NEW_LINK)?;
            // A rename replaces only a link. Removing a directory also detaches its mount.
            let _ = unlinkat(&directory, &name, AtFlags::REMOVEDIR);
            renameat(&directory, NEW_LINK, &directory, &name)?;
            entries.insert(name, entry);
        }
        Ok(())
    }
}

fn remove(directory: &OwnedFd, name: &OsStr) -> bool {
    let unlink = |flags| unlinkat(directory, name, flags).is_ok();
    unlink(AtFlags::empty()) || unlink(AtFlags::REMOVEDIR)
}

fn machine_entries() -> io::Result<BTreeMap<OsString, Entry>> {
    let mut entries = BTreeMap::new();
    for found in fs::read_dir(PATH)? {
        let found = found?;
        let name = found.file_name();
        if name == MACHINE || OWN_FILES.iter().any(|it| name == *it) {
            continue;
        }
        let entry = if found.file_type().is_ok_and(|it| it.is_dir()) {
            Entry::Directory { inode: found.ino() }
        } else if name == "localtime"
            && let Ok(zone) = fs::read_link(found.path())
        {
            // Programs take the name of the time zone from this link's text.
            Entry::Link(zone)
        } else {
            Entry::Link(Path::new(MACHINE_ETC).join(&name))
        };
        entries.insert(name, entry);
    }
    Ok(entries)
}

/// A file that needs no edit is copied too, because its replacement might need one.
fn write_own_files(root: &Path, domain: &str) -> io::Result<()> {
    let system = rustix::system::uname();
    let host_name = system.nodename().to_string_lossy();
    for name in OWN_FILES {
        let Ok(bytes) = fs::read(Path::new(PATH).join(name)) else {
            continue;
        };
        let text = String::from_utf8_lossy(&bytes);
        let edited = match name {
            "hosts" => name_files::hosts(&text, &host_name),
            "nsswitch.conf" => name_files::nsswitch(&text),
            _ => name_files::resolv_conf(&text, domain, &host_name),
        };
        fs::write(root.join(name), edited.unwrap_or_else(|| text.into_owned()))?;
        fs::set_permissions(root.join(name), Permissions::from_mode(0o644))?;
    }
    Ok(())
}
