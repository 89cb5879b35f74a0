//! A prefilter that narrows many regular expressions down to a few candidates in one pass.
//!
//! Each expression is indexed by its rarest literal, after Russ Cox, "Regular Expression Matching
//! in the Wild" (`FilteredRE2`). Expressions that share a literal, or have none, are matched as a
//! regex set. Hosts and versions with the same expressions share the index, and a changed index
//! keeps the sets whose members are unchanged.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use aho_corasick::{AhoCorasick, AhoCorasickKind};
use regex::bytes::{RegexSet, RegexSetBuilder};

use super::{Bucket, Candidates, Search};
use crate::matching::HashMap;
use crate::matching::value::ValueCondition;
use crate::value::interner::{Interned, Interner};
use crate::value::pattern::PATTERN_SIZE_MAX;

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

static INDEXES: Interner<[ValueCondition], Index> = Interner::new();
static SETS: Interner<[ValueCondition], Vec<RegexSet>> = Interner::new();

/// Routes indexed by regular expression.
#[derive(Debug, Default)]
pub(crate) struct Patterns {
    buckets: Vec<(ValueCondition, Bucket)>,
    /// Most instances have too few expressions for an index.
    index: Option<Interned<[ValueCondition], Index>>,
}

struct Index {
    /// A case-insensitive search whose pattern ids index `groups`.
    literals: AhoCorasick,
    groups: Vec<Group>,
    without_literal: Group,
}

/// Expressions that share their rarest literal.
struct Group {
    /// The indexes of their buckets.
    members: Vec<usize>,
    /// The same expressions in the same order, unless there are few.
    sets: Option<Interned<[ValueCondition], Vec<RegexSet>>>,
}

impl Patterns {
    /// Adds the routes for a `regex` or `contains` condition.
    pub(crate) fn push(&mut self, condition: ValueCondition, bucket: Bucket) {
        self.buckets.push((condition, bucket));
    }

    /// Builds the index. Call it after the last `push`.
    pub(crate) fn build_index(&mut self) {
        if self.buckets.len() < INDEXED_FROM {
            return;
        }
        // The same conditions must give the same key, in whatever order they were pushed.
        self.buckets
            .sort_by_cached_key(|(condition, _)| source(condition));
        let conditions = Vec::from_iter(self.buckets.iter().map(|(it, _)| it.clone()));
        let compile = || Index::new(&conditions, SET_SIZE_MAX).ok_or(());
        self.index = INDEXES.get_or_compile(&conditions[..], compile).ok();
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
    fn new(conditions: &[ValueCondition], set_size_max: usize) -> Option<Self> {
        let literals: Vec<_> = conditions.iter().map(literals).collect();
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
        let group = |members| Group::new(members, conditions, set_size_max);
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

/// The expression that finds the values of a `regex` or `contains` condition.
fn source(condition: &ValueCondition) -> String {
    match condition {
        ValueCondition::Regex(pattern) => pattern.whole(),
        ValueCondition::Contains(text) => regex::escape(text),
        _ => String::new(),
    }
}

/// The substrings that every value of the condition contains, in lower case. None is empty.
fn literals(condition: &ValueCondition) -> Cow<'_, [Box<[u8]>]> {
    match condition {
        ValueCondition::Regex(pattern) => pattern.literals().into(),
        ValueCondition::Contains(text) if !text.is_empty() => {
            Cow::Owned(vec![text.as_bytes().to_ascii_lowercase().into()])
        }
        _ => Cow::Borrowed(&[]),
    }
}

/// The substrings of `literals` that can be indexed.
fn pieces(literals: &[Box<[u8]>]) -> BTreeSet<&[u8]> {
    let all = literals.iter();
    all.flat_map(|literal| literal.windows(literal.len().min(LITERAL_BYTES_MAX)))
        .collect()
}

impl Group {
    fn new(members: Vec<usize>, conditions: &[ValueCondition], size_max: usize) -> Self {
        let own = Vec::from_iter(members.iter().map(|at| conditions[*at].clone()));
        let compile = || {
            let size = size_max.min(own.len() * PATTERN_SIZE_MAX);
            sets(&Vec::from_iter(own.iter().map(source)), size).ok_or(())
        };
        let sets = (own.len() >= INDEXED_FROM).then(|| SETS.get_or_compile(&own[..], compile));
        Self {
            members,
            sets: sets.and_then(Result::ok),
        }
    }

    fn candidates(&self, text: &str, visit: &mut dyn FnMut(usize)) {
        let Some(sets) = self
            .sets
            .as_deref()
            .filter(|_| text.len() <= TEXT_BYTES_MAX)
        else {
            return self.members.iter().copied().for_each(visit);
        };
        let mut members = &self.members[..];
        for set in sets {
            for at in set.matches(text.as_bytes()) {
                visit(members[at]);
            }
            members = &members[set.len()..];
        }
    }
}

/// Builds regex sets within the size limit, halving as needed; `None` if a single expression
/// exceeds it.
fn sets(texts: &[String], size: usize) -> Option<Vec<RegexSet>> {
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

    fn regex(text: &str) -> ValueCondition {
        ValueCondition::Regex(text.parse().unwrap())
    }

    #[test]
    fn an_index_and_its_unchanged_sets_are_shared_until_they_are_unused() {
        let indexed = |texts: [&str; 5]| {
            let mut patterns = Patterns::default();
            for text in texts {
                patterns.push(regex(text), Bucket::default());
            }
            patterns.build_index();
            patterns.index.unwrap()
        };
        let first = indexed(["[k-p]", "[l-p]", "[m-p]", "[n-p]", "old"]);
        assert_eq!(first, indexed(["old", "[l-p]", "[k-p]", "[m-p]", "[n-p]"]));
        let changed = indexed(["[k-p]", "[l-p]", "[m-p]", "[n-p]", "new"]);
        assert_ne!(first, changed);
        assert_eq!(first.without_literal.sets, changed.without_literal.sets);
        let key = first.key().to_vec();
        assert!(SETS.contains(&key[..4]));
        drop((first, changed));
        assert!(!INDEXES.contains(&key) && !SETS.contains(&key[..4]));
    }

    #[test]
    fn an_oversized_set_is_split() {
        let texts = (0..40).map(|at| regex(&format!("^[xy]{{{}}}$", 50 + at)));
        let index = Index::new(&texts.collect::<Vec<_>>(), 16 * 1024).unwrap();
        let count = index.without_literal.sets.as_ref().unwrap().len();
        assert!(count > 2, "{count}");
        for at in [0, 17, 39] {
            assert_eq!(candidates(&index, &"x".repeat(50 + at)), [at]);
        }
        assert!(sets(&["a".to_owned()], 10).is_none());
    }

    #[test]
    fn a_long_input_is_prefiltered_by_the_rarest_literal() {
        let texts = (0..500).map(|at| regex(&format!("(?i).*tenant=[a-z]+(-t{at};)+.*")));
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
        let texts: Vec<_> = long.chain(nested).map(Box::<str>::from).collect();
        let conditions = Vec::from_iter(texts.iter().cloned().map(ValueCondition::Contains));
        let index = Index::new(&conditions, SET_SIZE_MAX).unwrap();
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
            let wholes: Vec<_> = patterns.iter().cloned().map(ValueCondition::Regex).collect();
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
