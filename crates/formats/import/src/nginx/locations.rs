//! Puts the locations of a block in an order in which the first match is the one that nginx picks.

use std::cmp::Reverse;
use std::collections::{HashMap, HashSet};

use super::condition::Paths;
use super::pattern::Regex;
use super::syntax::Directive;

pub(super) struct Entry<'a> {
    pub(super) location: &'a Directive,
    pub(super) paths: Paths,
    pub(super) role: Role,
}

#[derive(PartialEq, Eq)]
pub(super) enum Role {
    Exact,
    /// The path of a proxied location without its final slash, which is redirected.
    AddSlash,
    /// The expressions of the block must still be tried after this prefix.
    EarlyPrefix,
    Prefix,
    /// With an error, `paths` includes at least what the expression matches.
    Regex(Option<String>),
}

/// The modifier and the path, which need no space between them.
pub(super) fn split(location: &Directive) -> (&str, &str) {
    let first = location.arg(0);
    if location.args.len() == 2 {
        return (first, location.arg(1));
    }
    let mut modifiers = ["=", "~*", "~", "^~", "@"].into_iter();
    modifiers
        .find_map(|it| Some((it, first.strip_prefix(it)?)))
        .unwrap_or(("", first))
}

/// Expressions beat prefixes, except for `^~` and for what is nested. So only those prefixes, and
/// the longer ones that take their place, come before the expressions.
pub(super) fn ordered(block: &Directive) -> Vec<Entry<'_>> {
    let all = || block.all("location").map(|it| (it, split(it)));
    let literal: HashSet<_> = all()
        .filter(|it| !it.1.0.starts_with('~'))
        .map(|it| it.1.1)
        .collect();
    let early = all().filter(|(it, (modifier, _))| {
        *modifier == "^~" || (modifier.is_empty() && it.get("location").is_some())
    });
    let early: HashSet<_> = early.map(|it| it.1.1).collect();
    let exact = all().filter(|it| it.1.0 == "=").map(|it| (it.1.1, it.0));
    let exact: HashMap<_, _> = exact.collect();
    let mut ranked = Vec::new();
    for (location, (modifier, path)) in all() {
        let mut add = |rank: (u8, usize), paths, role| {
            ranked.push((
                (rank.0, Reverse(rank.1)),
                Entry {
                    location,
                    paths,
                    role,
                },
            ))
        };
        let is_early = || {
            (0..=path.len())
                .filter_map(|end| path.get(..end))
                .any(|it| early.contains(it))
        };
        match modifier {
            "@" => continue,
            "~" | "~*" => {
                match Regex::search(path, modifier == "~*") {
                    Ok(regex) => add((2, 0), Paths::Regex(regex.into()), Role::Regex(None)),
                    Err(error) => add((2, 0), Paths::Prefix("/".into()), Role::Regex(Some(error))),
                }
                continue;
            }
            "=" => add((0, 0), Paths::Exact(path.into()), Role::Exact),
            "^~" => add((1, path.len()), Paths::Prefix(path.into()), Role::Prefix),
            _ if is_early() => add(
                (1, path.len()),
                Paths::Prefix(path.into()),
                Role::EarlyPrefix,
            ),
            _ => add((3, path.len()), Paths::Prefix(path.into()), Role::Prefix),
        }
        if let Some(bare) = path
            .strip_suffix('/')
            .filter(|it| !it.is_empty() && !literal.contains(it))
            && forwards(location)
        {
            // An exact location for the same path supplies the redirect's settings.
            let entry = Entry {
                location: exact.get(path).copied().unwrap_or(location),
                paths: Paths::Exact(bare.into()),
                role: Role::AddSlash,
            };
            ranked.push(((0, Reverse(0)), entry));
        }
    }
    ranked.sort_by_key(|it| it.0);
    ranked.into_iter().map(|it| it.1).collect()
}

pub(super) fn forwards(location: &Directive) -> bool {
    location
        .children()
        .iter()
        .any(|it| it.name.ends_with("_pass"))
}
