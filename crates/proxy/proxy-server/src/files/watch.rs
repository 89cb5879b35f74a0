//! Distinguishes a write to a file from a `touch`, which changes the same timestamps.
//!
//! The first write removes a one-shot inotify watch, so adding it again gives the same number only
//! if there was none. The events are never read; the kernel bounds their queue.

use std::collections::BTreeMap;
use std::fs::File;
use std::os::fd::OwnedFd;
use std::sync::LazyLock;

use parking_lot::Mutex;
use rustix::fs::inotify::{self, CreateFlags, WatchFlags};

use super::roots::link_to;

static INOTIFY: LazyLock<Option<OwnedFd>> =
    LazyLock::new(|| inotify::init(CreateFlags::CLOEXEC).ok());
/// The downloads of one file share its watch.
static USERS: Mutex<BTreeMap<i32, usize>> = Mutex::new(BTreeMap::new());

/// Two watches of a file are equal only if no `write` on this machine came between them.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Watch(i32);

impl Watch {
    /// Blocks. `None` at the kernel's limit of watches.
    pub(super) fn new(file: &File) -> Option<Self> {
        let flags = WatchFlags::MODIFY | WatchFlags::ONESHOT | WatchFlags::MASK_ADD;
        let number = inotify::add_watch(INOTIFY.as_ref()?, link_to(file), flags).ok()?;
        *USERS.lock().entry(number).or_default() += 1;
        Some(Self(number))
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        let mut users = USERS.lock();
        if let Some(count @ 2..) = users.remove(&self.0) {
            users.insert(self.0, count - 1);
        } else if let Some(instance) = INOTIFY.as_ref() {
            drop(users);
            // This fails if a write has removed the watch.
            let _ = inotify::remove_watch(instance, self.0);
        }
    }
}
