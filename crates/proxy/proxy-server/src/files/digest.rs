//! Entity tags: the first half of a file's SHA-256, so that they depend on nothing but its content.
//!
//! A node hashes each version once. A large file is hashed in the background, and has no tag until
//! then.

use std::collections::HashMap;
use std::fs::File;
use std::sync::{Arc, OnceLock};

use aws_lc_rs::digest::{Context, SHA256};
use http::HeaderValue;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Semaphore;

use super::error::FileError;
use super::open_file::{CHUNK_BYTES, OpenFile, Version, read_chunk};
use super::pool;

/// The largest file whose first request waits for its tag.
const FOREGROUND_BYTES_MAX: u64 = 1 << 20;
/// The most files being hashed in the background. For further ones, a later request tries again.
const BACKGROUND_MAX: usize = 2;
/// At this many tags, those of the smaller half of the files are dropped.
const TAGS_MAX: usize = 65_536;

type Slot = Arc<OnceLock<Result<HeaderValue, FileError>>>;

#[derive(Debug)]
pub(super) struct Digests {
    tags: Mutex<HashMap<Version, Slot>>,
    background: Arc<Semaphore>,
}

impl Digests {
    pub(super) fn new() -> Arc<Self> {
        Arc::new(Self {
            tags: Mutex::default(),
            background: Arc::new(Semaphore::new(BACKGROUND_MAX)),
        })
    }

    /// Blocks. Concurrent requests for one version share the work. `None` if the file changes
    /// meanwhile, or cannot be read.
    pub(super) fn tag(&self, file: &File, version: Version) -> Option<HeaderValue> {
        if !version.is_settled {
            return hash(file, version).ok();
        }
        let tag = self
            .slot(version)
            .get_or_init(|| hash(file, version))
            .clone();
        tag.inspect_err(|_| drop(self.tags().remove(&version))).ok()
    }

    /// The same, or `None` if it would take long.
    pub(super) fn tag_if_quick(self: &Arc<Self>, file: &Arc<OpenFile>) -> Option<HeaderValue> {
        let version = file.version;
        if version.size <= FOREGROUND_BYTES_MAX {
            return self.tag(file.file(), version);
        }
        let known = self.tags().get(&version).cloned();
        if let Some(slot) = known {
            return slot.get()?.clone().ok();
        }
        if version.is_settled
            && let Ok(permit) = self.background.clone().try_acquire_owned()
        {
            let (this, file) = (self.clone(), file.clone());
            pool::spawn(move || drop((this.tag(file.file(), version), permit)));
        }
        None
    }

    fn slot(&self, version: Version) -> Slot {
        let mut tags = self.tags();
        if tags.len() >= TAGS_MAX {
            let mut all = Vec::from_iter(tags.drain());
            all.select_nth_unstable_by_key(TAGS_MAX / 2, |(version, _)| version.size);
            tags.extend(all.drain(TAGS_MAX / 2..));
        }
        tags.entry(version).or_default().clone()
    }

    fn tags(&self) -> MutexGuard<'_, HashMap<Version, Slot>> {
        self.tags.lock()
    }
}

fn hash(file: &File, version: Version) -> Result<HeaderValue, FileError> {
    let mut context = Context::new(&SHA256);
    for start in (0..version.size).step_by(CHUNK_BYTES as usize) {
        context.update(&read_chunk(file, &(start..version.size))?);
        if !version.is_current(file)? {
            return Err(FileError::Changed);
        }
    }
    let half = *context
        .finish()
        .as_ref()
        .first_chunk()
        .expect("SHA-256 has 32 bytes");
    let tag = format!("\"{:032x}\"", u128::from_be_bytes(half));
    Ok(tag.try_into().expect("it is printable ASCII"))
}
