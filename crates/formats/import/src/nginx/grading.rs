//! Grades an inexact test by what it decides, once all routes of its server are known.
//!
//! A test is harmless only if both outcomes lead to the same routes, apart from caching, compression
//! and logging. Otherwise the requests that it may misjudge are refused, or the import is blocked.

use std::collections::{BTreeMap, HashSet};

use serde_json::{Value, json};

use super::condition::{Region, Test};
use super::directives::finding;
use super::syntax::Directive;
use crate::finding::Finding;
use crate::finding::Impact::{Behavior, Security};
use crate::value::{unique, without_defaults};

/// The fields and headers of a route that protect nothing.
const HARMLESS: [&str; 5] = [
    "access_log",
    "cache-control",
    "compress",
    "expires",
    "pragma",
];

/// A token (RFC 9110, 11.2) and a further value. Envoy, which cannot test `parts`, refuses only these.
const TWO_CREDENTIALS: &str = "(?:[^ ,]+ )?[^ ,=]*=*, .*";

/// The values of `X-Forwarded-Proto` that routes pass on.
pub(super) const SCHEMES: [&str; 4] = ["http", "https", "ws", "wss"];
/// Every other value that is not empty. A condition in `parts` cannot be inverted.
const UNKNOWN_SCHEME: &str =
    "h|ht|htt|w|(?:[^hw]|h[^t]|ht[^t]|htt[^p]|http[^s]|https.|w[^s]|ws[^s]|wss.).*";

/// Why a test may have another outcome than in nginx.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Approximation {
    /// nginx reads the first value of this header up to 1.22, and all of them from 1.23.
    Repeated(String),
    /// The target is tested as it was sent, but forwarded with these resolved.
    DotSegments,
    /// In PCRE, `.` does not match it, and `$` matches before it.
    LineFeed,
    Underscores,
    FileName,
    MergedSlashes,
    /// `X-Forwarded-Proto` is passed on only if it is one of `SCHEMES`.
    UnknownScheme,
}

impl Approximation {
    fn difference(&self) -> &'static str {
        match self {
            Self::Repeated(_) => "the values of a repeated header are tested as one list",
            Self::DotSegments => "$request_uri is tested before its dot segments are resolved",
            Self::LineFeed => "expressions do not see %0A in a path as a line feed",
            Self::Underscores => "a header is not tested if its name is sent with underscores",
            Self::FileName => "$request_filename is tested without its root or alias",
            Self::MergedSlashes => "the path is tested with its slashes merged",
            Self::UnknownScheme => "an unknown scheme in X-Forwarded-Proto is replaced",
        }
    }

    /// The requests that are affected, in words and as a `match`, if no ordinary client sends them.
    fn unusual_requests(&self) -> Option<(String, Value)> {
        Some(match self {
            Self::Repeated(name) => (
                format!("a request that repeats the header {name}"),
                json!({"parts": [{"name": name, "repeated": true}]}),
            ),
            Self::DotSegments => (
                "a path with a dot segment".to_owned(),
                json!({"parts": [{"name": ":target", "regexes": [r"[^?]*/(?:\.|%2[Ee]){1,2}(?:[/?].*)?"]}]}),
            ),
            Self::LineFeed => (
                "a path with %0A".to_owned(),
                json!({"path_regex": ".*%0A.*"}),
            ),
            Self::UnknownScheme => (
                "an X-Forwarded-Proto other than http, https, ws or wss".to_owned(),
                json!({"parts": [{"name": "x-forwarded-proto", "regexes": [UNKNOWN_SCHEME]}]}),
            ),
            Self::Underscores | Self::FileName | Self::MergedSlashes => return None,
        })
    }
}

/// An inexact test, by its directive, its kind and what it compares with.
type Key = (*const Directive, Approximation, String);

struct Uses<'a> {
    at: &'a Directive,
    /// The indexes of the runs in which the test failed, and of those in which it passed.
    runs: [Vec<usize>; 2],
}

/// The inexact tests of one server, and where they lead.
#[derive(Default)]
pub(super) struct Grading<'a> {
    tests: BTreeMap<Key, Uses<'a>>,
    /// The conditions besides the path, and the route without its harmless fields.
    runs: Vec<(Vec<Test>, Value)>,
}

impl<'a> Grading<'a> {
    pub(super) fn record(
        &mut self,
        at: &'a Directive,
        kind: Approximation,
        operand: &str,
        outcome: bool,
    ) {
        let entry = self
            .tests
            .entry((std::ptr::from_ref(at), kind, operand.to_owned()));
        let uses = entry.or_insert_with(|| Uses {
            at,
            runs: [Vec::new(), Vec::new()],
        });
        uses.runs[usize::from(outcome)].push(self.runs.len());
    }

    pub(super) fn end_run(&mut self, region: &Region, route: &Value) {
        self.runs.push((region.others.clone(), essentials(route)));
    }

    fn decides(&self, key: &Key, uses: &Uses<'_>) -> bool {
        let (_, kind, operand) = key;
        let is_own = |test: &Test| matches!(test, Test::Part(_, all) if all[0].text == *operand);
        let [failed, passed] = uses.runs.each_ref().map(|indexes| {
            let runs = indexes.iter().filter_map(|it| self.runs.get(*it));
            Vec::from_iter(runs.map(|(tests, route)| {
                (Vec::from_iter(tests.iter().filter(|it| !is_own(it))), route)
            }))
        });
        // Every location is such a test, and applications that need it rarely guard any.
        if *kind == Approximation::MergedSlashes {
            let is_guarded = |route: &Value| {
                route["filters"].is_array() || route["respond"]["status"].as_u64() >= Some(400)
            };
            return failed.iter().chain(&passed).any(|it| is_guarded(it.1));
        }
        failed != passed
    }

    /// Reports each test, and puts the routes that refuse requests before the host's own.
    pub(super) fn finish(self, host: &mut Value, findings: &mut HashSet<Finding>) {
        let mut refused = Vec::new();
        for (key, uses) in &self.tests {
            let difference = key.1.difference();
            let (impact, text) = match (self.decides(key, uses), key.1.unusual_requests()) {
                (false, _) => (Behavior, difference.to_owned()),
                (true, None) => (
                    Security,
                    format!("{difference}, which decides how a request is handled"),
                ),
                (true, Some((requests, conditions))) => {
                    refused.push(conditions);
                    (
                        Behavior,
                        format!("{requests} gets a 400, because it could evade this test"),
                    )
                }
            };
            findings.insert(finding(uses.at, impact, &text));
        }
        refused.sort_by_cached_key(Value::to_string);
        // nginx refuses these requests before it chooses a location.
        let invalid = [
            (
                json!({"parts": [{"name": ":method", "regexes": [".*[^A-Z_-].*"]}]}),
                400,
            ),
            (json!({"methods": ["TRACE"]}), 405),
            (
                json!({
                    "headers": [{"name": "authorization", "regex": TWO_CREDENTIALS}],
                    "parts": [{"name": "authorization", "repeated": true}],
                }),
                400,
            ),
        ];
        let all = invalid
            .into_iter()
            .chain(unique(refused).into_iter().map(|it| (it, 400)));
        let shared = host["filters"].as_array().into_iter().flatten();
        let limits = Vec::from_iter(shared.filter_map(|it| it.get("name").cloned()));
        let route = |(conditions, status)| {
            without_defaults(
                json!({"match": conditions, "respond": {"status": status}, "skip_filters": limits}),
            )
        };
        if let Some(routes) = host["routes"].as_array_mut() {
            routes.retain(|it| it["match"]["methods"] != json!(["TRACE"]));
            routes.splice(..0, all.map(route));
        }
    }
}

fn essentials(value: &Value) -> Value {
    match value {
        Value::Object(fields) => {
            let kept = fields
                .iter()
                .filter(|it| !HARMLESS.contains(&it.0.as_str()));
            without_defaults(
                kept.map(|(name, it)| (name.clone(), essentials(it)))
                    .collect(),
            )
        }
        Value::Array(items) => items
            .iter()
            .map(essentials)
            .filter(|it| *it != json!({}))
            .collect(),
        other => other.clone(),
    }
}
