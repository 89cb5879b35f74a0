//! Waits until a path may lead to another file, or a file may have other content.

use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::inotify::{self, CreateFlags, WatchFlags};
use rustix::io::{Errno, retry_on_intr};

/// As in Linux.
const MAX_LINKS: usize = 40;
/// Applies only without inotify, of which a user gets 128 instances by default.
const POLL_INTERVAL: Timespec = Timespec {
    tv_sec: 1,
    tv_nsec: 0,
};

pub(super) struct Watcher {
    inotify: Option<OwnedFd>,
    /// inotify does not report a mount on a directory of the path.
    mounts: File,
    /// A watch could not be added since the last wait.
    is_incomplete: bool,
}

impl Watcher {
    pub(super) fn new() -> io::Result<Self> {
        Ok(Self {
            inotify: inotify::init(CreateFlags::NONBLOCK).ok(),
            mounts: File::open("/proc/self/mountinfo")?,
            is_incomplete: false,
        })
    }

    /// Watches every directory on the way to an absolute path, as far as they exist.
    pub(super) fn watch_path(&mut self, path: &str) {
        let mut next = Some(PathBuf::from(path));
        for _ in 0..=MAX_LINKS {
            next = next.and_then(|path| self.watch_up_to_link(&path));
        }
    }

    /// Returns the path with its first symbolic link resolved, if it has one.
    fn watch_up_to_link(&mut self, path: &Path) -> Option<PathBuf> {
        let events = WatchFlags::CREATE | WatchFlags::MOVED_TO | WatchFlags::ATTRIB;
        let mut directory = PathBuf::from("/");
        let mut names = path.iter().skip(1);
        loop {
            let entry = directory.join(names.next()?);
            self.add(&directory, events);
            if let Ok(target) = fs::read_link(&entry) {
                directory.push(target);
                directory.extend(names);
                return Some(directory);
            }
            directory = entry;
        }
    }

    pub(super) fn watch_content(&mut self, path: &Path) {
        self.add(path, WatchFlags::CLOSE_WRITE);
    }

    fn add(&mut self, path: &Path, events: WatchFlags) {
        let added = (self.inotify.as_ref()).map(|it| inotify::add_watch(it, path, events));
        self.is_incomplete |= !matches!(added, Some(Ok(_) | Err(Errno::NOENT)));
    }

    /// Returns `false` once the peer has closed `socket`, which is never read.
    pub(super) fn wait(&mut self, socket: impl AsFd) -> io::Result<bool> {
        let timeout = std::mem::take(&mut self.is_incomplete).then_some(POLL_INTERVAL);
        let mut sources = vec![
            PollFd::new(&socket, PollFlags::HUP),
            PollFd::new(&self.mounts, PollFlags::PRI),
        ];
        sources.extend(self.inotify.iter().map(|it| PollFd::new(it, PollFlags::IN)));
        retry_on_intr(|| poll(&mut sources, timeout.as_ref()))?;
        if let Some(inotify) = &self.inotify {
            // The caller checks every file. Events that do not fit end the next wait.
            let _ = rustix::io::read(inotify, &mut [0_u8; 4096]);
        }
        Ok(sources[0].revents().is_empty())
    }
}
