//! Judges errors, 4xx responses and latency: in total, for each series and for each node.

use std::collections::BTreeSet;

use super::finding::{Finding, Severity};
use super::statistics::{Rise, SUFFICIENT, Test};
use crate::baseline::Baseline;
use crate::evidence::Window;
use crate::policy::{Thresholds, fraction};
use crate::rate::Rate;
use crate::stage::Reference;
use crate::text::{duration, percent};
use crate::traffic::{Counts, Series, Traffic};

/// A series with fewer requests than this under the previous version has no reference of its own.
const REFERENCE_MIN: f64 = 5.0;
/// A request is slow if it takes this many times the reference's 90th percentile.
const SLOW_FACTOR: u64 = 2;
/// Latency is judged from this many requests on each side.
const TIMED_MIN: u64 = 10;
/// A route has lost its traffic if it has less than this share of the expected requests, and at
/// least `EXPECTED_MIN` are expected.
const LOST_SHARE: f64 = 0.1;
const EXPECTED_MIN: f64 = 4.0;

/// A kind of bad response.
#[derive(Debug, Clone, Copy)]
enum Signal {
    Errors,
    ClientErrors,
}

impl Signal {
    fn rate(self, counts: Counts) -> Rate {
        match self {
            Self::Errors => Rate::new(counts.errors, counts.requests),
            Self::ClientErrors => Rate::new(counts.client_errors, counts.requests),
        }
    }

    /// What is expected of traffic with no past: no errors, but many services send 4xx routinely.
    fn prior(self) -> Rate {
        match self {
            Self::Errors => Rate::new(0, 100),
            Self::ClientErrors => Rate::new(50, 100),
        }
    }

    fn verb(self) -> &'static str {
        match self {
            Self::Errors => "failed",
            Self::ClientErrors => "got a 4xx response",
        }
    }
}

/// The traffic of a stage, with its references.
pub(super) struct Comparison<'a> {
    pub(super) window: &'a Window,
    pub(super) baseline: &'a Baseline,
    pub(super) thresholds: Thresholds,
    /// The staged nodes, for reasons.
    pub(super) staged: &'a str,
}

impl Comparison<'_> {
    /// The worst finding about errors and 4xx responses.
    pub(super) fn errors(&self) -> Option<Finding> {
        let signals = [Signal::Errors, Signal::ClientErrors].into_iter();
        let by_series = signals.flat_map(|signal| {
            self.series().filter_map(move |series| {
                let rise = self.test_signal(signal, series)?.run()?;
                Some(describe(rise, series, self.staged, signal.verb()))
            })
        });
        Finding::worst(by_series.chain(self.by_node()).chain(self.lost_routes()))
    }

    /// The worst finding about latency.
    pub(super) fn latency(&self) -> Option<Finding> {
        Finding::worst(self.series().filter_map(|series| {
            let baseline = self.baseline;
            let is_timed = |it: &Counts| it.latency.count() >= TIMED_MIN;
            let p90_of = |it: &Traffic| Some(it.get(series)).filter(is_timed)?.latency.p90_ms();
            // A few stragglers or a slow spell can inflate either sample of the past.
            let past = [&baseline.recent, &baseline.usual]
                .into_iter()
                .filter_map(p90_of);
            let p90_ms = p90_of(&self.window.unchanged).or_else(|| past.min())?;
            let limit_ms = (p90_ms * SLOW_FACTOR).max(self.thresholds.latency_floor_ms);
            let rate = |it: Counts| Rate::new(it.latency.slower_than(limit_ms), it.latency.count());
            let mut test = self.test(series, rate, fraction(self.thresholds.slow_requests));
            // Latency drifts more than error rates do, so the recent past is the better reference.
            let recent = baseline.recent.get(series);
            if is_timed(&recent) {
                test.before = rate(recent);
            }
            let rise = test
                .run()
                .filter(|it| it.changed.total >= TIMED_MIN as f64)?;
            let verb = format!("took longer than {}", duration(limit_ms));
            Some(describe(rise, series, self.staged, &verb))
        }))
    }

    /// Routes, hosts, listeners and then the total, so that the most specific finding is reported.
    fn series(&self) -> impl Iterator<Item = Option<&Series>> {
        let series = self.window.changed.series.keys();
        series.rev().map(Some).chain([None])
    }

    fn test(&self, series: Option<&Series>, rate: impl Fn(Counts) -> Rate, margin: f64) -> Test {
        Test {
            changed: rate(self.window.changed.get(series)),
            unchanged: rate(self.window.unchanged.get(series)),
            before: rate(self.baseline.usual.get(series)),
            assumed: None,
            margin,
            // The total is not one among many: a large config must not make it less sensitive.
            tests: series.map_or(1, |_| self.window.changed.series.len()),
        }
    }

    /// The test of one series; `None` if it has no bad response at all.
    fn test_signal(&self, signal: Signal, series: Option<&Series>) -> Option<Test> {
        if signal.rate(self.window.changed.get(series)).bad == 0.0 {
            return None;
        }
        let margin = fraction(match signal {
            Signal::Errors => self.thresholds.errors,
            Signal::ClientErrors => self.thresholds.client_errors,
        });
        let mut test = self.test(series, |counts| signal.rate(counts), margin);
        if test.before.total < REFERENCE_MIN {
            test.assumed = Some(self.assume(signal, series));
        } else {
            // The unchanged nodes may share an outage without having served this series yet.
            let elsewhere = signal.rate(self.window.unchanged.total);
            test.assumed = (elsewhere.share() > test.before.share() + margin).then_some(elsewhere);
        }
        Some(test)
    }

    /// The rate to expect of a series with no past: the worst of those that it may take over from.
    fn assume(&self, signal: Signal, series: Option<&Series>) -> Rate {
        let host = series.and_then(Series::parent);
        let parent = host.map(|host| Series::Host(host.to_owned()));
        let mut rates = Vec::new();
        for traffic in [&self.window.unchanged, &self.baseline.usual] {
            rates.extend([traffic.total, traffic.get(parent.as_ref())].map(|it| signal.rate(it)));
            let Some(host) = host else { continue };
            // A route that was renamed brings its errors along.
            let first = Series::Route {
                host: host.to_owned(),
                route: String::new(),
            };
            let routes = traffic.series.range(first..);
            let routes = routes.take_while(|(route, _)| route.parent() == Some(host));
            let mut replaced = Counts::default();
            for (route, counts) in routes {
                if !self.window.changed.series.contains_key(route) {
                    replaced.add(counts);
                }
            }
            rates.push(signal.rate(replaced));
        }
        let worse = |worst: Rate, it: Rate| {
            if it.share() > worst.share() {
                it
            } else {
                worst
            }
        };
        let share = rates.into_iter().fold(signal.prior(), worse).share();
        let total = signal.prior().total;
        Rate {
            bad: share * total,
            total,
        }
    }

    /// Finds one failing node among many healthy ones.
    fn by_node(&self) -> impl Iterator<Item = Finding> {
        let nodes = &self.window.nodes;
        let rate = |counts| Signal::Errors.rate(counts);
        let all = self.test(None, rate, fraction(self.thresholds.errors));
        nodes.iter().filter_map(move |(name, counts)| {
            let own = self.baseline.nodes.get(name).filter(|_| nodes.len() > 1)?;
            let test = Test {
                changed: rate(*counts),
                before: Rate::new(own.errors, own.requests),
                assumed: (own.errors == 0).then_some(all.before),
                tests: nodes.len(),
                ..all
            };
            let rise = test.run()?;
            Some(describe(rise, None, name.as_str(), Signal::Errors.verb()))
        })
    }

    /// Looks for the requests of routes that no longer get any. After a typo they match no route,
    /// so they show only in the total, where a small route stays below the threshold. Requests
    /// that hang do not show at all until they time out.
    fn lost_routes(&self) -> Option<Finding> {
        let Window {
            changed, unchanged, ..
        } = self.window;
        let Baseline { recent, usual, .. } = self.baseline;
        let is_sufficient = unchanged.total.requests as f64 >= SUFFICIENT;
        let reference = if is_sufficient { unchanged } else { recent };
        let (mut lost, mut share) = (Vec::new(), 0.0);
        for (route, counts) in &reference.series {
            let own = Rate::new(counts.requests, reference.total.requests).share();
            let expected = own * changed.total.requests as f64;
            let was_served = route.parent().is_some() && usual.series.contains_key(route);
            if was_served
                && expected >= EXPECTED_MIN
                && (changed.get(Some(route)).requests as f64) < expected * LOST_SHARE
            {
                lost.push(route);
                share += own;
            }
        }
        let first = lost.first()?;
        let threshold = fraction(self.thresholds.client_errors);
        // The threshold applies to the lost requests alone.
        let margin = share * threshold;
        let rate = |counts| Signal::ClientErrors.rate(counts);
        let rise = self.test(None, rate, margin).run();
        let explains_loss = |it: &Rise| it.changed.share() - it.reference.share() >= share / 2.0;
        if let Some(rise) = rise.filter(|it| threshold < 1.0 && explains_loss(it)) {
            let mut finding = describe(rise, None, self.staged, Signal::ClientErrors.verb());
            finding.reason += &format!(", and {first} lost its traffic");
            return Some(finding);
        }
        let new_routes = changed.series.keys();
        let new_routes = new_routes.filter(|it| !usual.series.contains_key(it));
        let renamed_in: BTreeSet<_> = new_routes.map(Series::parent).collect();
        let silent = lost.iter().find(|it| !renamed_in.contains(&it.parent()))?;
        let reason = format!("{silent} completes hardly any requests on {}", self.staged);
        Some(Finding::new(Severity::Hint, reason))
    }
}

fn describe(rise: Rise, series: Option<&Series>, nodes: &str, verb: &str) -> Finding {
    let Rise {
        severity,
        changed,
        reference,
        origin,
    } = rise;
    let target = series.map(|it| format!(" to {it}")).unwrap_or_default();
    let comparison = match origin {
        Reference::None => String::new(),
        _ => format!(", against {} {origin}", percent(reference.share())),
    };
    let prefix = match severity {
        Severity::Failure => "",
        Severity::Doubt | Severity::Hint => "inconclusive: ",
    };
    let (bad, total, share) = (changed.bad, changed.total, percent(changed.share()));
    let reason = format!(
        "{prefix}{bad} of {total} requests{target} {verb} on {nodes} ({share}){comparison}"
    );
    Finding::new(severity, reason)
}
