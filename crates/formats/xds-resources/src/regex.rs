//! Regular expressions for RE2, which Envoy and gRPC use.
//!
//! Skein's engine accepts a few constructs that RE2 rejects or, worse, reads differently.

use regex_syntax::ast::parse::Parser;
use regex_syntax::ast::{
    self, AssertionKind, Ast, ClassSetBinaryOp, ClassSetItem, Flag, Flags, FlagsItemKind,
    GroupKind, HexLiteralKind, Literal, LiteralKind, RepetitionKind, RepetitionRange, Span,
};
use serde_json::{Value, json};

use crate::context::Refusal;

/// The value for Envoy's runtime key `re2.max_program_size.error_level`. Its default of 100 rejects
/// everyday expressions.
pub const REGEX_PROGRAM_SIZE_MAX: u32 = 32_768;

/// RE2's limit for a counted repetition, and for the product of nested ones.
const REPETITIONS_MAX: u32 = 1000;

/// A `RegexMatcher` for an expression from the config.
pub(crate) fn checked(pattern: &str, field: &'static str) -> Result<Value, Refusal> {
    let parsed = Parser::new().parse(pattern).map_err(|_| "its syntax");
    match parsed.and_then(|parsed| ast::visit(&parsed, Re2Check::default())) {
        Ok(()) => Ok(json!({"regex": pattern})),
        Err(what) => {
            let reason = format!("RE2 does not support {what} in {pattern:?}");
            Err(Refusal::new(field, reason))
        }
    }
}

/// An expression from the config for a path. Skein puts the digits of escapes in upper case before
/// it matches, and Envoy does not, so the result accepts either case.
pub(crate) fn for_path(pattern: &str, field: &'static str) -> Result<String, Refusal> {
    checked(pattern, field)?;
    let parsed = Parser::new().parse(pattern).ok();
    let Some(mut letters) = parsed.and_then(|it| ast::visit(&it, Escapes::default()).ok()) else {
        let reason = format!(
            "Envoy does not normalise the case of escapes, so each `%` in {pattern:?} needs two \
             literal digits"
        );
        return Err(Refusal::new(field, reason));
    };
    letters.sort();
    letters.dedup();
    let mut result = pattern.to_owned();
    for span in letters.iter().rev() {
        result.insert(span.end.offset, ')');
        result.insert_str(span.start.offset, "(?i:");
    }
    Ok(result)
}

/// An expression for a part of a path, whose escapes may be in either case.
pub(crate) fn path_literal(text: &str) -> String {
    let mut parts = text.split('%');
    let mut result = escape(parts.next().unwrap_or_default());
    for part in parts {
        let (digits, rest) = part.split_at_checked(2).unwrap_or(("", part));
        result.push_str(&format!("%(?i:{}){}", escape(digits), escape(rest)));
    }
    result
}

/// A `StringMatcher` for an expression that this crate wrote.
pub(crate) fn matcher(pattern: &str) -> Value {
    json!({"safe_regex": {"regex": pattern}})
}

pub(crate) fn escape(text: &str) -> String {
    regex_syntax::escape(text)
}

type Check = Result<(), &'static str>;

/// Finds the letters in escapes such as `%C3`. Fails on any other `%` outside a character class.
#[derive(Default)]
struct Escapes {
    letters: Vec<Span>,
    /// The `%` of each complete escape.
    starts: Vec<Span>,
}

impl ast::Visitor for Escapes {
    type Output = Vec<Span>;
    type Err = ();

    fn finish(self) -> Result<Vec<Span>, ()> {
        Ok(self.letters)
    }

    fn visit_pre(&mut self, node: &Ast) -> Result<(), ()> {
        match node {
            Ast::Concat(concat) => {
                for window in concat.asts.windows(3) {
                    if let [Ast::Literal(start), Ast::Literal(high), Ast::Literal(low)] = window
                        && start.c == '%'
                    {
                        self.starts.push(start.span);
                        let letters = [high, low].into_iter();
                        let letters = letters.filter(|it| it.c.is_ascii_uppercase());
                        self.letters.extend(letters.map(|it| it.span));
                    }
                }
                Ok(())
            }
            Ast::Literal(it) if it.c == '%' && !self.starts.contains(&it.span) => Err(()),
            _ => Ok(()),
        }
    }
}

#[derive(Default)]
struct Re2Check {
    /// The counts of the enclosing repetitions.
    counts: Vec<u32>,
}

impl ast::Visitor for Re2Check {
    type Output = ();
    type Err = &'static str;

    fn finish(self) -> Check {
        Ok(())
    }

    fn visit_pre(&mut self, node: &Ast) -> Check {
        match node {
            Ast::Flags(set) => check_flags(&set.flags),
            Ast::Literal(literal) => check_literal(literal),
            Ast::Group(group) => match &group.kind {
                GroupKind::NonCapturing(flags) => check_flags(flags),
                GroupKind::CaptureName { name, .. } if name.name.contains(['.', '[', ']']) => {
                    Err("a group's name")
                }
                _ => Ok(()),
            },
            Ast::Assertion(assertion) => match assertion.kind {
                AssertionKind::StartLine
                | AssertionKind::EndLine
                | AssertionKind::StartText
                | AssertionKind::EndText
                | AssertionKind::WordBoundary
                | AssertionKind::NotWordBoundary => Ok(()),
                _ => Err("a one-sided word boundary"),
            },
            Ast::Repetition(repetition) => {
                self.counts.push(match repetition.op.kind {
                    RepetitionKind::Range(
                        RepetitionRange::Exactly(count)
                        | RepetitionRange::AtLeast(count)
                        | RepetitionRange::Bounded(_, count),
                    ) => count.max(1),
                    _ => 1,
                });
                let product = self.counts.iter().copied().fold(1, u32::saturating_mul);
                if matches!(*repetition.ast, Ast::Repetition(_)) {
                    Err("a repeated repetition")
                } else if product > REPETITIONS_MAX {
                    Err("more than 1000 repetitions")
                } else {
                    Ok(())
                }
            }
            _ => Ok(()),
        }
    }

    fn visit_post(&mut self, node: &Ast) -> Check {
        if matches!(node, Ast::Repetition(_)) {
            self.counts.pop();
        }
        Ok(())
    }

    fn visit_class_set_item_pre(&mut self, item: &ClassSetItem) -> Check {
        match item {
            ClassSetItem::Bracketed(_) => Err("nested character classes"),
            ClassSetItem::Literal(literal) => check_literal(literal),
            ClassSetItem::Range(range) => {
                check_literal(&range.start).and_then(|()| check_literal(&range.end))
            }
            _ => Ok(()),
        }
    }

    fn visit_class_set_binary_op_pre(&mut self, _: &ClassSetBinaryOp) -> Check {
        Err("operations on character classes")
    }
}

fn check_flags(flags: &Flags) -> Check {
    let is_foreign = |item: &ast::FlagsItem| {
        matches!(
            item.kind,
            FlagsItemKind::Flag(Flag::Unicode | Flag::CRLF | Flag::IgnoreWhitespace)
        )
    };
    match flags.items.iter().any(is_foreign) {
        true => Err("the flags `u`, `x` and `R`"),
        false => Ok(()),
    }
}

fn check_literal(literal: &Literal) -> Check {
    match &literal.kind {
        // Skein reads `\xFF` as a byte, and RE2 as a character.
        LiteralKind::HexFixed(kind) | LiteralKind::HexBrace(kind)
            if *kind != HexLiteralKind::X || !literal.c.is_ascii() =>
        {
            Err("an escape other than `\\x00` to `\\x7F`")
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn escapes_in_paths_match_in_either_case() {
        assert_eq!(path_literal("/A.%C3%A9B"), r"/A\.%(?i:C3)%(?i:A9)B");
        let pattern = for_path("/(%C3|A%20)[a-z%]+%AB", "").unwrap();
        assert_eq!(pattern, "/(%(?i:C)3|A%20)[a-z%]+%(?i:A)(?i:B)");
        for pattern in ["/%(C3|C4)", "/%[0-9A-F]{2}", "/%CA+"] {
            assert!(for_path(pattern, "").is_err(), "{pattern}");
        }
    }

    #[test]
    fn only_expressions_that_re2_reads_alike_pass() {
        let alike = [
            r"(?i)/a/(?P<id>\d{1,9})\b.*?",
            r"[^/[:alpha:]\x41-\x5a]+",
            "a{1000}b{1000}",
        ];
        for pattern in alike {
            assert!(checked(pattern, "").is_ok(), "{pattern}");
        }
        let different = [
            "[a-z&&[^x]]",
            "[a[b]]",
            "(?x)a b",
            r"\<a",
            "a**",
            "(a{50}){50}",
            r"\u0041",
            r"[\x80-\xff]",
        ];
        for pattern in different {
            assert!(checked(pattern, "").is_err(), "{pattern}");
        }
    }
}
