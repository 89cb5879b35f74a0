//! Finds the copies of a key's earlier values, in the key history and in the store's revisions.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use crate::image::Image;
use crate::key_range::KeyRange;

/// What it takes to erase earlier values of a key.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Erasure {
    /// The revisions that wrote them.
    pub revisions: BTreeSet<i64>,
    /// A compaction to this revision removes them from the store's revisions. 0 if none is there.
    pub compact_revision: i64,
}

struct Write<'a> {
    revision: i64,
    /// The value and its lease. `None` if there is nothing to erase.
    content: Option<(&'a [u8], i64)>,
    /// Whether the store's revisions have it.
    is_stored: bool,
}

impl Image {
    /// Finds the earlier value of `key` that `revision` wrote, or all earlier values. That includes
    /// the puts that only repeated the value.
    pub fn plan_erasure(&self, key: &Bytes, revision: Option<i64>) -> Erasure {
        let range = KeyRange::key(key.clone());
        let writes = self.writes(&range);
        let runs = Vec::from_iter(writes.chunk_by(|a, b| a.content == b.content));
        let mut erasure = Erasure::default();
        for (run, next) in runs.iter().zip(runs.iter().skip(1)) {
            let is_selected = revision.is_none_or(|revision| {
                // A repeated put leaves no trace after a compaction.
                let period = run[0].revision..next[0].revision.min(self.compact_revision());
                period.contains(&revision) || run.iter().any(|it| it.revision == revision)
            });
            if is_selected && run[0].content.is_some() {
                erasure.revisions.extend(run.iter().map(|it| it.revision));
                if run.iter().any(|it| it.is_stored) {
                    erasure.compact_revision = next[0].revision;
                }
            }
        }
        erasure
    }

    /// The known writes of one key, oldest first.
    fn writes<'a>(&'a self, key: &'a KeyRange) -> Vec<Write<'a>> {
        let stored = self.generations(key).flatten().map(|kv| Write {
            revision: kv.mod_revision,
            content: (!kv.is_tombstone()).then(|| (kv.value(), kv.lease)),
            is_stored: true,
        });
        let mut writes = BTreeMap::from_iter(stored.map(|it| (it.revision, it)));
        let first_stored = writes.keys().next().copied().unwrap_or(i64::MAX);
        let recorded = self.key_history.get(key.start());
        for version in recorded.into_iter().flat_map(|it| it.iter()) {
            let revision = version.since.revision;
            let content = version.content.value().map(|value| (&value[..], 0));
            // The store's revisions know better than a placeholder.
            if content.is_some() || revision < first_stored {
                writes.entry(revision).or_insert(Write {
                    revision,
                    content,
                    is_stored: false,
                });
            }
        }
        writes.into_values().collect()
    }
}
