//! The conditions that routes can express, and the requests that meet them.

use std::rc::Rc;

use proxy_config::{Network, NetworkSet, PathText};
use serde_json::{Value, json};

use super::pattern::{Regex, is_unreserved, packed, path_byte};
use crate::value::without_defaults;

/// A set of decoded paths.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Paths {
    Exact(Rc<str>),
    /// Not segment by segment: `/api` includes `/apis`.
    Prefix(Rc<str>),
    Regex(Rc<Regex>),
}

impl Paths {
    pub(super) fn start(&self) -> &str {
        match self {
            Self::Exact(text) | Self::Prefix(text) => text,
            Self::Regex(regex) if regex.start.is_empty() => "/",
            Self::Regex(regex) => &regex.start,
        }
    }

    pub(super) fn contains(&self, path: &str) -> Result<bool, String> {
        match self {
            Self::Exact(text) => Ok(**text == *path),
            Self::Prefix(text) => Ok(path.starts_with(&**text)),
            Self::Regex(regex) => regex.matches(path),
        }
    }

    /// The expression for the same paths, normalized.
    fn to_regex(&self) -> String {
        let literal = |text: &str| String::from_iter(text.bytes().map(path_byte));
        match self {
            Self::Exact(path) => literal(path),
            Self::Prefix(text) => literal(text) + ".*",
            Self::Regex(regex) => regex.for_paths(),
        }
    }

    /// `false` if in doubt.
    pub(super) fn covers(&self, other: &Self) -> bool {
        self == other
            || match (self, other) {
                (_, Self::Exact(path)) => self.contains(path) == Ok(true),
                (Self::Exact(_), _) => false,
                (Self::Prefix(text), _) => other.start().starts_with(&**text),
                (Self::Regex(regex), _) => {
                    other.start().starts_with(&regex.start)
                        && regex.after(other.start()).is_ok_and(|it| it.is_anything())
                }
            }
    }

    /// The paths that are in the set once their prefix `from` is replaced by `to`.
    pub(super) fn before_rewrite(&self, from: &str, to: &str) -> Result<Option<Self>, String> {
        let moved = |text: &str| {
            text.strip_prefix(to)
                .map(|rest| Rc::from(format!("{from}{rest}")))
        };
        Ok(match self {
            _ if self.covers(&Self::Prefix(to.into())) => Some(Self::Prefix(from.into())),
            Self::Exact(text) => moved(text).map(Self::Exact),
            Self::Prefix(text) => moved(text).map(Self::Prefix),
            Self::Regex(regex) => match regex.after(to)? {
                rest if rest.is_nothing() => None,
                rest => Some(Self::Regex(rest.prefixed(from)?.into())),
            },
        })
    }

    fn intersection(&self, other: &Self) -> Result<Option<Self>, String> {
        match (self, other) {
            _ if other.covers(self) => Ok(Some(self.clone())),
            _ if self.covers(other) => Ok(Some(other.clone())),
            (Self::Exact(path), set) | (set, Self::Exact(path)) => set.contains(path).map(|_| None),
            (Self::Prefix(text), set) | (set, Self::Prefix(text)) => set.before_rewrite(text, text),
            (Self::Regex(one), Self::Regex(two)) => {
                for (regex, set) in [(one, other), (two, self)] {
                    let rest = regex.after(self.start().max(other.start()))?;
                    if rest.is_nothing() {
                        return Ok(None);
                    } else if regex.after(&regex.start)?.is_anything() {
                        return set.before_rewrite(&regex.start, &regex.start);
                    }
                }
                match one.compare(two) {
                    Some([_, _, false]) => Ok(None),
                    Some([false, ..]) => Ok(Some(self.clone())),
                    Some([_, false, _]) => Ok(Some(other.clone())),
                    _ => Err(format!(
                        "a route cannot require both {} and {}",
                        one.text, two.text
                    )),
                }
            }
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Test {
    Path(Paths),
    Methods(Vec<String>),
    /// A name of `match.parts`, and the expressions of which one must match. There is at least one.
    Part(String, Rc<[Rc<Regex>]>),
    Client(Rc<NetworkSet>),
}

/// Whether one of `regexes` matches the only value that `known` allows; `None` if in doubt.
fn outcome_for(known: &[Rc<Regex>], regexes: &[Rc<Regex>]) -> Option<bool> {
    let [only] = known else { return None };
    any_matches(regexes, only.as_literal()?).ok()
}

pub(super) fn any_matches(regexes: &[Rc<Regex>], value: &str) -> Result<bool, String> {
    regexes
        .iter()
        .try_fold(false, |found, it| Ok(found || it.matches(value)?))
}

/// The ranges of `inner` that lie within `outer`.
fn within(inner: &NetworkSet, outer: &NetworkSet) -> Vec<Network> {
    let is_within = |range: &Network| {
        outer
            .find(range.first_address())
            .is_some_and(|it| it.prefix_len() <= range.prefix_len())
    };
    inner.networks().iter().copied().filter(is_within).collect()
}

/// The requests that pass some tests.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Region {
    pub(super) paths: Paths,
    pub(super) others: Vec<Test>,
}

impl Region {
    pub(super) fn all() -> Self {
        Self {
            paths: Paths::Prefix("/".into()),
            others: Vec::new(),
        }
    }

    pub(super) fn implies(&self, test: &Test) -> bool {
        if let Test::Path(paths) = test
            && paths.covers(&self.paths)
        {
            return true;
        }
        self.others.iter().any(|own| match (own, test) {
            (Test::Methods(own), Test::Methods(all)) => own.iter().all(|it| all.contains(it)),
            (Test::Client(own), Test::Client(all)) => all.covers(own),
            (Test::Part(one, own), Test::Part(two, all)) => {
                one == two && (own == all || outcome_for(own, all) == Some(true))
            }
            _ => own == test,
        })
    }

    pub(super) fn covers(&self, other: &Self) -> bool {
        self.paths.covers(&other.paths) && self.others.iter().all(|it| other.implies(it))
    }

    /// `None` if no request remains. The test is not implied.
    pub(super) fn narrowed(&self, test: &Test) -> Option<Self> {
        let (mut others, mut test) = (self.others.clone(), test.clone());
        // Paths that cannot be combined into one condition remain two.
        if let Test::Path(paths) = &test
            && let Ok(both) = self.paths.intersection(paths)
        {
            return both.map(|paths| Self { paths, others });
        }
        for own in &self.others {
            let is_disjoint = match (own, &mut test) {
                (Test::Methods(own), Test::Methods(new)) => {
                    new.retain(|it| own.contains(it));
                    new.is_empty()
                }
                (Test::Client(own), Test::Client(new)) => {
                    *new = NetworkSet::new(&[within(own, new), within(new, own)].concat()).into();
                    new.networks().is_empty()
                }
                (Test::Part(one, own), Test::Part(two, new)) => {
                    *one == *two
                        && outcome_for(own, new).or_else(|| outcome_for(new, own)) == Some(false)
                }
                _ => false,
            };
            if is_disjoint {
                return None;
            }
        }
        others.push(test);
        Some(Self {
            paths: self.paths.clone(),
            others,
        })
    }

    /// A route's `match`. `is_taken` reports whether earlier routes leave no request for a path.
    pub(super) fn to_match(&self, is_taken: impl Fn(&str) -> bool) -> Value {
        let is_plain =
            |text: &str| text.bytes().all(is_unreserved) && text.parse::<PathText>().is_ok();
        let mut fields = match &self.paths {
            Paths::Exact(path) if is_plain(path) => json!({"path": &**path}),
            Paths::Prefix(text) => match text.strip_suffix('/') {
                Some("") => json!({}),
                Some(bare) if is_plain(text) && is_taken(bare) => json!({"path_prefix": bare}),
                _ => json!({"path_regex": self.paths.to_regex()}),
            },
            paths => json!({"path_regex": paths.to_regex()}),
        };
        let mut parts = Vec::new();
        for test in &self.others {
            match test {
                Test::Path(paths) => {
                    parts.push(json!({"name": ":path", "regexes": [paths.to_regex()]}))
                }
                Test::Methods(methods) => fields["methods"] = json!(methods),
                Test::Client(ranges) => {
                    fields["client_ips"] =
                        ranges.networks().iter().map(Network::to_string).collect()
                }
                Test::Part(name, regexes) => {
                    let texts = regexes.iter().map(|it| {
                        if name == ":path" {
                            it.for_paths()
                        } else {
                            it.text.clone()
                        }
                    });
                    parts.push(json!({"name": name, "regexes": packed(texts)}));
                }
            }
        }
        fields["parts"] = parts.into();
        without_defaults(fields)
    }
}
