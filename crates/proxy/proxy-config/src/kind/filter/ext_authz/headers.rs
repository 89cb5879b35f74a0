//! The lists of headers that pass between a client, an authorization service and an upstream.

use crate::validation::Validator;
use crate::value::http::HeaderName;

/// Header names, each either exact or a prefix that ends with `*`.
#[derive(Debug, PartialEq, Eq)]
pub struct HeaderPatterns(Box<[Box<str>]>);

impl HeaderPatterns {
    /// The names and prefixes.
    pub fn iter(&self) -> impl Iterator<Item = &str> {
        self.0.iter().map(|pattern| &**pattern)
    }

    /// The configured `names`, and those that are `always` included.
    pub(super) fn new(names: &[HeaderName], always: &[&str]) -> Self {
        let names = names.iter().map(HeaderName::as_str);
        names.chain(always.iter().copied()).collect()
    }

    pub(super) fn all() -> Self {
        Self::new(&[], &["*"])
    }

    pub(super) fn validate(names: &[HeaderName], at: Validator<'_>) {
        at.unique(names.iter().map(HeaderName::as_str));
        for (index, name) in names.iter().enumerate() {
            let text = name.as_str();
            at.item(index).reject_if(
                text.strip_suffix('*').unwrap_or(text).contains('*'),
                "`*` can only end a name; write a prefix such as x-auth-*",
            );
            reject_connection_header(name, at.item(index));
        }
    }

    /// Whether the list includes `name`, which is in lower case.
    pub fn matches(&self, name: &str) -> bool {
        self.matches_with(name, |byte| byte)
    }

    /// Whether the list includes `name` for a server that treats all punctuation alike.
    pub fn matches_lookalike(&self, name: &str) -> bool {
        self.matches_with(name, |byte| {
            if byte.is_ascii_alphanumeric() {
                byte
            } else {
                b'-'
            }
        })
    }

    /// Whether `name` is listed itself, rather than through a prefix.
    pub fn names(&self, name: &str) -> bool {
        self.0.iter().any(|pattern| **pattern == *name)
    }

    fn matches_with(&self, name: &str, fold: impl Fn(u8) -> u8 + Copy) -> bool {
        self.0.iter().any(|pattern| {
            let (text, length) = match pattern.strip_suffix('*') {
                Some(prefix) => (prefix, prefix.len()),
                None => (&**pattern, name.len()),
            };
            let compared = name.bytes().take(length);
            compared.map(fold).eq(text.bytes().map(fold))
        })
    }
}

impl<'a> FromIterator<&'a str> for HeaderPatterns {
    fn from_iter<I: IntoIterator<Item = &'a str>>(patterns: I) -> Self {
        Self(patterns.into_iter().map(Box::from).collect())
    }
}

/// Whether a header describes one connection or the framing of one message, so that it must not be
/// copied to another.
pub fn is_connection_header(name: &str) -> bool {
    matches!(
        name,
        "connection"
            | "content-length"
            | "expect"
            | "http2-settings"
            | "keep-alive"
            | "proxy-connection"
            | "te"
            | "trailer"
            | "transfer-encoding"
            | "upgrade"
    )
}

pub(super) fn reject_connection_header(name: &HeaderName, at: Validator<'_>) {
    at.reject_if(
        is_connection_header(name.as_str()),
        format_args!("the proxy sets `{name}` itself for each message; remove it"),
    );
}
