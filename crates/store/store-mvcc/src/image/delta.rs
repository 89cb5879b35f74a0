//! The difference between two images, which is what the backend has to write.
//!
//! The cost is proportional to the changes, unless compaction has passed the older image, in which
//! case all key-values are compared.

use crate::image::{Image, ImageMeta};
use crate::key_value::KeyValueId;
use crate::stored::SharedKeyValue;

/// The changes from one image's key-values to a later image's.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Delta {
    /// The later image's metadata.
    pub meta: ImageMeta,
    /// The key-values that only the later image has, in write order.
    pub added: Vec<SharedKeyValue>,
    /// The key-values that only the older image has.
    pub removed: Vec<KeyValueId>,
}

impl Image {
    /// What changed since `older`, an earlier state of this same store with the same
    /// [`Image::finished_import`].
    pub fn delta_since(&self, older: &Self) -> Delta {
        let (mut added, removed) = if self.compact_revision() <= older.revision() {
            (
                self.added_since(older),
                older.removed_until(self.compact_revision()),
            )
        } else {
            self.compare(older)
        };
        added.sort_unstable_by_key(|kv| kv.id());
        Delta {
            meta: self.meta(),
            added,
            removed,
        }
    }

    fn added_since(&self, older: &Self) -> Vec<SharedKeyValue> {
        let newer = self.changes_since(older.revision() + 1);
        let changes = newer
            .into_iter()
            .flatten()
            .flat_map(|changes| &changes.events);
        changes.map(|change| change.kv.clone()).collect()
    }

    /// The key-values that a compaction to `compact_revision` removes from this image.
    fn removed_until(&self, compact_revision: i64) -> Vec<KeyValueId> {
        let mut removed = Vec::new();
        for changes in self
            .history
            .iter()
            .take_while(|changes| changes.revision <= compact_revision)
        {
            for change in &changes.events {
                removed.extend(change.prev.iter().map(|prev| prev.id()));
                if change.kv.is_tombstone() && changes.revision < compact_revision {
                    removed.push(change.kv.id());
                }
            }
        }
        removed
    }

    fn compare(&self, older: &Self) -> (Vec<SharedKeyValue>, Vec<KeyValueId>) {
        let since = older.revision();
        let added = self
            .key_values()
            .filter(|kv| kv.mod_revision > since)
            .cloned()
            .collect();
        let kept: std::collections::HashSet<KeyValueId> = self
            .key_values()
            .filter(|kv| kv.mod_revision <= since)
            .map(|kv| kv.id())
            .collect();
        let removed = older
            .key_values()
            .map(|kv| kv.id())
            .filter(|id| !kept.contains(id))
            .collect();
        (added, removed)
    }
}
