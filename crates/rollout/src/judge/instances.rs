//! Judges the instances of the services whose Settings change. A stage bakes only while all of its
//! instances run the new settings and are healthy.

use std::collections::{BTreeMap, BTreeSet};

use model::NodeName;

use super::finding::{Finding, Severity};
use crate::observation::{Instance, InstanceState, Node};
use crate::record::Rollout;
use crate::series::Series;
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
    /// The ejected instances of each service when the stage was first seen.
    ejected: BTreeMap<String, u32>,
}

/// An instance on its node.
#[derive(Clone, Copy)]
struct Placed<'a> {
    node: &'a NodeName,
    is_staged: bool,
    instance: &'a Instance,
}

impl Placed<'_> {
    fn finding(self, severity: Severity, text: &str) -> Finding {
        let (id, service) = (Plain(&self.instance.id), Quoted(&self.instance.service));
        let reason = format!("instance {id} of service {service} on {} {text}", self.node);
        Finding::new(severity, reason)
    }

    fn awaited(self) -> Finding {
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
        self.finding(Severity::Blocked, &text)
    }
}

impl InstanceWatch {
    pub(super) fn check(&mut self, rollout: &Rollout, nodes: &[Node], now_ms: u64) -> Status {
        let (canaries, tried) = (rollout.canaries(), &rollout.stages[rollout.stage].tries);
        let (mut findings, mut awaited, mut idle) = (Vec::new(), Vec::new(), Vec::new());
        let (mut status, earlier) = (Status::default(), std::mem::take(&mut self.proven));
        for (service, all) in by_service(rollout, nodes) {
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
            let ejection = self.check_ejections(service, nodes);
            status.unhealthy = status.unhealthy.or(ejection);
        }
        awaited.sort_by_key(|it| it.instance.state != InstanceState::Trying);
        self.note_progress(&awaited, now_ms);
        findings.extend(awaited.first().map(|it| it.awaited()));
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
    fn check_ejections(&mut self, service: &str, nodes: &[Node]) -> Option<Finding> {
        let series = Series::Service(service.to_owned());
        let counts = nodes
            .iter()
            .filter_map(|it| it.usable_report()?.ejected.get(&series));
        let now = counts.max().copied().unwrap_or(0);
        let before = *self.ejected.entry(service.to_owned()).or_insert(now);
        (now > before).then(|| {
            let reason = format!("outlier detection has ejected {now} of the instances of {series}, against {before} before the stage");
            Finding::new(Severity::Failure, reason)
        })
    }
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
                    is_staged: report.has_applied,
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
    !trying.is_empty()
        && !others
            .iter()
            .any(|it| it.instance.is_healthy && it.instance.has_port)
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
