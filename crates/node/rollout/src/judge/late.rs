//! Judges a change that all nodes run.
//!
//! No unchanged node is left to show that a failure is unrelated, and in minutes many are. So harm
//! is blamed on the change only if requests that used to be served now fail at an upstream that it
//! chose. Other harm is only reported, and lost nodes, stopped instances and silence are not judged.

use std::collections::BTreeMap;
use std::mem;

use super::finding::{Finding, Persistence, Severity};
use super::instances::InstanceWatch;
use super::outcome::Outcome;
use super::requests::Comparison;
use super::span::{Bursts, Span};
use super::table::{References, Row, Side, Table};
use crate::baseline::Baseline;
use crate::evidence::{Latest, Window};
use crate::observation::Node;
use crate::record::{Audience, Change, Rollout};
use crate::scope::Suspects;
use crate::series::{Flow, Series};
use crate::traffic::Counts;

/// The judged traffic covers between one and two of these periods.
const PERIOD_MS: u64 = 60_000;
/// How long harm must last, unless the bake time is shorter. An upstream may restart in that time.
const PERSISTENCE_MS: u64 = 10_000;
/// Successes are lost if this many standard deviations of them are missing.
const DEVIATIONS: f64 = 3.5;

/// Something that has got worse.
pub(crate) struct Harm {
    pub(crate) reason: String,
    /// Whether the change is its likely cause.
    pub(crate) is_blamed: bool,
}

/// One leader's evidence since the last stage.
#[derive(Debug, Default)]
pub(crate) struct LateJudge {
    baseline: Baseline,
    recent: Span,
    /// What becomes `recent` next.
    period: Span,
    latest: Latest,
    instances: InstanceWatch,
    blamed: Persistence,
    unexplained: Persistence,
}

/// The first finding of each kind.
#[derive(Default)]
struct Findings {
    blamed: Option<Finding>,
    unexplained: Option<Finding>,
}

impl LateJudge {
    pub(crate) fn new(baseline: Baseline) -> Self {
        Self {
            baseline,
            ..Self::default()
        }
    }

    pub(crate) fn judge(&mut self, rollout: &Rollout, nodes: &[Node], now_ms: u64) -> Option<Harm> {
        let instances = self.instances.check(rollout, nodes, now_ms);
        let traffic = self.assess(rollout, nodes, now_ms);
        let needed_ms = PERSISTENCE_MS.min(rollout.policy.bake_ms);
        let unexplained = traffic.unexplained.or(instances.unhealthy);
        let findings = [
            (self.blamed.filter(traffic.blamed, needed_ms, now_ms), true),
            (instances.finding, false),
            (
                self.unexplained.filter(unexplained, needed_ms, now_ms),
                false,
            ),
        ];
        findings.into_iter().find_map(|(finding, is_blamed)| {
            let reason = finding
                .filter(|it| it.severity == Severity::Failure)?
                .reason;
            Some(Harm { reason, is_blamed })
        })
    }

    fn assess(&mut self, rollout: &Rollout, nodes: &[Node], now_ms: u64) -> Findings {
        let (scope, thresholds) = (rollout.change.scope(), rollout.policy.thresholds);
        let references = References {
            scope,
            staged: &self.baseline,
            unchanged: &BTreeMap::new(),
        };
        let slow_ms = thresholds.latency_floor_ms;
        let window = Window::observe(nodes, &Audience::All);
        let latest = self.latest.slide(&window, now_ms);
        let latest = Bursts::of(references.tables(&latest).take(1), slow_ms);
        if self.period.window.span_ms() >= PERIOD_MS {
            self.recent = mem::take(&mut self.period);
        }
        let mut found = Findings::default();
        for span in [&mut self.recent, &mut self.period] {
            span.extend(&window, &latest, slow_ms);
            // Only the sum of all nodes counts, because clients move between them.
            let Some(table) = references.tables(&span.window).next() else {
                continue;
            };
            let comparison = Comparison {
                table: &table,
                worst: &span.worst,
                latest: &latest,
                scope,
                thresholds,
                tables: 1,
            };
            found.add(&comparison, &rollout.change);
        }
        found
    }
}

impl Findings {
    fn add(&mut self, comparison: &Comparison<'_>, change: &Change) {
        let table = comparison.table;
        for outcome in Outcome::ALL {
            for (series, finding) in comparison.failures(outcome) {
                let is_loss = table
                    .series
                    .get(series)
                    .is_some_and(|it| has_lost(&it.staged, outcome));
                let is_harm = match outcome {
                    // Scanners add these, and take no success away.
                    Outcome::ClientError | Outcome::Redirect => is_loss,
                    _ => comparison.latest.get(table, series, outcome).requests > 0,
                };
                let is_outage = is_harm && is_loss && outcome == Outcome::Error;
                if is_outage && explains(&change.suspects, table, series) {
                    self.blamed.get_or_insert(finding);
                } else if is_harm {
                    self.unexplained.get_or_insert(finding);
                }
            }
        }
    }
}

fn missing_successes(side: &Side) -> f64 {
    side.expected(Counts::successes) - side.now.successes() as f64
}

fn has_lost(side: &Side, outcome: Outcome) -> bool {
    let is_down = outcome == Outcome::Error
        && side.now.successes() == 0
        && missing_successes(side) >= DEVIATIONS * DEVIATIONS;
    // The baseline's rate is an estimate too.
    let variance = side.variance * (1.0 + side.expected_requests() / side.arrivals.max(1.0));
    is_down || missing_successes(side) > DEVIATIONS * variance.sqrt()
}

/// Whether about as many requests fail at a suspect as successes are missing. Many fewer mean that
/// the clients have left.
fn explains(suspects: &Suspects, table: &Table<'_>, series: &Series) -> bool {
    let is_suspect = |flow: &Flow, row: &Row| {
        flow.target.as_ref().is_some_and(|target| {
            suspects.replaced.contains(target)
                || (suspects.edits_targets && row.staged.before.requests == 0)
        })
    };
    let bad = |it: &Counts| Outcome::Error.rate(it, 0).bad as u64;
    let own = table.sum(|flow, row| row.is_watched && series.covers(flow));
    let failing =
        table.sum(|flow, row| row.is_proof && series.covers(flow) && is_suspect(flow, row));
    let mut missing = missing_successes(&own.staged).max(0.0);
    // Retries and timeouts make errors slow, so clients send fewer requests during an outage.
    if own.staged.now.successes() == 0 {
        missing = missing.min(own.staged.now.requests as f64);
    }
    bad(&failing.staged.now) as f64 - failing.staged.expected(bad) > missing / 2.0
}
