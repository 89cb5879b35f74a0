//! A set of keys, stored as disjoint spans.
//!
//! Overlapping and adjacent ranges are merged, so a membership test is one lookup.

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;

use crate::key_range::{KeyRange, RangeEnd};

/// The end of a span. `Never` sorts last.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum SpanEnd {
    Before(Bytes),
    Never,
}

/// Spans by start key. No two spans overlap or touch.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct KeySet {
    spans: BTreeMap<Bytes, SpanEnd>,
}

/// Converts `range` to a half-open span, or `None` if it is empty.
fn span(range: &KeyRange) -> Option<(Bytes, SpanEnd)> {
    let start = range.start().clone();
    match range.end() {
        // The smallest key after `start`.
        RangeEnd::Only => {
            let end = [&start[..], &[0]].concat().into();
            Some((start, SpanEnd::Before(end)))
        }
        RangeEnd::Before(end) if *end > start => Some((start, SpanEnd::Before(end.clone()))),
        RangeEnd::Before(_) => None,
        RangeEnd::Unbounded => Some((start, SpanEnd::Never)),
    }
}

impl KeySet {
    /// Adds all keys of `range`.
    pub(super) fn add(&mut self, range: &KeyRange) {
        let Some((mut start, mut end)) = span(range) else {
            return;
        };
        let upto = match &end {
            SpanEnd::Before(key) => Bound::Included(key.clone()),
            SpanEnd::Never => Bound::Unbounded,
        };
        let from = SpanEnd::Before(start.clone());
        let touching: Vec<Bytes> = self
            .spans
            .range((Bound::Unbounded, upto))
            .rev()
            .take_while(|(_, end)| **end >= from)
            .map(|(start, _)| start.clone())
            .collect();
        for other in touching {
            let Some(other_end) = self.spans.remove(&other) else {
                continue;
            };
            start = start.min(other);
            end = end.max(other_end);
        }
        self.spans.insert(start, end);
    }

    /// The end of the span that contains `key`.
    fn end_of(&self, key: &[u8]) -> Option<&SpanEnd> {
        let below = (Bound::Unbounded, Bound::Included(key));
        let (_, end) = self.spans.range::<[u8], _>(below).next_back()?;
        let within = match end {
            SpanEnd::Before(end) => key < &end[..],
            SpanEnd::Never => true,
        };
        within.then_some(end)
    }
}

/// The furthest end of any span that contains `key`, or `None` if no set contains it.
pub(super) fn covered_until<'a>(
    sets: impl Iterator<Item = &'a KeySet>,
    key: &[u8],
) -> Option<&'a SpanEnd> {
    sets.filter_map(|set| set.end_of(key)).max()
}

/// Whether every key in `range` is in one of the sets. An empty range is treated as its start key.
pub(super) fn cover<'a>(sets: impl Iterator<Item = &'a KeySet> + Clone, range: &KeyRange) -> bool {
    let only_start = || span(&KeyRange::key(range.start().clone()));
    let Some((mut at, end)) = span(range).or_else(only_start) else {
        return false;
    };
    loop {
        match covered_until(sets.clone(), &at) {
            None => return false,
            Some(reached) if *reached >= end => return true,
            // `next` is greater than `at`, so the loop terminates.
            Some(SpanEnd::Before(next)) => at = next.clone(),
            Some(SpanEnd::Never) => return true,
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn key() -> impl Strategy<Value = Bytes> {
        prop::collection::vec(prop::sample::select(vec![0_u8, b'a', b'b', 0xff]), 1..4)
            .prop_map(Bytes::from)
    }

    fn range() -> impl Strategy<Value = KeyRange> {
        let end = prop_oneof![
            Just(Bytes::new()),
            Just(Bytes::from_static(b"\0")),
            key(),
            key()
        ];
        (key(), end).prop_map(|(key, end)| KeyRange::from_etcd(key, end))
    }

    /// Enough keys to distinguish any two of the generated ranges.
    fn keys() -> Vec<Vec<u8>> {
        let letters = [0, b'a', b'b', 0xff];
        let mut keys = vec![Vec::new()];
        let mut begin = 0;
        for _ in 0..4 {
            let end = keys.len();
            for shorter in begin..end {
                for letter in letters {
                    keys.push([&keys[shorter][..], &[letter]].concat());
                }
            }
            begin = end;
        }
        keys
    }

    proptest! {
        #[test]
        fn a_set_contains_exactly_the_keys_of_its_ranges(ranges in prop::collection::vec(range(), 0..8)) {
            let mut set = KeySet::default();
            ranges.iter().for_each(|range| set.add(range));
            for key in keys() {
                let naive = ranges.iter().any(|range| range.contains(&key));
                prop_assert_eq!(set.end_of(&key).is_some(), naive, "{:?}", key);
            }
            let spans: Vec<_> = set.spans.iter().collect();
            for pair in spans.windows(2) {
                prop_assert!(*pair[0].1 < SpanEnd::Before(pair[1].0.clone()), "{:?}", spans);
            }
        }

        #[test]
        fn a_range_is_covered_if_every_key_in_it_is(
            first in prop::collection::vec(range(), 0..6),
            second in prop::collection::vec(range(), 0..6),
            requested in range(),
        ) {
            let sets = [&first, &second].map(|ranges| {
                let mut set = KeySet::default();
                ranges.iter().for_each(|range| set.add(range));
                set
            });
            // The smallest uncovered key, if any, is the requested start or the end of some range.
            let ends = first.iter().chain(&second).filter_map(span);
            let ends = ends.filter_map(|(_, end)| match end {
                SpanEnd::Before(key) => Some(key),
                SpanEnd::Never => None,
            });
            let mut candidates: Vec<Bytes> = ends.filter(|key| requested.contains(key)).collect();
            candidates.push(requested.start().clone());
            candidates.extend(keys().into_iter().filter(|key| requested.contains(key)).map(Bytes::from));
            let naive = candidates.iter().all(|key| {
                first.iter().chain(&second).any(|range| range.contains(key))
            });
            prop_assert_eq!(cover(sets.iter(), &requested), naive);
        }
    }

    #[test]
    fn merges_adjacent_ranges() {
        let range = |key: &'static str, end: &'static str| {
            KeyRange::from_etcd(key.as_bytes().into(), end.as_bytes().into())
        };
        let mut set = KeySet::default();
        for (key, end) in [("a", "c"), ("e", "g"), ("c", "e"), ("g", ""), ("g\0", "h")] {
            set.add(&range(key, end));
        }
        assert_eq!(set.spans.len(), 1, "{set:?}");
        assert!(cover([&set].into_iter(), &range("a", "h")));
        assert!(!cover([&set].into_iter(), &range("a", "h\0")));
        assert!(!cover([&set].into_iter(), &range("a", "\0")));
        set.add(&range("b", "\0"));
        assert!(cover([&set].into_iter(), &range("a", "\0")));
        assert!(!cover([&set].into_iter(), &range("\0", "\0")));
    }
}
