//! Host normalization, and the domain patterns of virtual hosts.

use std::borrow::Cow;
use std::fmt;
use std::str::FromStr;

use super::{ValueError, text_form};

/// The maximum length of a DNS name.
const HOST_BYTES_MAX: usize = 253;

/// Why a host is invalid.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum HostError {
    /// The name is empty.
    #[error("it is empty")]
    Empty,
    /// The name is longer than DNS allows.
    #[error("it is longer than 253 bytes")]
    TooLong,
    /// User information, white space or another invalid character.
    #[error("it contains an invalid character")]
    BadCharacter,
    /// More than one trailing dot.
    #[error("it ends with more than one dot")]
    Dots,
    /// The text after the colon is not a port.
    #[error("its port is invalid")]
    BadPort,
}

/// Normalizes `host` for matching: lower case, without the port and the trailing dot. Allocates
/// only to change the case. An IPv6 literal keeps its brackets.
pub fn normalize_host(host: &str) -> Result<Cow<'_, str>, HostError> {
    split_host(host).map(|(name, _)| name)
}

/// Like [`normalize_host`], but also returns the port. An empty port counts as none (RFC 3986,
/// 3.2.3).
pub fn split_host(host: &str) -> Result<(Cow<'_, str>, Option<u16>), HostError> {
    // In most hosts this is the whole name, which then needs no second look.
    let plain = host
        .bytes()
        .take_while(|byte| matches!(BYTE_CLASSES[usize::from(*byte)], ByteClass::Plain))
        .count();
    let (rest, port) = match plain {
        0 => split_port(host)?,
        _ => split_at_colon(&host[plain..])?,
    };
    let name = &host[..plain + rest.len()];
    let name = name.strip_suffix('.').unwrap_or(name);
    if name.is_empty() {
        return Err(HostError::Empty);
    }
    if name.ends_with('.') {
        return Err(HostError::Dots);
    }
    if name.len() > HOST_BYTES_MAX {
        return Err(HostError::TooLong);
    }
    let literal = name.starts_with('[');
    let mut upper = false;
    for byte in rest.bytes() {
        match BYTE_CLASSES[usize::from(byte)] {
            ByteClass::Plain => {}
            ByteClass::Upper => upper = true,
            ByteClass::Literal if literal => {}
            ByteClass::Literal | ByteClass::Invalid => return Err(HostError::BadCharacter),
        }
    }
    let name = if upper {
        Cow::Owned(name.to_ascii_lowercase())
    } else {
        Cow::Borrowed(name)
    };
    Ok((name, port))
}

#[derive(Debug, Clone, Copy)]
enum ByteClass {
    Plain,
    Upper,
    /// Valid only in an IPv6 literal.
    Literal,
    Invalid,
}

/// A lookup table, because every byte of every request's host is checked.
const BYTE_CLASSES: [ByteClass; 256] = {
    let mut kinds = [ByteClass::Invalid; 256];
    let mut byte = 0;
    while byte < kinds.len() {
        kinds[byte] = match byte as u8 {
            b'A'..=b'Z' => ByteClass::Upper,
            b'a'..=b'z'
            | b'0'..=b'9'
            | b'-'
            | b'.'
            | b'_'
            | b'~'
            | b'!'
            | b'$'
            | b'&'
            | b'\''
            | b'('
            | b')'
            | b'*'
            | b'+'
            | b','
            | b';'
            | b'='
            | b'%' => ByteClass::Plain,
            b'[' | b']' | b':' => ByteClass::Literal,
            _ => ByteClass::Invalid,
        };
        byte += 1;
    }
    kinds
};

fn split_port(host: &str) -> Result<(&str, Option<u16>), HostError> {
    if !host.starts_with('[') {
        return split_at_colon(host);
    }
    let (name, rest) = host.split_at(host.find(']').ok_or(HostError::BadCharacter)? + 1);
    match split_at_colon(rest)? {
        ("", port) => Ok((name, port)),
        _ => Err(HostError::BadPort),
    }
}

#[inline(always)]
fn split_at_colon(text: &str) -> Result<(&str, Option<u16>), HostError> {
    let Some(at) = text.bytes().position(|byte| byte == b':') else {
        return Ok((text, None));
    };
    let (digits, mut port) = (&text.as_bytes()[at + 1..], 0);
    for digit in digits {
        port = port * 10 + u32::from(digit.wrapping_sub(b'0'));
        if !digit.is_ascii_digit() || port > u32::from(u16::MAX) {
            return Err(HostError::BadPort);
        }
    }
    Ok((&text[..at], (!digits.is_empty()).then_some(port as u16)))
}

/// One entry of a virtual host's `domains`: a host pattern with an optional port.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Authority {
    /// The host pattern.
    pub domain: Domain,
    /// The port that the request's host must have; `None` matches any port, or none.
    pub port: Option<u16>,
}

impl Authority {
    /// Parses a [`Domain`] with an optional `:port`.
    pub fn parse(text: &str) -> Result<Self, HostError> {
        let (name, port) = split_port(text)?;
        if port == Some(0) || (port.is_none() && name != text) {
            return Err(HostError::BadPort);
        }
        let domain = Domain::parse(name)?;
        Ok(Self { domain, port })
    }

    /// Whether a host and port, as returned by [`split_host`], match.
    pub fn matches(&self, host: &str, port: Option<u16>) -> bool {
        (self.port.is_none() || self.port == port) && self.domain.matches(host)
    }

    /// Whether it matches every host that `other` does.
    pub(crate) fn covers(&self, other: &Self) -> bool {
        (self.port.is_none() || self.port == other.port) && self.domain.covers(&other.domain)
    }

    /// Whether some host matches both.
    pub(crate) fn overlaps(&self, other: &Self) -> bool {
        use Domain::{Prefix, Suffix};
        let (a, b) = (&self.domain, &other.domain);
        let is_crossed = matches!((a, b), (Prefix(_), Suffix(_)) | (Suffix(_), Prefix(_)));
        self.port.zip(other.port).is_none_or(|(a, b)| a == b)
            && (is_crossed || a.covers(b) || b.covers(a))
    }
}

impl From<Domain> for Authority {
    fn from(domain: Domain) -> Self {
        Self { domain, port: None }
    }
}

impl fmt::Display for Authority {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.domain.fmt(f)?;
        match self.port {
            Some(port) => write!(f, ":{port}"),
            None => Ok(()),
        }
    }
}

/// A host pattern.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Domain {
    /// Exactly this host.
    Exact(Box<str>),
    /// `*.x`: every subdomain of `x` at any depth, but not `x`. Holds `.x`.
    Suffix(Box<str>),
    /// `x.*`: every host that starts with the labels of `x` and has more. Holds `x.`.
    Prefix(Box<str>),
    /// `*`: every host.
    Any,
}

impl Domain {
    /// Reads `host`, `*.host`, `host.*` or `*`.
    pub fn parse(text: &str) -> Result<Self, HostError> {
        if text == "*" {
            return Ok(Self::Any);
        }
        if let Some(name) = text.strip_suffix(".*") {
            return match Self::parse(name)? {
                Self::Exact(name) => Ok(Self::Prefix(format!("{name}.").into())),
                _ => Err(HostError::BadCharacter),
            };
        }
        let name = text.strip_prefix("*.").unwrap_or(text);
        if split_port(name)?.0 != name {
            return Err(HostError::BadPort);
        }
        if name.contains('*') {
            return Err(HostError::BadCharacter);
        }
        let name = normalize_host(name)?;
        Ok(if text.starts_with("*.") {
            Self::Suffix(format!(".{name}").into())
        } else {
            Self::Exact(name.into())
        })
    }

    /// Whether a host, as returned by [`normalize_host`], matches.
    pub fn matches(&self, host: &str) -> bool {
        match self {
            Self::Exact(name) => **name == *host,
            Self::Suffix(suffix) => host.len() > suffix.len() && host.ends_with(&**suffix),
            Self::Prefix(start) => host.len() > start.len() && host.starts_with(&**start),
            Self::Any => true,
        }
    }

    /// Every pattern that matches a normalized host, in the router's order of precedence.
    pub(crate) fn matching(host: &str) -> impl Iterator<Item = Self> {
        let dots = host.match_indices('.').map(|(at, _)| at);
        let suffixes = dots.clone().map(|at| Self::Suffix(host[at..].into()));
        let prefixes = dots.rev().map(|at| Self::Prefix(host[..=at].into()));
        let all = [Self::Exact(host.into())].into_iter().chain(suffixes);
        (all.chain(prefixes).chain([Self::Any])).filter(|it| it.matches(host))
    }

    fn covers(&self, other: &Self) -> bool {
        match (self, other) {
            (_, Self::Exact(host)) => self.matches(host),
            (Self::Suffix(own), Self::Suffix(other)) => other.ends_with(&**own),
            (Self::Prefix(own), Self::Prefix(other)) => other.starts_with(&**own),
            _ => *self == Self::Any,
        }
    }
}

impl fmt::Display for Domain {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Exact(name) => f.write_str(name),
            Self::Suffix(suffix) => write!(f, "*{suffix}"),
            Self::Prefix(start) => write!(f, "{start}*"),
            Self::Any => f.write_str("*"),
        }
    }
}

/// Rejects an internationalized name, and suggests the form that clients send (RFC 5890, 2.3.2.1).
/// Only the Unicode tables of UTS #46 could convert every name correctly.
pub(super) fn require_ascii(text: &str) -> Result<(), ValueError> {
    if text.is_ascii() {
        return Ok(());
    }
    let encode = |label: &str| {
        if label.is_ascii() {
            return Some(label.to_owned());
        }
        let is_plain = label.chars().all(|c| c.is_alphanumeric() || c == '-');
        let label = (is_plain && label.len() <= HOST_BYTES_MAX).then_some(label)?;
        Some(format!("xn--{}", idna::punycode::encode_str(label)?))
    };
    let (name, port) = text.split_at(text.find(':').unwrap_or(text.len()));
    let labels: Option<Vec<_>> = name.to_lowercase().split('.').map(encode).collect();
    let suggestion = labels.map(|labels| format!(", probably {}{port}", labels.join(".")));
    Err(ValueError(format!(
        "{text:?} is not ASCII; write the `xn--` form that clients send{}",
        suggestion
            .filter(|_| split_port(text).is_ok())
            .unwrap_or_default()
    )))
}

impl FromStr for Authority {
    type Err = ValueError;

    fn from_str(text: &str) -> Result<Self, ValueError> {
        require_ascii(text)?;
        Self::parse(text).map_err(|error| {
            ValueError(format!(
                "{text:?} is not a domain: {error}; write shop.example.com, *.example.com, \
                 shop.* or \"*\", optionally with a port such as `:8443`"
            ))
        })
    }
}

text_form!(
    Authority,
    "A host name, `*.name` for its subdomains, `name.*` for hosts that start with it, or `*`. An \
     optional `:port` restricts it to that port.",
    "^(\\*|(\\*\\.)?[^*:/]+|[^*:/]+\\.\\*|\\[[^*/]+\\])(:[0-9]+)?$"
);
#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_cover_and_overlap_as_the_hosts_that_they_match() {
        let names = ["a", "b", "a.a", "a.b", "b.a"].into_iter();
        let patterns = names.flat_map(|it| [it.to_owned(), format!("*.{it}"), format!("{it}.*")]);
        let patterns = patterns.chain(["*".to_owned()]);
        let patterns = patterns.flat_map(|it| [format!("{it}:1"), format!("{it}:2"), it]);
        let patterns = Vec::from_iter(patterns.map(|it| Authority::parse(&it).unwrap()));
        let mut hosts = vec!["a".to_owned(), "b".to_owned(), "c".to_owned()];
        for index in 0..39 {
            hosts.extend(["a", "b", "c"].map(|it| format!("{it}.{}", hosts[index])));
        }
        let matched = Vec::from_iter(patterns.iter().map(|pattern| {
            let all = hosts
                .iter()
                .flat_map(|it| [1, 2, 3].map(|port| (it, Some(port))));
            std::collections::BTreeSet::from_iter(all.filter(|it| pattern.matches(it.0, it.1)))
        }));
        for (a, of_a) in patterns.iter().zip(&matched) {
            for (b, of_b) in patterns.iter().zip(&matched) {
                assert_eq!(a.covers(b), of_a.is_superset(of_b), "{a} covers {b}");
                assert_eq!(a.overlaps(b), !of_a.is_disjoint(of_b), "{a} overlaps {b}");
            }
        }
    }

    #[test]
    fn hosts_are_matched_in_lower_case_without_port_and_root_dot() {
        for (given, expected) in [
            ("example.com", "example.com"),
            ("EXAMPLE.com:8080", "example.com"),
            ("example.com.", "example.com"),
            ("example.com:", "example.com"),
            ("127.0.0.1:80", "127.0.0.1"),
            ("[::1]:80", "[::1]"),
            ("[FE80::1]", "[fe80::1]"),
        ] {
            assert_eq!(normalize_host(given).as_deref(), Ok(expected), "{given}");
        }
        assert!(matches!(
            normalize_host("plain:80"),
            Ok(Cow::Borrowed("plain"))
        ));
    }

    #[test]
    fn rejects_ambiguous_hosts() {
        for (given, error) in [
            ("", HostError::Empty),
            (":80", HostError::Empty),
            ("user@example.com", HostError::BadCharacter),
            ("a b", HostError::BadCharacter),
            ("a/b", HostError::BadCharacter),
            ("a..", HostError::Dots),
            ("a\0", HostError::BadCharacter),
            ("[::1", HostError::BadCharacter),
            ("a:99999", HostError::BadPort),
            ("a:+80", HostError::BadPort),
            ("a:-0", HostError::BadPort),
            ("a:8x", HostError::BadPort),
            ("a:b:80", HostError::BadPort),
            ("[::1]x", HostError::BadPort),
        ] {
            assert_eq!(normalize_host(given), Err(error), "{given}");
        }
        assert_eq!(normalize_host(&"a".repeat(254)), Err(HostError::TooLong));
    }

    #[test]
    fn suggests_the_ascii_form_of_an_internationalized_name() {
        for (given, ending) in [
            ("bücher.example.test", " xn--bcher-kva.example.test"),
            ("*.BÜCHER.рф:8443", " *.xn--bcher-kva.xn--p1ai:8443"),
            ("bu\u{308}cher.test", "that clients send"),
            ("a\u{200b}.test", "that clients send"),
        ] {
            let error = given.parse::<Authority>().unwrap_err().to_string();
            assert!(error.ends_with(ending), "{error}");
        }
    }

    #[test]
    fn wildcards_match_at_any_depth() {
        let suffix = Domain::parse("*.Example.com").unwrap();
        assert!(suffix.matches("a.example.com") && suffix.matches("a.b.example.com"));
        assert!(!suffix.matches("example.com") && !suffix.matches("badexample.com"));
        assert_eq!(suffix.to_string(), "*.example.com");
        assert!(Domain::parse("*").unwrap().matches("anything"));
        let prefix = Domain::parse("Www.Shop.*").unwrap();
        assert!(prefix.matches("www.shop.de") && prefix.matches("www.shop.co.uk"));
        assert!(!prefix.matches("www.shop") && !prefix.matches("www.shops.de"));
        assert_eq!(prefix.to_string(), "www.shop.*");
        for bad in ["*.a.*", "*.*", "a*", "*a.com", "a.com:80", "*.", ".*", ""] {
            assert!(Domain::parse(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn a_domain_with_a_port_matches_only_that_port() {
        for (text, host, taken) in [
            ("A.test:8443", "a.test:8443", true),
            ("a.test:8443", "A.test.:08443", true),
            ("a.test:8443", "a.test", false),
            ("a.test:8443", "a.test:843", false),
            ("a.test", "a.test:8443", true),
            ("*.test:81", "a.test:81", true),
            ("*.test:81", "a.test:82", false),
            ("a.*:81", "a.test:81", true),
            ("*:81", "a.test:81", true),
            ("*:81", "a.test:", false),
            ("[::1]:81", "[::1]:81", true),
            ("[::1]:81", "[::1]", false),
        ] {
            let authority = Authority::parse(text).unwrap();
            let (name, port) = split_host(host).unwrap();
            assert_eq!(authority.matches(&name, port), taken, "{text} {host}");
            assert_eq!(authority.to_string(), text.to_ascii_lowercase());
        }
        for bad in ["a:", "a:0", "a:99999", "a:x", "*.:80", ":80", "a:1:2", "*:"] {
            assert!(Authority::parse(bad).is_err(), "{bad}");
        }
    }
}
