//! Judges the requests that ended: has a series fewer successes among them than it used to have?

use super::finding::{Finding, Severity};
use super::outcome::{Outcome, subject};
use super::span::Bursts;
use super::statistics::Test;
use super::table::{Row, Table};
use crate::policy::Thresholds;
use crate::rate::Rate;
use crate::scope::Scope;
use crate::series::Series;
use crate::stage::Reference;
use crate::text::percent;
use crate::traffic::Counts;

/// A request is slow if it takes this many times the usual 90th percentile.
const SLOW_FACTOR: u64 = 2;
/// That percentile needs this many requests.
const TIMED_MIN: u64 = 5;
/// The share to expect of an outcome that is routine for many services, such as a 404.
const ROUTINE: f64 = 0.5;

/// The traffic of a stage, with its references.
pub(super) struct Comparison<'a> {
    pub(super) table: &'a Table<'a>,
    pub(super) worst: &'a Bursts,
    pub(super) latest: &'a Bursts,
    pub(super) scope: Scope<'a>,
    pub(super) thresholds: Thresholds,
    /// How many tables are judged at once.
    pub(super) tables: usize,
}

/// One outcome in all the flows between which the change may move requests.
struct Pool {
    outcome: Outcome,
    /// Its share before the change.
    usual: f64,
    /// How many requests would have had it, or a worse one, without the change.
    expected: f64,
    /// By how many requests it has clearly risen. Requests that only move take their outcome along,
    /// and leave this at 0.
    surplus: f64,
    /// How many it would have had in the flows that have lost their requests.
    displaced: f64,
    /// The number of flows that are judged.
    flows: usize,
}

impl Comparison<'_> {
    pub(super) fn findings(&self) -> Vec<Finding> {
        let mut findings = Vec::new();
        let all = Counts::sum(self.table.flows.values().map(|it| &it.staged.now));
        let is_seen = |it: &Outcome| it.rate(&all, self.thresholds.latency_floor_ms).bad > 0.0;
        for outcome in Outcome::ALL.into_iter().filter(is_seen) {
            let pool = self.pool(outcome);
            let series = self.table.series.iter();
            findings.extend(self.diverted(&pool));
            findings.extend(series.filter_map(|(series, row)| self.judge(series, row, &pool)));
        }
        findings
    }

    /// The series in which `outcome` has clearly risen.
    pub(super) fn failures(&self, outcome: Outcome) -> Vec<(&Series, Finding)> {
        let pool = self.pool(outcome);
        let series = self.table.series.iter();
        let found =
            series.filter_map(|(series, row)| Some((*series, self.judge(series, row, &pool)?)));
        found
            .filter(|it| it.1.severity == Severity::Failure)
            .collect()
    }

    fn pool(&self, outcome: Outcome) -> Pool {
        let Row {
            staged, intended, ..
        } = self.table.sum(|_, row| {
            // The clients of a new listener have no successes to lose.
            let is_comparable = row.has_known_entry || outcome == Outcome::Error;
            is_comparable && (row.is_watched || row.staged.has_gained())
        });
        let slow_ms = self.thresholds.latency_floor_ms;
        let [own, or_worse] = [Outcome::rate, Outcome::or_worse].map(|rate| {
            let rate = |it: &Counts| rate(outcome, it, slow_ms);
            let (now, usual) = (rate(&staged.now), staged.usual(rate));
            let expected = usual.share() * now.total;
            let variance =
                expected * (1.0 - usual.share()) * (1.0 + now.total / usual.total.max(1.0));
            now.bad
                - rate(&intended).bad
                - expected
                - 2.5 * (variance * (1.0 + staged.burst)).sqrt()
        });
        let rows = self.table.flows.values();
        let emptied = rows.clone().filter(|it| {
            it.is_watched && 2.0 * (it.staged.now.requests as f64) < it.staged.expected_requests()
        });
        let bad = |it: &Counts| outcome.rate(it, slow_ms).bad as u64;
        Pool {
            outcome,
            usual: staged.usual(|it| outcome.rate(it, slow_ms)).share(),
            expected: staged.usual(|it| outcome.or_worse(it, slow_ms)).share()
                * staged.now.requests as f64,
            surplus: own.min(or_worse).floor(),
            displaced: emptied
                .map(|it| it.staged.expected(bad) - bad(&it.staged.now) as f64)
                .sum(),
            flows: rows
                .filter(|it| it.is_watched && it.staged.now.requests > 0)
                .count(),
        }
    }

    fn judge(&self, series: &Series, row: &Row, pool: &Pool) -> Option<Finding> {
        let (outcome, staged) = (pool.outcome, &row.staged);
        let slow_ms = match outcome {
            Outcome::Slow => self.slow_ms(row)?,
            _ => 0,
        };
        let rate = outcome.rate(&staged.now, slow_ms);
        // The gauge lacks the youngest of the requests that hung before the change.
        let leftover = (2.0 * staged.stuck).min(staged.now.latency.old() as f64);
        if rate.bad <= outcome.rate(&row.intended, slow_ms).bad + leftover {
            return None;
        }
        let mut test = self.test(series, row, pool, |it| outcome.rate(it, slow_ms));
        test.margin += leftover / rate.total;
        let is_new = test.before.total + test.unchanged.total == 0.0;
        if is_new && outcome != Outcome::Error && !row.has_known_entry {
            return None;
        }
        let mut severity = test.run()?;
        let or_worse = |it: &Counts| outcome.or_worse(it, slow_ms);
        if or_worse(&staged.now).share() - staged.usual(or_worse).share()
            < (rate.share() - test.before.share()) / 2.0
        {
            return None;
        }
        // Scanners add requests that match no route, and take no success away.
        let is_additional = outcome == Outcome::ClientError
            && matches!(series, Series::Listener(_))
            && staged.has_gained()
            && staged.now.served() > 0
            && staged.now.served() as f64
                >= staged.expected(Counts::served) - 2.0 * staged.variance.sqrt();
        let rise = rate.bad - test.before.share() * rate.total;
        let has_moved_in = self.scope.can_reroute()
            && (staged.has_gained() || pool.displaced >= rise / 3.0)
            && !matches!(series, Series::Handshakes(_));
        let is_inherited = pool.expected >= rise / 3.0 && pool.surplus < rise / 4.0;
        if has_moved_in && (is_inherited || is_additional) {
            severity = Severity::Hint;
        }
        let reason = format!(
            "{} of {} {} {} on {} ({}){}",
            rate.bad,
            rate.total,
            subject(series, &staged.now),
            outcome.verb(&staged.now, slow_ms),
            self.table.nodes,
            percent(rate.share()),
            against(&test),
        );
        Some(Finding::new(severity, reason))
    }

    fn test(
        &self,
        series: &Series,
        row: &Row,
        pool: &Pool,
        rate: impl Fn(&Counts) -> Rate,
    ) -> Test {
        let Row {
            staged, unchanged, ..
        } = row;
        let burst = |bursts: &Bursts| bursts.get(self.table, series, pool.outcome);
        // Other nodes may have seen a rare route that the staged ones have not.
        let before = Some(staged.usual(&rate)).filter(|it| it.total > 0.0);
        let before = before.unwrap_or_else(|| unchanged.usual(&rate));
        let is_known = before.total + rate(&unchanged.now).total > 0.0;
        Test {
            staged: rate(&staged.now),
            sustained: rate(&staged.now.without(&burst(self.worst))),
            latest: rate(&burst(self.latest)),
            before,
            unchanged: rate(&unchanged.now),
            unchanged_before: unchanged.usual(&rate),
            prior: match pool.outcome {
                Outcome::Error => pool.usual,
                Outcome::ClientError | Outcome::Redirect | Outcome::NoReply if is_known => {
                    pool.usual
                }
                _ => pool.usual.max(ROUTINE),
            },
            burst: staged.burst,
            drifts: pool.outcome == Outcome::Slow,
            margin: pool.outcome.margin(series, self.thresholds) + rate(&row.intended).share(),
            tests: pool.flows * self.tables,
        }
    }

    /// The time after which a request is slow, if enough requests have been timed.
    fn slow_ms(&self, row: &Row) -> Option<u64> {
        let references = [row.unchanged.now.latency, row.staged.before.latency];
        let timed = references.iter().filter(|it| it.count() >= TIMED_MIN);
        let p90_ms = timed.filter_map(|it| it.p90_ms()).min()?;
        Some((p90_ms * SLOW_FACTOR).max(self.thresholds.latency_floor_ms))
    }

    /// Charges a surplus of 4xx responses or redirects to the routes and services that have lost
    /// about as many requests. After a typo those end in another route or in none, where they may
    /// be too few to reach the threshold.
    fn diverted(&self, pool: &Pool) -> Option<Finding> {
        let outcome = pool.outcome;
        if !matches!(outcome, Outcome::ClientError | Outcome::Redirect) || !self.scope.can_divert()
        {
            return None;
        }
        let missing =
            |row: &Row| row.staged.expected(Counts::served) - row.staged.now.requests as f64;
        // Among many routes some always lack a few requests, and a common outcome has surges.
        let all = self.table.sum(|_, row| row.is_watched).staged.now;
        let occasions =
            (pool.flows * self.tables).max(1) as f64 * (1.0 + pool.usual * all.requests as f64);
        let by_chance = occasions.ln();
        let lost = self.table.series.iter().filter(|(series, row)| {
            matches!(series, Series::Route { .. } | Series::Service(_))
                && !row.is_given_up
                && missing(row) > row.staged.now.requests as f64 + by_chance
        });
        let (route, _) = lost
            .clone()
            .max_by(|a, b| missing(a.1).total_cmp(&missing(b.1)))?;
        let mut sum = Row::default();
        lost.for_each(|(_, row)| sum.add(row));
        let diverted = (pool.surplus - outcome.rate(&sum.staged.now, 0).bad)
            .min((2.0 * missing(&sum)).floor());
        if diverted < (missing(&sum) / 3.0).max(1.0) {
            return None;
        }
        let mut test = self.test(route, &sum, pool, |it| outcome.rate(it, 0));
        test.staged = test.staged + Rate::of_share(1.0, diverted);
        test.sustained = test.staged;
        let others = self
            .table
            .sum(|_, _| true)
            .staged
            .now
            .without(&sum.staged.now);
        let reason = format!(
            "{route} lost its traffic on {}, and {} of {} other requests {}",
            self.table.nodes,
            outcome.rate(&others, 0).bad,
            others.requests,
            outcome.verb(&others, 0),
        );
        Some(Finding::new(test.run()?, reason))
    }
}

/// The references of a test, as the end of a reason.
fn against(test: &Test) -> String {
    let references = [
        (test.before, Reference::Before),
        (test.unchanged, Reference::UnchangedNodes),
    ];
    let known = references.iter().filter(|(rate, _)| rate.total > 0.0);
    let known =
        Vec::from_iter(known.map(|(rate, origin)| format!("{} {origin}", percent(rate.share()))));
    match known.is_empty() {
        true => String::new(),
        false => format!(", against {}", known.join(" and ")),
    }
}
