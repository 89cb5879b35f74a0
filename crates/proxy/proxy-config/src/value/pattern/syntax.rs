//! Decides whether a text is a valid regular expression, mostly with the parser alone.

use regex::bytes::{Regex, RegexBuilder};
use regex_syntax::ast::parse::Parser;
use regex_syntax::ast::{AssertionKind, Ast};
use regex_syntax::hir::translate::TranslatorBuilder;
use regex_syntax::hir::{Class, Hir, HirKind};

use super::unicode;
use crate::value::ValueError;

/// The longest regular expression.
const PATTERN_BYTES_MAX: usize = 1024;
/// No expression of this length comes near the parser's limit of 250 nested levels.
const SHALLOW_BYTES_MAX: usize = 100;
/// The memory limit of a compiled expression, and of its DFA cache.
pub(crate) const PATTERN_SIZE_MAX: usize = 256 * 1024;

/// An expression that is within the size limits.
pub(super) struct Expression<'a> {
    pub(super) text: &'a str,
    pub(super) hir: Hir,
    ast: Ast,
}

/// An expression that is cut after the plain text at its start.
pub(super) struct Split<'a> {
    /// Whether `^` comes before the prefix.
    pub(super) is_anchored: bool,
    pub(super) prefix: Box<[u8]>,
    /// An expression of its own, with all the groups.
    pub(super) rest: &'a str,
}

impl<'a> Expression<'a> {
    pub(super) fn parse(text: &'a str) -> Result<Self, ValueError> {
        if text.len() > PATTERN_BYTES_MAX {
            return Err(ValueError::new(format!(
                "the regular expression is longer than {PATTERN_BYTES_MAX} bytes; shorten it"
            )));
        }
        let needs_unicode = || {
            ValueError::new(format!(
                "{text:?} is not a regular expression: Unicode classes, case folding and word \
                 boundaries are not available; remove the flag `u`"
            ))
        };
        let ast = parse_ast(text)?;
        if unicode::needs_tables(&ast) {
            return Err(needs_unicode());
        }
        let hir = translate(text, &ast)?;
        if hir.properties().look_set().contains_word_unicode() {
            return Err(needs_unicode());
        }
        if !is_small(&hir) {
            build_regex(text).map_err(|error| match error {
                regex::Error::CompiledTooBig(_) => ValueError::new(format!(
                    "{text:?} needs more than {} KiB once it is compiled; use smaller repetitions",
                    PATTERN_SIZE_MAX / 1024
                )),
                error => invalid(text, &error),
            })?;
        }
        Ok(Self { text, hir, ast })
    }

    /// Checks that the form for whole values is valid too, because regex sets are built from it.
    pub(super) fn check_anchored(&self) -> Result<(), ValueError> {
        let whole = anchored(self.text);
        let is_valid = if is_small(&self.hir) {
            // Only a comment, or the limit on nesting, can make the parser refuse it.
            (self.text.len() <= SHALLOW_BYTES_MAX && !self.text.contains('#'))
                || parse_ast(&whole).is_ok()
        } else {
            build_regex(&whole).is_ok()
        };
        is_valid.then_some(()).ok_or_else(|| {
            ValueError::new(format!(
                "{:?} cannot be anchored to match a whole value; remove a trailing comment, or \
                 make it smaller",
                self.text
            ))
        })
    }

    /// The prefix ends before any flag, so the rest means the same without it.
    pub(super) fn split(&self) -> Split<'a> {
        let items = match &self.ast {
            Ast::Concat(all) => &all.asts[..],
            only => std::slice::from_ref(only),
        };
        let (mut is_anchored, mut prefix, mut end) = (false, Vec::new(), 0);
        for item in items {
            match item {
                Ast::Assertion(it)
                    if end == 0
                        && matches!(
                            it.kind,
                            AssertionKind::StartLine | AssertionKind::StartText
                        ) =>
                {
                    is_anchored = true;
                }
                Ast::Literal(it) if it.c.is_ascii() => prefix.push(it.c as u8),
                _ => break,
            }
            end = item.span().end.offset;
        }
        Split {
            is_anchored,
            prefix: prefix.into(),
            rest: &self.text[end..],
        }
    }
}

/// The expression that matches only whole values.
pub(super) fn anchored(text: &str) -> String {
    format!(r"\A(?:{text})\z")
}

/// Parses without checking any limit.
pub(super) fn parse_hir(text: &str) -> Result<Hir, ValueError> {
    translate(text, &parse_ast(text)?)
}

fn parse_ast(text: &str) -> Result<Ast, ValueError> {
    let ast = Parser::new().parse(text);
    ast.map_err(|error| invalid(text, &error))
}

fn translate(text: &str, ast: &Ast) -> Result<Hir, ValueError> {
    let mut translator = TranslatorBuilder::new().unicode(false).utf8(false).build();
    let hir = translator.translate(text, ast);
    hir.map_err(|error| invalid(text, &error))
}

/// Omits the diagram that precedes the message of a syntax error.
pub(super) fn invalid(text: &str, error: &dyn std::error::Error) -> ValueError {
    let error = error.to_string();
    let line = error.lines().last().unwrap_or_default();
    ValueError::new(format!(
        "{text:?} is not a regular expression: {}; fix it (RE2 syntax)",
        line.strip_prefix("error: ").unwrap_or(line)
    ))
}

/// The definition of the size limit: an expression is within it if this succeeds.
pub(super) fn build_regex(text: &str) -> Result<Regex, regex::Error> {
    RegexBuilder::new(text)
        .unicode(false)
        .size_limit(PATTERN_SIZE_MAX)
        .dfa_size_limit(PATTERN_SIZE_MAX)
        .build()
}

/// Whether the expression is so far below the size limit that no compilation is needed to see it.
fn is_small(hir: &Hir) -> bool {
    size_bound(hir) <= PATTERN_SIZE_MAX / 2
}

/// An upper bound for the bytes that `hir` adds to an NFA, in either direction.
pub(super) fn size_bound(hir: &Hir) -> usize {
    const STATE: usize = 32;
    const TRANSITION: usize = 8;
    let class = |ranges: usize| 2 * STATE + ranges * TRANSITION;
    match hir.kind() {
        // In the trie of an alternation, a byte takes two states.
        HirKind::Literal(it) => it.0.len() * 3 * STATE,
        HirKind::Class(Class::Bytes(it)) => class(it.ranges().len()),
        HirKind::Class(Class::Unicode(it)) if it.is_ascii() => class(it.ranges().len()),
        HirKind::Class(Class::Unicode(_)) => usize::MAX,
        HirKind::Repetition(it) => {
            let copies = it.max.unwrap_or(it.min).max(1) as usize;
            let copy = size_bound(&it.sub).saturating_add(4 * STATE);
            copy.saturating_mul(copies)
        }
        kind => {
            let subs = kind.subs().iter().map(size_bound);
            subs.fold(3 * STATE, |sum, it| {
                sum.saturating_add(it).saturating_add(TRANSITION)
            })
        }
    }
}
