//! Lists the changes of applications' keys, from the key history and the store's revisions together.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::iter::successors;
use std::sync::Arc;

use bytes::Bytes;
use model::is_application_key;

use crate::command::keys::Moment;
use crate::image::Image;
use crate::key_history::Content;
use crate::key_range::KeyRange;
use crate::stored::SharedKeyValue;

/// One change of one key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyChange {
    /// The key.
    pub key: Bytes,
    /// When it changed.
    pub at: Moment,
    /// Who changed it, if known.
    pub author: Option<Arc<str>>,
    /// The reason that the author gave.
    pub message: Option<Arc<str>>,
    /// What it held before.
    pub before: Content,
    /// What it held afterwards.
    pub after: Content,
}

/// The order of a list: newest first, then by key.
type Position<'a> = (Reverse<i64>, &'a [u8]);

/// The first `limit` changes after `start`.
struct Page<'a> {
    start: Position<'a>,
    limit: usize,
    changes: BTreeMap<Position<'a>, KeyChange>,
}

impl<'a> Page<'a> {
    fn ends_before(&self, position: Position<'_>) -> bool {
        self.changes.len() >= self.limit
            && self
                .changes
                .last_key_value()
                .is_none_or(|(last, _)| *last < position)
    }

    /// A change that is listed already only gains its previous content.
    fn add(&mut self, position: Position<'a>, change: KeyChange) {
        match self.changes.get_mut(&position) {
            Some(listed) if listed.before == Content::Unknown => listed.before = change.before,
            None if position > self.start => drop(self.changes.insert(position, change)),
            _ => {}
        }
        if self.changes.len() > self.limit {
            self.changes.pop_last();
        }
    }
}

impl Image {
    /// The `limit` changes in `range` that follow `last_key` at `last_revision`: newest first, then
    /// by key. It visits no key outside the range.
    pub fn key_changes(
        &self,
        range: &KeyRange,
        last_revision: i64,
        last_key: &[u8],
        limit: usize,
    ) -> Vec<KeyChange> {
        let mut page = Page {
            start: (Reverse(last_revision), last_key),
            limit,
            changes: BTreeMap::new(),
        };
        for (key, versions) in self.key_history.range(range.clone()) {
            for (index, version) in versions.iter().enumerate().rev() {
                let position = (Reverse(version.since.revision), &key[..]);
                if version.is_placeholder() || page.ends_before(position) {
                    break;
                }
                let change = KeyChange {
                    key: key.clone(),
                    at: version.since,
                    author: version.author.clone(),
                    message: version.message.clone(),
                    before: versions[..index]
                        .last()
                        .map_or(Content::Unknown, |it| it.content.clone()),
                    after: version.content.clone(),
                };
                page.add(position, change);
            }
        }
        for generation in self.generations(range) {
            for kv in generation {
                let position = (Reverse(kv.mod_revision), kv.key());
                if page.ends_before(position) {
                    break;
                }
                let before = match self.predecessor(kv) {
                    Some(previous) if kv.repeats(previous) => continue,
                    // It may have repeated the value that was compacted.
                    None if kv.version != 1 && self.key_history.omits(kv) => continue,
                    None if kv.version != 1 => Content::Unknown,
                    previous => Content::of(previous),
                };
                let after = Content::of(Some(kv));
                if before.value().is_some() || after.value().is_some() {
                    let at = Moment {
                        revision: kv.mod_revision,
                        time_ms: 0,
                    };
                    page.add(
                        position,
                        KeyChange {
                            key: kv.shared_key(),
                            at,
                            author: None,
                            message: None,
                            before,
                            after,
                        },
                    );
                }
            }
        }
        page.changes.into_values().collect()
    }

    /// For each time that an application key in `range` was created, its versions, newest first.
    pub(super) fn generations<'a>(
        &'a self,
        range: &'a KeyRange,
    ) -> impl Iterator<Item = impl Iterator<Item = &'a SharedKeyValue>> {
        let newest = self
            .live(range)
            .chain(self.tombstones.tombstones_from(range, i64::MIN));
        newest
            .filter(|kv| is_application_key(kv.key()))
            .map(|kv| successors(Some(kv), |kv| self.predecessor(kv)))
    }

    pub(super) fn predecessor(&self, kv: &SharedKeyValue) -> Option<&SharedKeyValue> {
        self.changes(kv.mod_revision)?
            .events
            .get(kv.sub as usize)?
            .prev
            .as_ref()
    }
}
