//! Regular expressions and path templates.
//!
//! Both are limited in size and match in linear time.
//!
//! An expression is compiled when it is parsed, unless a config of this process already has it. So
//! a request never waits for a compilation.

mod engine;
#[cfg(test)]
mod equivalence_tests;
mod literals;
mod syntax;
mod unicode;

use std::fmt;
use std::hash::{Hash, Hasher};
use std::str::FromStr;

use regex_automata::util::captures::Captures;

use super::interner::{Interned, Interner};
use super::{ValueError, text_form};
use crate::value::http::PathText;
use engine::{Matcher, Searcher};
use syntax::Expression;
pub(crate) use syntax::PATTERN_SIZE_MAX;

/// The maximum number of variables in a template. The route index may branch at each.
const VARIABLES_MAX: usize = 8;

static PATTERNS: Interner<str, Compiled> = Interner::new();
static SEARCH_PATTERNS: Interner<str, Searcher> = Interner::new();

/// A regular expression that must match a whole value, in RE2's syntax: no look-around and no
/// back-references, and so linear time. `\d`, `\w`, `\s` and `.` mean ASCII and bytes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Pattern(Interned<str, Compiled>);

struct Compiled {
    matcher: Matcher,
    start: Box<str>,
    literals: Box<[Box<[u8]>]>,
}

impl Pattern {
    /// The expression as it was written.
    pub fn as_str(&self) -> &str {
        self.0.key()
    }

    /// Whether all of `value` matches.
    pub fn matches(&self, value: &str) -> bool {
        self.0.matcher.matches(value.as_bytes())
    }

    /// The anchored expression, for use in a regex set.
    pub(crate) fn whole(&self) -> String {
        syntax::anchored(self.as_str())
    }

    /// The literal prefix of every matching path: whole segments, without a trailing slash.
    pub fn head(&self) -> Option<&str> {
        self.start().rsplit_once('/').map(|(head, _)| head)
    }

    /// The literal text that every matching path starts with. It is empty, or begins with a slash.
    pub fn start(&self) -> &str {
        &self.0.start
    }

    /// Whether some part accepts a lower-case letter but not its capital. Parses the expression again.
    pub(crate) fn requires_lowercase(&self) -> bool {
        syntax::parse_hir(self.as_str()).is_ok_and(|it| syntax::requires_lowercase(&it))
    }

    /// The substrings that every match contains, ignoring ASCII case. They are in lower case.
    pub(crate) fn literals(&self) -> &[Box<[u8]>] {
        &self.0.literals
    }
}

impl FromStr for Pattern {
    type Err = ValueError;

    fn from_str(text: &str) -> Result<Self, ValueError> {
        let compile = || {
            // Parse it unanchored first: `a)|(b` is invalid, but would parse inside the group.
            let expression = Expression::parse(text)?;
            expression.check_anchored()?;
            let literals = &expression.rest.literals;
            Ok(Compiled {
                matcher: Matcher::new(&expression)?,
                start: literals.path_start(&expression.prefix),
                literals: literals.substrings(&expression.prefix),
            })
        };
        PATTERNS.get_or_compile(text, compile).map(Self)
    }
}

impl fmt::Display for Pattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl Hash for Pattern {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.as_str().hash(state);
    }
}

text_form!(
    Pattern,
    "A regular expression in RE2's syntax that must match the whole value.",
    "^.{1,1024}$"
);

/// A regular expression that may match anywhere in a value, in RE2's syntax.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SearchPattern(Interned<str, Searcher>);

impl SearchPattern {
    pub(crate) fn as_str(&self) -> &str {
        self.0.key()
    }

    /// The number of groups, including the whole match.
    pub(crate) fn groups(&self) -> usize {
        self.0.groups()
    }

    /// Calls `visit` for each match in `value`, until that fails.
    pub(crate) fn try_for_each_match<E>(
        &self,
        value: &str,
        visit: impl FnMut(&Captures) -> Result<(), E>,
    ) -> Result<(), E> {
        self.0.try_for_each(value.as_bytes(), visit)
    }
}

impl FromStr for SearchPattern {
    type Err = ValueError;

    fn from_str(text: &str) -> Result<Self, ValueError> {
        let compile = || Searcher::new(&Expression::parse(text)?);
        SEARCH_PATTERNS.get_or_compile(text, compile).map(Self)
    }
}

impl fmt::Display for SearchPattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

text_form!(
    SearchPattern,
    "A regular expression in RE2 syntax that may match anywhere. Use `^` and `$` to anchor it.",
    "^.{1,1024}$"
);

/// A path with variables: `/users/{id}/files/{*rest}`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PathTemplate {
    text: Box<str>,
    segments: Box<[Segment]>,
}

/// One segment of a [`PathTemplate`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Segment {
    /// Exactly this segment.
    Literal(Box<str>),
    /// `{id}`: any non-empty segment.
    Variable,
    /// `{*rest}`: the non-empty remainder of the path.
    Rest,
}

impl PathTemplate {
    /// The template as it was written.
    pub fn as_str(&self) -> &str {
        &self.text
    }

    /// Whether `path` matches.
    pub fn matches(&self, path: &str) -> bool {
        let mut left = path.strip_prefix('/');
        for wanted in &self.segments {
            let Some(rest) = left else { return false };
            let (segment, after) = split_segment(rest);
            let is_valid = match wanted {
                Segment::Literal(literal) => **literal == *segment,
                Segment::Variable => !segment.is_empty(),
                Segment::Rest => return !rest.is_empty(),
            };
            if !is_valid {
                return false;
            }
            left = after;
        }
        left.is_none()
    }

    pub(crate) fn segments(&self) -> &[Segment] {
        &self.segments
    }

    /// The variables, as segment index and name.
    pub(crate) fn variables(&self) -> impl Iterator<Item = (usize, &str)> {
        let parts = self.text.split('/').skip(1).enumerate();
        parts.filter_map(|(index, part)| {
            let name = part.strip_prefix('{')?.strip_suffix('}')?;
            Some((index, name.strip_prefix('*').unwrap_or(name)))
        })
    }

    /// Whether this matches every path that `other` matches.
    pub(crate) fn covers(&self, other: &Self) -> bool {
        for (ours, theirs) in self.segments.iter().zip(&other.segments) {
            let is_empty = matches!(theirs, Segment::Literal(text) if text.is_empty());
            match (ours, theirs) {
                (Segment::Rest, _) => return !is_empty,
                (Segment::Variable, Segment::Literal(_)) if !is_empty => {}
                _ if ours == theirs => {}
                _ => return false,
            }
        }
        self.segments.len() == other.segments.len()
    }

    /// The literal prefix before the first variable, including its trailing slash.
    pub fn head(&self) -> &str {
        &self.text[..self.text.find('{').unwrap_or(self.text.len())]
    }

    /// A path that matches.
    pub fn example(&self) -> String {
        let segment = |segment: &Segment| match segment {
            Segment::Literal(literal) => format!("/{literal}"),
            Segment::Variable | Segment::Rest => "/x".to_owned(),
        };
        self.segments.iter().map(segment).collect()
    }
}

/// Splits off the first segment of the text after a slash.
pub(crate) fn split_segment(rest: &str) -> (&str, Option<&str>) {
    match rest.split_once('/') {
        Some((segment, after)) => (segment, Some(after)),
        None => (rest, None),
    }
}

impl FromStr for PathTemplate {
    type Err = ValueError;

    fn from_str(text: &str) -> Result<Self, ValueError> {
        let error =
            |what: &str| ValueError::new(format!("{text:?} is not a path template: {what}"));
        let mut names: Vec<&str> = Vec::new();
        let mut segments = Vec::new();
        let parts = text.strip_prefix('/').map(|rest| rest.split('/'));
        let parts = parts.ok_or_else(|| {
            error("it does not start with `/`; write it as /users/{id} or /files/{*rest}")
        })?;
        for part in parts {
            if segments.last() == Some(&Segment::Rest) {
                return Err(error("something follows a `{*rest}`; put that last"));
            }
            let Some(inner) = part.strip_prefix('{').and_then(|it| it.strip_suffix('}')) else {
                if part.contains(['{', '}']) {
                    return Err(error(
                        "a variable is a whole segment; write `{name}` between slashes, or use \
                         `path_regex`",
                    ));
                }
                segments.push(Segment::Literal(part.into()));
                continue;
            };
            let (name, segment) = match inner.strip_prefix('*') {
                Some(name) => (name, Segment::Rest),
                None => (inner, Segment::Variable),
            };
            let is_name = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'_';
            if name.is_empty() || !name.bytes().all(is_name) {
                return Err(error("a variable has no name; use letters, digits and `_`"));
            }
            if names.contains(&name) {
                return Err(error("two variables have the same name; rename one"));
            }
            names.push(name);
            segments.push(segment);
        }
        if names.is_empty() {
            return Err(error("it has no variable; use `path` instead"));
        }
        if names.len() > VARIABLES_MAX {
            return Err(error(&format!(
                "it has more than {VARIABLES_MAX} variables; use fewer"
            )));
        }
        let template = Self {
            text: text.into(),
            segments: segments.into(),
        };
        template.example().parse::<PathText>()?;
        Ok(template)
    }
}

impl fmt::Display for PathTemplate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

text_form!(
    PathTemplate,
    "A path with variables: `{name}` matches one segment, and a final `{*name}` matches the \
     rest.",
    "^/.*\\{.+\\}"
);

#[cfg(test)]
mod tests {
    use super::*;

    fn error<T: FromStr<Err = ValueError>>(text: &str) -> String {
        match text.parse::<T>() {
            Ok(_) => panic!("{text:?} is accepted"),
            Err(error) => error.to_string(),
        }
    }

    #[test]
    fn an_expression_must_match_the_whole_value() {
        let pattern: Pattern = "/a|/b[0-9]+".parse().unwrap();
        for (value, matches) in [
            ("/a", true),
            ("/b12", true),
            ("/ab", false),
            ("/x/a", false),
        ] {
            assert_eq!(pattern.matches(value), matches, "{value}");
        }
        // `\z` does not match before a trailing newline.
        assert!(!pattern.matches("/a\n"));
    }

    #[test]
    fn rejects_invalid_and_oversized_expressions() {
        for (bad, part) in [
            (
                "a)|(b",
                "is not a regular expression: unopened group; fix it",
            ),
            ("(a", "unclosed group"),
            (r"(a)\1", "backreferences are not supported"),
            ("(?=a)", "look-around"),
            (r"\p{Greek}", "Unicode not allowed here"),
            (
                "(?x)a # b",
                "cannot be anchored to match a whole value; remove a trailing comment",
            ),
            (
                "((a{1000}){1000}){1000}",
                "needs more than 256 KiB once it is compiled",
            ),
            ("[a-z]{100000}", "needs more than 256 KiB"),
            (&"a".repeat(1025), "longer than 1024 bytes"),
        ] {
            let error = error::<Pattern>(bad);
            assert!(error.contains(part) && !error.contains('\n'), "{error}");
        }
    }

    #[test]
    fn an_expression_is_shared_while_a_config_has_it() {
        const TEXT: &str = "^/only-in-this-test/(.*)$";
        let document = format!(
            "kind: VirtualHost\nname: a\ndomains: [a.test]\nroutes:\n\
             - match: {{ path_regex: '{TEXT}' }}\n  \
             redirect: {{ path_regex: {{ pattern: '{TEXT}', substitution: /b }} }}\n"
        );
        let config = crate::parse_documents("a.yaml", &document).unwrap();
        assert!(PATTERNS.get_or_compile(TEXT, || Err(())).is_ok());
        assert!(SEARCH_PATTERNS.get_or_compile(TEXT, || Err(())).is_ok());
        drop(config);
        assert!(!PATTERNS.contains(TEXT) && !SEARCH_PATTERNS.contains(TEXT));
    }

    #[test]
    fn extracts_the_literal_prefix() {
        for (text, head) in [
            ("/users/[0-9]+", Some("/users")),
            ("/users/a.*", Some("/users")),
            (r"/a/b\.c/(x|y)", Some("/a/b.c")),
            ("(/a/)(b|c)", Some("/a")),
            ("/.*", Some("")),
            ("^/a/b$", Some("/a")),
            ("(/a/|b)c", None),
            ("(?i)/a/b", Some("")),
            (".*/a", None),
            ("a/b", None),
            ("/a/?b", Some("")),
        ] {
            assert_eq!(text.parse::<Pattern>().unwrap().head(), head, "{text}");
        }
    }

    #[test]
    fn template_variables_match_whole_segments() {
        let template: PathTemplate = "/users/{id}/files/{*rest}".parse().unwrap();
        for (path, matches) in [
            ("/users/7/files/a", true),
            ("/users/7/files/a/b/", true),
            ("/users/7/files/", false),
            ("/users/7/files", false),
            ("/users//files/a", false),
            ("/users/7/x/a", false),
            ("/users/7", false),
            ("*", false),
        ] {
            assert_eq!(template.matches(path), matches, "{path}");
        }
        let one: PathTemplate = "/{id}".parse().unwrap();
        assert!(one.matches("/a") && !one.matches("/") && !one.matches("/a/"));
    }

    #[test]
    fn rejects_ambiguous_templates() {
        for (bad, part) in [
            ("users/{id}", "does not start with `/`"),
            ("/users", "it has no variable; use `path`"),
            ("/{*rest}/x", "something follows"),
            ("/{id}.json", "a variable is a whole segment"),
            ("/{}", "has no name"),
            ("/{a}/{a}", "two variables have the same name"),
            ("/a//{b}", "never matches"),
            ("/a/../{b}", "never matches"),
            (
                "/{a}/{b}/{c}/{d}/{e}/{f}/{g}/{h}/{i}",
                "more than 8 variables",
            ),
        ] {
            let error = error::<PathTemplate>(bad);
            assert!(error.contains(part), "{bad}: {error}");
        }
    }
}
