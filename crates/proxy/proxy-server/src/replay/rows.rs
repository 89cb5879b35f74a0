//! Sums the differences of single shapes into rows that a person can read.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use mesh_report::report::{Effect, FlowKey, ImpactRow, Move, NodeImpact, Outcome};
use proxy_config::compiled::Caller;
use proxy_config::normalize_host;

use super::compare::{Comparison, Difference, share_of};
use super::redirect::is_token;
use super::trace::{End, Scope, Trace};
use super::upstream::{Served, resource};
use crate::sample::shape::{Payload, Shape};

/// The limit of a node's rows.
const ROWS_MAX: usize = 200;

/// The limit of a node's replayed flows. A field that only the others reach is not judged.
const FLOWS_MAX: usize = 1024;

/// How many rows may differ only in their traffic. The last one takes the smallest together.
const SIMILAR_ROWS_MAX: usize = 6;

#[derive(Default)]
pub(super) struct Rows {
    /// By a row without its traffic, and then by that.
    rows: BTreeMap<ImpactRow, BTreeMap<Subject, Sum>>,
    successes: BTreeMap<FlowKey, f64>,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Subject {
    /// The description without a path.
    text: String,
    /// Requests share a row if they have the same route and first segment.
    route: Option<(usize, String)>,
}

#[derive(Default)]
struct Sum {
    /// The segments that all paths start with, and whether any has more.
    path: Option<(Vec<String>, bool)>,
    moves: BTreeMap<Move, f64>,
}

impl Rows {
    pub(super) fn add(&mut self, comparison: &Comparison<'_>, weight: f64) {
        let Comparison { old, served, .. } = comparison;
        let flow = |served: &Served| old.flow(served.cluster.as_ref()).unwrap_or_default();
        let total: f64 = served.iter().map(|it| it.share).sum();
        for served in *served {
            *self.successes.entry(flow(served)).or_default() += weight * served.share / total;
        }
        self.add_differences(comparison, comparison.differences(), weight);
    }

    /// No rows yet, for other differences of the same traffic.
    pub(super) fn for_same_traffic(&self) -> Self {
        Self {
            rows: BTreeMap::new(),
            successes: self.successes.clone(),
        }
    }

    pub(super) fn add_differences(
        &mut self,
        comparison: &Comparison<'_>,
        differences: Vec<Difference>,
        weight: f64,
    ) {
        let Comparison { old, new, .. } = comparison;
        let flow = |served: &Served| old.flow(served.cluster.as_ref()).unwrap_or_default();
        for difference in differences {
            let to = match difference.outcome {
                Outcome::Lost => None,
                Outcome::Handshake => new.label.clone().map(|listener| FlowKey {
                    listener,
                    ..FlowKey::default()
                }),
                _ => new.flow(difference.cluster.as_ref()),
            };
            for (served, share) in origins(comparison, &difference) {
                let row = ImpactRow {
                    effect: difference.effect,
                    outcome: difference.outcome,
                    is_unserved: difference.is_unserved,
                    after: difference.text.clone(),
                    before: before(old, served, &difference),
                    namespaces: namespaces(old, difference.scope),
                    ..ImpactRow::default()
                };
                let (subject, path) = subject(old, difference.scope);
                let sum = self
                    .rows
                    .entry(row)
                    .or_default()
                    .entry(subject)
                    .or_default();
                path.inspect(|path| sum.add_path(path));
                let moved = Move {
                    from: flow(served),
                    to: to.clone(),
                    call: old
                        .shape
                        .call()
                        .map(|it| (it.caller.to_string(), it.service.to_string())),
                    ..Move::default()
                };
                *sum.moves.entry(moved).or_default() += weight * difference.share * share;
            }
        }
    }

    /// `overflowed` is the traffic for which the sample had no capacity.
    pub(super) fn finish(self, overflowed: u64) -> NodeImpact {
        let mut rows = Vec::new();
        for (row, sums) in self.rows {
            for (traffic, sum) in largest(sums) {
                let count = round(sum.count());
                let moves = sum.moves.into_iter().map(|(moved, count)| Move {
                    count: round(count),
                    of: round(self.successes.get(&moved.from).copied().unwrap_or(count)),
                    ..moved
                });
                rows.push(ImpactRow {
                    traffic,
                    count,
                    moves: moves.collect(),
                    ..row.clone()
                });
            }
        }
        rows.extend((overflowed > 0).then(|| ImpactRow {
            traffic: "other traffic".into(),
            after: "the sample is full".into(),
            count: overflowed,
            ..ImpactRow::default()
        }));
        rows.sort_by_key(|row| (row.effect, Reverse(row.count)));
        let omitted_rows = rows.len().saturating_sub(ROWS_MAX) as u64;
        rows.truncate(ROWS_MAX);
        NodeImpact {
            rows,
            omitted_rows,
            flows: self.successes.into_keys().take(FLOWS_MAX).collect(),
            ..NodeImpact::default()
        }
    }
}

impl Sum {
    fn count(&self) -> f64 {
        self.moves.values().sum()
    }

    fn add_path(&mut self, path: &str) {
        let shown = path.split('/').take_while(|it| !is_token(it));
        let (common, has_more) = self
            .path
            .get_or_insert_with(|| (shown.map(str::to_owned).collect(), false));
        let pairs = common.iter().zip(path.split('/'));
        let same = pairs.take_while(|(known, new)| known == new).count();
        *has_more |= same < common.len().max(path.split('/').count());
        common.truncate(same);
    }
}

/// The sums with their descriptions, at most [`SIMILAR_ROWS_MAX`].
fn largest(sums: BTreeMap<Subject, Sum>) -> Vec<(String, Sum)> {
    let describe = |(Subject { mut text, .. }, sum): (Subject, Sum)| {
        if let Some((segments, has_more)) = &sum.path {
            text.extend([&*segments.join("/"), if *has_more { "/*" } else { "" }]);
        }
        (text, sum)
    };
    let mut sums: Vec<_> = sums.into_iter().map(describe).collect();
    if sums.len() > SIMILAR_ROWS_MAX {
        sums.sort_by_cached_key(|(_, sum)| Reverse(round(sum.count())));
        let mut rest = Sum::default();
        for (moved, count) in sums
            .drain(SIMILAR_ROWS_MAX - 1..)
            .flat_map(|(_, sum)| sum.moves)
        {
            *rest.moves.entry(moved).or_default() += count;
        }
        sums.push(("other traffic".into(), rest));
    }
    sums
}

fn round(count: f64) -> u64 {
    (count.round() as u64).max(1)
}

/// Where a difference's traffic goes today, with shares that add up to 1. What another cluster
/// keeps under the new config is not part of it.
fn origins<'a>(comparison: &Comparison<'a>, difference: &Difference) -> Vec<(&'a Served, f64)> {
    let kept = |served: &Served| match (&comparison.new.end, &served.cluster, &difference.cluster) {
        (End::Forward(split), Some(from), Some(to))
            if difference.share < 1.0
                && (from.key != to.key || difference.effect == Effect::Changes) =>
        {
            share_of(split, from, served.subset.as_ref())
        }
        _ => 0.0,
    };
    let mut origins: Vec<_> = comparison
        .served
        .iter()
        .map(|it| (it, it.share - kept(it)))
        .collect();
    origins.retain(|(_, share)| *share > 0.0);
    let total: f64 = origins.iter().map(|(_, share)| share).sum();
    origins.iter_mut().for_each(|(_, share)| *share /= total);
    origins
}

fn subject<'a>(old: &Trace<'a>, scope: Scope) -> (Subject, Option<&'a str>) {
    let shape: &Shape = old.shape;
    let port = shape.ends.local.port();
    let text = match (shape.call(), &shape.payload, shape.server_name()) {
        (Some(call), ..) => format!("{} → {}", call.caller, call.service),
        (_, Payload::Http(request), _) if scope == Scope::Request => {
            let host = normalize_host(&request.host).unwrap_or_default();
            let segment = request.path.split('/').nth(1).unwrap_or_default();
            let subject = Subject {
                text: format!("{} {host}", request.method),
                route: old.route.map(|route| (route.index, segment.to_owned())),
            };
            return (subject, Some(&request.path));
        }
        (.., Some(name)) if scope != Scope::Port => format!("TLS {name}:{port}"),
        (_, Payload::Udp, _) => format!("UDP port {port}"),
        _ => format!("port {port}"),
    };
    (Subject { text, route: None }, None)
}

fn before(old: &Trace<'_>, served: &Served, difference: &Difference) -> String {
    let text = match (old.listener, &old.end, &served.cluster) {
        (Some(listener), ..) if difference.scope != Scope::Request => {
            format!("Listener/{}", listener.name)
        }
        (_, End::Forward(_), Some(cluster)) => resource(cluster, served.subset.as_ref()),
        (_, End::File { files, .. }, _) if old.end.is_fallback() => {
            format!("the fallback of {files}")
        }
        (_, End::File { files, .. }, _) => files.to_string(),
        (_, End::Respond(status), _) => format!("direct response {status}"),
        (_, End::Redirect { status, .. }, _) => format!("redirect {status}"),
        _ => String::new(),
    };
    match difference.text.split(' ').any(|word| word == text) {
        true => String::new(),
        false => text,
    }
}

/// Only the owner of a virtual host gets to see its paths.
fn namespaces(old: &Trace<'_>, scope: Scope) -> Vec<String> {
    let owners = match old.shape.call() {
        Some(call) => match &call.caller {
            Caller::Service(caller) => [Some(&call.service), Some(caller)],
            Caller::Edge | Caller::Forward => [Some(&call.service), None],
        },
        None => {
            let listener = old
                .listener
                .filter(|_| old.route.is_none() || scope != Scope::Request);
            [
                old.route.map(|it| &it.virtual_host),
                listener.map(|it| &it.name),
            ]
        }
    };
    let names = owners
        .into_iter()
        .flatten()
        .map(|it| it.namespace.to_string());
    names.collect::<BTreeSet<_>>().into_iter().collect()
}
