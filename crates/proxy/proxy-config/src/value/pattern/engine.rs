//! The compiled forms of regular expressions.
//!
//! Long lists of rules mostly differ in the plain text at their start, as `/old1/(.*)` and
//! `/old2/(.*)` do. That prefix is compared as bytes, and the rules share one automaton for the rest.
//! Where it can, the automaton is one that keeps no memory of its own on each thread.

use std::cell::RefCell;

use regex_automata::dfa::{Automaton, StartKind, dense, onepass};
use regex_automata::nfa::thompson::backtrack::{self, BoundedBacktracker};
use regex_automata::nfa::thompson::pikevm::PikeVM;
use regex_automata::nfa::thompson::{self, NFA, WhichCaptures};
use regex_automata::util::captures::Captures;
use regex_automata::util::primitives::NonMaxUsize;
use regex_automata::{Anchored, Input, meta};
use regex_syntax::hir::{Hir, Look};

use super::syntax::{Expression, PATTERN_SIZE_MAX, Rest, invalid, parse_hir};
use crate::value::ValueError;
use crate::value::interner::{Interned, Interner};

/// The memory limit of a complete DFA. A larger one is built lazily, by each thread.
const DFA_SIZE_MAX: usize = 8 * 1024;
/// No complete DFA is attempted for a larger NFA.
const DFA_INPUT_SIZE_MAX: usize = 3 * 1024;

static WHOLE_RESTS: Interner<str, WholeRest> = Interner::new();
static CAPTURING_RESTS: Interner<str, CapturingRest> = Interner::new();

thread_local! {
    /// Serves all expressions, because it holds nothing between searches.
    static BACKTRACKING: RefCell<Option<backtrack::Cache>> = const { RefCell::new(None) };
}

/// Tests whether a whole value matches.
pub(super) struct Matcher {
    /// The length of the shortest match.
    length_min: usize,
    prefix: Box<[u8]>,
    rest: Interned<str, WholeRest>,
    _parsed: Interned<str, Rest>,
}

/// Matches from the end of the prefix to the end of the value.
enum WholeRest {
    Dfa(Box<dense::DFA<Vec<u32>>>),
    General(meta::Regex),
}

/// Finds the matches in a value, with their groups.
pub(super) enum Searcher {
    /// The only possible match is at the start.
    AtStart {
        prefix: Box<[u8]>,
        rest: Interned<str, CapturingRest>,
        _parsed: Interned<str, Rest>,
    },
    Anywhere(meta::Regex),
}

/// Matches from the end of the prefix.
pub(super) enum CapturingRest {
    OnePass(Box<onepass::DFA>),
    TwoPass(Box<TwoPass>),
    General(meta::Regex),
}

/// For a small expression that is ambiguous, such as `(.*)/(.*)`.
pub(super) struct TwoPass {
    /// Finds the end of the match.
    dfa: dense::DFA<Vec<u32>>,
    /// Finds the groups within it.
    backtracker: BoundedBacktracker,
}

impl Matcher {
    pub(super) fn new(expression: &Expression<'_>) -> Result<Self, ValueError> {
        let rest = &**expression.rest.key();
        let compile = || {
            let hir = Hir::concat(vec![parse_hir(rest)?, Hir::look(Look::End)]);
            match dfa(&hir) {
                Some(dfa) => Ok(WholeRest::Dfa(Box::new(dfa))),
                None => general(expression, &hir, Anchored::Yes).map(WholeRest::General),
            }
        };
        Ok(Self {
            length_min: (expression.prefix.len()).saturating_add(expression.rest.length_min),
            prefix: expression.prefix.clone(),
            rest: WHOLE_RESTS.get_or_compile(rest, compile)?,
            _parsed: expression.rest.clone(),
        })
    }

    pub(super) fn matches(&self, value: &[u8]) -> bool {
        if value.len() < self.length_min {
            return false;
        }
        after_prefix(value, &self.prefix).is_some_and(|input| match &*self.rest {
            // The search is anchored and the DFA has no quit bytes, so it cannot fail.
            WholeRest::Dfa(dfa) => matches!(dfa.try_search_fwd(&input), Ok(Some(_))),
            WholeRest::General(regex) => regex.is_match(input),
        })
    }
}

impl Searcher {
    pub(super) fn new(expression: &Expression<'_>) -> Result<Self, ValueError> {
        let is_at_start =
            expression.is_anchored || (expression.prefix.is_empty() && expression.rest.is_anchored);
        if !is_at_start {
            let hir = parse_hir(expression.text)?;
            return general(expression, &hir, Anchored::No).map(Self::Anywhere);
        }
        let rest = &**expression.rest.key();
        let compile = || {
            let hir = parse_hir(rest)?;
            match CapturingRest::without_cache(&hir) {
                Some(rest) => Ok(rest),
                None => general(expression, &hir, Anchored::Yes).map(CapturingRest::General),
            }
        };
        Ok(Self::AtStart {
            prefix: expression.prefix.clone(),
            rest: CAPTURING_RESTS.get_or_compile(rest, compile)?,
            _parsed: expression.rest.clone(),
        })
    }

    /// The number of groups, including the whole match.
    pub(super) fn groups(&self) -> usize {
        let groups = match self {
            Self::AtStart { rest, .. } => match &**rest {
                CapturingRest::OnePass(dfa) => dfa.get_nfa().group_info(),
                CapturingRest::TwoPass(both) => both.backtracker.get_nfa().group_info(),
                CapturingRest::General(regex) => regex.group_info(),
            },
            Self::Anywhere(regex) => regex.group_info(),
        };
        groups.all_group_len()
    }

    /// Calls `visit` for each match, until that fails.
    pub(super) fn try_for_each<E>(
        &self,
        value: &[u8],
        mut visit: impl FnMut(&Captures) -> Result<(), E>,
    ) -> Result<(), E> {
        match self {
            Self::AtStart { prefix, rest, .. } => {
                let found = after_prefix(value, prefix).and_then(|input| rest.captures(&input));
                found.map_or(Ok(()), |mut found| {
                    // The match begins with the prefix.
                    found.slots_mut()[0] = NonMaxUsize::new(0);
                    visit(&found)
                })
            }
            Self::Anywhere(regex) => regex.captures_iter(value).try_for_each(|it| visit(&it)),
        }
    }
}

impl CapturingRest {
    /// `None` if the expression is too large, or has no groups and so needs no second pass.
    fn without_cache(hir: &Hir) -> Option<Self> {
        if hir.properties().explicit_captures_len() == 0 {
            return None;
        }
        let nfa = nfa(hir, NFA::config())?;
        let mut builder = onepass::Builder::new();
        builder.configure(onepass::Config::new().size_limit(Some(PATTERN_SIZE_MAX)));
        if let Ok(dfa) = builder.build_from_nfa(nfa.clone()) {
            return Some(Self::OnePass(Box::new(dfa)));
        }
        Some(Self::TwoPass(Box::new(TwoPass {
            dfa: dfa(hir)?,
            backtracker: BoundedBacktracker::new_from_nfa(nfa).ok()?,
        })))
    }

    fn captures(&self, input: &Input<'_>) -> Option<Captures> {
        let found = match self {
            Self::OnePass(dfa) => {
                let mut found = dfa.create_captures();
                // Only an unanchored search can fail.
                dfa.try_search(&mut dfa.create_cache(), input, &mut found)
                    .ok()?;
                found
            }
            Self::TwoPass(both) => both.captures(input)?,
            Self::General(regex) => {
                let mut found = regex.create_captures();
                regex.search_captures(input, &mut found);
                found
            }
        };
        found.is_match().then_some(found)
    }
}

impl TwoPass {
    fn captures(&self, input: &Input<'_>) -> Option<Captures> {
        let end = self.dfa.try_search_fwd(input).ok()??.offset();
        let (input, engine) = (input.clone().span(input.start()..end), &self.backtracker);
        let mut found = engine.create_captures();
        let searched = BACKTRACKING.with_borrow_mut(|cache| {
            let cache = cache.get_or_insert_with(|| engine.create_cache());
            cache.reset(engine);
            engine.try_search(cache, &input, &mut found)
        });
        // The match is too long for the backtracker's memory limit.
        if searched.is_err() {
            let engine = PikeVM::new_from_nfa(engine.get_nfa().clone()).ok()?;
            engine.search(&mut engine.create_cache(), &input, &mut found);
        }
        Some(found)
    }
}

/// The search for the rest. The prefix stays in the haystack, where `\b` and `^` can see it.
#[inline]
fn after_prefix<'v>(value: &'v [u8], prefix: &[u8]) -> Option<Input<'v>> {
    let input = || Input::new(value).span(prefix.len()..value.len());
    (prefix.is_empty() || value.starts_with(prefix)).then(|| input().anchored(Anchored::Yes))
}

fn nfa(hir: &Hir, config: thompson::Config) -> Option<NFA> {
    let mut compiler = thompson::Compiler::new();
    let compiler = compiler.configure(config.utf8(false));
    compiler.build_from_hir(hir).ok()
}

/// `None` if it would be too large.
fn dfa(hir: &Hir) -> Option<dense::DFA<Vec<u32>>> {
    let config = NFA::config()
        .which_captures(WhichCaptures::None)
        .nfa_size_limit(Some(DFA_INPUT_SIZE_MAX));
    let nfa = nfa(hir, config)?;
    let config = dense::Config::new()
        .start_kind(StartKind::Anchored)
        .dfa_size_limit(Some(DFA_SIZE_MAX))
        .determinize_size_limit(Some(DFA_SIZE_MAX));
    let mut builder = dense::Builder::new();
    builder.configure(config).build_from_nfa(&nfa).ok()
}

/// The engine for any `hir` that is a part of `expression`, whose size has been checked.
fn general(
    expression: &Expression<'_>,
    hir: &Hir,
    anchored: Anchored,
) -> Result<meta::Regex, ValueError> {
    let config = meta::Config::new()
        .utf8_empty(false)
        .nfa_size_limit(None)
        .auto_prefilter(!anchored.is_anchored())
        .hybrid_cache_capacity(PATTERN_SIZE_MAX);
    let regex = meta::Builder::new().configure(config).build_from_hir(hir);
    regex.map_err(|error| invalid(expression.text, &error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rules_that_differ_in_their_prefix_share_an_automaton_until_the_last_is_dropped() {
        const REST: &str = "([q-z]{3,7})";
        let texts = [r"^/old1/", r"\A/old\.2/"].map(|prefix| format!("{prefix}{REST}"));
        let expressions = texts.each_ref().map(|it| Expression::parse(it).unwrap());
        let matchers = expressions.each_ref().map(|it| Matcher::new(it).unwrap());
        assert_eq!(matchers[0].rest, matchers[1].rest);
        assert!(matches!(*matchers[0].rest, WholeRest::Dfa(_)));
        let searchers = expressions.each_ref().map(|it| Searcher::new(it).unwrap());
        for searcher in &searchers {
            let Searcher::AtStart { rest, .. } = searcher else {
                panic!("it searches anywhere");
            };
            assert!(&**rest.key() == REST && matches!(**rest, CapturingRest::OnePass(_)));
        }
        // The compiled forms alone keep the parsed rest for the next rule.
        let parsed = std::sync::Arc::clone(expressions[0].rest.key());
        drop(expressions);
        let next = Expression::parse(&texts[1]).unwrap();
        assert!(std::sync::Arc::ptr_eq(next.rest.key(), &parsed));
        drop((matchers, searchers));
        assert!(!WHOLE_RESTS.contains(REST) && !CAPTURING_RESTS.contains(REST));
    }
}
