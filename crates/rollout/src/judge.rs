//! Decides whether a stage has passed, has failed or needs more time.
//!
//! A stage fails as soon as one signal is clear. It passes only after its bake time, with enough
//! requests and with no signal in doubt.

mod endpoints;
mod finding;
mod nodes;
mod requests;
mod statistics;

use crate::baseline::Baseline;
use crate::evidence::{Window, Windows};
use crate::observation::Node;
use crate::record::Rollout;
use crate::stage::Reference;
use crate::text::{Quoted, names};
use crate::traffic::Traffic;
use finding::{Finding, Severity};
use nodes::{APPLY_TIMEOUT_MS, NodeWatch};
use requests::Comparison;

/// How long high latency or unhealthy endpoints must last, unless the bake time is shorter. New
/// connections and first health checks cause both for a moment.
const PERSISTENCE_MS: u64 = 5000;
/// Errors must show in two observations. Nodes are not read at the same instant, so the start of a
/// shared outage can show on one side first.
const SECOND_LOOK_MS: u64 = 1;
/// How long a new leader watches a stage before it lets it pass, unless the bake time is shorter.
const WATCH_MIN_MS: u64 = 3000;
/// How long a weak hint delays a stage beyond its bake time. Requests that hang are counted only
/// when they time out, by default after 15 s.
const HINT_DELAY_MS: u64 = 10_000;

/// The state of a stage after one more observation. Each text is the reason.
pub(crate) enum Verdict {
    Passed,
    Failed(String),
    Pending(String),
    /// The evidence is still insufficient, and the policy allows no more time.
    TimedOut(String),
}

/// One leader's evidence about one stage.
#[derive(Debug)]
pub(crate) struct Judge {
    stage: usize,
    baseline: Baseline,
    since_ms: u64,
    windows: Windows,
    nodes: NodeWatch,
    errors: Persistence,
    slow: Persistence,
    unhealthy: Persistence,
}

impl Judge {
    pub(crate) fn new(stage: usize, baseline: Baseline, now_ms: u64) -> Self {
        Self {
            stage,
            baseline,
            since_ms: now_ms,
            windows: Windows::default(),
            nodes: NodeWatch::default(),
            errors: Persistence::default(),
            slow: Persistence::default(),
            unhealthy: Persistence::default(),
        }
    }

    pub(crate) fn stage(&self) -> usize {
        self.stage
    }

    pub(crate) fn baseline(&self) -> &Baseline {
        &self.baseline
    }

    /// Judges the running stage of `rollout`, and updates its figures.
    pub(crate) fn judge(
        &mut self,
        rollout: &mut Rollout,
        nodes: &[Node],
        window: &Window,
        now_ms: u64,
    ) -> Verdict {
        self.windows.add(window, now_ms);
        let status = self.nodes.check(rollout, nodes, now_ms);
        let is_ready = status.finding.is_none();
        let findings = status.finding.into_iter();
        let worst = Finding::worst(findings.chain(self.findings(rollout, nodes, now_ms)));

        let (compared_with, reference) = self.reference();
        let stage = &mut rollout.stages[self.stage];
        stage.figures = self.windows.whole.changed.total.into();
        stage.reference = reference.total.into();
        stage.compared_with = compared_with;
        stage.applied = status.applied;
        if let Some(note) = status.note {
            stage.note = note;
        }
        if is_ready {
            stage.baking_since_ms.get_or_insert(now_ms);
        }
        let baked_ms = (stage.baking_since_ms).map_or(0, |since| now_ms.saturating_sub(since));
        stage.baked_ms = baked_ms.min(stage.bake_ms);
        let bake_ms = stage.bake_ms;

        let hint_delay_ms = HINT_DELAY_MS.min(rollout.policy.traffic_timeout_ms);
        let obstacle = match worst {
            Some(it) if it.severity == Severity::Failure => return Verdict::Failed(it.reason),
            Some(it) if it.severity == Severity::Doubt => Some(it.reason),
            Some(hint) if baked_ms < bake_ms.saturating_add(hint_delay_ms) => {
                let reason = self.shortage(rollout);
                return Verdict::Pending(reason.unwrap_or(hint.reason));
            }
            _ => self.shortage(rollout),
        };
        let watched_ms = now_ms.saturating_sub(self.since_ms);
        let Some(reason) = obstacle else {
            return match baked_ms >= bake_ms && watched_ms >= WATCH_MIN_MS.min(bake_ms) {
                true => Verdict::Passed,
                false => Verdict::Pending(String::new()),
            };
        };
        // Nodes have timeouts of their own, which end in a better reason.
        let grace_ms = if is_ready { 0 } else { APPLY_TIMEOUT_MS };
        let timeout_ms = bake_ms.saturating_add(rollout.policy.traffic_timeout_ms);
        let is_overdue = rollout.time_in_state(now_ms) >= timeout_ms.saturating_add(grace_ms);
        match is_overdue && watched_ms >= bake_ms {
            true => Verdict::TimedOut(reason),
            false if is_ready && baked_ms < bake_ms => Verdict::Pending(String::new()),
            false => Verdict::Pending(reason),
        }
    }

    /// What the traffic and the endpoints show.
    fn findings(&mut self, rollout: &Rollout, nodes: &[Node], now_ms: u64) -> Vec<Finding> {
        let thresholds = rollout.policy.thresholds;
        let staged = names(self.baseline.nodes.keys());
        let compare = |window| Comparison {
            window,
            baseline: &self.baseline,
            thresholds,
            staged: &staged,
        };
        let (whole, recent) = (compare(&self.windows.whole), compare(&self.windows.recent));
        // A short window is often in doubt by chance, so it counts only when it is clear.
        let is_clear = |finding: &Finding| finding.severity == Severity::Failure;
        let worse = |whole: Option<Finding>, recent: Option<Finding>| {
            Finding::worst(whole.into_iter().chain(recent.filter(is_clear)))
        };
        let errors = worse(whole.errors(), recent.errors());
        let slow = worse(whole.latency(), recent.latency());
        let unhealthy = endpoints::check(rollout, &self.baseline, nodes);
        let persistence_ms = PERSISTENCE_MS.min(rollout.stages[self.stage].bake_ms);
        let findings = [
            self.errors.filter(errors, SECOND_LOOK_MS, now_ms),
            self.slow.filter(slow, persistence_ms, now_ms),
            self.unhealthy.filter(unhealthy, persistence_ms, now_ms),
        ];
        findings.into_iter().flatten().collect()
    }

    /// The traffic to show beside the stage's own.
    fn reference(&self) -> (Reference, &Traffic) {
        let candidates = [
            (Reference::UnchangedNodes, &self.windows.whole.unchanged),
            (Reference::Before, &self.baseline.recent),
            (Reference::Before, &self.baseline.usual),
        ];
        let found = candidates.into_iter().find(|(_, it)| it.total.requests > 0);
        found.unwrap_or((Reference::None, &self.baseline.recent))
    }

    /// The reason why the stage has too little traffic to pass, if it has.
    fn shortage(&self, rollout: &Rollout) -> Option<String> {
        let hosts = &rollout.change.hosts;
        let requests = self.windows.whole.changed.requests_to(hosts);
        let needed = rollout.policy.min_requests;
        let target = match hosts.first() {
            None => String::new(),
            Some(host) if hosts.len() == 1 => format!(" to virtual host {}", Quoted(host)),
            Some(_) => " to the changed virtual hosts".to_owned(),
        };
        let staged = names(rollout.staged_nodes());
        (requests < needed).then(|| {
            format!(
                "too little traffic to judge: {requests} of {needed} requests{target} on {staged}"
            )
        })
    }
}

/// Holds a failure back as a doubt until it has lasted.
#[derive(Debug, Default)]
struct Persistence {
    since_ms: Option<u64>,
}

impl Persistence {
    fn filter(&mut self, finding: Option<Finding>, needed_ms: u64, now_ms: u64) -> Option<Finding> {
        let since_ms = self.since_ms.take().unwrap_or(now_ms);
        let mut finding = finding?;
        if finding.severity == Severity::Failure {
            self.since_ms = Some(since_ms);
            if now_ms.saturating_sub(since_ms) < needed_ms {
                finding.severity = Severity::Doubt;
            }
        }
        Some(finding)
    }
}
