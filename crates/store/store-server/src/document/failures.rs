//! The documents that programs fail to read, for `skein doctor`.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use key_document::Encoding;
use lifecycle::block_in_place;
use model::reason::Explanation;
use parking_lot::Mutex;
use store_mvcc::{Image, KeyRange, printable};
use tokio::time::Instant;

use super::shape::{Defect, Document, size_of_key};
use crate::limits::KEY_DOCUMENT_BYTES_MAX;

/// A document is forgotten this long after its last failed read.
const MEMORY: Duration = Duration::from_mins(5);
/// Fewer failed reads are a person who is browsing, unless one is known to be a program's.
const READS_MIN: u32 = 5;
/// A further document replaces the one with the fewest failed reads.
const DOCUMENTS_MAX: usize = 32;

/// The failed reads of documents on this server. Clones share them, and do not keep the store open.
#[derive(Clone, Default)]
pub struct FailedReads(Arc<Mutex<Vec<Failure>>>);

/// A prefix that programs cannot read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UnreadablePrefix {
    /// The prefix, escaped and truncated.
    pub prefix: String,
    /// The key, the cause and the remedy.
    pub error: Explanation,
}

#[derive(Clone)]
struct Failure {
    prefix: Bytes,
    encoding: Option<Encoding>,
    defect: Defect,
    /// Counts up to [`READS_MIN`].
    reads: u32,
    at: Instant,
}

impl FailedReads {
    pub(crate) fn record(
        &self,
        prefix: &Bytes,
        encoding: Option<Encoding>,
        defect: &Defect,
        is_program: bool,
    ) {
        let mut failures = self.0.lock();
        failures.retain(|it| it.at.elapsed() < MEMORY);
        let is_same = |it: &mut Failure| it.prefix == prefix && it.encoding == encoding;
        let earlier: u32 = failures.extract_if(.., is_same).map(|it| it.reads).sum();
        if failures.len() == DOCUMENTS_MAX {
            failures.sort_by_key(|it| (it.reads, it.at));
            failures.remove(0);
        }
        failures.push(Failure {
            prefix: prefix.clone(),
            encoding,
            defect: defect.clone(),
            reads: READS_MIN.min(earlier + if is_program { READS_MIN } else { 1 }),
            at: Instant::now(),
        });
    }

    /// The prefixes that still have their defect in `image`.
    pub fn unreadable(&self, image: &Image) -> Vec<UnreadablePrefix> {
        let failures = self.0.lock().clone();
        let recent =
            (failures.iter()).filter(|it| it.reads == READS_MIN && it.at.elapsed() < MEMORY);
        let listed = recent.filter_map(|failure| {
            Some(UnreadablePrefix {
                prefix: printable(&failure.prefix),
                error: block_in_place(|| failure.current_defect(image))?.explanation(),
            })
        });
        listed.collect()
    }
}

impl Failure {
    fn current_defect(&self, image: &Image) -> Option<Defect> {
        if let Defect::Key { key, .. } = &self.defect {
            return Document::new(image, &self.prefix, self.encoding).defect_at(image, key);
        }
        let (range, mut bytes) = (KeyRange::prefix(self.prefix.clone()), 0);
        let is_too_large = image.live(&range).any(|kv| {
            bytes += size_of_key(kv);
            bytes > KEY_DOCUMENT_BYTES_MAX
        });
        is_too_large.then_some(Defect::TooLarge)
    }
}
