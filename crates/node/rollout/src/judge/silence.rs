//! Judges the requests that have no outcome: those that no longer arrive, and those that hang.

use core::net::SocketAddr;
use std::collections::{BTreeMap, BTreeSet};

use super::finding::{Finding, Severity};
use super::outcome::subject;
use super::statistics::{CLEAR, LIKELY};
use super::table::{Row, Side, Table};
use crate::baseline::Baseline;
use crate::observation::Node;
use crate::policy::{Thresholds, fraction};
use crate::rate::Rate;
use crate::scope::Scope;
use crate::series::Series;
use crate::traffic::Counts;

/// The share of its traffic that a changed entry must keep, and one that only leads to the change.
const CHANGED_KEEPS: f64 = 0.5;
const OTHER_KEEPS: f64 = 0.2;
/// The unchanged nodes show a general decline if they should have had this many requests.
const DECLINE_MIN: f64 = 10.0;
/// The requests that may still end on a listener after it has closed.
const DRAINED_MAX: u64 = 2;
/// A series is starved if it ends less than a third of at least this many expected requests.
const STARVED_MIN: f64 = 5.0;

/// What has become of the addresses that the staged nodes listened on.
#[derive(Default)]
pub(super) struct Addresses {
    /// The listeners that have taken over the address of each listener.
    successors: BTreeMap<Series, BTreeSet<Series>>,
    /// The listeners whose address was in use and is closed.
    closed: BTreeMap<Series, SocketAddr>,
}

impl Addresses {
    pub(super) fn new(baseline: &Baseline, nodes: &[Node]) -> Self {
        let mut addresses = Self::default();
        for node in nodes {
            let report = node.usable_report().filter(|it| it.has_applied);
            let (Some(before), Some(now)) = (
                baseline.nodes.get(&node.name),
                report.and_then(|it| it.listeners.as_ref()),
            ) else {
                continue;
            };
            for (name, old) in before
                .listeners
                .iter()
                .filter(|(name, old)| now.get(*name) != Some(old))
            {
                let listener = Series::Listener(name.clone());
                // TCP and UDP listeners can share an address, so one that had it does not count.
                let heirs = now.iter().filter(|(name, new)| {
                    overlap(old, new) && before.listeners.get(*name) != Some(new)
                });
                let heirs = Vec::from_iter(heirs.map(|(name, _)| Series::Listener(name.clone())));
                if heirs.is_empty() && before.has_clients(&listener) {
                    addresses.closed.insert(listener.clone(), *old);
                }
                addresses
                    .successors
                    .entry(listener)
                    .or_default()
                    .extend(heirs);
            }
        }
        addresses
    }

    /// The traffic that other listeners serve in place of `entry`. Where the addresses are unknown,
    /// any listener without a past may have replaced it.
    fn inherited(&self, entry: &Series, table: &Table<'_>) -> f64 {
        let heirs = table
            .entries
            .iter()
            .filter(|(other, row)| match self.successors.get(entry) {
                Some(successors) => **other != entry && successors.contains(other),
                None => matches!(other, Series::Listener(_)) && row.staged.before.requests == 0,
            });
        heirs.map(|(_, row)| row.staged.now.served() as f64).sum()
    }
}

fn overlap(a: &SocketAddr, b: &SocketAddr) -> bool {
    a.port() == b.port() && (a.ip() == b.ip() || a.ip().is_unspecified() || b.ip().is_unspecified())
}

/// Finds the listeners and services whose clients no longer arrive. Behind its entry a request
/// cannot vanish, so routes and clusters need no such test. Unless `is_trial`, only changed entries
/// are tested.
pub(super) fn lost(
    table: &Table<'_>,
    addresses: &Addresses,
    scope: Scope<'_>,
    is_trial: bool,
) -> Vec<Finding> {
    let judge = |(entry, row): (&&Series, &Row)| {
        let is_changed = scope.changes(entry);
        let is_tested = matches!(entry, Series::Listener(_) | Series::Service(_))
            && (is_changed || (is_trial && row.is_proof));
        if !is_tested || scope.closes(entry) {
            return None;
        }
        let (staged, nodes) = (&row.staged, &table.nodes);
        if let Some(address) = addresses.closed.get(entry)
            && staged.now.requests <= DRAINED_MAX
            && staged.before.requests > 0
        {
            let reason = format!(
                "{entry} lost its traffic on {nodes}: nothing listens on port {} any more",
                address.port()
            );
            return Some(Finding::new(Severity::Failure, reason));
        }
        // A load balancer may drain one node of a stage, but not of its own workloads' calls.
        let is_local = is_trial && is_changed && matches!(entry, Series::Service(_));
        if row.has_old_instances || (table.node.is_some() && !is_local) {
            return None;
        }
        let expected = staged.expected(Counts::served) * decline(&row.unchanged);
        let arrived = staged.now.requests as f64 + addresses.inherited(entry, table);
        let keeps = match is_changed {
            true if arrived == 0.0 => 1.0,
            true => CHANGED_KEEPS,
            false => OTHER_KEEPS,
        };
        let severity = match shortfall(staged, arrived, expected * keeps) {
            CLEAR.. => Severity::Failure,
            LIKELY.. => Severity::Doubt,
            _ => return None,
        };
        let seconds = table.span_ms / 1000;
        let reason = format!(
            "{entry} lost its traffic on {nodes}: {arrived} requests or connections in {seconds}s, \
             against about {expected:.0} at the rate before the change (if that was only a burst, \
             apply the change again under steady traffic)"
        );
        Some(Finding::new(severity, reason))
    };
    table.entries.iter().filter_map(judge).collect()
}

/// The share of their traffic that the unchanged nodes still have.
fn decline(unchanged: &Side) -> f64 {
    match unchanged.expected_requests() {
        expected @ DECLINE_MIN.. => (unchanged.now.requests as f64 / expected).min(1.0),
        _ => 1.0,
    }
}

/// The evidence that fewer than `expected` requests arrive, given that this is an estimate too.
fn shortfall(side: &Side, arrived: f64, expected: f64) -> f64 {
    if arrived >= expected {
        return 0.0;
    }
    let pooled = (side.arrivals + arrived) / (side.arrivals + expected);
    let ratio =
        arrived * (arrived.max(1.0) / (expected * pooled)).ln() - side.arrivals * pooled.ln();
    ratio / side.batch()
}

/// Finds the series with more old requests in flight than their long polls and streams explain.
pub(super) fn hanging(table: &Table<'_>, scope: Scope<'_>, thresholds: Thresholds) -> Vec<Finding> {
    type Gauge = fn(&Counts) -> u64;
    let mut findings = Vec::new();
    for has_started in [false, true] {
        let (gauge, state): (Gauge, _) = match has_started {
            false => (|it| it.waiting, "a response"),
            true => (|it| it.streaming, "the end of the response"),
        };
        // The long polls of a renamed route show under another name.
        let emptied = table
            .flows
            .values()
            .filter(|it| scope.can_reroute() && it.is_watched);
        let moved: f64 = emptied
            .map(|it| gauge(&it.staged.before).saturating_sub(gauge(&it.staged.now)) as f64)
            .sum();
        let excess = |side: &Side| {
            let peak = (gauge(&side.before) as f64).max(moved);
            let is_sometimes_slow = peak > 0.0 || side.before.latency.old() > 0;
            gauge(&side.now) as f64 - 2.0 * peak - if is_sometimes_slow { 2.0 } else { 0.0 }
        };
        for (series, row) in table
            .series
            .iter()
            .filter(|(_, it)| gauge(&it.staged.now) > gauge(&it.staged.before))
        {
            let (staged, hung) = (&row.staged, excess(&row.staged).max(0.0));
            let (ended, expected) = (staged.now.requests as f64, staged.expected_requests());
            let rate = Rate {
                bad: hung,
                total: hung + ended,
            };
            let margin = fraction(thresholds.errors);
            let evidence = rate.excess(Rate::new(0, staged.before.requests), margin);
            let is_silent = hung > 0.0 && ended == 0.0 && staged.before.served() > 0;
            // A client that waits sends nothing more, so one request can stand for many.
            let is_starved = expected >= STARVED_MIN * staged.batch() && ended < expected / 3.0;
            let severity = match () {
                () if is_starved || (is_silent && hung.max(expected) > 1.5) => Severity::Failure,
                () if has_started => continue,
                () if evidence >= CLEAR => Severity::Failure,
                () if is_silent || (hung > 2.0 && (evidence >= LIKELY || ended == 0.0)) => {
                    Severity::Doubt
                }
                () if rate.share() > margin => Severity::Hint,
                () => continue,
            };
            let limit = match excess(&row.unchanged) > 0.0 {
                true => Severity::Doubt,
                false => Severity::Failure,
            };
            let reason = format!(
                "{} hang on {}: {} still waiting for {state}, against at most {} before the change",
                subject(series, &staged.before),
                table.nodes,
                gauge(&staged.now),
                gauge(&staged.before),
            );
            findings.push(Finding::new(severity.min(limit), reason));
        }
    }
    findings
}
