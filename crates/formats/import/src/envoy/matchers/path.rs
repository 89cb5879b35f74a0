//! Conditions on the path, and how two of them relate.

use proxy_config::{PathTemplate, PathText};

use super::text::{Test, escape, literal_start};

/// A condition on the path without its query.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Path {
    Any,
    Exact(String),
    /// Envoy's string prefix: `/api` also matches `/apis`.
    Prefix(String),
    /// Skein's `path_prefix`, on whole segments.
    Segments(String),
    /// Skein's `path_template`.
    Template(String),
    Regex(String),
}

/// The requests that meet two conditions.
pub(crate) enum Overlap<T> {
    Empty,
    Exactly(T),
    /// There may be some, but no single condition describes them.
    Inexpressible,
}

impl Path {
    /// `None` if the text can never match, because Skein normalizes paths first.
    pub(crate) fn of(test: Test) -> Option<Self> {
        let is_normal = |path: &str| path.parse::<PathText>().is_ok();
        match test {
            Test::Present => Some(Self::Any),
            Test::Prefix(prefix) if matches!(&*prefix, "" | "/") => Some(Self::Any),
            Test::Regex(regex) if matches!(&*regex, ".*" | "/.*" | "^/.*$") => Some(Self::Any),
            Test::Prefix(prefix) => {
                is_normal(&format!("{prefix}x")).then_some(Self::Prefix(prefix))
            }
            Test::Exact(path) => is_normal(&path).then_some(Self::Exact(path)),
            test => Some(Self::Regex(test.regex())),
        }
    }

    /// The field of a `match` or a rule, and its value.
    pub(super) fn entry(&self) -> Option<(&'static str, String)> {
        match self {
            Self::Any => None,
            Self::Exact(path) => Some(("path", path.clone())),
            Self::Segments(prefix) => Some(("path_prefix", prefix.clone())),
            Self::Template(template) => Some(("path_template", template.clone())),
            Self::Prefix(_) | Self::Regex(_) => Some(("path_regex", self.regex())),
        }
    }

    pub(crate) fn regex(&self) -> String {
        match self {
            Self::Any => ".*".to_owned(),
            Self::Exact(path) => escape(path),
            Self::Prefix(prefix) => format!("{}.*", escape(prefix)),
            Self::Segments(prefix) => format!("{}(?:/.*)?", escape(prefix)),
            Self::Template(template) => {
                let segment = |text: &str| match text.starts_with('{') {
                    true => "[^/]+".to_owned(),
                    false => escape(text),
                };
                let segments: Vec<_> = template.split('/').map(segment).collect();
                segments.join("/")
            }
            Self::Regex(regex) => regex.clone(),
        }
    }

    /// Whether this certainly matches every path that `other` matches.
    pub(super) fn covers(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Any, _) => true,
            (_, Self::Exact(path)) => self.matches(path),
            _ if self == other => true,
            (Self::Prefix(prefix), _) => other.start().starts_with(prefix.as_str()),
            (Self::Segments(prefix), _) => other.start().starts_with(&format!("{prefix}/")),
            _ => false,
        }
    }

    pub(super) fn and(&self, other: &Self) -> Overlap<Self> {
        if self.covers(other) {
            Overlap::Exactly(other.clone())
        } else if other.covers(self) {
            Overlap::Exactly(self.clone())
        } else if self.excludes(other) || other.excludes(self) {
            Overlap::Empty
        } else {
            Overlap::Inexpressible
        }
    }

    fn excludes(&self, other: &Self) -> bool {
        let (ours, theirs) = (self.start(), other.start());
        match (self, theirs.strip_prefix(&ours)) {
            (Self::Exact(path), _) => !other.matches(path),
            (Self::Segments(_), Some(rest)) => !rest.is_empty() && !rest.starts_with('/'),
            (_, Some(_)) => false,
            (_, None) => !ours.starts_with(&theirs),
        }
    }

    fn matches(&self, path: &str) -> bool {
        match self {
            Self::Any => true,
            Self::Exact(exact) => exact == path,
            Self::Prefix(prefix) => path.starts_with(prefix.as_str()),
            Self::Segments(prefix) => (path.strip_prefix(prefix.as_str()))
                .is_some_and(|rest| rest.is_empty() || rest.starts_with('/')),
            Self::Template(text) => text.parse().is_ok_and(|it: PathTemplate| it.matches(path)),
            Self::Regex(regex) => Test::Regex(regex.clone()).matches(path),
        }
    }

    /// The text with which every matching path starts.
    fn start(&self) -> String {
        match self {
            Self::Any => String::new(),
            Self::Exact(text) | Self::Prefix(text) | Self::Segments(text) => text.clone(),
            Self::Template(_) | Self::Regex(_) => literal_start(&self.regex()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_overlap_matches_the_paths_that_both_conditions_match() {
        let conditions = [
            Path::Any,
            Path::Exact("/a".into()),
            Path::Exact("/a/b".into()),
            Path::Prefix("/a".into()),
            Path::Prefix("/a/".into()),
            Path::Prefix("/ab".into()),
            Path::Segments("/a".into()),
            Path::Segments("/a/b".into()),
            Path::Segments("/ab".into()),
            Path::Template("/a/{x}".into()),
            Path::Regex("/a/b.*|/b".into()),
            Path::Regex("(?i)/ab.*".into()),
        ];
        let paths = [
            "/", "/a", "/a/", "/ab", "/AB", "/a/b", "/a/bc", "/a/b/c", "/b",
        ];
        for (one, other) in conditions
            .iter()
            .flat_map(|a| conditions.iter().map(move |b| (a, b)))
        {
            let overlap = one.and(other);
            for path in paths {
                let expected = one.matches(path) && other.matches(path);
                match &overlap {
                    Overlap::Empty => assert!(!expected, "{one:?} {other:?} {path}"),
                    Overlap::Exactly(both) => assert_eq!(both.matches(path), expected, "{path}"),
                    Overlap::Inexpressible => {}
                }
            }
        }
    }
}
