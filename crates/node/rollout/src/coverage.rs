//! What each node would reveal about a change.

use std::collections::BTreeSet;

use crate::history::Usual;
use crate::observation::{InstanceState, Node};
use crate::scope::Scope;
use crate::series::{Flow, Series};
use crate::traffic::Counts;

/// Traffic is worth a stage of its own if a node's baseline has this many requests of it.
const REGULAR: u64 = 2;
/// The time for which nodes are compared by their requests.
const COMPARED_MS: u64 = 600_000;

/// A part of a change that should meet one node before it meets the others.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Part<'a> {
    /// A changed resource, which a node can check without traffic.
    Resource(&'a Series),
    /// Traffic that passes one, or may come to.
    Traffic(&'a Series),
    /// The instances of a service whose Settings change.
    Instances(&'a str),
}

/// A node that can be given the change, or has it.
pub(crate) struct Candidate<'a> {
    pub(crate) node: &'a Node,
    pub(crate) parts: BTreeSet<Part<'a>>,
    /// The `parts` without occasional traffic.
    pub(crate) regular: BTreeSet<Part<'a>>,
    /// Whether it has instances of a changed service.
    pub(crate) serves: bool,
    /// The service of each instance that gets new Settings.
    pub(crate) instances: Vec<&'a str>,
    /// Whether one of those is healthy.
    pub(crate) has_healthy_instance: bool,
    /// Its rate of requests that the change may affect.
    pub(crate) requests: u64,
    /// The share of those that fail.
    pub(crate) error_share: f64,
    /// Whether it has any traffic.
    pub(crate) is_used: bool,
}

impl<'a> Candidate<'a> {
    pub(crate) fn new(node: &'a Node, flows: &'a [(Flow, Usual)], scope: Scope<'a>) -> Self {
        let changed = Vec::from_iter(
            scope
                .changed()
                .filter(|it| it.is_on(node))
                .map(|it| &it.series),
        );
        let running = node.report.iter().flat_map(|it| &it.instances);
        let mut running = running.filter(|it| {
            let has_crashed = !it.is_healthy && matches!(it.state, InstanceState::Failed(_));
            !has_crashed && scope.changes_settings(&it.service, node)
        });
        let services = Vec::from_iter(running.clone().map(|it| it.service.as_str()));
        let affected = flows.iter().filter(|(flow, _)| {
            changed.iter().any(|it| it.covers(flow))
                || flow
                    .served_service()
                    .is_some_and(|it| services.contains(&it))
        });
        let affected = Vec::from_iter(affected);
        // A new route or host has no traffic yet, but takes it from others.
        let watched = Vec::from_iter(
            flows
                .iter()
                .filter(|(flow, _)| !changed.is_empty() && scope.covers(flow)),
        );
        let parts = |arrivals: u64| {
            let used = watched
                .iter()
                .filter(|(_, usual)| usual.arrivals >= arrivals);
            let traffic = used.flat_map(|(flow, _)| flow.series()).map(Part::Traffic);
            changed
                .iter()
                .copied()
                .map(Part::Resource)
                .chain(traffic)
                .chain(services.iter().copied().map(Part::Instances))
                .collect()
        };
        let clusters = node.report.iter().flat_map(|it| &it.clusters);
        let mut instances = clusters.filter(|(name, it)| name.contains("/local:") && it.total > 0);
        let counts = Counts::sum(affected.iter().map(|(_, usual)| &usual.counts));
        Self {
            node,
            parts: parts(1),
            regular: parts(REGULAR),
            serves: instances.any(|(name, _)| changed.contains(&&Series::of_cluster(name))),
            requests: affected
                .iter()
                .map(|(_, it)| it.expected(COMPARED_MS))
                .sum::<f64>() as u64,
            error_share: counts.errors as f64 / counts.requests.max(1) as f64,
            is_used: !flows.is_empty(),
            has_healthy_instance: running.any(|it| it.is_healthy),
            instances: services,
        }
    }
}
