//! Conditions on a string: Envoy's `StringMatcher`, and the regular expressions that replace some.

use proxy_config::Pattern;
use regex_syntax::ParserBuilder;
use regex_syntax::hir::literal::{Extractor, Seq};

use crate::envoy::settings::is_on;
use crate::field::Field;

/// A condition on a value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Test {
    Present,
    Exact(String),
    Prefix(String),
    Suffix(String),
    Contains(String),
    Regex(String),
}

impl Test {
    /// Reads a `StringMatcher`. `None` for a custom matcher or an unsupported expression.
    pub(crate) fn read(matcher: Field<'_>) -> Option<Self> {
        let test = Self::read_any_case(matcher)?;
        let is_literal = !matches!(test, Self::Present | Self::Regex(_));
        Some(match is_on(matcher, "ignore_case") && is_literal {
            true => Self::Regex(format!("(?i){}", test.regex())),
            false => test,
        })
    }

    /// Reads a `StringMatcher` without its `ignore_case`.
    pub(crate) fn read_any_case(matcher: Field<'_>) -> Option<Self> {
        let literal = |name| matcher.get(name)?.text().map(str::to_owned);
        let regex = || regex(matcher.get("safe_regex").or_else(|| matcher.get("regex"))?);
        (literal("exact").map(Self::Exact))
            .or_else(|| literal("prefix").map(Self::Prefix))
            .or_else(|| literal("suffix").map(Self::Suffix))
            .or_else(|| literal("contains").map(Self::Contains))
            .or_else(|| regex().map(Self::Regex))
    }

    /// The expression that matches the same whole values.
    pub(crate) fn regex(&self) -> String {
        match self {
            Self::Present => ".*".to_owned(),
            Self::Exact(text) => escape(text),
            Self::Prefix(text) => format!("{}.*", escape(text)),
            Self::Suffix(text) => format!(".*{}", escape(text)),
            Self::Contains(text) => format!(".*{}.*", escape(text)),
            Self::Regex(regex) => regex.clone(),
        }
    }

    pub(crate) fn matches(&self, value: &str) -> bool {
        match self {
            Self::Present => true,
            Self::Exact(text) => value == text,
            Self::Prefix(text) => value.starts_with(text.as_str()),
            Self::Suffix(text) => value.ends_with(text.as_str()),
            Self::Contains(text) => value.contains(text.as_str()),
            Self::Regex(regex) => regex.parse().is_ok_and(|it: Pattern| it.matches(value)),
        }
    }

    /// All values that match, if there are only a few.
    pub(crate) fn values(&self) -> Option<Vec<String>> {
        match self {
            Self::Exact(text) => Some(vec![text.clone()]),
            Self::Regex(regex) => {
                let prefixes = prefixes(regex).filter(Seq::is_exact)?;
                let pattern: Pattern = regex.parse().ok()?;
                let values = prefixes.literals()?.iter();
                let values = values.map(|it| String::from_utf8_lossy(it.as_bytes()).into_owned());
                Some(values.filter(|value| pattern.matches(value)).collect())
            }
            _ => None,
        }
    }
}

/// Reads a `RegexMatcher`, or v2's plain string. `None` if Skein cannot compile it.
pub(crate) fn regex(matcher: Field<'_>) -> Option<String> {
    let text = match matcher.is_map() {
        true => matcher.get("regex")?.text()?,
        false => matcher.text()?,
    };
    matcher.get("google_re2").into_iter().for_each(Field::same);
    text.parse::<Pattern>().is_ok().then(|| text.to_owned())
}

/// Escapes only what must be escaped, so that `/my-app` stays readable.
pub(crate) fn escape(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for character in text.chars() {
        if r"\.+*?()|[]{}^$".contains(character) {
            escaped.push('\\');
        }
        escaped.push(character);
    }
    escaped
}

/// The text with which every match of an expression starts.
pub(super) fn literal_start(regex: &str) -> String {
    let prefixes = prefixes(regex);
    let common = prefixes.as_ref().and_then(Seq::longest_common_prefix);
    let text = common.and_then(|bytes| str::from_utf8(bytes).ok());
    text.unwrap_or_default().to_owned()
}

fn prefixes(regex: &str) -> Option<Seq> {
    let mut parser = ParserBuilder::new().unicode(false).utf8(false).build();
    Some(Extractor::new().extract(&parser.parse(regex).ok()?))
}

/// An expression for the decimal integers from `start` up to, but not including, `end`.
pub(super) fn integer_range(start: i64, end: i64) -> Option<String> {
    let (first, last) = (i128::from(start), i128::from(end) - 1);
    let signed = [(r"\+?", first.max(0), last), ("-", (-last).max(0), -first)];
    let signed = signed.into_iter().filter(|(_, low, high)| low <= high);
    let alternatives: Vec<_> = signed
        .map(|(sign, low, high)| format!("{sign}0*(?:{})", digits(low, high)))
        .collect();
    (first <= last).then(|| alternatives.join("|"))
}

/// Covers `low..=high` with blocks such as `1[2-9][0-9]{2}`.
fn digits(mut low: i128, high: i128) -> String {
    let mut blocks = Vec::new();
    while low <= high {
        let fits = |size: i128| low > 0 && low % size == 0 && low + size - 1 <= high;
        let free = (1..20).take_while(|free| fits(10_i128.pow(*free))).last();
        let size = 10_i128.pow(free.unwrap_or(0));
        let (head, digit) = (low / size / 10, low / size % 10);
        let count = ((high - low + 1) / size).min(10 - digit);
        let head = if head > 0 {
            head.to_string()
        } else {
            String::new()
        };
        let tail = free.map_or_else(String::new, |free| format!("[0-9]{{{free}}}"));
        blocks.push(format!("{head}[{digit}-{}]{tail}", digit + count - 1));
        low += count * size;
    }
    blocks.join("|")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_matches_exactly_its_integers() {
        let bounds = [-1001, -100, -37, -1, 0, 1, 9, 10, 99, 100, 101, 250, 1000];
        for (index, start) in bounds.into_iter().enumerate() {
            assert_eq!(integer_range(start, start), None);
            for end in bounds[index + 1..].iter().copied().step_by(3) {
                let pattern: Pattern = integer_range(start, end).unwrap().parse().unwrap();
                for value in -1100..1100 {
                    let expected = (start..end).contains(&value);
                    assert_eq!(pattern.matches(&value.to_string()), expected, "{pattern}");
                }
            }
        }
        assert!(integer_range(i64::MIN, i64::MAX).is_some());
    }

    #[test]
    fn only_an_expression_with_few_matches_has_values() {
        let values = |regex: &str| Test::Regex(regex.to_owned()).values();
        assert_eq!(values("^(GET|POST)$").unwrap(), ["GET", "POST"]);
        assert_eq!(values("P.*"), None);
    }
}
