//! Grades an inexact test by what it decides, once all routes of its server are known.
//!
//! A test is harmless only if both outcomes lead to the same routes, apart from caching, compression
//! and logging. Otherwise the requests that it may misjudge are refused, or the import is blocked.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::ops::Range;
use std::rc::Rc;

use serde_json::{Value, json};

use super::condition::{Region, Test};
use super::directives::finding;
use super::rules::Rule;
use super::search::RulesId;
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
    /// The uses by rules that later runs pass over.
    repeats: Vec<Repeat>,
    skips: Vec<Skips>,
}

/// Rules of one list that have failed in a run without being tested.
struct Gap {
    rules: Range<usize>,
    run: usize,
}

/// The gaps of one list, for one kind of approximation.
struct Gaps<'a> {
    rules: Rc<[Rule<'a>]>,
    all: Vec<Gap>,
}

/// The failures of a test in the gaps of one list.
struct Skips {
    gaps: Rc<[Gap]>,
    /// The index of the test's rule.
    rule: usize,
    /// The number of gaps that have this rule.
    count: usize,
    /// Whether the run of one of them is guarded.
    is_guarded: bool,
}

/// A use that counts for each run from `first_run` on that passes over the same list of rules.
struct Repeat {
    outcome: bool,
    rules: RulesId,
    first_run: usize,
}

/// The inexact tests of one server, and where they lead.
#[derive(Default)]
pub(super) struct Grading<'a> {
    /// The index of each test in `uses`.
    tests: BTreeMap<Key, usize>,
    uses: Vec<Uses<'a>>,
    /// The tests of the current rule, as indexes in `uses`, with their outcomes.
    of_rule: Vec<(usize, bool)>,
    /// The last run that has passed over each list of rules.
    last_runs: HashMap<RulesId, usize>,
    /// By the address of the list.
    gaps: BTreeMap<(usize, Approximation), Gaps<'a>>,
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
        let index = self.index_of(at, kind, operand);
        self.uses[index].runs[usize::from(outcome)].push(self.runs.len());
        self.of_rule.push((index, outcome));
    }

    fn index_of(&mut self, at: &'a Directive, kind: Approximation, operand: &str) -> usize {
        let key = (std::ptr::from_ref(at), kind, operand.to_owned());
        *self.tests.entry(key).or_insert_with(|| {
            self.uses.push(Uses {
                at,
                runs: [Vec::new(), Vec::new()],
                repeats: Vec::new(),
                skips: Vec::new(),
            });
            self.uses.len() - 1
        })
    }

    /// Records a failed test for each of `rules` in `range`.
    pub(super) fn record_gap(
        &mut self,
        rules: &Rc<[Rule<'a>]>,
        range: Range<usize>,
        kind: Approximation,
    ) {
        let entry = self.gaps.entry((Rc::as_ptr(rules).addr(), kind));
        let gaps = entry.or_insert_with(|| Gaps {
            rules: Rc::clone(rules),
            all: Vec::new(),
        });
        gaps.all.push(Gap {
            rules: range,
            run: self.runs.len(),
        });
    }

    /// Adds the gaps to the uses of their rules' tests.
    fn count_gaps(&mut self, guarded: &[usize]) {
        for ((_, kind), Gaps { rules, all }) in std::mem::take(&mut self.gaps) {
            let gaps = Rc::<[Gap]>::from(all);
            let counts = coverage(gaps.iter(), rules.len());
            let of_guarded = gaps
                .iter()
                .filter(|it| guarded.binary_search(&it.run).is_ok());
            let guarded_counts = coverage(of_guarded, rules.len());
            for (index, rule) in rules.iter().enumerate().filter(|(at, _)| counts[*at] > 0) {
                let operand = match (&kind, &rule.regex) {
                    (Approximation::LineFeed, Some(regex)) => regex.text.as_str(),
                    _ => "",
                };
                let test = self.index_of(rule.at, kind.clone(), operand);
                self.uses[test].skips.push(Skips {
                    gaps: Rc::clone(&gaps),
                    rule: index,
                    count: counts[index],
                    is_guarded: guarded_counts[index] > 0,
                });
            }
        }
    }

    pub(super) fn begin_rule(&mut self) {
        self.of_rule.clear();
    }

    /// Later runs pass over the current rule, so [`Self::repeat`] must stand for its tests.
    pub(super) fn keep_rule(&mut self, rules: RulesId) {
        for &(index, outcome) in &self.of_rule {
            self.uses[index].repeats.push(Repeat {
                outcome,
                rules,
                first_run: self.runs.len() + 1,
            });
        }
    }

    /// Records the tests of all kept rules of a list for the current run.
    pub(super) fn repeat(&mut self, rules: RulesId) {
        self.last_runs.insert(rules, self.runs.len());
    }

    pub(super) fn end_run(&mut self, region: &Region, route: &Value) {
        self.runs.push((region.others.clone(), essentials(route)));
        self.of_rule.clear();
    }

    /// The runs in which a test had this outcome, once for each use.
    fn runs_with(&self, uses: &Uses<'_>, outcome: bool) -> Vec<Range<usize>> {
        let repeats = uses.repeats.iter().filter(|it| it.outcome == outcome);
        let repeats =
            repeats.filter_map(|it| Some(it.first_run..self.last_runs.get(&it.rules)? + 1));
        let single = uses.runs[usize::from(outcome)].iter().map(|&it| it..it + 1);
        single.chain(repeats).collect()
    }

    /// The runs whose route has a filter or refuses its requests, in ascending order.
    fn guarded_runs(&self) -> Vec<usize> {
        let is_guarded = |index: &usize| {
            let (_, route) = &self.runs[*index];
            route["filters"].is_array() || route["respond"]["status"].as_u64() >= Some(400)
        };
        (0..self.runs.len()).filter(is_guarded).collect()
    }

    fn decides(&self, key: &Key, uses: &Uses<'_>, guarded: &[usize]) -> bool {
        let (_, kind, operand) = key;
        let mut ranges = [false, true].map(|outcome| self.runs_with(uses, outcome));
        // Every location is such a test, and applications that need it rarely guard any.
        if *kind == Approximation::MergedSlashes {
            return uses.skips.iter().any(|it| it.is_guarded)
                || ranges.iter().flatten().any(|range| {
                    let next = guarded.get(guarded.partition_point(|it| *it < range.start));
                    next.is_some_and(|it| range.contains(it))
                });
        }
        let count = |ranges: &[Range<usize>]| ranges.iter().map(Range::len).sum::<usize>();
        let skipped = uses.skips.iter().map(|it| it.count).sum::<usize>();
        if count(&ranges[0]) + skipped != count(&ranges[1]) {
            return true;
        }
        for skips in &uses.skips {
            let gaps = skips
                .gaps
                .iter()
                .filter(|it| it.rules.contains(&skips.rule));
            ranges[0].extend(gaps.map(|it| it.run..it.run + 1));
        }
        let is_own = |test: &Test| matches!(test, Test::Part(_, all) if all[0].text == *operand);
        let [failed, passed] = ranges.map(|ranges| {
            let mut indexes = Vec::from_iter(ranges.into_iter().flatten());
            indexes.sort_unstable();
            let runs = indexes.iter().filter_map(|it| self.runs.get(*it));
            Vec::from_iter(runs.map(|(tests, route)| {
                (Vec::from_iter(tests.iter().filter(|it| !is_own(it))), route)
            }))
        });
        failed != passed
    }

    /// Reports each test, and puts the routes that refuse requests before the host's own.
    pub(super) fn finish(mut self, host: &mut Value, findings: &mut HashSet<Finding>) {
        let (mut refused, guarded) = (Vec::new(), self.guarded_runs());
        self.count_gaps(&guarded);
        for (key, index) in &self.tests {
            let (uses, difference) = (&self.uses[*index], key.1.difference());
            let (impact, text) = match (self.decides(key, uses, &guarded), key.1.unusual_requests())
            {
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

/// The number of gaps that have each of `length` rules.
fn coverage<'g>(gaps: impl Iterator<Item = &'g Gap>, length: usize) -> Vec<usize> {
    let (mut starts, mut ends) = (vec![0_usize; length + 1], vec![0_usize; length + 1]);
    for gap in gaps {
        starts[gap.rules.start] += 1;
        ends[gap.rules.end] += 1;
    }
    let mut open = 0;
    let counts = (0..length).map(|at| {
        open = open + starts[at] - ends[at];
        open
    });
    counts.collect()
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
