//! The entries of `origins`, normalized to the form in which browsers send an origin (RFC 6454).

use std::fmt;
use std::net::Ipv6Addr;
use std::str::FromStr;

use crate::value::host::split_host;
use crate::value::{ValueError, text_form};

/// The origin of sandboxed frames and local files. Any site can send it.
pub(super) const NULL: &str = "null";

/// One origin, all subdomains of one, `*` or `null`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AllowedOrigin(Form);

#[derive(Debug, Clone, PartialEq, Eq)]
enum Form {
    Any,
    Exact(String),
    /// The text before and after the `*`, such as `https://` and `.example.com:8443`.
    Subdomains {
        prefix: String,
        suffix: String,
    },
}

impl AllowedOrigin {
    pub(super) fn is_any(&self) -> bool {
        self.0 == Form::Any
    }

    pub(super) fn matches(&self, origin: &str) -> bool {
        match &self.0 {
            Form::Any => origin != NULL,
            Form::Exact(exact) => origin == exact,
            Form::Subdomains { prefix, suffix } => origin
                .strip_prefix(prefix.as_str())
                .and_then(|rest| rest.strip_suffix(suffix.as_str()))
                .is_some_and(is_domain),
        }
    }
}

impl FromStr for AllowedOrigin {
    type Err = ValueError;

    fn from_str(text: &str) -> Result<Self, ValueError> {
        let form = match text {
            "*" => Ok(Form::Any),
            NULL => Ok(Form::Exact(NULL.to_owned())),
            _ => parse_url(&text.to_ascii_lowercase()),
        };
        form.map(Self)
            .map_err(|problem| ValueError::new(format!("{text:?} is not an origin: {problem}")))
    }
}

/// An error has the form `problem; remedy`.
fn parse_url(text: &str) -> Result<Form, &'static str> {
    const INVALID_HOST: &str = "its host or port is invalid; write https://app.example.com or \
                                http://localhost:3000, and an international name in Punycode";
    let (scheme, authority) = text
        .split_once("://")
        .filter(|(scheme, _)| is_scheme(scheme))
        .ok_or("it has no scheme; start it with https:// or http://")?;
    let authority = authority.strip_suffix('/').unwrap_or(authority);
    if authority.contains(['/', '?', '#']) {
        return Err("browsers send no path; remove everything after the host and port");
    }
    let parent = authority.strip_prefix("*.");
    let authority = parent.unwrap_or(authority);
    if authority.contains('*') {
        return Err(
            "`*` can only stand for subdomains; write https://*.example.com, or use `origin_regex`",
        );
    }
    let (host, port) = split_host(authority).map_err(|_| INVALID_HOST)?;
    let literal = host.strip_prefix('[').and_then(|it| it.strip_suffix(']'));
    let host = match literal.map(Ipv6Addr::from_str) {
        Some(Ok(address)) if parent.is_none() => format!("[{address}]"),
        None if is_domain(&host) => host.to_string(),
        _ => return Err(INVALID_HOST),
    };
    let authority = match (scheme, port) {
        (_, None) | ("http", Some(80)) | ("https", Some(443)) => host,
        (_, Some(port)) => format!("{host}:{port}"),
    };
    Ok(match parent {
        Some(_) => Form::Subdomains {
            prefix: format!("{scheme}://"),
            suffix: format!(".{authority}"),
        },
        None => Form::Exact(format!("{scheme}://{authority}")),
    })
}

/// RFC 3986, 3.1. Apps and browser extensions have schemes of their own.
fn is_scheme(text: &str) -> bool {
    let is_valid = |c: char| c.is_ascii_alphanumeric() || matches!(c, '+' | '-' | '.');
    text.starts_with(|c: char| c.is_ascii_alphabetic()) && text.chars().all(is_valid)
}

fn is_domain(text: &str) -> bool {
    let is_valid = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
    text.split('.')
        .all(|label| !label.is_empty() && label.bytes().all(is_valid))
}

impl fmt::Display for AllowedOrigin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            Form::Any => f.write_str("*"),
            Form::Exact(origin) => f.write_str(origin),
            Form::Subdomains { prefix, suffix } => write!(f, "{prefix}*{suffix}"),
        }
    }
}

text_form!(
    AllowedOrigin,
    "An origin such as `https://app.example.com`, its subdomains at any depth \
     (`https://*.example.com`), `\"null\"`, or `\"*\"` for every origin except `null`.",
    "^(\\*|null|[A-Za-z][A-Za-z0-9+.-]*://[^/?#]+/?)$"
);

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn origin(text: &str) -> AllowedOrigin {
        text.parse().unwrap()
    }

    #[test]
    fn is_normalized_to_what_browsers_send() {
        for (written, normal) in [
            ("HTTPS://App.Example.com/", "https://app.example.com"),
            ("https://a.test:443", "https://a.test"),
            ("http://a.test:80/", "http://a.test"),
            ("http://a.test:443", "http://a.test:443"),
            ("http://[0:0::1]:3000", "http://[::1]:3000"),
            ("https://*.A.test:443/", "https://*.a.test"),
            ("capacitor://localhost", "capacitor://localhost"),
        ] {
            assert_eq!(origin(written).to_string(), normal);
        }
    }

    #[test]
    fn errors_name_the_problem() {
        for (written, problem) in [
            ("app.example.com", "no scheme"),
            ("*.example.com", "no scheme"),
            ("*://example.com", "no scheme"),
            ("https://a.test/app", "no path"),
            ("https://a*.test", "origin_regex"),
            ("https://*", "origin_regex"),
            ("http://localhost:*", "origin_regex"),
            ("https://", "host or port"),
            ("https://user@a.test", "host or port"),
            ("https://a.test:99999", "host or port"),
            ("https://*.[::1]", "host or port"),
            ("https://bücher.test", "Punycode"),
        ] {
            let error = written.parse::<AllowedOrigin>().unwrap_err().to_string();
            assert!(error.contains(problem), "{error}");
        }
    }

    #[test]
    fn a_wildcard_matches_only_subdomains_with_its_scheme_and_port() {
        let wildcard = origin("https://*.example.com");
        assert!(wildcard.matches("https://a.example.com"));
        assert!(wildcard.matches("https://a.b.example.com"));
        for other in [
            "https://example.com",
            "https://.example.com",
            "https://aexample.com",
            "http://a.example.com",
            "https://a.example.com:8443",
            "https://a.example.com.other.test",
            "https://other.test/.example.com",
            "https://other.test https://a.example.com",
        ] {
            assert!(!wildcard.matches(other), "{other}");
        }
    }

    #[test]
    fn null_must_be_listed() {
        assert!(!origin("*").matches("null"));
        assert!(origin("null").matches("null"));
    }

    proptest! {
        #[test]
        fn the_normal_form_parses_to_the_same_origin(
            text in "(https?|A)://(\\*\\.)?([aB1._-]{1,6}|\\[[0:]{2,5}\\])(:(80|443|0|08|))?/?"
        ) {
            if let Ok(parsed) = text.parse::<AllowedOrigin>() {
                prop_assert_eq!(origin(&parsed.to_string()), parsed);
            }
        }
    }
}
