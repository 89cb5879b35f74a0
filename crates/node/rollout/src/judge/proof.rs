//! Decides whether a stage has seen enough of the change at work, and records what it has seen.

use std::collections::BTreeSet;

use model::NodeName;

use super::finding::{Finding, Severity};
use super::outcome::subject;
use super::table::{Row, Table};
use crate::evidence::Window;
use crate::field::{Exercise, Field};
use crate::observation::{Checks, Node};
use crate::record::Rollout;
use crate::series::Series;
use crate::text::{Plain, Quoted, names};
use crate::traffic::Counts;

/// A series with fewer requests than this doubles the bake time. They show a failure of one request
/// in four with a probability of 99.7 %.
const SAMPLE: u64 = 20;
/// A stage waits for the first request of a series if this many are due before its timeout.
const DUE_MIN: f64 = 0.5;
/// A series that lacks this many requests without any harm has handed them to another.
const MOVED: f64 = 6.0;
/// The results of a node's checks that are shown.
const PHRASES_MAX: usize = 5;

/// What speaks for the running stage.
pub(super) struct Proof<'a> {
    pub(super) rollout: &'a Rollout,
    pub(super) table: &'a Table<'a>,
    pub(super) nodes: &'a [Node],
    /// What the instances show, if Settings change.
    pub(super) instances: &'a str,
}

impl Proof<'_> {
    /// What is still missing, if anything.
    pub(super) fn lack(&self) -> Option<Finding> {
        let shortage = self
            .shortage()
            .map(|it| Finding::new(Severity::Blocked, it));
        shortage.or_else(|| self.awaited().map(|it| Finding::new(Severity::Hint, it)))
    }

    /// How a stage that passes was judged.
    pub(super) fn describe(&self) -> String {
        let rows = self.table.flows.values().filter(|it| it.is_proof);
        let seen = Counts::sum(rows.map(|it| &it.staged.now));
        let phrases = self.checks().unwrap_or_default().iter().take(PHRASES_MAX);
        let instances = Some(self.instances.to_owned()).filter(|it| !it.is_empty());
        let phrases = phrases.map(|it| Plain(it).to_string()).chain(instances);
        let phrases = Vec::from_iter(phrases).join(", ");
        let checks = match phrases.as_str() {
            "" => "the config applies",
            phrases => phrases,
        };
        if seen.requests == 0 {
            return format!("judged by checks alone, because what changed is idle: {checks}");
        }
        let mut text = format!(
            "judged by the traffic to what changed ({} of {} served) and by checks: {checks}",
            seen.served(),
            seen.requests
        );
        let mut idle = self.unused();
        if let Some(first) = idle.next() {
            text += &match idle.count() {
                0 => format!("; no traffic reached {first}"),
                rest => format!("; no traffic reached {first} and {rest} more"),
            };
        }
        text
    }

    /// The positions of the changed series that this or an earlier stage has exercised.
    pub(super) fn exercised(&self) -> BTreeSet<usize> {
        let mut all = self.rollout.progress.exercised.clone();
        let changed = self.rollout.change.scope().changed().enumerate();
        all.extend(
            changed
                .filter(|it| self.has_traffic(&it.1.series))
                .map(|it| it.0),
        );
        all
    }

    /// The fields that neither this nor an earlier stage has exercised.
    pub(super) fn unexercised(&self) -> Vec<Field> {
        let tried = &self.rollout.stages[self.rollout.stage].tries;
        let is_met = |need: Exercise, series: &Series| match need {
            Exercise::Traffic => self.has_traffic(series),
            Exercise::Instances => matches!(series, Series::Service(it) if tried.contains(it)),
            check => self.has_checked(check, series),
        };
        let mut fields = self.rollout.unexercised.clone();
        fields.retain(|field| {
            let mut needs = field.needs.iter();
            !needs.any(|need| field.series.iter().any(|it| is_met(*need, it)))
        });
        fields
    }

    /// Whether the stage has served the series' traffic, has handed it to another series, or has
    /// stopped it as intended.
    fn has_traffic(&self, series: &Series) -> bool {
        let (mut own, mut gained) = (Row::default(), 0.0);
        for (flow, row) in &self.table.flows {
            if series.covers(flow) {
                own.add(row);
            } else if row.is_watched && row.staged.has_gained() {
                gained += row.staged.now.served() as f64 - row.staged.expected(Counts::served);
            }
        }
        let expected = own.staged.expected(Counts::served);
        let has_moved = expected >= 1.0 && gained >= expected / 2.0;
        own.staged.now.served() > 0 || has_moved || own.is_given_up
    }

    /// Whether a staged node that has the series has passed this kind of check.
    fn has_checked(&self, check: Exercise, series: &Series) -> bool {
        let changed = self
            .rollout
            .change
            .scope()
            .changed()
            .find(|it| it.series == *series);
        let nodes = self
            .nodes
            .iter()
            .filter(|node| changed.is_none_or(|it| it.is_on(node)));
        let mut reports = nodes.filter_map(Node::usable_report);
        reports.any(|it| it.has_applied && it.verified.contains(&check))
    }

    /// The unchanged node that has served most of the traffic that is not `exercised`. A baseline
    /// only predicts where a rare request will arrive.
    pub(super) fn busier_node(
        &self,
        window: &Window,
        exercised: &BTreeSet<usize>,
    ) -> Option<NodeName> {
        if self.rollout.policy.min_requests == 0 {
            return None;
        }
        let changed = self.rollout.change.scope().changed().enumerate();
        let idle = Vec::from_iter(
            changed
                .filter(|it| !exercised.contains(&it.0))
                .map(|it| it.1),
        );
        let served = |node: &Node| {
            let flows = window.unchanged.get(&node.name)?.flows.iter();
            let wanted = flows.filter(|(flow, _)| {
                idle.iter()
                    .any(|it| it.is_on(node) && it.series.covers(flow))
            });
            let count = Counts::sum(wanted.map(|it| it.1)).served();
            (count > 0).then(|| (count, node.name.clone()))
        };
        let waiting = self.nodes.iter().filter(|it| !self.rollout.runs(&it.name));
        waiting.filter_map(served).max().map(|it| it.1)
    }

    /// The checks that a staged node has passed, unless no node makes any.
    fn checks(&self) -> Option<&[String]> {
        let reports = self.nodes.iter().filter_map(Node::usable_report);
        let passed = reports.filter_map(|it| match &it.checks {
            Checks::Passed(phrases) if it.has_applied => Some(phrases.as_slice()),
            _ => None,
        });
        passed.max_by_key(|phrases| phrases.len())
    }

    /// The changed resources without traffic.
    fn unused(&self) -> impl Iterator<Item = &Series> {
        let changed = self.rollout.change.scope().changed().map(|it| &it.series);
        changed.filter(|series| {
            let mut flows = self.table.flows.iter();
            !flows.any(|(flow, row)| row.staged.now.requests > 0 && series.covers(flow))
        })
    }

    /// The policy's minimum, where checks cannot take its place.
    fn shortage(&self) -> Option<String> {
        let Rollout { policy, change, .. } = self.rollout;
        if policy.passes_idle && self.checks().is_some() {
            return None;
        }
        let hosts = &change.hosts;
        let counted = self.table.sum(|flow, _| {
            hosts.is_empty() || matches!(&flow.host, Some(Series::Host(it)) if hosts.contains(it))
        });
        let (requests, needed) = (counted.staged.now.requests, policy.min_requests);
        let target = match hosts.first() {
            None => String::new(),
            Some(host) if hosts.len() == 1 => format!(" to virtual host {}", Quoted(host)),
            Some(_) => " to the changed virtual hosts".to_owned(),
        };
        let staged = names(self.rollout.staged_nodes());
        (requests < needed).then(|| {
            format!(
                "too little traffic to judge: {requests} of {needed} requests{target} on {staged}"
            )
        })
    }

    /// Traffic that is worth waiting for, because no earlier stage has seen it.
    fn awaited(&self) -> Option<String> {
        let (policy, stage) = (
            &self.rollout.policy,
            &self.rollout.stages[self.rollout.stage],
        );
        if !stage.is_trial || policy.min_requests == 0 {
            return None;
        }
        let Table {
            span_ms,
            nodes,
            series,
            ..
        } = self.table;
        let is_early = *span_ms < stage.bake_ms.saturating_mul(2);
        let timeout_ms = stage.bake_ms.saturating_add(policy.traffic_timeout_ms);
        let is_awaited = |row: &Row| {
            let expected = row.staged.expected(Counts::served);
            let due = expected * timeout_ms as f64 / (*span_ms).max(1) as f64;
            match row.staged.now.requests {
                0 => due >= DUE_MIN && expected < MOVED * row.staged.batch(),
                requests => row.is_proof && is_early && requests < SAMPLE,
            }
        };
        let watched = series.iter().filter(|(_, row)| !row.is_given_up);
        if let Some((series, row)) = watched.clone().find(|(_, row)| is_awaited(row)) {
            let subject = subject(series, &Counts::sum([&row.staged.before, &row.staged.now]));
            return Some(format!(
                "waiting for more {subject} on {nodes} ({} so far)",
                row.staged.now.requests
            ));
        }
        // A new route or cluster has no baseline that would announce its small share.
        let is_busy = watched.clone().any(|(_, row)| row.staged.now.served() > 0);
        let is_new = |it: &&Series| {
            matches!(it, Series::Route { .. } | Series::Cluster(_)) && !series.contains_key(it)
        };
        let new = (is_early && is_busy).then(|| self.unused().find(is_new))??;
        Some(format!("waiting for traffic to {new} on {nodes}"))
    }
}
