//! Keeps the instances that lack a change of Settings out of the evidence about it.
//!
//! The second hop of a call is counted by instance, so it can be split exactly. The first hop, on
//! the caller's node, mixes all instances, so it loses the failures that old ones may have caused.

use std::collections::{BTreeMap, BTreeSet};

use model::NodeName;

use crate::latency::Latency;
use crate::observation::{Instance, Node, Report};
use crate::record::Change;
use crate::traffic::{Counts, Interval};

/// Nodes are not read at the same instant, so a caller may have counted more failures than the
/// instances have. This multiple of theirs is excused.
const SKEW_FACTOR: f64 = 2.0;

/// The instances of one service that lack its new Settings, over a span of time.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct OldInstances {
    served: Counts,
    /// Their calls in flight at the end; the maximum if that is unknown.
    in_flight: u64,
    /// Whether the service had no usable instance at some time.
    was_down: bool,
}

impl OldInstances {
    /// Appends the span that follows this one.
    pub(crate) fn extend(&mut self, next: &Self) {
        self.served.add(&next.served);
        self.in_flight = next.in_flight;
        self.was_down |= next.was_down;
    }

    /// The counts of a first hop without what these instances may have caused. Unless the change
    /// affects that hop itself, only hangs remain, which the second hop does not show.
    pub(crate) fn excuse(&self, counts: &Counts, is_affected: bool) -> Counts {
        let harmless = Counts {
            requests: counts.requests,
            waiting: counts.waiting.saturating_sub(self.in_flight),
            streaming: counts.streaming.saturating_sub(self.in_flight),
            ..Counts::default()
        };
        if !is_affected || self.was_down {
            return harmless;
        }
        let old = self.served.scaled(SKEW_FACTOR);
        let mut rest = counts.without(&Counts {
            // An instance sees a route's timeout as a caller that gives up.
            errors: old.errors.saturating_add(old.abandoned),
            cut_short: old.cut_short,
            client_errors: old.client_errors.saturating_sub(old.denied),
            abandoned: old.abandoned,
            redirects: old.redirects,
            waiting: self.in_flight,
            streaming: self.in_flight,
            ..Counts::default()
        });
        // The first hop takes a little longer, and may fall into the next bucket.
        let slow_ms = counts.latency.p90_ms().unwrap_or(0) / 5;
        if old.latency.slower_than(slow_ms) > counts.latency.count() / 5 {
            rest.latency = Latency::default();
        }
        rest
    }
}

/// An instance, across observations.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Key {
    node: NodeName,
    service: String,
    id: String,
}

/// The instances that had their new Settings at the last observation.
#[derive(Debug, Default)]
pub(crate) struct Attribution(BTreeSet<Key>);

impl Attribution {
    /// Removes the calls that old instances served from the `staged` nodes' traffic, and returns the
    /// services that have such instances. One that took the Settings during this step is still old.
    pub(crate) fn split(
        &mut self,
        change: &Change,
        nodes: &[Node],
        staged: &mut BTreeMap<NodeName, Interval>,
    ) -> BTreeMap<String, OldInstances> {
        let earlier = std::mem::take(&mut self.0);
        let mut all = BTreeMap::<String, OldInstances>::new();
        for (node, report) in nodes
            .iter()
            .filter_map(|it| Some((it, it.report.as_ref()?)))
        {
            for service in change.services() {
                let is_staged =
                    report.has_applied && change.scope().changes_settings(service, node);
                let (mut changed, mut has_old) = (Vec::<&String>::new(), false);
                for it in report.instances.iter().filter(|it| it.service == service) {
                    let key = Key {
                        node: node.name.clone(),
                        service: it.service.clone(),
                        id: it.id.clone(),
                    };
                    let has_settings = is_staged && it.has_settings();
                    if has_settings && earlier.contains(&key) {
                        changed.extend(&it.registration);
                    } else {
                        // Only a worker is healthy without a registration.
                        has_old |= it.registration.is_some() || !it.is_healthy;
                    }
                    self.0.extend(has_settings.then_some(key));
                }
                let others = report
                    .served
                    .iter()
                    .flatten()
                    .filter(|it| !changed.contains(&it.0));
                let others = calls(others.map(|it| it.1), service);
                if !has_old && others == Counts::default() {
                    continue;
                }
                let mut served = calls(&report.traffic, service);
                if let Some(traffic) = staged.get_mut(&node.name) {
                    keep_calls_of(&changed, service, report, traffic);
                    served = served.without(&calls([&*traffic], service));
                }
                let in_flight = report.served.as_ref().map_or(u64::MAX, |_| others.waiting);
                let old = all.entry(service.to_owned()).or_default();
                old.served.add(&served);
                old.in_flight = old.in_flight.saturating_add(in_flight);
            }
        }
        for (_, old) in all.iter_mut().filter(|it| is_down(it.0, nodes)) {
            (old.was_down, old.in_flight) = (true, u64::MAX);
        }
        all
    }
}

/// The sum of the second hops of the calls to a service.
fn calls<'a>(traffic: impl IntoIterator<Item = &'a Interval>, service: &str) -> Counts {
    let flows = traffic.into_iter().flat_map(|it| &it.flows);
    Counts::sum(
        flows
            .filter(|it| it.0.served_service() == Some(service))
            .map(|it| it.1),
    )
}

fn keep_calls_of(
    registrations: &[&String],
    service: &str,
    report: &Report,
    traffic: &mut Interval,
) {
    traffic
        .flows
        .retain(|it, _| it.served_service() != Some(service));
    let served = registrations
        .iter()
        .filter_map(|it| report.served.as_ref()?.get(*it));
    for (flow, counts) in served.flat_map(|it| &it.flows) {
        if flow.served_service() == Some(service) {
            traffic.count(
                flow,
                &Counts {
                    waiting: 0,
                    ..*counts
                },
            );
        }
    }
}

fn is_down(service: &str, nodes: &[Node]) -> bool {
    let reports = || nodes.iter().flat_map(|it| &it.report);
    let is_ejected = |instance: &Instance| {
        reports()
            .flat_map(|it| &it.ejected)
            .any(|it| it.is_of(instance))
    };
    let mut instances = reports().flat_map(|it| &it.instances);
    !instances.any(|it| it.service == service && it.takes_calls() && !is_ejected(it))
}
