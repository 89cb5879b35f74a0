//! Path rewrites by regular expression or from the variables of a template.
//!
//! Limits their cost and size, and ensures that the result is a valid path. The query is not
//! handled here.

use std::borrow::Cow;
use std::fmt;
use std::ops::Range;
use std::str::FromStr;

use crate::value::path::spelling::Rewritten;
use crate::value::path::{EscapedSlashes, RequestPath, normalize_path};
use crate::value::pattern::{PathTemplate, SearchPattern, Segment, split_segment};
use crate::value::{ValueError, text_form};

/// The maximum length of a rewritten path.
const PATH_BYTES_MAX: usize = 16 * 1024;
/// The maximum number of matches replaced in one path. Each may cost a scan of the whole path.
const MATCHES_MAX: usize = 32;
/// The longest substitution.
const SUBSTITUTION_BYTES_MAX: usize = 1024;

/// Why a path rewrite failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum RewriteError {
    /// The result is longer than a request target may be.
    #[error("the rewritten path would be longer than 16 KiB")]
    TooLong,
    /// The expression matches too often.
    #[error("the expression matches more than 32 times")]
    TooManyMatches,
    /// The result is not a valid path.
    #[error("the rewritten path is invalid")]
    InvalidPath,
}

/// Replaces every match of an expression (Envoy's `regex_rewrite`).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Substitution {
    pattern: SearchPattern,
    parts: Box<[Piece]>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Piece {
    Text(Box<str>),
    /// A capture group; 0 is the whole match.
    Group(usize),
}

impl Substitution {
    /// The expression to search for.
    pub fn pattern(&self) -> &str {
        self.pattern.as_str()
    }

    /// The replacement, as it is written in the config.
    pub fn replacement(&self) -> String {
        let text = |piece: &Piece| match piece {
            Piece::Text(text) => text.to_string(),
            Piece::Group(group) => format!("\\{group}"),
        };
        self.parts.iter().map(text).collect()
    }

    /// Parses the replacement `text`, in which `\1` is the first group and `\0` the whole match.
    pub(crate) fn new(pattern: &SearchPattern, text: &str) -> Result<Self, String> {
        if text.len() > SUBSTITUTION_BYTES_MAX {
            return Err(format!(
                "it is longer than {SUBSTITUTION_BYTES_MAX} bytes; shorten it"
            ));
        }
        let mut parts = Vec::new();
        let mut plain = String::new();
        let mut rest = text.chars();
        while let Some(character) = rest.next() {
            if character != '\\' {
                if !character.is_ascii_graphic() || matches!(character, '?' | '#') {
                    return Err(format!(
                        "{character:?} is not allowed in a path; remove it, or percent-encode \
                         it"
                    ));
                }
                plain.push(character);
                continue;
            }
            let group = rest.next().and_then(|digit| digit.to_digit(10));
            let group = group.ok_or("a `\\` without a digit; write \\1 for the first group")?;
            let group = group as usize;
            let groups = pattern.groups();
            if group >= groups {
                return Err(format!(
                    "the expression has no group {group}; it has {}",
                    groups - 1
                ));
            }
            if !plain.is_empty() {
                parts.push(Piece::Text(std::mem::take(&mut plain).into()));
            }
            parts.push(Piece::Group(group));
        }
        if !plain.is_empty() {
            parts.push(Piece::Text(plain.into()));
        }
        Ok(Self {
            pattern: pattern.clone(),
            parts: parts.into(),
        })
    }

    /// Replaces every match in `path`.
    pub(crate) fn apply<'a>(
        &self,
        path: &'a RequestPath<'_>,
    ) -> Result<Cow<'a, str>, RewriteError> {
        let mut result = Rewritten::new(path);
        let (mut end, mut count) = (0, 0);
        self.pattern.try_for_each_match(&path.normalized, |found| {
            if count == MATCHES_MAX {
                return Err(RewriteError::TooManyMatches);
            }
            count += 1;
            let whole = found.get_match().ok_or(RewriteError::InvalidPath)?.range();
            result.push_part(end..whole.start);
            end = whole.end;
            for part in &self.parts {
                match part {
                    Piece::Text(text) => result.push_text(text),
                    Piece::Group(group) => {
                        result.push_part(found.get_group(*group).map_or(0..0, |it| it.range()));
                    }
                }
            }
            if result.len() > PATH_BYTES_MAX {
                return Err(RewriteError::TooLong);
            }
            Ok(())
        })?;
        if end == 0 && result.len() == 0 {
            return Ok(Cow::Borrowed(path.full()));
        }
        result.push_part(end..path.normalized.len());
        result.finish(normalize_rewritten).map(Cow::Owned)
    }
}

/// A path that refers to the variables of the route's template, such as `/v2/{id}/{rest}`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TemplateText {
    text: Box<str>,
    /// Pairs of literal text and the variable name after it. The last name is empty.
    parts: Box<[(Box<str>, Box<str>)]>,
}

impl FromStr for TemplateText {
    type Err = ValueError;

    fn from_str(text: &str) -> Result<Self, ValueError> {
        let error = |what: &str| {
            ValueError::new(format!("{text:?} is not a valid rewrite template: {what}"))
        };
        let mut parts = Vec::new();
        let mut rest = text;
        while let Some((before, tail)) = rest.split_once('{') {
            let (name, after) = tail
                .split_once('}')
                .ok_or_else(|| error("a `{` is never closed; write it as /v2/{id}"))?;
            // As in the template that is matched, `{*rest}` may be written for `{rest}`.
            let name = name.strip_prefix('*').unwrap_or(name);
            if name.is_empty() {
                return Err(error("a variable has no name; write it as /v2/{id}"));
            }
            parts.push((before.into(), name.into()));
            rest = after;
        }
        parts.push((rest.into(), "".into()));
        let texts = parts.iter().map(|(text, _): &(Box<str>, _)| &**text);
        let texts: Vec<&str> = texts.collect();
        let plain = texts.concat();
        let invalid =
            |byte: u8| !byte.is_ascii_graphic() || matches!(byte, b'?' | b'#' | b'\\' | b'}');
        if !text.starts_with('/')
            || plain.bytes().any(invalid)
            || text.len() > SUBSTITUTION_BYTES_MAX
        {
            return Err(error("it is not a path; write it as /v2/{id}"));
        }
        // Validate the path with a placeholder for each variable.
        if let Err(why) = normalize_path(&texts.join("x"), EscapedSlashes::Keep) {
            return Err(error(&format!("{why}; fix the path")));
        }
        if has_dots(&texts.join("x")) {
            return Err(error(
                "it has a `.` or `..` segment; write the resolved path",
            ));
        }
        Ok(Self {
            text: text.into(),
            parts: parts.into(),
        })
    }
}

impl fmt::Display for TemplateText {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

text_form!(
    TemplateText,
    "A path in which `{name}` is replaced by that variable of the route's `path_template`.",
    "^/[^?#]*$"
);

/// A [`TemplateText`] with its variables resolved to segments of the matched path.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TemplateChange {
    parts: Box<[(Box<str>, Option<Capture>)]>,
}

/// The part of a path that a variable captures.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Capture {
    /// The index of the segment.
    segment: usize,
    /// Whether it extends to the end of the path.
    rest: bool,
}

impl TemplateChange {
    /// Pairs of literal text and the index of the template's segment that follows it.
    pub fn parts(&self) -> impl Iterator<Item = (&str, Option<usize>)> {
        let parts = self.parts.iter();
        parts.map(|(text, capture)| (&**text, capture.map(|capture| capture.segment)))
    }

    /// Resolves the variables of `text` against the template `from`. The error is the first unknown
    /// variable.
    pub(crate) fn new<'a>(text: &'a TemplateText, from: &PathTemplate) -> Result<Self, &'a str> {
        let resolve = |(text, name): &'a (Box<str>, Box<str>)| {
            if name.is_empty() {
                return Ok((text.clone(), None));
            }
            let mut names = from.variables();
            let (segment, _) = names.find(|(_, known)| *known == &**name).ok_or(&**name)?;
            let rest = from.segments()[segment] == Segment::Rest;
            Ok((text.clone(), Some(Capture { segment, rest })))
        };
        let parts: Result<_, &str> = text.parts.iter().map(resolve).collect();
        Ok(Self { parts: parts? })
    }

    /// Rewrites a path that matches the template.
    pub(crate) fn apply(&self, path: &RequestPath<'_>) -> Result<String, RewriteError> {
        let mut result = Rewritten::new(path);
        for (text, capture) in &self.parts {
            result.push_text(text);
            if let Some(capture) = capture {
                result.push_part(capture.range_in(&path.normalized));
            }
            if result.len() > PATH_BYTES_MAX {
                return Err(RewriteError::TooLong);
            }
        }
        result.finish(normalize_rewritten)
    }
}

impl Capture {
    fn range_in(self, path: &str) -> Range<usize> {
        let mut left = path.strip_prefix('/');
        for _ in 0..self.segment {
            left = left.and_then(|rest| split_segment(rest).1);
        }
        let left = left.unwrap_or_default();
        let start = path.len() - left.len();
        if self.rest {
            start..path.len()
        } else {
            start..start + split_segment(left).0.len()
        }
    }
}

/// Whether a segment of a path is `.` or `..`.
fn has_dots(path: &str) -> bool {
    let segments = path
        .split('/')
        .filter(|segment| segment.starts_with(['.', '%']));
    let mut segments = segments.map(|segment| segment.to_ascii_lowercase().replace("%2e", "."));
    segments.any(|segment| segment == "." || segment == "..")
}

fn normalize_rewritten(result: Vec<u8>) -> Result<String, RewriteError> {
    let result = String::from_utf8(result).map_err(|_| RewriteError::InvalidPath)?;
    if result.len() > PATH_BYTES_MAX {
        return Err(RewriteError::TooLong);
    }
    // Dots that were part of a name in the client's path must not escape the configured directory.
    if has_dots(&result) {
        return Err(RewriteError::InvalidPath);
    }
    // The path can contain `%2F` only under `escaped_slashes: keep`.
    let path =
        normalize_path(&result, EscapedSlashes::Keep).map_err(|_| RewriteError::InvalidPath)?;
    Ok(match path {
        Cow::Borrowed(_) => result,
        Cow::Owned(path) => path,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn substituted(pattern: &str, text: &str, path: &str) -> Result<String, RewriteError> {
        let pattern = pattern.parse().unwrap();
        let substitution = Substitution::new(&pattern, text).unwrap();
        let path = RequestPath::from_normalized(path.into());
        substitution.apply(&path).map(Cow::into_owned)
    }

    #[test]
    fn replaces_every_match() {
        for (pattern, text, path, result) in [
            // Envoy's own examples.
            (
                "^/service/([^/]+)(/.*)$",
                r"\2/instance/\1",
                "/service/foo/v1/api",
                "/v1/api/instance/foo",
            ),
            ("one", "two", "/xxx/one/yyy/one/zzz", "/xxx/two/yyy/two/zzz"),
            (
                "^(.*?)one(.*)$",
                r"\1two\2",
                "/xxx/one/yyy/one/zzz",
                "/xxx/two/yyy/one/zzz",
            ),
            ("(?i)/xxx/", "/yyy/", "/aaa/XxX/bbb", "/aaa/yyy/bbb"),
            ("x", "y", "/a", "/a"),
            (r"/(b)?c", r"/\1-\0", "/c", "/-/c"),
            ("^/old", "", "/old/a", "/a"),
            ("^", "/pre", "/a", "/pre/a"),
            // The result is normalized.
            ("b", "%2f%41", "/a/b", "/a/%2FA"),
        ] {
            let found = substituted(pattern, text, path);
            assert_eq!(found.as_deref(), Ok(result), "{pattern} {text} {path}");
        }
    }

    #[test]
    fn rejects_oversized_and_invalid_results() {
        let long = format!("/{}", "a".repeat(8000));
        for (pattern, text, path, error) in [
            ("^(.*)$", r"\1\1\1", &*long, RewriteError::TooLong),
            ("a", "b", &*long, RewriteError::TooManyMatches),
            ("^/a", "a", "/a", RewriteError::InvalidPath),
            ("^.*$", "", "/a", RewriteError::InvalidPath),
            ("a", "../..", "/a", RewriteError::InvalidPath),
            ("a", "%zz", "/a", RewriteError::InvalidPath),
            // Dots that were part of a name must not escape the directory.
            (
                "^/my-(.*)$",
                r"/public/\1",
                "/my-../admin",
                RewriteError::InvalidPath,
            ),
            (
                "^/my-(.*)5(.*)$",
                r"/public/\1e\2",
                "/my-.%25/admin",
                RewriteError::InvalidPath,
            ),
        ] {
            let found = substituted(pattern, text, path);
            assert_eq!(found, Err(error), "{pattern} {text}");
        }
    }

    #[test]
    fn rejects_invalid_substitutions() {
        let pattern = "(a)(b)".parse().unwrap();
        for (bad, part) in [
            (r"\3", "the expression has no group 3; it has 2"),
            (r"a\", "a `\\` without a digit"),
            (r"\x", "a `\\` without a digit"),
            ("a b", "' ' is not allowed in a path"),
            ("/a?b", "'?' is not allowed in a path"),
            ("a\r\nb", "is not allowed in a path"),
            (&"a".repeat(1025), "longer than 1024 bytes"),
        ] {
            let error = Substitution::new(&pattern, bad).unwrap_err();
            assert!(error.contains(part), "{bad}: {error}");
        }
    }

    #[test]
    fn substitutes_template_variables() {
        let from: PathTemplate = "/users/{id}/files/{*rest}".parse().unwrap();
        for (text, result) in [
            ("/f/{rest}", "/f/a/b.c/"),
            ("/{*rest}", "/a/b.c/"),
            ("/{id}/{id}", "/7/7"),
            ("/u-{id}.json", "/u-7.json"),
            ("/plain", "/plain"),
        ] {
            let text: TemplateText = text.parse().unwrap();
            let change = TemplateChange::new(&text, &from).unwrap();
            let found = change.apply(&RequestPath::from_normalized(
                "/users/7/files/a/b.c/".into(),
            ));
            assert_eq!(found.as_deref(), Ok(result), "{text}");
        }
        let invalid: TemplateText = "/{id}/{name}".parse().unwrap();
        assert_eq!(TemplateChange::new(&invalid, &from), Err("name"));
        for bad in [
            "a",
            "/{",
            "/{}",
            "/{*}",
            "/a?{id}",
            "/}",
            "/a b",
            "/a/../{id}",
        ] {
            assert!(bad.parse::<TemplateText>().is_err(), "{bad}");
        }
    }
}
