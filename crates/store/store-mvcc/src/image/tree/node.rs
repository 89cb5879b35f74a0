//! The nodes of the tree, and how writes split and merge them.
//!
//! A node is one allocation without spare capacity: a published image shares it, so a write has to
//! copy it anyway.

use std::hint::black_box;
use std::mem;
use std::ops::Range;
use std::sync::Arc;

use super::counts::Counts;
use super::key::{self, TreeKey};
use crate::stored::SharedKeyValue;

/// The most entries or children in a node. Wider nodes make each write copy more.
pub(super) const WIDTH_MAX: usize = 16;
/// The fewest in any node but the root.
pub(super) const WIDTH_MIN: usize = 4;

/// The sort key of an entry: its key, then the revision that deleted it.
pub(super) type Position<'a> = (&'a [u8], i64);

/// One generation of a key.
#[derive(Debug, Clone)]
pub(super) struct Entry {
    /// The current version, or the tombstone.
    pub(super) kv: SharedKeyValue,
    /// The revisions at which the key exists.
    pub(super) lifetime: Range<i64>,
    /// The [`key::code`] relative to the start of the leaf, so that a search rarely has to load `kv`.
    code: u64,
}

/// All leaves are at the same depth.
#[derive(Debug, Clone)]
pub(super) enum Node {
    Leaf(Arc<[Entry]>),
    Branch(Arc<[Child]>),
}

/// A subtree of a branch.
#[derive(Debug, Clone)]
pub(super) struct Child {
    /// The least position that belongs to this subtree.
    start: (TreeKey, i64),
    pub(super) counts: Counts,
    pub(super) node: Node,
}

impl PartialEq for Entry {
    fn eq(&self, other: &Self) -> bool {
        self.kv == other.kv && self.lifetime == other.lifetime
    }
}

impl Entry {
    pub(super) fn new(kv: SharedKeyValue, lifetime: Range<i64>) -> Self {
        Self {
            kv,
            lifetime,
            code: 0,
        }
    }

    /// A copy for the leaf that starts at the key `base`.
    fn rebased(&self, base: &[u8]) -> Self {
        Self {
            code: key::code(base, self.kv.key()),
            ..self.clone()
        }
    }

    pub(super) fn position(&self) -> Position<'_> {
        (self.kv.key(), self.lifetime.end)
    }
}

impl Child {
    fn new(start: Position<'_>, node: Node) -> Self {
        let (key, deleted) = start;
        Self {
            start: (TreeKey::new(key), deleted),
            counts: node.counts(),
            node,
        }
    }

    fn start(&self) -> Position<'_> {
        (self.start.0.bytes(), self.start.1)
    }
}

impl Node {
    pub(super) fn width(&self) -> usize {
        match self {
            Self::Leaf(entries) => entries.len(),
            Self::Branch(children) => children.len(),
        }
    }

    pub(super) fn counts(&self) -> Counts {
        let none = Counts::default();
        match self {
            Self::Leaf(entries) => entries
                .iter()
                .fold(none, |sum, it| sum.plus(&Counts::of(&it.lifetime))),
            Self::Branch(children) => children.iter().fold(none, |sum, it| sum.plus(&it.counts)),
        }
    }

    /// `base` is the key at which this subtree starts.
    pub(super) fn get(&self, base: &[u8], position: Position<'_>) -> Option<&Entry> {
        match self {
            Self::Leaf(entries) => {
                entries.get(search(entries, key::code(base, position.0), position).ok()?)
            }
            Self::Branch(children) => {
                let child = &children[child_index(children, position)];
                child.node.get(child.start.0.bytes(), position)
            }
        }
    }

    pub(super) fn last(&self) -> Option<&Entry> {
        match self {
            Self::Leaf(entries) => entries.last(),
            Self::Branch(children) => children.last()?.node.last(),
        }
    }

    /// Replaces the entry at `position` with what `new` makes of it, and returns the old one and the
    /// lifetime of the new one. The caller splits or merges this node if its width leaves the limits.
    pub(super) fn set(
        &mut self,
        base: &[u8],
        position: Position<'_>,
        new: impl FnOnce(Option<&Entry>) -> Option<Entry>,
    ) -> (Option<Entry>, Option<Range<i64>>) {
        self.prefetch();
        match self {
            Self::Leaf(entries) => {
                let code = key::code(base, position.0);
                let found = search(entries, code, position);
                let new = new(found.ok().map(|index| &entries[index]));
                let lifetime = new.as_ref().map(|new| new.lifetime.clone());
                let old = match (found, new.map(|new| Entry { code, ..new })) {
                    (Ok(index), Some(new)) => {
                        Some(mem::replace(&mut Arc::make_mut(entries)[index], new))
                    }
                    (Ok(index), None) => {
                        let old = entries[index].clone();
                        splice(entries, index..index + 1, []);
                        Some(old)
                    }
                    (Err(index), Some(new)) => {
                        splice(entries, index..index, [new]);
                        None
                    }
                    (Err(_), None) => None,
                };
                (old, lifetime)
            }
            Self::Branch(children) => {
                let index = child_index(children, position);
                let child = &mut Arc::make_mut(children)[index];
                let (old, lifetime) = child.node.set(child.start.0.bytes(), position, new);
                match (&old, &lifetime) {
                    (None, Some(added)) => child.counts = Counts::of(added).plus(&child.counts),
                    (Some(old), Some(lifetime)) if old.lifetime == *lifetime => {}
                    _ => child.counts = child.node.counts(),
                }
                rebalance(children, index);
                (old, lifetime)
            }
        }
    }

    /// Loads the reference counts that a copy of this node increments. The cache misses of plain
    /// loads overlap, whereas each atomic increment would wait for its own.
    fn prefetch(&self) {
        black_box::<usize>(match self {
            Self::Leaf(entries) => entries.iter().map(|it| Arc::strong_count(&it.kv)).sum(),
            Self::Branch(_) if self.references() == 1 => return,
            Self::Branch(children) => children.iter().map(|it| it.node.references()).sum(),
        });
    }

    fn references(&self) -> usize {
        match self {
            Self::Leaf(entries) => Arc::strong_count(entries),
            Self::Branch(children) => Arc::strong_count(children),
        }
    }

    /// The two halves of this node, whose subtree begins at `start`.
    pub(super) fn split(&self, start: Position<'_>) -> [Child; 2] {
        let (left, middle, right) = match self {
            Self::Leaf(entries) => {
                let (left, right) = entries.split_at(entries.len() / 2);
                (
                    Self::Leaf(left.into()),
                    right[0].position(),
                    Self::Leaf(
                        right
                            .iter()
                            .map(|it| it.rebased(right[0].kv.key()))
                            .collect(),
                    ),
                )
            }
            Self::Branch(children) => {
                let (left, right) = children.split_at(children.len() / 2);
                (
                    Self::Branch(left.into()),
                    right[0].start(),
                    Self::Branch(right.into()),
                )
            }
        };
        [Child::new(start, left), Child::new(middle, right)]
    }

    fn merge(&self, base: &[u8], next: &Self) -> Self {
        match (self, next) {
            (Self::Leaf(left), Self::Leaf(right)) => {
                let right = right.iter().map(|it| it.rebased(base));
                Self::Leaf(left.iter().cloned().chain(right).collect())
            }
            (Self::Branch(left), Self::Branch(right)) => {
                Self::Branch(left.iter().chain(&**right).cloned().collect())
            }
            _ => unreachable!("siblings have the same height"),
        }
    }
}

/// The child that `position` belongs to, or the nearest one.
pub(super) fn child_index(children: &[Child], position: Position<'_>) -> usize {
    // Unlike a binary search, a scan lets the CPU load ahead.
    children[1..]
        .iter()
        .take_while(|child| child.start() <= position)
        .count()
}

fn search(entries: &[Entry], code: u64, position: Position<'_>) -> Result<usize, usize> {
    let less = entries.iter().filter(|it| it.code < code).count();
    let ties = entries.iter().filter(|it| it.code == code).count();
    let found = entries[less..less + ties].binary_search_by(|it| it.position().cmp(&position));
    found.map(|it| less + it).map_err(|it| less + it)
}

/// Brings the width of one child back within the limits.
fn rebalance(children: &mut Arc<[Child]>, mut index: usize) {
    if children[index].node.width() < WIDTH_MIN {
        index = index.saturating_sub(1);
        let (left, right) = (&children[index], &children[index + 1]);
        let merged = Child::new(left.start(), left.node.merge(left.start().0, &right.node));
        splice(children, index..index + 2, [merged]);
    }
    let child = &children[index];
    if child.node.width() > WIDTH_MAX {
        let halves = child.node.split(child.start());
        splice(children, index..index + 1, halves);
    }
}

fn splice<T: Clone, const N: usize>(items: &mut Arc<[T]>, replaced: Range<usize>, new: [T; N]) {
    let before = items[..replaced.start].iter().cloned();
    let after = items[replaced.end..].iter().cloned();
    *items = before.chain(new).chain(after).collect();
}
