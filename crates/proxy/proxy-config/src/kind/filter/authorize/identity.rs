//! Patterns for the identity in a client certificate.

use std::fmt;
use std::str::FromStr;

use crate::value::{ValueError, text_form};

/// An identity in a certificate. Its form decides which part of the certificate it is compared
/// with, so a name of one type can never pass for another.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum IdentityPattern {
    /// `*`: any verified certificate.
    Any,
    /// A URI, such as a SPIFFE id.
    Uri(Box<str>),
    /// The URIs that start with this, which ends with a slash.
    UriPrefix(Box<str>),
    /// A DNS name, in lower case.
    Dns(Box<str>),
    /// The DNS names that end with this, which starts with a dot.
    DnsSuffix(Box<str>),
    /// The whole subject, in RFC 4514 form.
    Subject(Box<str>),
}

impl FromStr for IdentityPattern {
    type Err = ValueError;

    fn from_str(text: &str) -> Result<Self, ValueError> {
        let is_name = |name: &str| {
            let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
            (name.split('.')).all(|label| !label.is_empty() && label.bytes().all(is_allowed))
        };
        let is_uri = |uri: &str| {
            uri.bytes()
                .all(|byte| byte.is_ascii_graphic() && byte != b'*')
        };
        let first_separator = text.chars().find(|c| matches!(c, ':' | '='));
        let pattern = match (
            first_separator,
            text.strip_prefix('*'),
            text.strip_suffix('*'),
        ) {
            _ if text == "*" => Some(Self::Any),
            (Some('='), ..) => (text.bytes().all(|byte| matches!(byte, b' '..=b'~')))
                .then(|| Self::Subject(text.into())),
            (Some(_), _, Some(prefix)) => {
                (prefix.ends_with('/') && is_uri(prefix)).then(|| Self::UriPrefix(prefix.into()))
            }
            (Some(_), _, None) => is_uri(text).then(|| Self::Uri(text.into())),
            (None, Some(suffix), _) => (suffix.strip_prefix('.').is_some_and(is_name))
                .then(|| Self::DnsSuffix(suffix.to_ascii_lowercase().into())),
            (None, None, _) => is_name(text).then(|| Self::Dns(text.to_ascii_lowercase().into())),
        };
        pattern.ok_or_else(|| {
            ValueError(format!(
                "{text:?} is not a certificate identity; write spiffe://example.org/web, \
                 spiffe://example.org/*, web.example.com, *.example.com, CN=web,O=Example or \"*\""
            ))
        })
    }
}

impl fmt::Display for IdentityPattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Any => f.write_str("*"),
            Self::Uri(text) | Self::Dns(text) | Self::Subject(text) => f.write_str(text),
            Self::UriPrefix(prefix) => write!(f, "{prefix}*"),
            Self::DnsSuffix(suffix) => write!(f, "*{suffix}"),
        }
    }
}

text_form!(
    IdentityPattern,
    "A URI, which may end with `/*`; a DNS name, which may start with `*.`; a subject such as \
     `CN=web,O=Example`; or `*` for any verified certificate.",
    "^[ -~]+$"
);

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    #[test]
    fn the_form_decides_the_type() {
        use IdentityPattern::*;
        for (text, expected) in [
            ("*", Any),
            ("spiffe://a/b?x=1", Uri("spiffe://a/b?x=1".into())),
            ("spiffe://a/*", UriPrefix("spiffe://a/".into())),
            ("Web.Example.com", Dns("web.example.com".into())),
            ("*.example.com", DnsSuffix(".example.com".into())),
            ("CN=a:b,O=c", Subject("CN=a:b,O=c".into())),
        ] {
            assert_eq!(text.parse(), Ok(expected));
        }
        for text in [
            "",
            "**",
            "*example.com",
            "a.*",
            "spiffe://a*",
            "spiffe://*/b",
            "a b",
            "CN=\n",
        ] {
            assert!(text.parse::<IdentityPattern>().is_err(), "{text}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..Default::default() })]

        #[test]
        fn a_pattern_survives_being_written(text in "[*aA.:=/ é]{0,8}") {
            if let Ok(pattern) = text.parse::<IdentityPattern>() {
                prop_assert_eq!(pattern.to_string().parse(), Ok(pattern));
            }
        }
    }
}
