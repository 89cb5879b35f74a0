//! A persistent B+ tree of live keys or tombstones, which counts the keys in a range at any revision.
//!
//! Every page of a list reports how many keys remain, so counting them one by one would make the
//! list quadratic. A count at the latest revision visits only the paths to both ends of the range.
//! One at an earlier revision also scans the subtrees in which keys were created or deleted since,
//! and caches the results there for the next page.

mod counts;
mod key;
mod node;

use std::slice;
use std::sync::Arc;

use smallvec::SmallVec;

use self::counts::NEVER;
use self::node::{Child, Entry, Node, Position, WIDTH_MAX, child_index};
use crate::key_range::{KeyRange, RangeEnd};
use crate::stored::SharedKeyValue;

/// A revision at which exactly the live keys exist.
pub(crate) const LATEST: i64 = NEVER - 1;

/// Key-values ordered by key. A key has at most one live version, and any number of tombstones.
#[derive(Debug, Clone)]
pub(crate) struct Tree {
    root: Node,
}

impl Tree {
    /// The number of live keys.
    pub(crate) fn len(&self) -> usize {
        self.root.counts().live()
    }

    /// The live version of `key`.
    pub(crate) fn get(&self, key: &[u8]) -> Option<&SharedKeyValue> {
        self.root.get(&[], (key, NEVER)).map(|entry| &entry.kv)
    }

    pub(crate) fn last(&self) -> Option<&SharedKeyValue> {
        self.root.last().map(|entry| &entry.kv)
    }

    pub(crate) fn values(&self) -> impl Iterator<Item = &SharedKeyValue> {
        self.entries(Bounds::default(), None).map(|entry| &entry.kv)
    }

    /// The live versions or tombstones of the keys that were in `range` at `revision`.
    pub(crate) fn range_at(
        &self,
        range: &KeyRange,
        revision: i64,
    ) -> impl Iterator<Item = &SharedKeyValue> {
        self.entries(Bounds::of(range), Some(revision))
            .map(|entry| &entry.kv)
    }

    /// The length of [`Self::range_at`].
    pub(crate) fn count_at(&self, range: &KeyRange, revision: i64) -> usize {
        count(&self.root, Bounds::of(range), revision)
    }

    /// The tombstones in `range`. Those of its first key start at `revision`.
    pub(crate) fn tombstones_from(
        &self,
        range: &KeyRange,
        revision: i64,
    ) -> impl Iterator<Item = &SharedKeyValue> {
        let bounds = Bounds {
            first: Some((range.start(), revision)),
            ..Bounds::of(range)
        };
        self.entries(bounds, None).map(|entry| &entry.kv)
    }

    /// Sets the live version of a key, and returns the previous one.
    pub(crate) fn insert(&mut self, kv: &SharedKeyValue) -> Option<SharedKeyValue> {
        self.update(kv.key(), |_| kv.clone())
    }

    /// Like [`Self::insert`], with the version that `next` makes of the previous one.
    pub(crate) fn update(
        &mut self,
        key: &[u8],
        next: impl FnOnce(Option<&SharedKeyValue>) -> SharedKeyValue,
    ) -> Option<SharedKeyValue> {
        self.set((key, NEVER), |old| {
            let kv = next(old.map(|entry| &entry.kv));
            let lifetime = kv.create_revision..NEVER;
            Some(Entry::new(kv, lifetime))
        })
    }

    /// Removes and returns the live version of `key`.
    pub(crate) fn remove(&mut self, key: &[u8]) -> Option<SharedKeyValue> {
        self.set((key, NEVER), |_| None)
    }

    /// Adds the tombstone of a key that had existed since revision `created`.
    pub(crate) fn insert_tombstone(&mut self, kv: &SharedKeyValue, created: i64) {
        let entry = Entry::new(kv.clone(), created..kv.mod_revision);
        self.set((kv.key(), kv.mod_revision), |_| Some(entry));
    }

    pub(crate) fn remove_tombstone(&mut self, kv: &SharedKeyValue) {
        self.set((kv.key(), kv.mod_revision), |_| None);
    }

    fn set(
        &mut self,
        position: Position<'_>,
        new: impl FnOnce(Option<&Entry>) -> Option<Entry>,
    ) -> Option<SharedKeyValue> {
        let (old, _) = self.root.set(&[], position, new);
        if self.root.width() > WIDTH_MAX {
            self.root = Node::Branch(self.root.split((&[], i64::MIN)).into());
        } else if let Node::Branch(children) = &self.root
            && let [only] = &children[..]
        {
            self.root = only.node.clone();
        }
        old.map(|entry| entry.kv)
    }

    fn entries<'b>(&self, bounds: Bounds<'b>, revision: Option<i64>) -> Entries<'_, 'b> {
        let mut entries = Entries {
            bounds,
            revision,
            branches: SmallVec::new(),
            leaf: [].iter(),
        };
        entries.enter(&self.root);
        entries
    }
}

impl Default for Tree {
    fn default() -> Self {
        Self {
            root: Node::Leaf(Arc::default()),
        }
    }
}

impl PartialEq for Tree {
    /// Ignores the shape, which depends on the order of the writes.
    fn eq(&self, other: &Self) -> bool {
        let all = Bounds::default();
        self.entries(all, None).eq(other.entries(all, None))
    }
}

/// Inclusive bounds, which select nothing if they are inverted.
#[derive(Clone, Copy, Default)]
struct Bounds<'a> {
    first: Option<Position<'a>>,
    last: Option<Position<'a>>,
}

impl<'a> Bounds<'a> {
    fn of(range: &'a KeyRange) -> Self {
        Self {
            first: Some((range.start(), i64::MIN)),
            last: match range.end() {
                RangeEnd::Only => Some((range.start(), NEVER)),
                RangeEnd::Before(end) => Some((end, i64::MIN)),
                RangeEnd::Unbounded => None,
            },
        }
    }

    fn entries(self, mut entries: &[Entry]) -> &[Entry] {
        if let Some(last) = self.last {
            entries = &entries[..entries.partition_point(|it| it.position() <= last)];
        }
        if let Some(first) = self.first {
            entries = &entries[entries.partition_point(|it| it.position() < first)..];
        }
        entries
    }

    fn children(self, mut children: &[Child]) -> &[Child] {
        if let Some(last) = self.last {
            children = &children[..=child_index(children, last)];
        }
        if let Some(first) = self.first {
            children = &children[child_index(children, first)..];
        }
        children
    }
}

fn count(node: &Node, bounds: Bounds<'_>, revision: i64) -> usize {
    #[cfg(test)]
    tests::record_visit();
    let children = match node {
        Node::Leaf(entries) => {
            let entries = bounds.entries(entries).iter();
            return entries.filter(|it| it.lifetime.contains(&revision)).count();
        }
        Node::Branch(children) => bounds.children(children),
    };
    let count_child = |(index, child): (usize, &Child)| {
        let bounds = Bounds {
            first: bounds.first.filter(|_| index == 0),
            last: bounds.last.filter(|_| index + 1 == children.len()),
        };
        if bounds.first.is_some() || bounds.last.is_some() {
            return count(&child.node, bounds, revision);
        }
        child.counts.at(revision).unwrap_or_else(|| {
            let keys = count(&child.node, bounds, revision);
            child.counts.cache(revision, keys);
            keys
        })
    };
    children.iter().enumerate().map(count_child).sum()
}

/// Iterates over the entries within bounds.
struct Entries<'a, 'b> {
    bounds: Bounds<'b>,
    /// Selects the keys that existed at this revision.
    revision: Option<i64>,
    /// The children that remain in each branch above `leaf`.
    branches: SmallVec<slice::Iter<'a, Child>, 6>,
    leaf: slice::Iter<'a, Entry>,
}

impl<'a> Entries<'a, '_> {
    fn enter(&mut self, node: &'a Node) {
        #[cfg(test)]
        tests::record_visit();
        // Only the paths to the first and the last leaf need to compare keys.
        let is_last = self.branches.iter().all(|rest| rest.as_slice().is_empty());
        let bounds = Bounds {
            last: self.bounds.last.filter(|_| is_last),
            ..self.bounds
        };
        match node {
            Node::Leaf(entries) => {
                self.leaf = bounds.entries(entries).iter();
                self.bounds.first = None;
            }
            Node::Branch(children) => self.branches.push(bounds.children(children).iter()),
        }
    }
}

impl<'a> Iterator for Entries<'a, '_> {
    type Item = &'a Entry;

    fn next(&mut self) -> Option<Self::Item> {
        let revision = self.revision;
        let exists = |entry: &&Entry| revision.is_none_or(|it| entry.lifetime.contains(&it));
        let has_keys = |child: &&Child| revision.and_then(|it| child.counts.at(it)) != Some(0);
        loop {
            if let Some(entry) = self.leaf.find(exists) {
                return Some(entry);
            }
            if let Some(child) = self.branches.last_mut()?.find(has_keys) {
                self.enter(&child.node);
            } else {
                self.branches.pop();
            }
        }
    }
}

#[cfg(test)]
mod tests;
