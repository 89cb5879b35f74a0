//! A prefilter that narrows many regular expressions down to a few candidates in one pass.
//!
//! Each expression is indexed by its rarest literal, after Russ Cox, "Regular Expression Matching
//! in the Wild" (`FilteredRE2`). Expressions that share a literal, or have none, are matched as a
//! regex set.

use std::collections::{BTreeMap, BTreeSet};

use aho_corasick::{AhoCorasick, AhoCorasickKind};
use regex::bytes::{RegexSet, RegexSetBuilder};

use super::{Bucket, Candidates, Search};
use crate::matching::HashMap;
use crate::matching::value::ValueCondition;
use crate::value::pattern::{PATTERN_SIZE_MAX, literals};

/// Fewer expressions are all tried.
const INDEXED_FROM: usize = 4;
/// Longer literals are indexed by a substring. This also bounds how many literals can end at one
/// byte of the input.
const LITERAL_BYTES_MAX: usize = 16;
/// The memory limit of one regex set. Larger groups are split into several sets.
const SET_SIZE_MAX: usize = 64 * PATTERN_SIZE_MAX;
/// A hostile input can thrash a set's DFA cache, making each byte cost one step per expression. For
/// inputs longer than this, sets are skipped and all their members are candidates.
const TEXT_BYTES_MAX: usize = 1024;

/// Routes indexed by regular expression.
#[derive(Debug, Default)]
pub(crate) struct Patterns {
    buckets: Vec<(ValueCondition, Bucket)>,
    /// The source of each expression, kept until the index is built.
    texts: Vec<Box<str>>,
    /// Boxed, because most instances have too few expressions for an index.
    index: Option<Box<Index>>,
}

#[derive(Debug)]
struct Index {
    /// A case-insensitive search whose pattern ids index `groups`.
    literals: AhoCorasick,
    groups: Vec<Group>,
    without_literal: Group,
}

/// Expressions that share their rarest literal.
#[derive(Debug)]
struct Group {
    /// The indexes of their buckets.
    members: Vec<usize>,
    /// The same expressions in the same order; empty if there are few.
    sets: Vec<RegexSet>,
}

impl Patterns {
    /// Adds the routes for `condition`, whose regular expression is `text`.
    pub(crate) fn push(
        &mut self,
        text: impl Into<Box<str>>,
        condition: ValueCondition,
        bucket: Bucket,
    ) {
        self.buckets.push((condition, bucket));
        self.texts.push(text.into());
    }

    /// Builds the index. Call it after the last `push`.
    pub(crate) fn build_index(&mut self) {
        let texts = std::mem::take(&mut self.texts);
        if texts.len() >= INDEXED_FROM {
            self.index = Index::new(&texts, SET_SIZE_MAX).map(Box::new);
        }
    }

    /// Tries the routes whose expression matches.
    pub(crate) fn search(&self, text: &str, search: &mut Search<'_>) {
        let is_any = search.candidates == Candidates::All;
        let mut visit = |at: usize| {
            let (condition, bucket) = &self.buckets[at];
            if bucket.is_before(search) && (is_any || condition.matches(text)) {
                bucket.search(search);
            }
        };
        match &self.index {
            Some(index) if !is_any => index.candidates(text, &mut visit),
            _ => (0..self.buckets.len()).for_each(visit),
        }
    }
}

impl Index {
    /// `None` if there are too many literals for the automaton.
    fn new(texts: &[Box<str>], set_size_max: usize) -> Option<Self> {
        let literals: Vec<_> = texts.iter().map(|text| literals(text)).collect();
        let literals: Vec<_> = literals
            .iter()
            .map(|of_pattern| pieces(of_pattern))
            .collect();
        let mut sharing = HashMap::default();
        for literal in literals.iter().flatten() {
            *sharing.entry(literal).or_insert(0) += 1;
        }
        let mut members = BTreeMap::<_, Vec<_>>::new();
        for (at, pieces_of_pattern) in literals.iter().enumerate() {
            // Prefer a longer literal, which occurs less often by chance.
            let cost = |piece: &&&[u8]| (sharing[piece], std::cmp::Reverse(piece.len()));
            let rarest = pieces_of_pattern.iter().min_by_key(cost);
            members.entry(rarest).or_default().push(at);
        }
        let group = |members| Group::new(members, texts, set_size_max);
        let without_literal = group(members.remove(&None).unwrap_or_default());
        let literals = AhoCorasick::builder()
            .ascii_case_insensitive(true)
            // A DFA takes up to a thousand times the size of its literals.
            .kind(Some(AhoCorasickKind::ContiguousNFA))
            .build(members.keys().flatten());
        Some(Self {
            literals: literals.ok()?,
            groups: members.into_values().map(group).collect(),
            without_literal,
        })
    }

    /// Visits each expression that matches, and few others.
    fn candidates(&self, text: &str, visit: &mut dyn FnMut(usize)) {
        self.without_literal.candidates(text, visit);
        let mut seen = BTreeSet::new();
        for found in self.literals.find_overlapping_iter(text) {
            if seen.insert(found.pattern()) {
                self.groups[found.pattern().as_usize()].candidates(text, visit);
            }
        }
    }
}

/// The substrings of `literals` that can be indexed.
fn pieces(literals: &[Vec<u8>]) -> BTreeSet<&[u8]> {
    let all = literals.iter();
    all.flat_map(|literal| literal.windows(literal.len().min(LITERAL_BYTES_MAX)))
        .collect()
}

impl Group {
    fn new(members: Vec<usize>, texts: &[Box<str>], size_max: usize) -> Self {
        let patterns: Vec<_> = members.iter().map(|at| &*texts[*at]).collect();
        let size = size_max.min(patterns.len() * PATTERN_SIZE_MAX);
        let sets = (patterns.len() >= INDEXED_FROM).then(|| sets(&patterns, size));
        Self {
            members,
            sets: sets.flatten().unwrap_or_default(),
        }
    }

    fn candidates(&self, text: &str, visit: &mut dyn FnMut(usize)) {
        if self.sets.is_empty() || text.len() > TEXT_BYTES_MAX {
            return self.members.iter().copied().for_each(visit);
        }
        let mut members = &self.members[..];
        for set in &self.sets {
            for at in set.matches(text.as_bytes()) {
                visit(members[at]);
            }
            members = &members[set.len()..];
        }
    }
}

/// Builds regex sets within the size limit, halving as needed; `None` if a single expression
/// exceeds it.
fn sets(texts: &[&str], size: usize) -> Option<Vec<RegexSet>> {
    let set = RegexSetBuilder::new(texts)
        .unicode(false)
        .size_limit(size)
        .dfa_size_limit(size)
        .build();
    if let Ok(set) = set {
        return Some(vec![set]);
    }
    let (first, second) = texts.split_at(texts.len() / 2);
    if first.is_empty() {
        return None;
    }
    let mut all = sets(first, size)?;
    all.extend(sets(second, size)?);
    Some(all)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::value::pattern::Pattern;

    fn candidates(index: &Index, text: &str) -> Vec<usize> {
        let mut found = Vec::new();
        index.candidates(text, &mut |at| found.push(at));
        found
    }

    #[test]
    fn an_oversized_set_is_split() {
        let texts = (0..40).map(|at| format!("^[xy]{{{}}}$", 50 + at).into());
        let index = Index::new(&texts.collect::<Vec<_>>(), 16 * 1024).unwrap();
        let count = index.without_literal.sets.len();
        assert!(count > 2, "{count}");
        for at in [0, 17, 39] {
            assert_eq!(candidates(&index, &"x".repeat(50 + at)), [at]);
        }
        assert!(sets(&["a"], 10).is_none());
    }

    #[test]
    fn a_long_input_is_prefiltered_by_the_rarest_literal() {
        let texts = (0..500).map(|at| format!("(?i).*tenant=[a-z]+(-t{at};)+.*").into());
        let index = Index::new(&texts.collect::<Vec<_>>(), SET_SIZE_MAX).unwrap();
        let cookies = "tenant=x; ".repeat(TEXT_BYTES_MAX);
        assert!(candidates(&index, &cookies).is_empty());
        let text = format!("{cookies}Tenant=x-T417;-t417;");
        assert_eq!(candidates(&index, &text), [417]);
    }

    #[test]
    fn nested_long_literals_stay_small_and_distinct() {
        let nested = (1..60).map(|length| "a".repeat(length));
        let long = (0..20).map(|at| format!("{0}-{at}-{0}", "a".repeat(500)));
        let texts: Vec<_> = long.chain(nested).map(Box::from).collect();
        let index = Index::new(&texts, SET_SIZE_MAX).unwrap();
        let bytes = index.literals.memory_usage();
        assert!(bytes < 100_000, "{bytes}");
        let found = candidates(&index, &texts[17]);
        assert!(found.into_iter().filter(|at| *at < 20).eq([17]));
    }

    fn expression() -> impl Strategy<Value = Pattern> {
        let parts = [
            "a",
            "b",
            "A",
            "é",
            "ab",
            "(ab)",
            "(?i:a)",
            "(?i:bA)",
            "[Ab]",
            "[aA]",
            "(a|b)",
            "a|b",
            "b?",
            "(ab)*",
            "(ba)+",
            "a{2}",
            "(a.b)",
            ".*",
            r"\b",
            "(?u:[éÉ])",
        ];
        let parts = prop::collection::vec(prop::sample::select(parts.to_vec()), 0..4);
        parts.prop_map(|parts| parts.concat().parse().unwrap())
    }

    proptest! {
        #[test]
        fn every_expression_that_matches_is_a_candidate_once(
            patterns in prop::collection::vec(expression(), 1..16),
            texts in prop::collection::vec("[abABéÉ]{0,4}", 64),
        ) {
            let wholes: Vec<_> = patterns.iter().map(|pattern| pattern.whole().into()).collect();
            let index = Index::new(&wholes, SET_SIZE_MAX).unwrap();
            for text in texts {
                let matches = |at: &usize| patterns[*at].matches(&text);
                let mut found = candidates(&index, &text);
                found.retain(matches);
                found.sort_unstable();
                let all: Vec<_> = (0..patterns.len()).filter(matches).collect();
                prop_assert_eq!(found, all, "{}", text);
            }
        }
    }
}
