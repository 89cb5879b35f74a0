//! Paths that are made of others: by a regular expression, or from the variables of a template.
//!
//! Owns how large and how dear that may become, and that what comes out is a valid path.
//! Never sees a query.

use std::borrow::Cow;
use std::fmt;
use std::ops::Range;
use std::str::FromStr;

use regex::bytes::Regex;

use crate::value::path::{EscapedSlashes, RequestPath, Rewritten, normalize_path};
use crate::value::pattern::{PathTemplate, Segment, compile, split_segment};
use crate::value::{ValueError, text_form};

/// A path that comes out longer is refused.
const PATH_BYTES_MAX: usize = 16 * 1024;
/// So many places of a path are replaced at most. Each may cost a look at all of it.
const MATCHES_MAX: usize = 32;
/// The longest substitution.
const SUBSTITUTION_BYTES_MAX: usize = 1024;

/// Why no path comes out.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum RewriteError {
    /// More bytes than a target may have.
    #[error("the rewritten path would be longer than 16 KiB")]
    TooLong,
    /// The expression matches in too many places.
    #[error("the expression matches in more than 32 places")]
    TooManyMatches,
    /// What comes out is no path.
    #[error("what comes out is no path")]
    InvalidPath,
}

/// A regular expression that may match anywhere in a value, in RE2's syntax.
#[derive(Debug, Clone)]
pub struct SearchPattern {
    text: Box<str>,
    regex: Regex,
}

impl FromStr for SearchPattern {
    type Err = ValueError;

    fn from_str(text: &str) -> Result<Self, ValueError> {
        Ok(Self {
            text: text.into(),
            regex: compile(text)?,
        })
    }
}

impl fmt::Display for SearchPattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl PartialEq for SearchPattern {
    fn eq(&self, other: &Self) -> bool {
        self.text == other.text
    }
}

impl Eq for SearchPattern {}

text_form!(
    SearchPattern,
    "A regular expression in RE2's syntax that may match anywhere; `^` and `$` are the ends.",
    "^.{1,1024}$"
);

/// What stands for each place where an expression matches (Envoy's `regex_rewrite`).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Substitution {
    pattern: SearchPattern,
    parts: Box<[Piece]>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Piece {
    Text(Box<str>),
    /// What this group of the expression matched; 0: all of it.
    Group(usize),
}

impl Substitution {
    /// Reads `text`, in which `\1` stands for the first group, `\0` for all that matched, and `\\`
    /// for a backslash.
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
                        "{character:?} cannot stand in a path; leave it out, or escape it as %20"
                    ));
                }
                plain.push(character);
                continue;
            }
            let group = rest.next().and_then(|digit| digit.to_digit(10));
            let group = group.ok_or("a `\\` without a digit; write \\1 for the first group")?;
            let group = group as usize;
            let groups = pattern.regex.captures_len();
            if group >= groups {
                return Err(format!(
                    "there is no group {group} in the expression; it has {}",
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

    /// The path with every place replaced.
    pub(crate) fn apply<'a>(
        &self,
        path: &'a RequestPath<'_>,
    ) -> Result<Cow<'a, str>, RewriteError> {
        let mut result = Rewritten::new(path);
        let mut end = 0;
        let matches = self.pattern.regex.captures_iter(path.normalized.as_bytes());
        for (count, found) in matches.enumerate() {
            if count == MATCHES_MAX {
                return Err(RewriteError::TooManyMatches);
            }
            let whole = found.get(0).ok_or(RewriteError::InvalidPath)?.range();
            result.push_part(end..whole.start);
            end = whole.end;
            for part in &self.parts {
                match part {
                    Piece::Text(text) => result.push_text(text),
                    Piece::Group(group) => {
                        result.push_part(found.get(*group).map_or(0..0, |group| group.range()));
                    }
                }
            }
            if result.len() > PATH_BYTES_MAX {
                return Err(RewriteError::TooLong);
            }
        }
        if end == 0 && result.len() == 0 {
            return Ok(Cow::Borrowed(path.full()));
        }
        result.push_part(end..path.normalized.len());
        result.finish(normalize_rewritten).map(Cow::Owned)
    }
}

/// A path made of the variables of the route's template, as it is written: `/v2/{id}/{rest}`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TemplateText {
    text: Box<str>,
    /// The text before, and the name after it; the last name is empty.
    parts: Box<[(Box<str>, Box<str>)]>,
}

impl FromStr for TemplateText {
    type Err = ValueError;

    fn from_str(text: &str) -> Result<Self, ValueError> {
        let error = |what: &str| ValueError::new(format!("{text:?} is not a path to make: {what}"));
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
            return Err(error("it is no path; write it as /v2/{id}"));
        }
        // With anything for the variables.
        if let Err(why) = normalize_path(&texts.join("x"), EscapedSlashes::Keep) {
            return Err(error(&format!("{why}; correct that")));
        }
        if has_dots(&texts.join("x")) {
            return Err(error("it has a segment of dots; write where that leads"));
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
    "A path in which `{name}` stands for what the route's `path_template` has there.",
    "^/[^?#]*$"
);

/// A [`TemplateText`] with the places of its variables.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TemplateChange {
    parts: Box<[(Box<str>, Option<Capture>)]>,
}

/// Where a path has what a variable stands for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Capture {
    /// The number of the segment, from 0.
    segment: usize,
    /// All from there on.
    rest: bool,
}

impl TemplateChange {
    /// The change for paths of the form `from`; the name that `from` does not have, if there is one.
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

    /// The path that it makes of one of the right form.
    pub(crate) fn apply(&self, path: &RequestPath<'_>) -> Result<String, RewriteError> {
        let mut result = Rewritten::new(path);
        for (text, capture) in &self.parts {
            result.push_text(text);
            if let Some(position) = capture {
                result.push_part(position.range_in(&path.normalized));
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
    // A client's dots that were part of a name would lead out of the folder that the config means.
    if has_dots(&result) {
        return Err(RewriteError::InvalidPath);
    }
    // `%2F` is there only where Defaults keep it.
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
    fn every_place_is_replaced_and_the_rest_stays() {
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
            // What comes out is in the one form.
            ("b", "%2f%41", "/a/b", "/a/%2FA"),
        ] {
            let found = substituted(pattern, text, path);
            assert_eq!(found.as_deref(), Ok(result), "{pattern} {text} {path}");
        }
    }

    #[test]
    fn what_grows_too_large_or_is_no_path_is_told() {
        let long = format!("/{}", "a".repeat(8000));
        for (pattern, text, path, error) in [
            ("^(.*)$", r"\1\1\1", &*long, RewriteError::TooLong),
            ("a", "b", &*long, RewriteError::TooManyMatches),
            ("^/a", "a", "/a", RewriteError::InvalidPath),
            ("^.*$", "", "/a", RewriteError::InvalidPath),
            ("a", "../..", "/a", RewriteError::InvalidPath),
            ("a", "%zz", "/a", RewriteError::InvalidPath),
            // What was a part of a name does not lead out of the folder.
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
    fn a_substitution_names_groups_that_are_there() {
        let pattern = "(a)(b)".parse().unwrap();
        for (bad, part) in [
            (r"\3", "there is no group 3 in the expression; it has 2"),
            (r"a\", "a `\\` without a digit"),
            (r"\x", "a `\\` without a digit"),
            ("a b", "' ' cannot stand in a path"),
            ("/a?b", "'?' cannot stand in a path"),
            ("a\r\nb", "cannot stand in a path"),
            (&"a".repeat(1025), "longer than 1024 bytes"),
        ] {
            let error = Substitution::new(&pattern, bad).unwrap_err();
            assert!(error.contains(part), "{bad}: {error}");
        }
    }

    #[test]
    fn variables_of_a_template_go_where_they_are_named() {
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
