//! Path normalization (RFC 3986, 6.2.2).
//!
//! Routes match the normalized path, so that no equivalent spelling can bypass one. Other escapes
//! (`%3A`) are kept, because an upstream or a request signature may distinguish them from the
//! character. The client's spelling is kept for forwarding (`spelling`). The query is not handled
//! here.

pub(crate) mod spelling;

use std::borrow::Cow;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// How `%2F` and `%5C` in a path are handled. Some upstreams decode them to slashes and others do
/// not, which can let a request bypass a route.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum EscapedSlashes {
    /// Respond with 400. The only setting that is safe with every upstream.
    #[default]
    Refuse,
    /// Keep them escaped, so that they do not separate segments. For upstreams that do not decode
    /// them either.
    Keep,
    /// Decode them to slashes, both for matching and for forwarding.
    Decode,
}

/// Which URLs a listener accepts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct UrlRules {
    /// How `%2F` and `%5C` are handled.
    pub escaped_slashes: EscapedSlashes,
    /// Raw UTF-8, and a `%` that starts no escape, are accepted.
    pub lenient: bool,
}

impl From<EscapedSlashes> for UrlRules {
    fn from(escaped_slashes: EscapedSlashes) -> Self {
        Self {
            escaped_slashes,
            lenient: false,
        }
    }
}

impl UrlRules {
    /// These rules with the setting of a virtual host, if it has one.
    #[must_use]
    #[inline]
    pub fn with_escaped_slashes(self, setting: Option<EscapedSlashes>) -> Self {
        Self {
            escaped_slashes: setting.unwrap_or(self.escaped_slashes),
            ..self
        }
    }

    /// Checks the characters of a whole request target, query included.
    ///
    /// # Errors
    /// It is not ASCII, and the rules are strict.
    #[inline]
    pub fn check_characters(self, target: &str) -> Result<(), PathError> {
        match self.lenient || target.is_ascii() {
            true => Ok(()),
            false => Err(PathError::RawUtf8),
        }
    }
}

/// Why a path is rejected with a 400.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum PathError {
    /// It does not start with `/`.
    #[error("it does not start with `/`")]
    NotAbsolute,
    /// A control character, white space, `?`, `#`, a backslash or a byte outside of ASCII, or
    /// `%00`.
    #[error("it contains an invalid character")]
    BadCharacter,
    /// A `%` without two hexadecimal digits.
    #[error("it has a `%` without two hexadecimal digits")]
    BadEscape,
    /// `%2F` or `%5C` under [`EscapedSlashes::Refuse`].
    #[error("it has an escaped slash")]
    EscapedSlash,
    /// `%2F` or `%5C` that a virtual host keeps, where decoding it could change a decision.
    #[error("it has an escaped slash that could evade a route or filter")]
    AmbiguousSlash,
    /// More `..` than segments before them.
    #[error("a `..` segment leads above the root")]
    AboveRoot,
    /// `.` or `..` followed by `;`. Most servers treat it as a name, but those that strip path
    /// parameters treat it as a dot segment.
    #[error("it has a `.` or `..` with a parameter")]
    DotParameter,
    /// Unescaped UTF-8 under strict [`UrlRules`].
    #[error("it has characters outside of ASCII")]
    RawUtf8,
    /// `%u002e`, which some servers decode as a character and others do not.
    #[error("it has a `%u` escape")]
    UnicodeEscape,
}

impl PathError {
    /// The body of the 400 reply. Names the setting that would accept the request, if there is one.
    pub fn reply_body(self) -> &'static str {
        match self {
            Self::EscapedSlash => {
                "the path has an escaped slash or backslash (see escaped_slashes)"
            }
            Self::AmbiguousSlash => {
                "the path has an escaped slash that could evade a route or filter"
            }
            Self::BadEscape => "the path has a % that starts no escape (see lenient_urls)",
            Self::RawUtf8 => "the URL has unescaped characters outside of ASCII (see lenient_urls)",
            Self::UnicodeEscape => "the path has a %u escape, which servers decode differently",
            Self::NotAbsolute | Self::BadCharacter | Self::AboveRoot | Self::DotParameter => {
                "the path is malformed"
            }
        }
    }
}

/// A request path in its normalized and its forwarded form.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RequestPath<'a> {
    /// The result of [`normalize_path`], which routes match.
    pub normalized: Cow<'a, str>,
    /// The forwarded form; `None` if it equals the normalized one.
    full: Option<Box<str>>,
}

impl<'a> RequestPath<'a> {
    /// Parses the path that a client sent.
    ///
    /// # Errors
    /// The path is invalid, or servers could interpret it differently.
    pub fn new(path: &'a str, rules: impl Into<UrlRules>) -> Result<Self, PathError> {
        let rules = rules.into();
        let escaped = rules.escaped_slashes;
        let normal = match rules
            .lenient
            .then(|| spelling::escape_raw(path))
            .transpose()?
        {
            Some(Cow::Owned(strict)) => Cow::Owned(normalize_path(&strict, escaped)?.into_owned()),
            _ => normalize_path(path, escaped)?,
        };
        let full = match &normal {
            Cow::Borrowed(_) => None,
            Cow::Owned(normal) => {
                Some(spelling::forwarded(path, escaped)).filter(|it| it != normal)
            }
        };
        let full = full.map(Into::into);
        Ok(Self {
            normalized: normal,
            full,
        })
    }

    /// Wraps a path that is already normalized.
    pub fn from_normalized(path: Cow<'a, str>) -> Self {
        Self {
            normalized: path,
            full: None,
        }
    }

    /// The path as it is forwarded: with the client's escapes and empty segments, since signatures
    /// cover them. Dot segments are resolved, and empty segments at the start or in a path with dot
    /// segments are dropped: servers disagree on where `/a//../b` leads, and on whether `//a/b`
    /// names a host.
    pub fn full(&self) -> &str {
        self.full.as_deref().unwrap_or(&self.normalized)
    }
}

/// `path` in the form that is matched: escapes of unreserved characters decoded,
/// other escapes in capitals, `//` merged, `.` and `..` resolved. A path already in that form, the
/// common case, is borrowed.
///
/// ```
/// use proxy_config::{EscapedSlashes, normalize_path};
/// let normal = |path| normalize_path(path, EscapedSlashes::Refuse);
/// assert_eq!(normal("/a/./b//%7euser/../c").unwrap(), "/a/b/c");
/// assert!(normal("/a%2Fb").is_err());
/// ```
pub fn normalize_path(path: &str, escaped: EscapedSlashes) -> Result<Cow<'_, str>, PathError> {
    if !path.starts_with('/') {
        return Err(PathError::NotAbsolute);
    }
    let mut previous = 0;
    let mut is_normal = true;
    for byte in path.bytes() {
        if !is_path_byte(byte) {
            return Err(PathError::BadCharacter);
        }
        is_normal &= byte != b'%' && (previous != b'/' || (byte != b'/' && byte != b'.'));
        previous = byte;
    }
    if is_normal {
        return Ok(Cow::Borrowed(path));
    }
    let normal = merge_segments(&unescape(path, escaped)?)?;
    Ok(if normal == path {
        Cow::Borrowed(path)
    } else {
        Cow::Owned(normal)
    })
}

/// Whether `byte` may appear unescaped. Also allows characters beyond RFC 3986 that browsers do not
/// escape and no upstream treats as a delimiter.
fn is_path_byte(byte: u8) -> bool {
    byte.is_ascii_graphic() && !b"?#\\".contains(&byte)
}

fn unescape(path: &str, escaped: EscapedSlashes) -> Result<String, PathError> {
    let mut out = String::with_capacity(path.len());
    let mut rest = path;
    while let Some((before, tail)) = rest.split_once('%') {
        out.push_str(before);
        let digits = tail.get(..2).ok_or(PathError::BadEscape)?;
        if !digits.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            return Err(PathError::BadEscape);
        }
        rest = &tail[2..];
        let byte = u8::from_str_radix(digits, 16).map_err(|_| PathError::BadEscape)?;
        match (byte, escaped) {
            (0, _) => return Err(PathError::BadCharacter),
            (b'/' | b'\\', EscapedSlashes::Refuse) => return Err(PathError::EscapedSlash),
            (b'/' | b'\\', EscapedSlashes::Decode) => out.push('/'),
            (b'-' | b'.' | b'_' | b'~', _) => out.push(char::from(byte)),
            _ if byte.is_ascii_alphanumeric() => out.push(char::from(byte)),
            _ => {
                out.push('%');
                out.push_str(&digits.to_ascii_uppercase());
            }
        }
    }
    out.push_str(rest);
    Ok(out)
}

/// Resolves `.` and `..` (RFC 3986, 5.2.4) and drops empty segments but the last.
fn merge_segments(path: &str) -> Result<String, PathError> {
    let mut out = String::with_capacity(path.len());
    let mut ends_open = false;
    for segment in path.split('/').skip(1) {
        ends_open = matches!(segment, "" | "." | "..");
        match segment {
            _ if segment.starts_with("..;") || segment.starts_with(".;") => {
                return Err(PathError::DotParameter);
            }
            "" | "." => {}
            ".." => {
                let parent = out.rfind('/').ok_or(PathError::AboveRoot)?;
                out.truncate(parent);
            }
            _ => {
                out.push('/');
                out.push_str(segment);
            }
        }
    }
    if ends_open {
        out.push('/');
    }
    Ok(out)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn normalizes_equivalent_spellings() {
        for (given, expected) in [
            ("/", "/"),
            ("//", "/"),
            ("/a//b///c", "/a/b/c"),
            ("/a/./b", "/a/b"),
            ("/a/../b", "/b"),
            ("/a/b/..", "/a/"),
            ("/a/b/.", "/a/b/"),
            ("/a/%2e%2E/b", "/b"),
            ("/%61%7e", "/a~"),
            ("/caf%c3%a9", "/caf%C3%A9"),
            ("/a/", "/a/"),
            ("/.well-known/x", "/.well-known/x"),
            ("/...", "/..."),
            ("/a%20b", "/a%20b"),
            ("/a;x=1/b;..", "/a;x=1/b;.."),
            ("/v1/x%3ay%2Bz", "/v1/x%3Ay%2Bz"),
        ] {
            assert_eq!(
                normalize_path(given, EscapedSlashes::Refuse).as_deref(),
                Ok(expected),
                "{given}"
            );
        }
    }

    #[test]
    fn forwards_empty_segments_where_they_are_unambiguous() {
        for (given, normal, full) in [
            ("/a/b", "/a/b", "/a/b"),
            (
                "/fetch/https://x//y/",
                "/fetch/https:/x/y/",
                "/fetch/https://x//y/",
            ),
            ("/%61//%2a", "/a/%2A", "/%61//%2a"),
            ("/sig/a%7Eb.jpg", "/sig/a~b.jpg", "/sig/a%7Eb.jpg"),
            ("/x/%2e%2E/caf%c3%a9/%2e", "/caf%C3%A9/", "/caf%c3%a9/"),
            ("/a//", "/a/", "/a//"),
            ("//host/a//b", "/host/a/b", "/host/a//b"),
            ("//host", "/host", "/host"),
            ("//", "/", "/"),
            ("/a//../b", "/b", "/b"),
            ("/a//b/.", "/a/b/", "/a/b/"),
        ] {
            let path = RequestPath::new(given, EscapedSlashes::Refuse).unwrap();
            assert_eq!((&*path.normalized, path.full()), (normal, full), "{given}");
        }
        let path = RequestPath::new("/a%2F%2Fb", EscapedSlashes::Decode).unwrap();
        assert_eq!((&*path.normalized, path.full()), ("/a/b", "/a//b"));
    }

    #[test]
    fn a_normalized_path_is_borrowed() {
        for path in ["/", "/a/b.c/d", "/.well-known/x", "/a%20b"] {
            let normal = normalize_path(path, EscapedSlashes::Refuse);
            assert!(matches!(normal, Ok(Cow::Borrowed(_))), "{path}");
        }
    }

    #[test]
    fn rejects_ambiguous_paths() {
        for (given, error) in [
            ("", PathError::NotAbsolute),
            ("*", PathError::NotAbsolute),
            ("a/b", PathError::NotAbsolute),
            ("/a\0", PathError::BadCharacter),
            ("/%00", PathError::BadCharacter),
            ("/a b", PathError::BadCharacter),
            ("/a\\b", PathError::BadCharacter),
            ("/a#b", PathError::BadCharacter),
            ("/a?b", PathError::BadCharacter),
            ("/é", PathError::BadCharacter),
            ("/%", PathError::BadEscape),
            ("/%4", PathError::BadEscape),
            ("/%zz", PathError::BadEscape),
            ("/%+4", PathError::BadEscape),
            ("/..", PathError::AboveRoot),
            ("/a/../../b", PathError::AboveRoot),
            ("/a/%2e%2e/%2e%2e/b", PathError::AboveRoot),
            ("/a%2fb", PathError::EscapedSlash),
            ("/a%5Cb", PathError::EscapedSlash),
            ("/a/..;/b", PathError::DotParameter),
            ("/a/%2e%2E;x=1/b", PathError::DotParameter),
            ("/.;/a", PathError::DotParameter),
        ] {
            assert_eq!(
                normalize_path(given, EscapedSlashes::Refuse),
                Err(error),
                "{given}"
            );
        }
    }

    #[test]
    fn escaped_slashes_follow_the_policy() {
        let keep = normalize_path("/a%2fb%5c", EscapedSlashes::Keep);
        assert_eq!(keep.as_deref(), Ok("/a%2Fb%5C"));
        let decode = normalize_path("/public%2f..%2Fadmin", EscapedSlashes::Decode);
        assert_eq!(decode.as_deref(), Ok("/admin"));
    }

    proptest! {
        #[test]
        fn normalization_is_idempotent(path in "/[a-c./%2eEfF5C]{0,24}") {
            for escaped in [EscapedSlashes::Refuse, EscapedSlashes::Keep, EscapedSlashes::Decode] {
                if let Ok(once) = normalize_path(&path, escaped) {
                    let twice = normalize_path(&once, escaped);
                    prop_assert_eq!(twice.as_deref(), Ok(&*once));
                    prop_assert!(!once.contains("//") && !once.contains("/../"));
                }
            }
        }
    }
}
