//! The contents of the cached files. All workers, paths and responses share one copy of a version.

use std::collections::HashMap;
use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::open_file::{CHUNK_BYTES, Version};

/// A content that is this old is read again, because a write through a memory mapping need not
/// change the file's version.
pub(super) const REREAD_INTERVAL: Duration = Duration::from_secs(15);
/// A larger file is read from its descriptor by each response.
const FILE_BYTES_MAX: u64 = 1 << 20;
/// The limit of all contents, including those that only a response still holds.
const BYTES_MAX: usize = 64 << 20;
/// Only files of one chunk may take this part of the limit, so that slow downloads leave it free.
const RESERVED_BYTES: usize = 16 << 20;
/// What a content takes besides its bytes.
const OVERHEAD_BYTES: u32 = 256;

#[derive(Debug)]
pub(super) struct Contents {
    by_version: Mutex<HashMap<Version, Weak<Held>>>,
    /// In bytes.
    capacity: Arc<Semaphore>,
}

/// Why a file's content is not held.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum NotHeld {
    /// It would be, if other contents were dropped.
    Full,
    /// It is too large, unpopular, unreadable, or may be changing.
    Unsuitable,
}

#[derive(Debug)]
struct Held {
    content: Vec<u8>,
    read_at: Instant,
    _permit: OwnedSemaphorePermit,
}

struct Owner(Arc<Held>);

impl AsRef<[u8]> for Owner {
    fn as_ref(&self) -> &[u8] {
        &self.0.content
    }
}

impl Contents {
    pub(super) fn new() -> Self {
        Self {
            by_version: Mutex::default(),
            capacity: Arc::new(Semaphore::new(BYTES_MAX)),
        }
    }

    /// The content of `version`, if something holds it.
    pub(super) fn get(&self, version: Version) -> Result<Bytes, NotHeld> {
        let held = self.by_version.lock().get(&version).and_then(recent);
        held.map(share).ok_or(NotHeld::Unsuitable)
    }

    /// The same, or else reads it from `file`. Blocks.
    pub(super) fn get_or_read(&self, file: &File, version: Version) -> Result<Bytes, NotHeld> {
        if !version.is_settled || version.size > FILE_BYTES_MAX {
            return Err(NotHeld::Unsuitable);
        }
        self.get(version).or_else(|_| {
            let new = Arc::new(self.read(file, version)?);
            let mut by_version = self.by_version.lock();
            if by_version.len() == by_version.capacity() {
                by_version.retain(|_, held| held.strong_count() > 0);
                let live = by_version.len();
                by_version.reserve(live);
            }
            let slot = by_version.entry(version).or_default();
            let held = recent(slot).unwrap_or(new);
            *slot = Arc::downgrade(&held);
            Ok(share(held))
        })
    }

    fn read(&self, file: &File, version: Version) -> Result<Held, NotHeld> {
        let bytes = version.size as u32 + OVERHEAD_BYTES;
        if version.size > CHUNK_BYTES
            && self.capacity.available_permits() < RESERVED_BYTES + bytes as usize
        {
            return Err(NotHeld::Full);
        }
        let permit = self.capacity.clone().try_acquire_many_owned(bytes);
        let mut held = Held {
            _permit: permit.map_err(|_| NotHeld::Full)?,
            content: vec![0; version.size as usize],
            read_at: Instant::now(),
        };
        let is_read = file.read_exact_at(&mut held.content, 0).is_ok();
        (is_read && version.is_current(file) == Ok(true))
            .then_some(held)
            .ok_or(NotHeld::Unsuitable)
    }
}

fn recent(held: &Weak<Held>) -> Option<Arc<Held>> {
    held.upgrade()
        .filter(|it| it.read_at.elapsed() < REREAD_INTERVAL)
}

fn share(held: Arc<Held>) -> Bytes {
    Bytes::from_owner(Owner(held))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn contents_are_shared_and_count_until_their_last_use() {
        let contents = Contents::new();
        let mut files = Vec::new();
        let mut read = |size| {
            let file = tempfile::tempfile().unwrap();
            file.set_len(size).unwrap();
            let mut version = Version::new(&file.metadata().unwrap());
            version.is_settled = true;
            let content = contents.get_or_read(&file, version);
            // An open file keeps its inode number from being reused.
            files.push(file);
            let content = content?;
            assert_eq!(contents.get(version).unwrap().as_ptr(), content.as_ptr());
            Ok(content)
        };
        assert_eq!(read(FILE_BYTES_MAX + 1), Err(NotHeld::Unsuitable));
        let mut large = Vec::from_iter(std::iter::from_fn(|| read(FILE_BYTES_MAX).ok()));
        assert_eq!(large.len(), ((BYTES_MAX - RESERVED_BYTES) >> 20) - 1);
        let small = Vec::from_iter(std::iter::from_fn(|| read(CHUNK_BYTES).ok()));
        assert!(small.len() * CHUNK_BYTES as usize >= RESERVED_BYTES);
        assert_eq!(read(CHUNK_BYTES), Err(NotHeld::Full));
        let in_flight = large.pop().unwrap().slice(..1);
        assert_eq!(read(CHUNK_BYTES), Err(NotHeld::Full));
        drop(in_flight);
        assert!(read(CHUNK_BYTES).is_ok());
    }
}
