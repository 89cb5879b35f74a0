//! Images from just before compactions, for those who hand out changes.
//!
//! Owns them until they are taken. Several entries are applied before an image is published: if one of them is a
//! compaction, what came with the others is in no image that anybody saw, and whoever watches would be told that
//! his history is gone though he was up to date.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use store_mvcc::Image;

/// So many wait at most; of more, the oldest goes. Each keeps what its compaction removed.
const RETAINED_MAX: usize = 8;

/// The way from the state machine to whoever hands out changes. A clone is another handle.
#[derive(Debug, Clone, Default)]
pub struct Uncompacted(Arc<Mutex<VecDeque<Image>>>);

impl Uncompacted {
    /// Keeps the image that is about to be compacted up to `revision`, if that will be done.
    pub fn keep(&self, image: Image, revision: i64) {
        if revision <= image.compact_revision() || revision > image.revision() {
            return;
        }
        let mut kept = self.lock();
        if kept.len() >= RETAINED_MAX {
            kept.pop_front();
        }
        kept.push_back(image);
    }

    /// Those of revisions up to this one, which must be published, the oldest first.
    pub fn take(&self, revision: i64) -> Vec<Image> {
        let mut kept = self.lock();
        let due = kept.iter().take_while(|image| image.revision() <= revision);
        let due = due.count();
        kept.drain(..due).collect()
    }

    fn lock(&self) -> MutexGuard<'_, VecDeque<Image>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
