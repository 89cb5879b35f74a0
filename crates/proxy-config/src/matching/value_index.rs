//! Routes by what they demand of one value: of a header, or of a query parameter.
//!
//! Owns that a value finds them at a cost that follows its own length. Never decides what a condition
//! means.

use super::bucket::{Bucket, Candidates, Search};
use super::patterns::Patterns;
use super::value::ValueCondition;
use crate::kind::virtual_host::router::HashMap;

/// Routes by a text that they demand.
type ByText = HashMap<Box<str>, Bucket>;

/// A bucket for each demand.
#[derive(Debug, Default)]
pub(crate) struct ByValue {
    exact: ByText,
    present: Bucket,
    prefix: ByPart,
    suffix: ByPart,
    /// Regular expressions, and texts that may be anywhere.
    patterns: Patterns,
}

/// Routes by a text at one end of the value.
#[derive(Debug, Default)]
struct ByPart {
    routes: ByText,
    /// Of the texts; ascending.
    lengths: Vec<usize>,
}

impl ByPart {
    fn insert(&mut self, text: &str, bucket: Bucket) {
        if let Err(at) = self.lengths.binary_search(&text.len()) {
            self.lengths.insert(at, text.len());
        }
        self.routes.insert(text.into(), bucket);
    }

    /// `part` gives that many bytes of the value.
    fn search<'v>(&self, part: impl Fn(usize) -> Option<&'v str>, search: &mut Search<'_>) {
        let parts = self.lengths.iter().filter_map(|length| part(*length));
        let buckets = parts.filter_map(|part| self.routes.get(part));
        buckets.for_each(|bucket| bucket.search(search));
    }
}

impl ByValue {
    /// Takes all routes that are found by this demand.
    pub(crate) fn insert(&mut self, condition: &ValueCondition, bucket: Bucket) {
        match condition {
            ValueCondition::Exact(text) => drop(self.exact.insert(text.clone(), bucket)),
            ValueCondition::Present => self.present = bucket,
            ValueCondition::Prefix(text) => self.prefix.insert(text, bucket),
            ValueCondition::Suffix(text) => self.suffix.insert(text, bucket),
            ValueCondition::Contains(text) => {
                self.patterns
                    .push(regex::escape(text), condition.clone(), bucket)
            }
            ValueCondition::Regex(pattern) => {
                self.patterns
                    .push(pattern.whole(), condition.clone(), bucket)
            }
        }
    }

    /// Must be called when all routes are there.
    pub(crate) fn build_index(&mut self) {
        self.patterns.build_index();
    }

    /// Tries the routes that may take a request with this value.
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
