//! Decides whether a stage has passed, has failed or needs more time.
//!
//! A stage passes when each affected resource has shown the successes that its baseline predicts.
//! It fails as soon as a shortfall is clear, and weaker evidence extends it.

pub(crate) mod deploy;
mod endpoints;
mod finding;
mod instances;
mod late;
mod nodes;
mod outcome;
mod proof;
mod requests;
mod silence;
mod span;
mod statistics;
mod table;

use std::collections::BTreeMap;
use std::mem;

use model::NodeName;

use crate::attribution::Attribution;
use crate::baseline::Baseline;
use crate::evidence::{Latest, Window};
use crate::history::Usual;
use crate::observation::Node;
use crate::policy::fraction;
use crate::record::Rollout;
use crate::series::Flow;
use crate::stage::{Reference, Stage};
use finding::{Finding, Persistence, Severity};
use instances::InstanceWatch;
pub(crate) use late::LateJudge;
use nodes::{APPLY_TIMEOUT_MS, NodeWatch};
use proof::Proof;
use requests::Comparison;
use silence::Addresses;
use span::{Bursts, Span};
use table::{References, Row};

/// How long silence or unhealthy endpoints must last. A client's pause, new connections and first
/// health checks cause them for a moment.
const PERSISTENCE_MS: u64 = 5000;
/// Bad outcomes must show in two observations. Nodes are not read at the same instant, so the start
/// of a shared outage can show on one side first.
const SECOND_LOOK_MS: u64 = 1;
/// How long a new leader watches a stage before it lets it pass, unless the bake time is shorter.
const WATCH_MIN_MS: u64 = 5000;
/// "Recent" traffic covers between one and two of these periods.
const PERIOD_MS: u64 = 10_000;

/// The state of a stage after one more observation. Each text is the reason.
pub(crate) enum Verdict {
    Passed(String),
    Failed(String),
    Pending(String),
    /// Nothing speaks against the change, but it cannot be judged in the time that it has.
    TimedOut(String),
}

/// One leader's evidence about one stage.
#[derive(Debug, Default)]
pub(crate) struct Judge {
    stage: usize,
    baseline: Baseline,
    /// The usual traffic of the unchanged nodes.
    unchanged: BTreeMap<NodeName, Vec<(Flow, Usual)>>,
    since_ms: u64,
    whole: Span,
    /// The last seconds alone, so that a long healthy past does not hide a late failure.
    recent: Span,
    /// What becomes `recent` next.
    period: Span,
    latest: Latest,
    nodes: NodeWatch,
    instances: InstanceWatch,
    attribution: Attribution,
    /// Whether `whole` has traffic from before all instances had their new Settings.
    is_mixed: bool,
    outcomes: Persistence,
    silence: Persistence,
    unhealthy: Persistence,
}

/// What the traffic of a stage shows.
#[derive(Default)]
struct Assessment {
    outcomes: Vec<Finding>,
    silence: Vec<Finding>,
    lack: Option<Finding>,
    evidence: String,
    total: Row,
}

impl Judge {
    /// `usual` is the traffic of all nodes without the change, as far as this leader knows it.
    pub(crate) fn new(
        stage: usize,
        mut baseline: Baseline,
        mut usual: BTreeMap<NodeName, Vec<(Flow, Usual)>>,
        now_ms: u64,
    ) -> Self {
        for (name, node) in &mut baseline.nodes {
            node.complete(usual.remove(name).unwrap_or_default());
        }
        Self {
            stage,
            baseline,
            unchanged: usual,
            since_ms: now_ms,
            ..Self::default()
        }
    }

    pub(crate) fn stage(&self) -> usize {
        self.stage
    }

    pub(crate) fn baseline(&self) -> &Baseline {
        &self.baseline
    }

    /// Judges the running stage of `rollout`, and updates its figures.
    pub(crate) fn judge(&mut self, rollout: &mut Rollout, nodes: &[Node], now_ms: u64) -> Verdict {
        let instances = self.instances.check(rollout, nodes, now_ms);
        let observed = if instances.is_interrupted { &[] } else { nodes };
        let latest = self.observe(rollout, observed, now_ms);
        let is_mixed = instances.is_changing || instances.is_interrupted;
        if mem::replace(&mut self.is_mixed, is_mixed) && !is_mixed {
            self.whole = Span::default();
        }
        let traffic = self.assess(rollout, nodes, &latest, &instances.evidence);
        let status = self.nodes.check(rollout, nodes, now_ms);
        let is_ready =
            status.finding.is_none() && instances.finding.is_none() && !instances.is_interrupted;
        let unhealthy = instances
            .unhealthy
            .or_else(|| endpoints::check(rollout, &self.baseline, nodes));
        let checks = Finding::worst(nodes::checks(nodes));
        // Nodes and their checks have timeouts of their own, which end in a better reason.
        let grace_ms = if is_ready && checks.is_none() {
            0
        } else {
            APPLY_TIMEOUT_MS
        };
        let findings = [
            status.finding,
            checks,
            instances.finding,
            self.outcomes
                .filter(Finding::worst(traffic.outcomes), SECOND_LOOK_MS, now_ms),
            self.silence
                .filter(Finding::worst(traffic.silence), PERSISTENCE_MS, now_ms),
            self.unhealthy.filter(unhealthy, PERSISTENCE_MS, now_ms),
            traffic.lack,
        ];

        let stage = &mut rollout.stages[self.stage];
        show_figures(stage, &traffic.total);
        stage.applied = status.applied;
        let notes = Vec::from_iter(instances.note.into_iter().chain(status.note));
        if !notes.is_empty() {
            stage.note = notes.join("; ");
        }
        stage.baking_since_ms.take_if(|_| instances.is_changing);
        let (baked_ms, bake_ms) = (bake(stage, is_ready, now_ms), stage.bake_ms);

        let watched_ms = now_ms.saturating_sub(self.since_ms);
        let is_baked = baked_ms >= bake_ms && watched_ms >= WATCH_MIN_MS.min(bake_ms);
        let is_overdue = self.is_overdue(rollout, grace_ms, now_ms) && watched_ms >= bake_ms;
        let Some(Finding { severity, reason }) = Finding::worst(findings.into_iter().flatten())
        else {
            return match is_baked {
                true => Verdict::Passed(traffic.evidence),
                false => Verdict::Pending(String::new()),
            };
        };
        match severity {
            Severity::Failure => Verdict::Failed(reason),
            Severity::Doubt if is_overdue && self.has_doubted(now_ms) => Verdict::Failed(reason),
            Severity::Blocked if is_overdue => Verdict::TimedOut(reason),
            Severity::Hint if is_overdue && is_baked => Verdict::Passed(traffic.evidence),
            _ if is_ready && baked_ms < bake_ms => Verdict::Pending(String::new()),
            _ => Verdict::Pending(reason),
        }
    }

    /// Records what the stage has exercised, once it has passed.
    pub(crate) fn conclude(&self, rollout: &mut Rollout, nodes: &[Node]) {
        let window = &self.whole.window;
        let Some(table) = self.references(rollout).tables(window).next() else {
            return;
        };
        let proof = Proof {
            rollout,
            table: &table,
            nodes,
            instances: "",
        };
        let exercised = proof.exercised();
        let busier_node = proof.busier_node(window, &exercised);
        let unexercised = proof.unexercised();
        drop(table);
        rollout.unexercised = unexercised;
        let stage = &mut rollout.stages[self.stage];
        if let Some(node) = &busier_node {
            stage.evidence += &format!("; {node} has the traffic that this stage lacked");
        }
        stage.busier_node = busier_node;
        rollout.progress.exercised = exercised;
    }

    /// The time in which instances take their Settings does not count.
    fn is_overdue(&self, rollout: &Rollout, grace_ms: u64, now_ms: u64) -> bool {
        let quiet_ms = self.instances.quiet_ms(now_ms).unwrap_or(u64::MAX);
        let bake_ms = rollout.stages[self.stage].bake_ms;
        let timeout_ms = bake_ms.saturating_add(rollout.policy.traffic_timeout_ms);
        rollout.time_in_state(now_ms).min(quiet_ms) >= timeout_ms.saturating_add(grace_ms)
    }

    /// Whether a doubt has lasted, so that the last moment of a stage does not decide it.
    fn has_doubted(&self, now_ms: u64) -> bool {
        let all = [&self.outcomes, &self.silence, &self.unhealthy];
        all.iter()
            .filter_map(|it| it.doubted_since_ms)
            .any(|ms| now_ms.saturating_sub(ms) >= PERSISTENCE_MS)
    }

    fn references<'a>(&'a self, rollout: &'a Rollout) -> References<'a> {
        References {
            scope: rollout.change.scope(),
            staged: &self.baseline,
            unchanged: &self.unchanged,
        }
    }

    /// Adds the traffic since the last step, and returns the bad outcomes of the last seconds.
    fn observe(&mut self, rollout: &Rollout, nodes: &[Node], now_ms: u64) -> Bursts {
        let mut window = Window::observe(nodes, &rollout.audience());
        window.old = self
            .attribution
            .split(&rollout.change, nodes, &mut window.changed);
        let slow_ms = rollout.policy.thresholds.latency_floor_ms;
        let latest = self.latest.slide(&window, now_ms);
        let latest = Bursts::of(self.references(rollout).tables(&latest), slow_ms);
        if self.period.window.span_ms() >= PERIOD_MS {
            self.recent = mem::take(&mut self.period);
        }
        for span in [&mut self.whole, &mut self.recent, &mut self.period] {
            span.extend(&window, &latest, slow_ms);
        }
        latest
    }

    fn assess(
        &self,
        rollout: &Rollout,
        nodes: &[Node],
        latest: &Bursts,
        instances: &str,
    ) -> Assessment {
        let (scope, thresholds) = (rollout.change.scope(), rollout.policy.thresholds);
        let references = self.references(rollout);
        let addresses = Addresses::new(&self.baseline, nodes);
        let whole = references
            .tables(&self.whole.window)
            .take(1)
            .map(|it| (it, &self.whole));
        let recent = references
            .tables(&self.recent.window)
            .map(|it| (it, &self.recent));
        let mut found = Assessment::default();
        for (index, (table, span)) in whole.chain(recent).enumerate() {
            let (table, is_whole) = (&table, index == 0);
            // A part is often in doubt by chance, so it counts only when it is clear.
            let counts = |it: &Finding| is_whole || it.severity == Severity::Failure;
            let tables = table.node.map_or(1, |_| span.window.changed.len());
            let comparison = Comparison {
                table,
                worst: &span.worst,
                latest,
                scope,
                thresholds,
                tables,
            };
            found
                .outcomes
                .extend(comparison.findings().into_iter().filter(counts));
            if fraction(thresholds.slow_requests) < 1.0 {
                found.silence.extend(
                    silence::hanging(table, scope, thresholds)
                        .into_iter()
                        .filter(counts),
                );
            }
            if fraction(thresholds.errors) < 1.0 {
                let is_trial =
                    (is_whole || table.node.is_some()) && rollout.stages[self.stage].is_trial;
                found.silence.extend(
                    silence::lost(table, &addresses, scope, is_trial)
                        .into_iter()
                        .filter(|it| is_trial || counts(it)),
                );
            }
            if is_whole {
                let proof = Proof {
                    rollout,
                    table,
                    nodes,
                    instances,
                };
                (found.lack, found.evidence) = (proof.lack(), proof.describe());
                found.total = table.sum(|_, _| true);
            }
        }
        found
    }
}

/// Returns how long the stage has baked.
fn bake(stage: &mut Stage, is_ready: bool, now_ms: u64) -> u64 {
    if is_ready {
        stage.baking_since_ms.get_or_insert(now_ms);
    }
    let baked_ms = (stage.baking_since_ms).map_or(0, |since| now_ms.saturating_sub(since));
    stage.baked_ms = baked_ms.min(stage.bake_ms);
    baked_ms
}

fn show_figures(stage: &mut Stage, total: &Row) {
    let references = [
        (Reference::UnchangedNodes, total.unchanged.now),
        (Reference::Before, total.staged.before),
    ];
    let (origin, reference) = references
        .into_iter()
        .find(|(_, it)| it.requests > 0)
        .unwrap_or_default();
    stage.figures = total.staged.now.into();
    stage.reference = reference.into();
    stage.compared_with = origin;
}
