//! Keeps the images from just before compactions, for watchers.
//!
//! Several entries are applied before an image is published. If one of them is a compaction, the
//! events of the others appear in no published image, and an up-to-date watcher would get a
//! compaction error.

use std::collections::VecDeque;
use std::sync::Arc;

use parking_lot::Mutex;
use store_mvcc::Image;

/// The maximum number of retained images; the oldest is dropped first. Each pins what its
/// compaction removed.
const RETAINED_MAX: usize = 8;

/// A cloneable queue of pre-compaction images, from the state machine to the watchers.
#[derive(Debug, Clone, Default)]
pub struct Uncompacted(Arc<Mutex<VecDeque<Image>>>);

impl Uncompacted {
    /// Retains `image`, which is about to be compacted to `revision`, if that compaction is valid.
    pub fn keep(&self, image: Image, revision: i64) {
        if revision <= image.compact_revision() || revision > image.revision() {
            return;
        }
        let mut kept = self.0.lock();
        if kept.len() >= RETAINED_MAX {
            kept.pop_front();
        }
        kept.push_back(image);
    }

    /// Takes the images up to `revision`, which must be published, oldest first.
    pub fn take(&self, revision: i64) -> Vec<Image> {
        let mut kept = self.0.lock();
        let due = kept.iter().take_while(|image| image.revision() <= revision);
        let due = due.count();
        kept.drain(..due).collect()
    }
}
