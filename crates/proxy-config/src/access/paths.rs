//! Examples of the paths and values that conditions match.

use std::collections::BTreeSet;

use regex_syntax::ParserBuilder;
use regex_syntax::hir::{Class, Hir, HirKind};

use super::findings::Findings;
use crate::matching::conditions::{Conditions, PathCondition};
use crate::matching::value::ValueCondition;
use crate::value::pattern::Pattern;

/// A segment or value that no config has a reason to name.
pub(super) const OTHER: &str = "~any";
/// The most examples of one regular expression.
const TEXTS_MAX: usize = 32;

/// Paths within each condition, and within the overlap of a pattern with another condition.
pub(super) fn paths(
    conditions: &[&Conditions],
    findings: &mut Findings,
) -> Option<BTreeSet<String>> {
    let parts = conditions
        .iter()
        .flat_map(|it| &it.parts)
        .filter(|it| matches!(&*it.name, ":path" | ":target"));
    let further = Vec::from_iter(
        parts
            .flat_map(|it| &it.regexes)
            .map(|it| PathCondition::Regex(Box::new(it.clone()))),
    );
    let conditions = || conditions.iter().map(|it| &it.path).chain(&further);
    let mut bases = BTreeSet::from_iter(paths_of(&PathCondition::Any));
    bases.extend(conditions().flat_map(paths_of));
    let mut all = bases.clone();
    let mut seen = BTreeSet::new();
    for condition in conditions() {
        let head = head(condition);
        let is_pattern = matches!(
            condition,
            PathCondition::Template(_) | PathCondition::Regex(_)
        );
        if !is_pattern || !seen.insert(condition.to_string()) {
            continue;
        }
        let own = paths_of(condition);
        for base in bases
            .range(head.to_owned()..)
            .take_while(|it| it.starts_with(head))
        {
            findings.spend(own.len())?;
            let base = base.trim_end_matches('/');
            for path in &own {
                let rest = path.split('/').skip(base.split('/').count());
                let overlaid = Vec::from_iter(base.split('/').chain(rest)).join("/");
                let both = [overlaid, format!("{base}{path}")];
                all.extend(both.into_iter().filter(|it| condition.matches(it)));
            }
        }
    }
    Some(all)
}

/// Text that every matching path starts with.
pub(super) fn head(condition: &PathCondition) -> &str {
    match condition {
        PathCondition::Any => "",
        PathCondition::Prefix(path) | PathCondition::Exact(path) => path.trim_end_matches('/'),
        PathCondition::Template(template) => template.head(),
        PathCondition::Regex(pattern) => pattern.head().unwrap_or_default(),
    }
}

fn paths_of(condition: &PathCondition) -> Vec<String> {
    let below = |path: &str| {
        let path = path.trim_end_matches('/');
        vec![
            path.to_owned(),
            format!("{path}/{OTHER}"),
            format!("{path}/{OTHER}/{OTHER}"),
        ]
    };
    let paths = match condition {
        PathCondition::Any => below("/"),
        PathCondition::Prefix(prefix) => below(prefix),
        PathCondition::Exact(path) => vec![path.to_string()],
        PathCondition::Template(template) => {
            let mut paths = below(&template.example());
            paths.push(template.example());
            paths
        }
        PathCondition::Regex(pattern) => texts(pattern),
    };
    let absolute = paths
        .iter()
        .map(|it| format!("/{}", it.trim_start_matches('/')));
    absolute.filter(|it| condition.matches(it)).collect()
}

/// Values that meet the condition.
pub(super) fn values(condition: &ValueCondition) -> Vec<String> {
    vec![match condition {
        ValueCondition::Present => OTHER.to_owned(),
        ValueCondition::Exact(text) => text.to_string(),
        ValueCondition::Prefix(text) => format!("{text}{OTHER}"),
        ValueCondition::Suffix(text) => format!("{OTHER}{text}"),
        ValueCondition::Contains(text) => format!("{OTHER}{text}{OTHER}"),
        ValueCondition::Regex(pattern) => return texts(pattern),
    }]
}

fn texts(pattern: &Pattern) -> Vec<String> {
    let mut parser = ParserBuilder::new().unicode(false).utf8(false).build();
    parser
        .parse(pattern.as_str())
        .map(|it| expand(&it))
        .unwrap_or_default()
}

fn expand(hir: &Hir) -> Vec<String> {
    let mut all: Vec<String> = match hir.kind() {
        HirKind::Empty | HirKind::Look(_) => vec![String::new()],
        HirKind::Literal(literal) => vec![String::from_utf8_lossy(&literal.0).into_owned()],
        HirKind::Class(class) => {
            let contains = |byte: &u8| match class {
                Class::Bytes(class) => class
                    .iter()
                    .any(|it| (it.start()..=it.end()).contains(byte)),
                Class::Unicode(class) => class
                    .iter()
                    .any(|it| (it.start()..=it.end()).contains(&char::from(*byte))),
            };
            let bytes = (b' '..=b'~').rev().filter(contains).take(2);
            bytes.map(|it| char::from(it).to_string()).collect()
        }
        HirKind::Capture(capture) => expand(&capture.sub),
        HirKind::Repetition(repetition) => {
            let times = repetition.min.max(1) as usize;
            let some = expand(&repetition.sub)
                .into_iter()
                .map(|it| it.repeat(times));
            some.chain((repetition.min == 0).then(String::new))
                .collect()
        }
        HirKind::Alternation(branches) => branches.iter().flat_map(expand).collect(),
        HirKind::Concat(parts) => {
            let choices = Vec::from_iter(parts.iter().map(expand));
            variations(&choices).iter().map(|it| it.concat()).collect()
        }
    };
    all.truncate(TEXTS_MAX);
    all
}

/// Lists with one entry of each choice, so that every entry occurs: the first of all, and then one
/// changed at a time.
pub(super) fn variations<T: Clone>(choices: &[Vec<T>]) -> Vec<Vec<T>> {
    let first: Option<Vec<T>> = choices.iter().map(|it| it.first().cloned()).collect();
    let Some(first) = first else {
        return Vec::new();
    };
    let mut all = vec![first.clone()];
    for (index, choice) in choices.iter().enumerate() {
        for entry in &choice[1..] {
            let mut varied = first.clone();
            varied[index] = entry.clone();
            all.push(varied);
        }
    }
    all
}
