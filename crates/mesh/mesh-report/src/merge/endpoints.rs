//! Merges what the nodes know about each endpoint.

use std::collections::{BTreeMap, HashMap, HashSet};

use model::NodeName;

use super::rates::rates;
use crate::cause::{Cause, CauseRow};
use crate::report::{self, Counters, Report};
use crate::view::{Ejection, EndpointCounts, EndpointRow, EndpointState, ProbeVerdict, Traffic};

/// Fewer errors than this show nothing about an endpoint or a flow.
pub(crate) const ERRORS_MIN: u64 = 3;

/// One row for each endpoint that any report lists, by cluster and address. `traffic` is the sum
/// of the nodes' recent traffic.
pub fn endpoints(reports: &BTreeMap<NodeName, Report>, traffic: &Counters) -> Vec<EndpointRow> {
    let mut rows: BTreeMap<(&str, &str), EndpointRow> = BTreeMap::new();
    let mut causes: HashMap<(&str, &str), SeenCauses<'_>> = HashMap::new();
    let (mut avoided, mut down) = (HashSet::new(), HashSet::new());
    for (node, report) in reports {
        for (cluster, endpoints) in &report.endpoints {
            for endpoint in endpoints {
                let key = (cluster.as_str(), endpoint.address.as_str());
                add(rows.entry(key).or_default(), node, endpoint);
                avoided.extend(endpoint.is_backing_off.then_some(key));
                down.extend(endpoint.is_down().then_some(key));
                if endpoint.probe_cause.or(endpoint.attempt_cause).is_some() {
                    causes.entry(key).or_default().add(node.as_str(), endpoint);
                }
            }
        }
    }
    let attempts = EndpointAttempts::new(traffic);
    let finish = |(key @ (cluster, address), row): ((&str, &str), EndpointRow)| {
        let state = match state(&row) {
            EndpointState::Unknown if attempts.all_fail(key, avoided.contains(&key)) => {
                EndpointState::Unhealthy
            }
            state => state,
        };
        // The occasional error of a working endpoint is not listed.
        let is_failing = down.contains(&key) || attempts.all_fail(key, false);
        let causes = causes.get(&key).filter(|_| is_failing);
        EndpointRow {
            cluster: cluster.to_owned(),
            address: address.to_owned(),
            state,
            causes: causes.map(SeenCauses::rows).unwrap_or_default(),
            traffic: attempts.at(cluster, address),
            ..row
        }
    };
    rows.into_iter().map(finish).collect()
}

/// The causes that the nodes report for one endpoint, each with its node.
#[derive(Debug, Default)]
pub(crate) struct SeenCauses<'a> {
    probes: Vec<(&'a str, Cause)>,
    attempts: Vec<(&'a str, Cause)>,
}

impl<'a> SeenCauses<'a> {
    pub(crate) fn add(&mut self, node: &'a str, endpoint: &report::EndpointState) {
        (self.probes).extend(endpoint.probe_cause.map(|it| (node, it)));
        (self.attempts).extend(endpoint.attempt_cause.map(|it| (node, it)));
    }

    pub(crate) fn has_probes(&self) -> bool {
        !self.probes.is_empty()
    }

    /// Probes take precedence: they continue once the endpoint gets no traffic, so theirs is the
    /// current cause.
    pub(crate) fn rows(&self) -> Vec<CauseRow> {
        let seen = if self.probes.is_empty() {
            &self.attempts
        } else {
            &self.probes
        };
        CauseRow::group(seen.iter().copied())
    }
}

/// Adds one node's view. Until all are added, `row.state` is the worst health that any node uses.
fn add(row: &mut EndpointRow, node: &NodeName, endpoint: &report::EndpointState) {
    if let Some(zone) = &endpoint.zone {
        row.zone.clone_from(zone);
    }
    row.state = row.state.max(match endpoint.health {
        report::Health::Unknown => EndpointState::Unknown,
        report::Health::Healthy => EndpointState::Healthy,
        report::Health::Unhealthy => EndpointState::Unhealthy,
    });
    if let Some(verdict) = endpoint.verdict.filter(|it| *it != report::Health::Unknown) {
        row.probes.push(ProbeVerdict {
            node: node.to_string(),
            healthy: verdict == report::Health::Healthy,
        });
    }
    row.ejections
        .extend(endpoint.ejection.iter().map(|ejection| Ejection {
            node: node.to_string(),
            reason: ejection.reason.clone(),
            remaining_ms: ejection.remaining_ms,
        }));
}

/// The majority of the probers decides, as it does for a node that is none of them. If no prober
/// has reported, the nodes may still know their verdicts from gossip.
fn state(row: &EndpointRow) -> EndpointState {
    let failing = row.probes.iter().filter(|probe| !probe.healthy).count();
    let checked = match row.probes.len() {
        0 => row.state,
        probes if failing * 2 > probes => EndpointState::Unhealthy,
        _ => EndpointState::Healthy,
    };
    match row.ejections.is_empty() {
        true => checked,
        false => checked.max(EndpointState::Ejected),
    }
}

/// The attempts in some [`Counters`], by endpoint.
#[derive(Debug)]
pub struct EndpointAttempts<'a> {
    by_endpoint: HashMap<(&'a str, &'a str), &'a report::EndpointTraffic>,
    span_ms: u64,
}

impl<'a> EndpointAttempts<'a> {
    /// Indexes `counters`.
    pub fn new(counters: &'a Counters) -> Self {
        let endpoints = counters.endpoints.iter();
        let by_endpoint = endpoints.map(|it| ((&*it.cluster, &*it.address), it));
        Self {
            by_endpoint: by_endpoint.collect(),
            span_ms: counters.span_ms,
        }
    }

    /// Whether no attempt succeeded, and either several failed or a node cannot connect.
    fn all_fail(&self, endpoint: (&str, &str), is_avoided: bool) -> bool {
        let attempts = self.by_endpoint.get(&endpoint);
        let (requests, errors) = attempts.map_or((0, 0), |it| (it.requests, it.errors));
        errors >= requests && (is_avoided || errors >= ERRORS_MIN)
    }

    /// The rates of the attempts at one endpoint of `cluster` (`namespace/name`).
    pub fn at(&self, cluster: &str, address: &str) -> Traffic {
        let Some(attempts) = self.by_endpoint.get(&(cluster, address)) else {
            return Traffic::default();
        };
        let counts = report::Traffic {
            requests: attempts.requests,
            errors: attempts.errors,
            ..report::Traffic::default()
        };
        rates(&counts, self.span_ms)
    }
}

impl EndpointCounts {
    /// Counts `rows` by state.
    pub fn of<'a>(rows: impl IntoIterator<Item = &'a EndpointRow>) -> Self {
        let mut counts = Self::default();
        for row in rows {
            *match row.state {
                EndpointState::Unknown => &mut counts.unknown,
                EndpointState::Healthy => &mut counts.healthy,
                EndpointState::Ejected => &mut counts.ejected,
                EndpointState::Unhealthy => &mut counts.unhealthy,
            } += 1;
        }
        counts
    }

    /// The number of endpoints.
    pub fn total(&self) -> usize {
        self.healthy + self.unhealthy + self.ejected + self.unknown
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::Health::{Healthy, Unhealthy};

    /// The row of one endpoint, of which each node reports one of `states`.
    fn merged(states: &[report::EndpointState]) -> EndpointRow {
        let reports = states.iter().enumerate().map(|(index, state)| {
            let report = Report {
                endpoints: [("default/web".to_owned(), vec![state.clone()])].into(),
                ..Report::default()
            };
            (format!("n{index}").parse().unwrap(), report)
        });
        let mut rows = endpoints(&reports.collect(), &Counters::default());
        assert_eq!(rows.len(), 1);
        rows.remove(0)
    }

    fn prober(verdict: report::Health) -> report::EndpointState {
        report::EndpointState {
            health: verdict,
            verdict: Some(verdict),
            ..report::EndpointState::default()
        }
    }

    #[test]
    fn the_majority_of_the_probers_decides() {
        let row = merged(&[prober(Healthy), prober(Unhealthy), prober(Healthy)]);
        assert_eq!(row.state, EndpointState::Healthy);
        let probes = row.probes.iter().map(|it| (it.node.as_str(), it.healthy));
        assert!(probes.eq([("n0", true), ("n1", false), ("n2", true)]));
        let row = merged(&[prober(Unhealthy), prober(Unhealthy), prober(Healthy)]);
        assert_eq!(row.state, EndpointState::Unhealthy);
    }

    #[test]
    fn a_failing_endpoint_has_the_causes_of_its_probes_or_else_of_its_attempts() {
        let summary = |states: &[_]| CauseRow::summary(&merged(states).causes);
        let probed = |cause| report::EndpointState {
            probe_cause: Some(cause),
            ..prober(Unhealthy)
        };
        let used = |is_failing| report::EndpointState {
            attempt_cause: Some(Cause::ConnectionReset),
            is_failing,
            ..report::EndpointState::default()
        };
        let [unready, silent] = [Cause::Status(503), Cause::ConnectTimeout].map(probed);
        assert_eq!(
            summary(&[silent, unready.clone(), unready, used(true)]),
            "status 503 (from n1, n2), connect timeout (from n0)"
        );
        assert_eq!(summary(&[used(true)]), "connection reset (from n0)");
        assert_eq!(summary(&[used(false), prober(Healthy)]), "");
        assert_eq!(summary(&[prober(Unhealthy)]), "", "a prober of 0.6");
    }

    #[test]
    fn gossiped_health_counts_if_no_prober_reports() {
        let bystander = report::EndpointState {
            verdict: None,
            ..prober(Unhealthy)
        };
        assert_eq!(merged(&[bystander]).state, EndpointState::Unhealthy);
        let unchecked = report::EndpointState::default();
        assert_eq!(merged(&[unchecked]).state, EndpointState::Unknown);
    }

    #[test]
    fn an_unchecked_endpoint_that_fails_every_request_is_unhealthy() {
        let state = |requests, errors, is_backing_off| {
            let endpoint = report::EndpointState {
                is_backing_off,
                ..report::EndpointState::default()
            };
            let report = Report {
                endpoints: [(String::new(), vec![endpoint])].into(),
                ..Report::default()
            };
            let attempts = report::EndpointTraffic {
                requests,
                errors,
                ..report::EndpointTraffic::default()
            };
            let traffic = Counters {
                endpoints: vec![attempts],
                ..Counters::default()
            };
            endpoints(&[("n1".parse().unwrap(), report)].into(), &traffic)[0].state
        };
        assert_eq!(
            [state(3, 3, false), state(0, 0, true)],
            [EndpointState::Unhealthy; 2]
        );
        let working = [state(2, 2, false), state(9, 8, false), state(9, 1, true)];
        assert_eq!(working, [EndpointState::Unknown; 3]);
    }

    #[test]
    fn an_ejection_shows_unless_the_endpoint_is_unhealthy() {
        let ejecting = report::EndpointState {
            ejection: Some(report::Ejection::default()),
            ..report::EndpointState::default()
        };
        let row = merged(&[prober(Healthy), ejecting.clone()]);
        assert_eq!(row.state, EndpointState::Ejected);
        assert_eq!(row.ejections[0].node, "n1");
        let row = merged(&[prober(Unhealthy), ejecting]);
        assert_eq!(row.state, EndpointState::Unhealthy);
    }
}
