//! Routes indexed by their condition on one header or query parameter.
//!
//! The cost of a lookup depends on the length of the value, not on the number of routes.

use super::patterns::Patterns;
use super::{Bucket, Candidates, Search};
use crate::matching::HashMap;
use crate::matching::value::ValueCondition;

/// Routes by literal text.
type ByText = HashMap<Box<str>, Bucket>;

/// One bucket per distinct condition.
#[derive(Debug, Default)]
pub(crate) struct ByValue {
    exact: ByText,
    present: Bucket,
    prefix: ByPart,
    suffix: ByPart,
    /// `regex` and `contains` conditions.
    patterns: Patterns,
}

/// Routes by prefix or by suffix.
#[derive(Debug, Default)]
struct ByPart {
    routes: ByText,
    /// The distinct lengths of the keys, in ascending order.
    lengths: Vec<usize>,
}

impl ByPart {
    fn insert(&mut self, text: &str, bucket: Bucket) {
        if let Err(at) = self.lengths.binary_search(&text.len()) {
            self.lengths.insert(at, text.len());
        }
        self.routes.insert(text.into(), bucket);
    }

    /// `part` returns the prefix or suffix of the value with the given length.
    fn search<'v>(&self, part: impl Fn(usize) -> Option<&'v str>, search: &mut Search<'_>) {
        let parts = self.lengths.iter().filter_map(|length| part(*length));
        let buckets = parts.filter_map(|part| self.routes.get(part));
        buckets.for_each(|bucket| bucket.search(search));
    }
}

impl ByValue {
    /// Adds the routes that are indexed by `condition`.
    pub(crate) fn insert(&mut self, condition: &ValueCondition, bucket: Bucket) {
        match condition {
            ValueCondition::Exact(text) => drop(self.exact.insert(text.clone(), bucket)),
            ValueCondition::Present => self.present = bucket,
            ValueCondition::Prefix(text) => self.prefix.insert(text, bucket),
            ValueCondition::Suffix(text) => self.suffix.insert(text, bucket),
            ValueCondition::Contains(_) | ValueCondition::Regex(_) => {
                self.patterns.push(condition.clone(), bucket)
            }
        }
    }

    /// Builds the index. Call it after the last `insert`.
    pub(crate) fn build_index(&mut self) {
        self.patterns.build_index();
    }

    /// Tries the routes that may match this value.
    pub(crate) fn search(&self, value: &str, search: &mut Search<'_>) {
        if let Some(bucket) = self.exact.get(value) {
            bucket.search(search);
        }
        self.present.search(search);
        self.patterns.search(value, search);
        if search.candidates == Candidates::All {
            let parts = [&self.prefix, &self.suffix].map(|part| part.routes.values());
            return parts
                .into_iter()
                .flatten()
                .for_each(|bucket| bucket.search(search));
        }
        self.prefix.search(|length| value.get(..length), search);
        let suffix = |length| value.get(value.len().checked_sub(length)?..);
        self.suffix.search(suffix, search);
    }
}
