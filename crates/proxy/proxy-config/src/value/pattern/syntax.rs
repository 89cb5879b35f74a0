//! Decides whether a text is a valid regular expression, mostly with the parser alone.

use regex::bytes::{Regex, RegexBuilder};
use regex_syntax::ast::Ast;
use regex_syntax::ast::parse::Parser;
use regex_syntax::hir::translate::TranslatorBuilder;
use regex_syntax::hir::{Class, Hir, HirKind, Look};
use regex_syntax::is_escapeable_character;

use super::literals::Literals;
use super::unicode;
use crate::value::ValueError;
use crate::value::interner::{Interned, Interner};

/// The longest regular expression.
const PATTERN_BYTES_MAX: usize = 1024;
/// No expression of this length comes near the parser's limit of 250 nested levels.
const SHALLOW_BYTES_MAX: usize = 100;
/// The memory limit of a compiled expression, and of its DFA cache.
pub(crate) const PATTERN_SIZE_MAX: usize = 256 * 1024;
/// The characters that start a repetition of the item before them.
const REPETITIONS: [char; 4] = ['*', '+', '?', '{'];
/// The bytes of a state in an NFA.
const STATE: usize = 32;
/// In the trie of an alternation, a byte of a literal takes two states.
const LITERAL_BYTE: usize = 3 * STATE;

static RESTS: Interner<str, Rest> = Interner::new();

/// An expression that is within the size limits, cut after the plain text at its start.
///
/// The prefix ends before any flag, so the rest means the same without it.
pub(super) struct Expression<'a> {
    pub(super) text: &'a str,
    /// Whether `^` comes before the prefix.
    pub(super) is_anchored: bool,
    pub(super) prefix: Box<[u8]>,
    /// An expression of its own, with all the groups.
    pub(super) rest: Interned<str, Rest>,
}

/// What the parser found in the text after a prefix. Whatever is compiled from that text holds it,
/// so that the next expression with the same rest is not parsed.
pub(super) struct Rest {
    is_alternation: bool,
    size_bound: usize,
    /// Whether it can match only at the start of a value.
    pub(super) is_anchored: bool,
    /// The length of the shortest match.
    pub(super) length_min: usize,
    pub(super) literals: Literals,
}

impl<'a> Expression<'a> {
    pub(super) fn parse(text: &'a str) -> Result<Self, ValueError> {
        if text.len() > PATTERN_BYTES_MAX {
            return Err(ValueError::new(format!(
                "the regular expression is longer than {PATTERN_BYTES_MAX} bytes; shorten it"
            )));
        }
        let expression = match Self::split(text) {
            Some(expression) => expression,
            None => Self {
                text,
                is_anchored: false,
                prefix: Box::default(),
                rest: Rest::of(text)?,
            },
        };
        if !expression.is_small() {
            build_regex(text).map_err(|error| match error {
                regex::Error::CompiledTooBig(_) => ValueError::new(format!(
                    "{text:?} needs more than {} KiB once it is compiled; use smaller repetitions",
                    PATTERN_SIZE_MAX / 1024
                )),
                error => invalid(text, &error),
            })?;
        } else if (SHALLOW_BYTES_MAX..text.len()).contains(&expression.rest.key().len()) {
            // The prefix can add a level of nesting.
            parse_ast(text)?;
        }
        Ok(expression)
    }

    /// `None` if the rest is invalid, or has a branch that the prefix does not belong to.
    fn split(text: &'a str) -> Option<Self> {
        let after_anchor = text.strip_prefix('^').or_else(|| text.strip_prefix(r"\A"));
        let after_anchor = after_anchor.filter(|it| !it.starts_with(REPETITIONS));
        let (mut prefix, mut rest) = (Vec::new(), after_anchor.unwrap_or(text));
        while let Some((byte, after)) = first_literal(rest) {
            prefix.push(byte);
            rest = after;
        }
        Some(Self {
            text,
            is_anchored: after_anchor.is_some(),
            prefix: prefix.into(),
            rest: Rest::of(rest)
                .ok()
                .filter(|it| !it.is_alternation || rest == text)?,
        })
    }

    /// Whether it is so far below the size limit that no compilation is needed to see it.
    fn is_small(&self) -> bool {
        let prefix = self.prefix.len() * LITERAL_BYTE;
        self.rest.size_bound.saturating_add(prefix) <= PATTERN_SIZE_MAX / 2
    }

    /// Checks that the form for whole values is valid too, because regex sets are built from it.
    pub(super) fn check_anchored(&self) -> Result<(), ValueError> {
        let is_valid = if self.is_small() {
            // Only a comment, or the limit on nesting, can make the parser refuse it.
            (self.text.len() <= SHALLOW_BYTES_MAX && !self.text.contains('#'))
                || parse_ast(&anchored(self.text)).is_ok()
        } else {
            build_regex(&anchored(self.text)).is_ok()
        };
        is_valid.then_some(()).ok_or_else(|| {
            ValueError::new(format!(
                "{:?} cannot be anchored to match a whole value; remove a trailing comment, or \
                 make it smaller",
                self.text
            ))
        })
    }
}

impl Rest {
    fn of(text: &str) -> Result<Interned<str, Self>, ValueError> {
        RESTS.get_or_compile(text, || Self::parse(text))
    }

    fn parse(text: &str) -> Result<Self, ValueError> {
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
        let properties = hir.properties();
        if properties.look_set().contains_word_unicode() {
            return Err(needs_unicode());
        }
        Ok(Self {
            is_alternation: matches!(ast, Ast::Alternation(_)),
            size_bound: size_bound(&hir),
            is_anchored: properties.look_set_prefix().contains(Look::Start),
            length_min: properties.minimum_len().unwrap_or(0),
            literals: Literals::new(&hir),
        })
    }
}

/// The ASCII character that `text` starts with, and the text after it. `None` if that character has
/// a special meaning, or is repeated.
fn first_literal(text: &str) -> Option<(u8, &str)> {
    let (byte, length) = match *text.as_bytes() {
        [b'\\', byte, ..] if is_escapeable_character(byte.into()) => (byte, 2),
        [byte, ..] if byte.is_ascii() && !br"\.+*?()|[]{}^$".contains(&byte) => (byte, 1),
        _ => return None,
    };
    let after = &text[length..];
    (!after.starts_with(REPETITIONS)).then_some((byte, after))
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

/// Whether some part of `hir` accepts a lower-case ASCII letter but not its capital.
pub(super) fn requires_lowercase(hir: &Hir) -> bool {
    match hir.kind() {
        HirKind::Literal(it) => it.0.iter().any(u8::is_ascii_lowercase),
        HirKind::Class(class) => {
            let has = |byte: u8| match class {
                Class::Bytes(all) => all.iter().any(|it| (it.start()..=it.end()).contains(&byte)),
                Class::Unicode(all) => all
                    .iter()
                    .any(|it| (it.start()..=it.end()).contains(&char::from(byte))),
            };
            (b'a'..=b'z').any(|it| has(it) && !has(it.to_ascii_uppercase()))
        }
        kind => kind.subs().iter().any(requires_lowercase),
    }
}

/// An upper bound for the bytes that `hir` adds to an NFA, in either direction.
pub(super) fn size_bound(hir: &Hir) -> usize {
    const TRANSITION: usize = 8;
    let class = |ranges: usize| 2 * STATE + ranges * TRANSITION;
    match hir.kind() {
        HirKind::Literal(it) => it.0.len() * LITERAL_BYTE,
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
