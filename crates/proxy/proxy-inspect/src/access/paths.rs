//! Examples of the paths and values that conditions match.

use std::collections::{BTreeMap, BTreeSet};

use proxy_config::{Conditions, PathCondition, Pattern, ValueCondition};
use regex_syntax::ParserBuilder;
use regex_syntax::hir::{Class, Hir, HirKind};

use super::findings::{CONDITIONS_PER_STEP, Findings};

/// A segment or value that no config has a reason to name.
pub(super) const OTHER: &str = "~any";
/// The most examples of one regular expression, besides one for each alternative.
const TEXTS_MAX: usize = 32;
/// An ACME client needs this path without TLS.
pub(super) const ACME_PATH: &str = "/.well-known/acme-challenge";

/// A distinct condition on the path or the target.
struct Selector {
    condition: PathCondition,
    examples: Vec<String>,
    /// The queries of the examples, each with its `?`.
    queries: BTreeSet<String>,
}

/// Selectors by the whole segments that their paths start with.
struct Selectors(BTreeMap<String, Vec<Selector>>);

impl Selectors {
    fn new(conditions: &[&Conditions], findings: &mut Findings) -> Option<Self> {
        let of_parts = conditions
            .iter()
            .flat_map(|it| &it.parts)
            .filter(|it| matches!(&*it.name, ":path" | ":target"))
            .flat_map(|it| &it.regexes)
            .map(|it| PathCondition::Regex(Box::new(it.clone())));
        let of_paths = conditions.iter().map(|it| it.path.clone());
        let (mut all, mut seen) = (BTreeMap::<String, Vec<Selector>>::new(), BTreeSet::new());
        for condition in of_paths.chain(of_parts).chain([PathCondition::Any]) {
            if !seen.insert(condition.to_string()) {
                continue;
            }
            let examples = paths_of(&condition);
            findings.spend(examples.len())?;
            let queries = examples
                .iter()
                .filter_map(|it| it.find('?').map(|at| it[at..].to_owned()))
                .collect();
            let start = without_query(head(&condition))
                .trim_end_matches('/')
                .to_owned();
            all.entry(start).or_default().push(Selector {
                condition,
                examples,
                queries,
            });
        }
        Some(Self(all))
    }

    /// The selectors that `path` meets, each with the query that it needs for that.
    fn class(&self, path: &str, findings: &mut Findings) -> Option<Vec<(*const Selector, &str)>> {
        let ends = path.match_indices('/').map(|it| it.0).chain([path.len()]);
        let (mut class, mut checks) = (Vec::new(), 0);
        for selector in ends.filter_map(|end| self.0.get(&path[..end])).flatten() {
            checks += 1 + selector.queries.len();
            if selector.condition.matches(path) {
                class.push((std::ptr::from_ref(selector), ""));
            }
            for query in &selector.queries {
                if selector.condition.matches(&format!("{path}{query}")) {
                    class.push((std::ptr::from_ref(selector), query.as_str()));
                }
            }
        }
        findings.spend(1 + checks / CONDITIONS_PER_STEP)?;
        Some(class)
    }
}

fn without_query(target: &str) -> &str {
    target.split_once('?').map_or(target, |it| it.0)
}

/// Paths that start with `scope`, within each condition and within the overlap of a pattern with
/// another condition. Of the paths that meet the same conditions, only one is returned.
pub(super) fn paths(
    conditions: &[&Conditions],
    scope: &[u8],
    findings: &mut Findings,
) -> Option<Vec<String>> {
    let selectors = Selectors::new(conditions, findings)?;
    let examples = selectors.0.values().flatten().flat_map(|it| &it.examples);
    let mut all = BTreeSet::from_iter(examples.map(|it| without_query(it).to_owned()));
    let (mut bases, mut seen) = (BTreeSet::new(), BTreeSet::new());
    for path in &all {
        let depth = path.trim_end_matches('/').split('/').count();
        // A path outside the scope cannot stand for one within it.
        let is_in_scope = path.as_bytes().starts_with(scope);
        if seen.insert((selectors.class(path, findings)?, depth, is_in_scope)) {
            bases.insert(path.clone());
        }
    }
    for selector in selectors.0.values().flatten() {
        let condition = &selector.condition;
        if !matches!(
            condition,
            PathCondition::Template(_) | PathCondition::Regex(_)
        ) {
            continue;
        }
        // What is laid over any other base lacks the condition's start.
        let (head, start) = (head(condition), without_query(start(condition)));
        let parents = [bases.get(head), bases.get(&format!("{head}/"))];
        let below = bases.range(start.to_owned()..);
        let below = below.take_while(|it| it.starts_with(start));
        for base in parents.into_iter().flatten().chain(below) {
            findings.spend(selector.examples.len())?;
            let base = base.trim_end_matches('/');
            for path in &selector.examples {
                let rest = path.split('/').skip(base.split('/').count());
                let overlaid = Vec::from_iter(base.split('/').chain(rest)).join("/");
                let both = [overlaid, format!("{base}{path}")];
                let matching = both.iter().filter(|it| condition.matches(it));
                all.extend(matching.map(|it| without_query(it).to_owned()));
            }
        }
    }
    let (mut distinct, mut seen) = (Vec::new(), BTreeSet::new());
    for path in all {
        if path.as_bytes().starts_with(scope)
            && seen.insert((
                selectors.class(&path, findings)?,
                path.starts_with(ACME_PATH),
            ))
        {
            distinct.push(path);
        }
    }
    Some(distinct)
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

/// Like [`head`], but it may end within a segment.
pub(super) fn start(condition: &PathCondition) -> &str {
    match condition {
        PathCondition::Regex(pattern) => pattern.start(),
        _ => head(condition),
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

pub(super) fn texts(pattern: &Pattern) -> Vec<String> {
    let limit = TEXTS_MAX + pattern.as_str().matches('|').count();
    let mut parser = ParserBuilder::new().unicode(false).utf8(false).build();
    parser
        .parse(pattern.as_str())
        .map(|it| expand(&it, limit))
        .unwrap_or_default()
}

fn expand(hir: &Hir, limit: usize) -> Vec<String> {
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
        HirKind::Capture(capture) => expand(&capture.sub, limit),
        HirKind::Repetition(repetition) => {
            let times = repetition.min.max(1) as usize;
            let some = expand(&repetition.sub, limit)
                .into_iter()
                .map(|it| it.repeat(times));
            some.chain((repetition.min == 0).then(String::new))
                .collect()
        }
        HirKind::Alternation(branches) => {
            // Every branch gets one example before any gets a second.
            let ranked = branches
                .iter()
                .flat_map(|it| expand(it, limit).into_iter().enumerate());
            let mut ranked = Vec::from_iter(ranked);
            ranked.sort_by_key(|it| it.0);
            ranked.into_iter().map(|it| it.1).collect()
        }
        HirKind::Concat(parts) => {
            let choices = Vec::from_iter(parts.iter().map(|it| expand(it, limit)));
            variations(&choices).iter().map(|it| it.concat()).collect()
        }
    };
    all.truncate(limit);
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
