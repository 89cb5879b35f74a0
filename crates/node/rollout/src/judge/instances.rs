//! Judges the instances of the services whose Settings change. A stage bakes only while all of its
//! instances run the new settings and are healthy.

use std::collections::{BTreeMap, BTreeSet};

use model::NodeName;

use super::finding::{Finding, Severity};
use crate::observation::{Ejection, Instance, InstanceState, Node};
use crate::record::Rollout;
use crate::text::{Plain, Quoted};

/// Exceeds the longest `start_timeout` and `min_healthy_time`, which a holder enforces unless it hangs.
const RESTART_MAX_MS: u64 = 130 * 60_000;
/// How long callers may take to learn that an instance is back.
const DISCOVERY_MS: u64 = 2000;

/// The state of a stage's instances.
#[derive(Debug, Default)]
pub(super) struct Status {
    /// An instance that has failed, or that the stage waits for.
    pub(super) finding: Option<Finding>,
    /// A loss of health, which counts only if it lasts.
    pub(super) unhealthy: Option<Finding>,
    /// Whether some instance has yet to take the settings.
    pub(super) is_changing: bool,
    /// Whether a service is down because its only instance restarts.
    pub(super) is_interrupted: bool,
    /// What speaks for the stage; empty if no Settings change.
    pub(super) evidence: String,
    /// The instances that had to be killed.
    pub(super) note: Option<String>,
}

/// What one leader has seen of a stage's instances.
#[derive(Debug, Default)]
pub(super) struct InstanceWatch {
    /// The node and id of those that have been healthy with the new settings.
    proven: BTreeSet<(NodeName, String)>,
    /// The most of those at one time, and when that was reached.
    most_proven: Option<usize>,
    advanced_at_ms: u64,
    active_at_ms: Option<u64>,
    interrupted_until_ms: u64,
    /// The ejections, each with its node, that did not begin under the new settings in this stage.
    excused: Option<BTreeSet<(NodeName, Ejection)>>,
}

/// An instance on its node.
#[derive(Clone, Copy)]
struct Placed<'a> {
    node: &'a NodeName,
    is_staged: bool,
    instance: &'a Instance,
}

impl Placed<'_> {
    fn describe(self, text: &str) -> String {
        let (id, service) = (Plain(&self.instance.id), Quoted(&self.instance.service));
        format!("instance {id} of service {service} on {} {text}", self.node)
    }

    fn finding(self, severity: Severity, text: &str) -> Finding {
        Finding::new(severity, self.describe(text))
    }

    fn awaited(self) -> String {
        let text = match &self.instance.state {
            InstanceState::Trying => "is trying the new settings".to_owned(),
            InstanceState::AwaitsStart => {
                "takes the new settings only at its next start; restart it, or promote the stage"
                    .to_owned()
            }
            InstanceState::Waiting(why) => {
                format!("does not run the new settings yet: {}", Plain(why))
            }
            InstanceState::Current => "has the new settings, but is not healthy".to_owned(),
            InstanceState::Behind | InstanceState::Failed(_) => {
                "has not received the new settings".to_owned()
            }
        };
        self.describe(&text)
    }
}

impl InstanceWatch {
    pub(super) fn check(&mut self, rollout: &Rollout, nodes: &[Node], now_ms: u64) -> Status {
        let (canaries, tried) = (rollout.canaries(), &rollout.stages[rollout.stage].tries);
        let (mut findings, mut awaited, mut idle) = (Vec::new(), Vec::new(), Vec::new());
        let (mut status, earlier) = (Status::default(), std::mem::take(&mut self.proven));
        let services = by_service(rollout, nodes);
        let placed = Vec::from_iter(
            services
                .values()
                .flatten()
                .copied()
                .filter(|it| it.is_staged),
        );
        (status.unhealthy, status.note) = (self.check_ejections(&placed, nodes), killed(&placed));
        for (service, all) in services {
            if is_interrupted(&all) {
                self.interrupted_until_ms = now_ms + DISCOVERY_MS;
            }
            let mut staged = Vec::from_iter(all.into_iter().filter(|it| it.is_staged));
            let is_offered = |it: &Placed<'_>| it.instance.state != InstanceState::Behind;
            if canaries.contains(service) && staged.iter().any(is_offered) {
                staged.retain(is_offered);
            }
            if staged.is_empty() {
                idle.push(service);
            }
            for it in staged {
                let (key, is_healthy) = (
                    (it.node.clone(), it.instance.id.clone()),
                    it.instance.is_healthy,
                );
                match &it.instance.state {
                    InstanceState::Failed(why) => {
                        let text = format!("failed with the new settings: {}", Plain(why));
                        findings.push(it.finding(Severity::Failure, &text));
                    }
                    InstanceState::Current if is_healthy || earlier.contains(&key) => {
                        self.proven.insert(key);
                        if !is_healthy {
                            let text = "became unhealthy with the new settings";
                            status.unhealthy = Some(it.finding(Severity::Failure, text));
                        }
                    }
                    _ => awaited.push(it),
                }
            }
        }
        awaited.sort_by_key(|it| it.instance.state != InstanceState::Trying);
        self.note_progress(&awaited, now_ms);
        findings.extend(blocker(&awaited));
        findings.extend(idle.iter().find(|it| tried.contains(**it)).map(|it| {
            let reason = format!(
                "the stage's instances of service {} have stopped",
                Quoted(it)
            );
            Finding::new(Severity::Blocked, reason)
        }));
        Status {
            finding: Finding::worst(findings),
            is_changing: !awaited.is_empty(),
            is_interrupted: now_ms < self.interrupted_until_ms,
            evidence: evidence(self.proven.len(), &idle),
            ..status
        }
    }

    /// The time since the instances last made progress, if they ever did.
    pub(super) fn quiet_ms(&self, now_ms: u64) -> Option<u64> {
        self.active_at_ms.map(|ms| now_ms.saturating_sub(ms))
    }

    /// Instances that come and go are no progress, or a stage could wait for ever.
    fn note_progress(&mut self, awaited: &[Placed<'_>], now_ms: u64) {
        let proven = self.proven.len();
        let has_advanced = proven + awaited.len() > 0 && Some(proven) > self.most_proven;
        if has_advanced {
            (self.most_proven, self.advanced_at_ms) = (Some(proven), now_ms);
        }
        let is_trying = awaited
            .iter()
            .any(|it| it.instance.state == InstanceState::Trying);
        if has_advanced || (is_trying && now_ms < self.advanced_at_ms + RESTART_MAX_MS) {
            self.active_at_ms = Some(now_ms);
        }
    }

    /// Outlier detection hides an instance's errors after the first few.
    fn check_ejections(&mut self, staged: &[Placed<'_>], nodes: &[Node]) -> Option<Finding> {
        let (mut excused, mut finding) = (BTreeSet::new(), None);
        for node in nodes {
            let Some(report) = node.usable_report() else {
                // A missed report does not end an ejection.
                excused.extend(
                    self.excused
                        .iter()
                        .flatten()
                        .filter(|it| it.0 == node.name)
                        .cloned(),
                );
                continue;
            };
            for ejection in &report.ejected {
                let key = (node.name.clone(), ejection.clone());
                let is_new = self.excused.as_ref().is_some_and(|it| !it.contains(&key));
                let ejected = staged.iter().find(|it| ejection.is_of(it.instance));
                if let Some(it) = ejected.filter(|it| is_new && it.instance.has_settings()) {
                    let text = "was ejected as an outlier with the new settings";
                    finding = Some(it.finding(Severity::Failure, text));
                } else {
                    excused.insert(key);
                }
            }
        }
        self.excused = Some(excused);
        finding
    }
}

/// Names the first instance that is held back, with its reason, and the first of the others.
fn blocker(awaited: &[Placed<'_>]) -> Option<Finding> {
    let is_held = |it: &Placed<'_>| matches!(it.instance.state, InstanceState::Waiting(_));
    let named = [
        awaited.iter().find(|it| !is_held(it)),
        awaited.iter().find(|it| is_held(it)),
    ];
    let reasons = Vec::from_iter(named.into_iter().flatten().map(|it| it.awaited()));
    (!reasons.is_empty()).then(|| Finding::new(Severity::Blocked, reasons.join("; ")))
}

fn killed(staged: &[Placed<'_>]) -> Option<String> {
    let mut killed = staged.iter().filter(|it| it.instance.was_killed);
    let first = killed.next()?;
    let subject = first.describe(&match killed.count() {
        0 => "was".to_owned(),
        more => format!("and {more} more were"),
    });
    Some(format!(
        "{subject} killed after not stopping in time (see --stop-signal and --stop-timeout)"
    ))
}

fn by_service<'a>(rollout: &'a Rollout, nodes: &'a [Node]) -> BTreeMap<&'a str, Vec<Placed<'a>>> {
    let mut all = BTreeMap::from_iter(rollout.change.services().map(|it| (it, Vec::new())));
    for node in nodes {
        let Some(report) = node.usable_report() else {
            continue;
        };
        for instance in &report.instances {
            if let Some(placed) = all.get_mut(instance.service.as_str()) {
                placed.push(Placed {
                    node: &node.name,
                    is_staged: report.has_applied
                        && rollout
                            .change
                            .scope()
                            .changes_settings(&instance.service, node),
                    instance,
                });
            }
        }
    }
    all
}

fn is_interrupted(all: &[Placed<'_>]) -> bool {
    let (trying, others): (Vec<&Placed<'_>>, Vec<_>) = all
        .iter()
        .partition(|it| it.instance.state == InstanceState::Trying);
    !trying.is_empty() && !others.iter().any(|it| it.instance.takes_calls())
}

fn evidence(healthy: usize, idle: &[&str]) -> String {
    let mut phrases = Vec::new();
    match healthy {
        0 => {}
        1 => phrases.push("1 instance is healthy with the new settings".to_owned()),
        _ => phrases.push(format!(
            "{healthy} instances are healthy with the new settings"
        )),
    }
    if let Some((first, rest)) = idle.split_first() {
        let more = match rest.len() {
            0 => String::new(),
            count => format!(" or {count} more"),
        };
        phrases.push(format!(
            "no instance of service {}{more} takes settings on these nodes, so they are untested",
            Quoted(first)
        ));
    }
    phrases.join(", ")
}
