//! Conditions on header and query parameter values, and query decoding for them.

use std::borrow::Cow;
use std::fmt;

use percent_encoding::percent_decode_str;

use crate::value::pattern::Pattern;

/// A condition on a value.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum ValueCondition {
    /// Any value.
    Present,
    /// Equals this.
    Exact(Box<str>),
    /// Starts with this.
    Prefix(Box<str>),
    /// Ends with this.
    Suffix(Box<str>),
    /// Contains this.
    Contains(Box<str>),
    /// Matches this expression in full.
    Regex(Pattern),
}

/// A condition on one header.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HeaderCondition {
    /// The name, in lower case.
    pub name: Box<str>,
    /// The value.
    pub value: ValueCondition,
    /// Whether the condition is inverted. As in Envoy, an absent header meets only an inverted
    /// `Present`.
    pub invert: bool,
}

/// A condition on one query parameter.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct QueryCondition {
    /// The name, decoded.
    pub name: Box<str>,
    /// The value, decoded.
    pub value: ValueCondition,
}

impl ValueCondition {
    /// Whether `value` satisfies the condition.
    pub fn matches(&self, value: &str) -> bool {
        match self {
            Self::Present => true,
            Self::Exact(exact) => **exact == *value,
            Self::Prefix(prefix) => value.starts_with(&**prefix),
            Self::Suffix(suffix) => value.ends_with(&**suffix),
            Self::Contains(part) => value.contains(&**part),
            Self::Regex(pattern) => pattern.matches(value),
        }
    }

    /// Whether this matches every value that `other` matches.
    fn covers(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Present, _) => true,
            (_, Self::Exact(value)) => self.matches(value),
            _ => self == other,
        }
    }

    /// The only value that matches, if there is one.
    pub(crate) fn exact(&self) -> Option<&str> {
        match self {
            Self::Exact(exact) => Some(exact),
            _ => None,
        }
    }
}

impl HeaderCondition {
    /// Whether a header with this value, or an absent one, matches.
    pub fn matches(&self, value: Option<&str>) -> bool {
        match (value, &self.value) {
            (None, ValueCondition::Present) => self.invert,
            (None, _) => false,
            (Some(value), condition) => condition.matches(value) != self.invert,
        }
    }

    /// Whether this matches every request that `other` matches.
    pub(crate) fn covers(&self, other: &Self) -> bool {
        if self.name != other.name {
            return false;
        }
        let other_requires_presence = other.value != ValueCondition::Present || !other.invert;
        match (self.invert, other.invert) {
            (false, false) => self.value.covers(&other.value),
            _ if self == other => true,
            (false, true) => self.value == ValueCondition::Present && other_requires_presence,
            (true, _) => other.exact().is_some_and(|value| self.matches(Some(value))),
        }
    }

    /// The only value that matches, if there is one.
    pub(crate) fn exact(&self) -> Option<&str> {
        self.value.exact().filter(|_| !self.invert)
    }
}

impl QueryCondition {
    /// Whether this query, without its question mark, matches.
    pub fn matches(&self, query: &str) -> bool {
        query_value(query, &self.name).is_some_and(|value| self.value.matches(&value))
    }

    pub(crate) fn covers(&self, other: &Self) -> bool {
        self.name == other.name && self.value.covers(&other.value)
    }
}

/// The first value of a parameter, decoded; empty where it has no `=`.
pub(crate) fn query_value<'a>(query: &'a str, name: &str) -> Option<Cow<'a, str>> {
    query_pairs(query).find_map(|(known, value)| (known == name).then(|| decoded(value)))
}

/// All names, decoded, with their values as they were sent.
pub(crate) fn query_pairs(query: &str) -> impl Iterator<Item = (Cow<'_, str>, &str)> {
    let pairs = query.split('&').filter(|pair| !pair.is_empty());
    let pairs = pairs.map(|pair| pair.split_once('=').unwrap_or((pair, "")));
    pairs.map(|(name, value)| (decoded(name), value))
}

/// Decodes percent-escapes, and `+` as a space. An invalid escape is kept.
pub(crate) fn decoded(text: &str) -> Cow<'_, str> {
    if !text.contains('+') {
        return percent_decode_str(text).decode_utf8_lossy();
    }
    let spaced = text.replace('+', " ");
    Cow::Owned(percent_decode_str(&spaced).decode_utf8_lossy().into_owned())
}

/// Encodes one parameter so that it decodes to this name and value.
pub fn encoded(name: &str, value: &str) -> String {
    let mut query = form_urlencoded::Serializer::new(String::new());
    query.append_pair(name, value).finish()
}

impl fmt::Display for ValueCondition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Present => f.write_str(" present"),
            Self::Exact(value) => write!(f, ": {value}"),
            Self::Prefix(value) => write!(f, " prefix {value}"),
            Self::Suffix(value) => write!(f, " suffix {value}"),
            Self::Contains(value) => write!(f, " contains {value}"),
            Self::Regex(pattern) => write!(f, " regex {pattern}"),
        }
    }
}

impl ValueCondition {
    /// Describes how a value fails this condition.
    fn fmt_mismatch(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Present => f.write_str("is missing"),
            Self::Exact(value) => write!(f, "is not {value}"),
            Self::Prefix(value) => write!(f, "does not start with {value}"),
            Self::Suffix(value) => write!(f, "does not end with {value}"),
            Self::Contains(value) => write!(f, "does not contain {value}"),
            Self::Regex(pattern) => write!(f, "does not match {pattern}"),
        }
    }
}

impl fmt::Display for HeaderCondition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let not = if self.invert { "not " } else { "" };
        write!(f, "{not}header {}{}", self.name, self.value)
    }
}

impl fmt::Display for QueryCondition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "query {}{}", self.name, self.value)
    }
}

impl HeaderCondition {
    pub(crate) fn fmt_mismatch(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.invert, &self.value) {
            (false, value) => {
                write!(f, "header {} ", self.name)?;
                value.fmt_mismatch(f)
            }
            (true, ValueCondition::Present) => write!(f, "header {} is present", self.name),
            (true, value) => write!(
                f,
                "header {0} is missing, or matches the inverted condition ({0}{value})",
                self.name
            ),
        }
    }
}

impl QueryCondition {
    pub(crate) fn fmt_mismatch(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "query parameter {} ", self.name)?;
        self.value.fmt_mismatch(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn queries_are_decoded_and_the_first_value_counts() {
        let query = "a=1&b=%7Bx%7d&a=2&c&&%64=+x%2&=e&f=%ff";
        for (name, value) in [
            ("a", Some("1")),
            ("b", Some("{x}")),
            ("c", Some("")),
            ("d", Some(" x%2")),
            ("f", Some("\u{fffd}")),
            ("", Some("e")),
            ("A", None),
        ] {
            assert_eq!(query_value(query, name).as_deref(), value, "{name}");
        }
        assert_eq!(query_value("", ""), None);
        let invalid = encoded("a &=", "%+é");
        assert_eq!(query_value(&invalid, "a &=").as_deref(), Some("%+é"));
    }

    #[test]
    fn an_absent_header_matches_only_inverted_presence() {
        let header = |value, invert| HeaderCondition {
            name: "x".into(),
            value,
            invert,
        };
        let blue = || ValueCondition::Exact("blue".into());
        for (condition, missing, is_blue, red) in [
            (header(ValueCondition::Present, false), false, true, true),
            (header(ValueCondition::Present, true), true, false, false),
            (header(blue(), false), false, true, false),
            (header(blue(), true), false, false, true),
            (
                header(ValueCondition::Prefix("bl".into()), false),
                false,
                true,
                false,
            ),
            (
                header(ValueCondition::Suffix("ed".into()), false),
                false,
                false,
                true,
            ),
            (
                header(ValueCondition::Contains("lu".into()), true),
                false,
                false,
                true,
            ),
            (
                header(ValueCondition::Regex("r.d".parse().unwrap()), false),
                false,
                false,
                true,
            ),
        ] {
            let found = [None, Some("blue"), Some("red")].map(|value| condition.matches(value));
            assert_eq!(found, [missing, is_blue, red], "{condition}");
        }
    }
}
