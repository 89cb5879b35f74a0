//! Keeps the resolver's files covered with edited copies.
//!
//! Linux detaches a mount on a file that another namespace replaces or deletes. Mounting again takes
//! `CAP_SYS_ADMIN`, which the holder must not keep, so a helper process does it.

use std::fs::{self, File, Permissions};
use std::io::{self, Read, Seek};
use std::os::fd::RawFd;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};
use std::os::unix::net::UnixStream;

use nix::sched::{CloneFlags, unshare};
use rustix::fs::{Mode, OFlags};
use rustix::process::{DumpableBehavior, set_dumpable_behavior};
use tokio::io::AsyncReadExt;

use super::watcher::Watcher;
use super::{helper, mounts, name_files, privileges};
use crate::namespace::failed_to;

pub(super) const PROGRAM_NAME: &str = "skein-mounter";

const RESOLV_CONF: &str = "/etc/resolv.conf";
const NSSWITCH_CONF: &str = "/etc/nsswitch.conf";
const HOSTS: &str = "/etc/hosts";
/// The helper sends this once the files are covered. All else that it sends is its fatal error.
const READY: u8 = 0;
/// A file keeps its cover when it is moved aside, and may come back. Older covers are not updated.
const MAX_COVERS: usize = 32;

/// The connection to the helper process, which exits when it is closed.
#[derive(Debug)]
pub struct Mounter(UnixStream);

impl Mounter {
    /// Starts the helper in this thread's mount namespace, and waits until the files are covered.
    pub(super) fn start(domain: String) -> io::Result<Self> {
        let mut stream = helper::spawn(PROGRAM_NAME, &[domain])?;
        let mut message = vec![0];
        stream.read_exact(&mut message)?;
        if message[0] != READY {
            stream.read_to_end(&mut message)?;
            return Err(io::Error::other(
                String::from_utf8_lossy(&message).into_owned(),
            ));
        }
        stream.set_nonblocking(true)?;
        Ok(Self(stream))
    }

    /// Warns when the helper has ended. Dropping the future ends the helper.
    pub async fn supervise(self) {
        let mut message = String::new();
        let result = match tokio::net::UnixStream::from_std(self.0) {
            Ok(mut stream) => stream.read_to_string(&mut message).await,
            Err(error) => Err(error),
        };
        let cause = match result {
            Ok(0) => "killed".to_owned(),
            Ok(_) => message,
            Err(error) => error.to_string(),
        };
        tracing::warn!(
            "{PROGRAM_NAME} has ended ({cause}), so a Service's name may lead to an outside host \
             once {RESOLV_CONF} is replaced; restart `skein run`"
        );
    }
}

/// The helper's main function.
pub(super) fn run(domain: &str) -> io::Result<()> {
    keep_covered(domain).inspect_err(|error| {
        let _ = rustix::io::write(io::stdin(), error.to_string().as_bytes());
    })
}

fn keep_covered(domain: &str) -> io::Result<()> {
    close_inherited_descriptors()?;
    set_dumpable_behavior(DumpableBehavior::NotDumpable)?;
    helper::set_name(PROGRAM_NAME)?;
    std::env::set_current_dir("/")?;
    // In the command's network, the reaper would take this process for one of the command's.
    unshare(CloneFlags::CLONE_NEWNET).map_err(failed_to("create a network namespace"))?;
    let system = rustix::system::uname();
    let mut files = Files {
        domain: domain.to_owned(),
        host_name: system.nodename().to_string_lossy().into_owned(),
        watcher: Watcher::new()?,
        covers: Vec::new(),
        is_starting: true,
    };
    files.refresh()?;
    files.is_starting = false;
    privileges::keep_only_mounting()?;
    rustix::io::write(io::stdin(), &[READY])?;
    while files.watcher.wait(io::stdin())? {
        files.refresh()?;
    }
    Ok(())
}

/// Closes the pipes and sockets that are meant for the command. Nothing else may be open yet.
fn close_inherited_descriptors() -> io::Result<()> {
    let inherited: Vec<RawFd> = fs::read_dir("/proc/self/fd")?
        .filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok())
        .collect();
    for descriptor in inherited.into_iter().filter(|it| *it > 2) {
        // The listing's own descriptor is closed already.
        let _ = nix::unistd::close(descriptor);
    }
    Ok(())
}

struct Files {
    domain: String,
    host_name: String,
    watcher: Watcher,
    /// The most recently used comes first.
    covers: Vec<Cover>,
    is_starting: bool,
}

struct Cover {
    /// The machine's file, to which no path leads in this namespace.
    original: File,
    copy: File,
    /// Each copy has a file system of its own.
    device: u64,
    is_in_use: bool,
}

impl Files {
    fn refresh(&mut self) -> io::Result<()> {
        for path in [RESOLV_CONF, NSSWITCH_CONF, HOSTS] {
            match self.refresh_file(path) {
                // It has been replaced again, which ends the next wait.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                result => result.map_err(failed_to(&format!("cover {path}")))?,
            }
        }
        self.covers.retain_mut(|cover| {
            std::mem::take(&mut cover.is_in_use)
                || cover.original.metadata().is_ok_and(|it| it.nlink() > 0)
        });
        self.covers.truncate(MAX_COVERS);
        Ok(())
    }

    /// Each watch is added before the read that it guards, so that no change is missed.
    fn refresh_file(&mut self, path: &str) -> io::Result<()> {
        self.watcher.watch_path(path);
        let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::NOCTTY;
        let Ok(visible) = rustix::fs::open(path, flags, Mode::empty()).map(File::from) else {
            return Ok(());
        };
        let metadata = visible.metadata()?;
        if !metadata.is_file() {
            return Ok(());
        }
        let index = (self.covers.iter()).position(|it| it.device == metadata.dev());
        let (original, copy) = match index.map(|it| self.covers.remove(it)) {
            Some(cover) => (cover.original, Some(cover.copy)),
            None => (visible, None),
        };
        self.watcher.watch_content(&mounts::path_of(&original));
        let text = read(&original)?;
        let edited = match path {
            HOSTS => name_files::hosts(&text, &self.host_name),
            NSSWITCH_CONF => name_files::nsswitch(&text),
            _ => name_files::resolv_conf(&text, &self.domain, &self.host_name),
        };
        // A replaced link must not disclose a private file to the command.
        let is_public = self.is_starting || original.metadata()?.mode() & 0o004 != 0;
        let fill = |copy: &File| update(copy, edited.as_ref().unwrap_or(&text), is_public);
        let copy = match copy {
            // Replacing the mount instead would uncover the file for a moment.
            Some(copy) => fill(&copy).map(|()| copy)?,
            None if edited.is_none() => return Ok(()),
            None if self.is_starting => mounts::cover_at_start(&original, fill)?,
            None => mounts::cover(&original, fill)?,
        };
        let cover = Cover {
            device: copy.metadata()?.dev(),
            original,
            copy,
            is_in_use: true,
        };
        self.covers.insert(0, cover);
        Ok(())
    }
}

fn read(mut file: &File) -> io::Result<String> {
    let mut bytes = Vec::new();
    file.rewind()?;
    file.read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// Leaves a current copy alone, because glibc reloads a file whose timestamps have changed.
fn update(copy: &File, text: &str, is_public: bool) -> io::Result<()> {
    if read(copy)? != text {
        copy.write_all_at(text.as_bytes(), 0)?;
        copy.set_len(text.len() as u64)?;
    }
    if is_public && copy.metadata()?.mode() & 0o004 == 0 {
        copy.set_permissions(Permissions::from_mode(0o644))?;
    }
    Ok(())
}
