//! The one form of a path, in which it is matched (RFC 3986, 6.2.2), and what of it is forwarded.
//!
//! Owns what two spellings have in common, so that none of those that RFC 3986 calls the same passes by a
//! route. Other escapes (`%3A`) stay as they are: to a signed request, or to an upstream, they may mean
//! something else than the character. The client's own spelling is kept for forwarding (`spelling`).
//! Never sees a query.

mod spelling;

use std::borrow::Cow;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

pub(crate) use spelling::{Rewritten, Spelling};

/// What to do with `%2F` and `%5C`: slashes for some upstreams, none for others, and so a way past
/// a route.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum EscapedSlashes {
    /// Answer 400. The default, for it is the only one that cannot be used to slip by.
    #[default]
    Refuse,
    /// Leave them: no segment ends there. For upstreams that do not decode them either.
    Keep,
    /// Take them as slashes, for matching and forwarding alike.
    Decode,
}

/// Which URLs a listener accepts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct UrlRules {
    /// What to do with `%2F` and `%5C`.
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
    /// Checks the characters of a whole request target, query included.
    ///
    /// # Errors
    /// It is not ASCII, and the rules are strict.
    pub fn check_characters(self, target: &str) -> Result<(), PathError> {
        match self.lenient || target.is_ascii() {
            true => Ok(()),
            false => Err(PathError::RawUtf8),
        }
    }
}

/// Why a path is refused (a 400).
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum PathError {
    /// It does not begin with `/`.
    #[error("it does not begin with `/`")]
    NotAbsolute,
    /// A control character, white space, `?`, `#`, a backslash or a byte outside of ASCII, or
    /// `%00`.
    #[error("it has a character that a path cannot have")]
    BadCharacter,
    /// A `%` without two hexadecimal digits.
    #[error("it has a `%` without two hexadecimal digits")]
    BadEscape,
    /// `%2F` or `%5C` under [`EscapedSlashes::Refuse`].
    #[error("it has an escaped slash")]
    EscapedSlash,
    /// More `..` than segments before them.
    #[error("its `..` lead out of the root")]
    AboveRoot,
    /// `.` or `..` before a `;`: a name to most, and to servers that drop what follows it the way to
    /// another segment.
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
    /// What the client is told, with the setting that would accept its request if there is one.
    pub fn reply_body(self) -> &'static str {
        match self {
            Self::EscapedSlash => {
                "the path has an escaped slash or backslash (see escaped_slashes)"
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

/// The path of a request, in both forms that there are of it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RequestPath<'a> {
    /// As [`normalize_path`] returns it: what routes are found by.
    pub normalized: Cow<'a, str>,
    /// As it is forwarded; `None` where that is the same.
    full: Option<Box<str>>,
}

impl<'a> RequestPath<'a> {
    /// Reads the path that a client sent.
    ///
    /// # Errors
    /// It is none, or one that two readers could understand differently.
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

    /// One that no client sent so.
    pub fn from_normalized(path: Cow<'a, str>) -> Self {
        Self {
            normalized: path,
            full: None,
        }
    }

    /// The path as it is forwarded: with the client's escapes and empty segments, since signatures cover
    /// them. Dot segments are resolved, and empty segments at the start or in a path with dot segments are
    /// dropped: servers disagree on where `/a//../b` leads, and on whether `//a/b` names a host.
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

/// What may stand in a path as it is. Wider than RFC 3986 by characters that browsers leave as they
/// are and that no upstream takes for a delimiter.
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
    fn spellings_of_one_path_become_one() {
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
    fn empty_segments_go_on_where_all_readers_agree() {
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
    fn what_is_normal_already_is_borrowed() {
        for path in ["/", "/a/b.c/d", "/.well-known/x", "/a%20b"] {
            let normal = normalize_path(path, EscapedSlashes::Refuse);
            assert!(matches!(normal, Ok(Cow::Borrowed(_))), "{path}");
        }
    }

    #[test]
    fn ambiguous_paths_are_refused() {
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
        fn normalising_twice_changes_nothing(path in "/[a-c./%2eEfF5C]{0,24}") {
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
