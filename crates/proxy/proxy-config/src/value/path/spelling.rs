//! The client's spelling of a path, carried through forwarding and rewrites.
//!
//! Routes and rewrites see only the normalized path. This file maps parts of that back to the bytes
//! that the client sent. Its invariant: a forwarded path normalizes to the path that was routed.

use std::borrow::Cow;
use std::ops::Range;

use percent_encoding::percent_encode_byte;

use super::{EscapedSlashes, PathError, RequestPath, UrlRules};

/// A rewrite that repeats parts falls back to the normalized spelling beyond this length.
const SPELLED_BYTES_MAX: usize = 48 * 1024;

/// The byte that an escape at the start of `bytes` stands for.
fn leading_escape(bytes: &[u8]) -> Option<u8> {
    let [b'%', high, low, ..] = *bytes else {
        return None;
    };
    let digit = |byte| char::from(byte).to_digit(16);
    u8::try_from(digit(high)? * 16 + digit(low)?).ok()
}

/// Whether `bytes` start with something that only lenient rules accept.
fn starts_raw(bytes: &[u8]) -> bool {
    !bytes[0].is_ascii() || (bytes[0] == b'%' && leading_escape(bytes).is_none())
}

/// Whether `bytes` start with a bare `%` that becomes the escape of a dot or a slash in a server
/// that decodes unreserved characters first, as `%%32e` does.
fn hides_separator(bytes: &[u8]) -> bool {
    fn next(rest: &[u8]) -> Option<(u8, &[u8])> {
        let escaped = leading_escape(rest).map(|byte| (byte, &rest[3..]));
        escaped.or_else(|| Some((*rest.first()?, &rest[1..])))
    }
    let hidden = || {
        let (high, rest) = next(bytes.strip_prefix(b"%")?)?;
        leading_escape(&[b'%', high, next(rest)?.0])
    };
    starts_raw(bytes) && matches!(hidden(), Some(b'.' | b'/' | b'\\'))
}

/// `path` with raw UTF-8 and bare `%` escaped, so that it matches the same routes as its strict
/// form.
pub(super) fn escape_raw(path: &str) -> Result<Cow<'_, str>, PathError> {
    let bytes = path.as_bytes();
    if !(0..bytes.len()).any(|at| starts_raw(&bytes[at..])) {
        return Ok(Cow::Borrowed(path));
    }
    let mut strict = String::with_capacity(path.len());
    for (at, byte) in bytes.iter().enumerate() {
        if let Some([b'%', b'u' | b'U', digits @ ..]) = bytes.get(at..at + 6)
            && digits.iter().all(u8::is_ascii_hexdigit)
        {
            return Err(PathError::UnicodeEscape);
        }
        if hides_separator(&bytes[at..]) {
            return Err(PathError::BadCharacter);
        }
        match starts_raw(&bytes[at..]) {
            true => strict.push_str(percent_encode_byte(*byte)),
            false => strict.push(char::from(*byte)),
        }
    }
    Ok(Cow::Owned(strict))
}

/// 1 for a spelling of `.`, 2 for one of `..`, and 0 for any other segment.
fn dots(segment: &str) -> usize {
    let is = |spellings: &[&str]| spellings.iter().any(|it| it.eq_ignore_ascii_case(segment));
    usize::from(is(&[".", "%2e"])) + 2 * usize::from(is(&["..", ".%2e", "%2e.", "%2e%2e"]))
}

/// What [`RequestPath::full`] is for a path that the normalizer has accepted.
pub(super) fn forwarded(path: &str, escaped: EscapedSlashes) -> String {
    let mut path = Cow::Borrowed(path);
    if escaped == EscapedSlashes::Decode {
        for slash in ["%2F", "%2f", "%5C", "%5c"] {
            path = path.replace(slash, "/").into();
        }
    }
    let segments = path.trim_start_matches('/');
    if segments.split('/').all(|segment| dots(segment) == 0) {
        return format!("/{segments}");
    }
    let mut kept = Vec::new();
    let mut ends_open = false;
    for segment in segments.split('/') {
        ends_open = segment.is_empty() || dots(segment) > 0;
        if dots(segment) == 2 {
            kept.pop();
        } else if !ends_open {
            kept.push(segment);
        }
    }
    kept.extend(ends_open.then_some(""));
    format!("/{}", kept.join("/"))
}

/// Finds the client's spelling of a part of the normalized path.
#[derive(Debug)]
pub(crate) struct Spelling<'a> {
    full: &'a str,
    /// For each offset in the normalized path, and for its end, the offset in `full`.
    offsets: Vec<usize>,
}

impl<'a> Spelling<'a> {
    /// `None` if the client sent the normalized form.
    pub(crate) fn of(path: &'a RequestPath<'_>) -> Option<Self> {
        let full = path.full.as_deref()?;
        let mut offsets = Vec::with_capacity(path.normalized.len() + 1);
        let mut at = 0;
        while at < full.len() {
            let rest = &full.as_bytes()[at..];
            offsets.push(at);
            at += match leading_escape(rest) {
                Some(byte) if byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) => 3,
                None if rest[0] == b'/' => rest.iter().take_while(|byte| **byte == b'/').count(),
                None if starts_raw(rest) => {
                    // The two digits of the escape that stands for it.
                    offsets.extend([at + 1; 2]);
                    1
                }
                _ => 1,
            };
        }
        offsets.push(at);
        Some(Self { full, offsets })
    }

    /// `None` if the range ends inside a character.
    pub(crate) fn part(&self, normal: Range<usize>) -> Option<&'a str> {
        let (start, end) = (
            self.offsets.get(normal.start)?,
            self.offsets.get(normal.end)?,
        );
        self.full.get(*start..*end)
    }
}

/// A path being put together from config text and parts of a request's path, in both spellings.
#[derive(Debug)]
pub(crate) struct Rewritten<'a> {
    source: &'a str,
    /// `None` if there is no other spelling than the normalized one, or a part had none.
    spelling: Option<Spelling<'a>>,
    normal: Vec<u8>,
    spelled: String,
}

impl<'a> Rewritten<'a> {
    pub(crate) fn new(path: &'a RequestPath<'_>) -> Self {
        Self {
            source: &path.normalized,
            spelling: Spelling::of(path),
            normal: Vec::new(),
            spelled: String::new(),
        }
    }

    /// The length so far, in the normalized spelling.
    pub(crate) fn len(&self) -> usize {
        self.normal.len()
    }

    /// Appends text from the config.
    pub(crate) fn push_text(&mut self, text: &str) {
        self.normal.extend_from_slice(text.as_bytes());
        self.push_spelled(text);
    }

    /// Appends this range of the request's normalized path.
    pub(crate) fn push_part(&mut self, range: Range<usize>) {
        self.normal
            .extend_from_slice(&self.source.as_bytes()[range.clone()]);
        match self.spelling.as_ref().and_then(|it| it.part(range)) {
            Some(part) => self.push_spelled(part),
            None => self.spelling = None,
        }
    }

    /// Two slashes that meet at a joint are not an empty segment of the client's.
    fn push_spelled(&mut self, text: &str) {
        if self.spelled.len() + text.len() > SPELLED_BYTES_MAX {
            self.spelling = None;
        }
        if self.spelling.is_some() {
            let joined = text
                .strip_prefix('/')
                .filter(|_| self.spelled.ends_with('/'));
            self.spelled.push_str(joined.unwrap_or(text));
        }
    }

    /// The path to forward. `normalize` validates the result. The client's spelling is used only if
    /// it means the same, which it may not where an expression cut an escape in two.
    pub(crate) fn finish<E>(
        self,
        normalize: impl FnOnce(Vec<u8>) -> Result<String, E>,
    ) -> Result<String, E> {
        let normal = normalize(self.normal)?;
        let rules = UrlRules {
            escaped_slashes: EscapedSlashes::Keep,
            lenient: true,
        };
        let spelled = self
            .spelling
            .and_then(|_| RequestPath::new(&self.spelled, rules).ok());
        Ok(match spelled {
            Some(spelled) if spelled.normalized == normal => spelled.full().to_owned(),
            _ => normal,
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;
    use crate::policy::rewrite::PathChange;
    use crate::policy::rewrite::substitution::{Substitution, TemplateChange};

    const LENIENT: UrlRules = UrlRules {
        escaped_slashes: EscapedSlashes::Keep,
        lenient: true,
    };

    fn regex(pattern: &str, text: &str) -> PathChange {
        let substitution = Substitution::new(&pattern.parse().unwrap(), text);
        PathChange::Regex(Box::new(substitution.unwrap()))
    }

    fn prefix(from: &str, to: &str) -> PathChange {
        PathChange::Prefix {
            from: from.into(),
            to: to.into(),
        }
    }

    fn template(from: &str, to: &str) -> PathChange {
        let to = to.parse().unwrap();
        PathChange::Template(TemplateChange::new(&to, &from.parse().unwrap()).unwrap())
    }

    #[test]
    fn lenient_paths_match_as_escaped_and_are_forwarded_as_sent() {
        for (given, normal) in [
            ("/café", "/caf%C3%A9"),
            ("/100%", "/100%25"),
            ("/50%off/%41", "/50%25off/A"),
            ("/%%34a", "/%254a"),
        ] {
            let path = RequestPath::new(given, LENIENT).unwrap();
            assert_eq!((&*path.normalized, path.full()), (normal, given));
            assert!(RequestPath::new(given, EscapedSlashes::Keep).is_err());
        }
        let refused = RequestPath::new("/a/%u002e%u002e/b", LENIENT);
        assert_eq!(refused, Err(PathError::UnicodeEscape));
        for nested in ["/p/%%32e%%32e/a", "/p/%2%65%2%65/a", "/p/..%%32fa"] {
            assert!(RequestPath::new(nested, LENIENT).is_err(), "{nested}");
        }
    }

    #[test]
    fn a_rewrite_keeps_the_spelling_of_the_rest() {
        for (change, given, forwarded) in [
            (
                prefix("/api", "/v2"),
                "/%61pi/a%7Eb//caf%c3%a9",
                "/v2/a%7Eb//caf%c3%a9",
            ),
            (prefix("/api", "/v2"), "/api//é%", "/v2//é%"),
            (prefix("/api", "/"), "/api//evil.test/x", "/evil.test/x"),
            (prefix("", "/v2"), "/a%2fb", "/v2/a%2fb"),
            (
                regex("^/old/(.*)$", r"/new/\1"),
                "/old/%7e//x",
                "/new/%7e//x",
            ),
            (regex("one", "two"), "/%7e/%6fne//é", "/%7e/two//é"),
            (regex("^/old", ""), "/old//evil.test", "/evil.test"),
            (regex("^/a(/.*)", r"/b/\1"), "/a/%7e", "/b/%7e"),
            (regex("x", "y"), "/%7e//a", "/%7e//a"),
            // The client's spelling cannot be cut there.
            (regex("A9", "A8"), "/é", "/%C3%A8"),
            (
                template("/u/{id}/{*rest}", "/{rest}/{id}"),
                "/u/%37/a//%c3%a9",
                "/a//%c3%a9/%37",
            ),
        ] {
            let path = RequestPath::new(given, LENIENT).unwrap();
            assert_eq!(change.apply(&path).as_deref(), Ok(forwarded), "{given}");
        }
    }

    fn paths() -> impl Strategy<Value = String> {
        const PIECES: &[&str] = &[
            "/", "/", "a", "e", "2", ".", "%2e", "%2E", "%61", "%2f", "%5C", "%", "%25", "é",
            "%c3", ";",
        ];
        let pieces = prop::collection::vec(prop::sample::select(PIECES), 0..12);
        pieces.prop_map(|pieces| format!("/{}", pieces.concat()))
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            cases: 2000,
            rng_seed: RngSeed::Fixed(1),
            ..ProptestConfig::default()
        })]

        #[test]
        fn the_forwarded_path_normalizes_to_the_routed_one(given in paths()) {
            for escaped_slashes in [EscapedSlashes::Keep, EscapedSlashes::Decode] {
                let rules = UrlRules { escaped_slashes, ..LENIENT };
                let Ok(path) = RequestPath::new(&given, rules) else { continue };
                let full = path.full();
                prop_assert!(!full.starts_with("//") && full.split('/').all(|it| dots(it) == 0));
                prop_assert_eq!(&RequestPath::new(full, rules).unwrap(), &path);
            }
        }

        #[test]
        fn the_spelling_never_changes_where_a_rewrite_leads(given in paths()) {
            static CHANGES: std::sync::LazyLock<[PathChange; 4]> = std::sync::LazyLock::new(|| {
                [prefix("/a", "/"), regex("a", ""), regex("^/.(.*)$", r"/\1"), regex("2", "/")]
            });
            let Ok(path) = RequestPath::new(&given, LENIENT) else { return Ok(()) };
            let plain = RequestPath::from_normalized(path.normalized.clone());
            for change in &*CHANGES {
                let (spelled, expected) = (change.apply(&path), change.apply(&plain));
                prop_assert_eq!(spelled.is_ok(), expected.is_ok());
                if let (Ok(spelled), Ok(expected)) = (spelled, expected) {
                    let again = RequestPath::new(&spelled, LENIENT).unwrap();
                    prop_assert_eq!((&*again.normalized, again.full()), (&*expected, &*spelled));
                }
            }
        }
    }
}
