//! Detects a transaction that writes the same key twice.
//!
//! Two puts of one key, or a put within a deleted range, are rejected in any order and at any
//! depth. Deletes may overlap, because only the first finds anything. The two branches of a nested
//! transaction are mutually exclusive, so they are not checked against each other.
//!
//! etcd has the same rule, but misses a delete after a put in sibling transactions, and an
//! unbounded delete. Here a key always changes at most once per revision.

use std::collections::{BTreeMap, BTreeSet};

use crate::command::Op;
use crate::key_range::{KeyRange, RangeEnd};

/// Some key is written twice.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct DuplicateKey;

/// The keys that a list of operations puts, and those that it deletes.
#[derive(Debug, Default)]
pub(crate) struct WriteSet<'a> {
    puts: BTreeSet<&'a [u8]>,
    /// Disjoint, by start.
    deletes: BTreeMap<Boundary<'a>, Boundary<'a>>,
}

/// The keys between two boundaries.
struct Span<'a> {
    start: Boundary<'a>,
    end: Boundary<'a>,
}

/// A position between keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Boundary<'a> {
    At(&'a [u8], Side),
    End,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Side {
    Before,
    After,
}

impl<'a> WriteSet<'a> {
    /// The keys that `ops` can write, in any branch.
    pub(crate) fn of(ops: &'a [Op]) -> Result<Self, DuplicateKey> {
        let mut all = Self::default();
        for op in ops {
            let mut more = Self::default();
            match op {
                Op::Range(_) => {}
                Op::Put(put) => {
                    more.puts.insert(&put.key);
                }
                Op::Delete(delete) => more.cover(span(&delete.range)),
                Op::Txn(txn) => {
                    more = Self::of(&txn.success)?;
                    more.add(Self::of(&txn.failure)?);
                }
            }
            if all.conflicts(&more) {
                return Err(DuplicateKey);
            }
            all.add(more);
        }
        Ok(all)
    }

    /// Whether running both sets would write a key twice. The cost is proportional to `other`.
    fn conflicts(&self, other: &Self) -> bool {
        other
            .puts
            .iter()
            .any(|key| self.puts.contains(key) || self.deletes(key))
            || other
                .deletes
                .iter()
                .any(|(&start, &end)| self.puts_within(start, end))
    }

    fn add(&mut self, other: Self) {
        self.puts.extend(other.puts);
        for (start, end) in other.deletes {
            self.cover(Span { start, end });
        }
    }

    fn deletes(&self, key: &'a [u8]) -> bool {
        let boundary = Boundary::At(key, Side::Before);
        self.deletes
            .range(..=boundary)
            .next_back()
            .is_some_and(|(_, &end)| boundary < end)
    }

    fn puts_within(&self, start: Boundary<'a>, end: Boundary<'a>) -> bool {
        let Boundary::At(start, _) = start else {
            return false;
        };
        self.puts
            .range(start..)
            .next()
            .is_some_and(|put| Boundary::At(put, Side::Before) < end)
    }

    /// Adds a span to the deletes, merging it with any that it overlaps or touches.
    fn cover(&mut self, span: Span<'a>) {
        let Span { mut start, mut end } = span;
        if start >= end {
            return;
        }
        while let Some((&other_start, &other_end)) = self.deletes.range(..=end).next_back()
            && other_end >= start
        {
            start = start.min(other_start);
            end = end.max(other_end);
            self.deletes.remove(&other_start);
        }
        self.deletes.insert(start, end);
    }
}

fn span(range: &KeyRange) -> Span<'_> {
    let start = &range.start()[..];
    let end = match range.end() {
        RangeEnd::Only => Boundary::At(start, Side::After),
        RangeEnd::Before(end) => Boundary::At(end, Side::Before),
        RangeEnd::Unbounded => Boundary::End,
    };
    Span {
        start: Boundary::At(start, Side::Before),
        end,
    }
}
