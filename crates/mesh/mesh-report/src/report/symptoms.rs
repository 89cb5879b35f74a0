//! The measurements from which problems are found, beyond a node's vitals and its checkup.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use model::reason::Explanation;
use serde::{Deserialize, Serialize};

use super::counters::{Counters, Flow, FlowKey, SERVICE_PORT};
use super::endpoints::{Availability, EndpointState};
use super::failure::Failure;
use crate::cause::Cause;
use crate::problem::Key;

/// A flow is reported until this long after its last error.
const RECENT_MS: u64 = 45_000;
/// The most flows in a report.
const FLOWS_MAX: usize = 500;

/// What a node has measured. Only what looks wrong is listed, so a healthy node sends little.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Symptoms {
    /// The flows with recent errors, and those that share a cluster or an entry with one.
    pub flows: Vec<FlowErrors>,
    /// The clusters (`namespace/name`) that cannot use all their endpoints, or have recent errors.
    pub clusters: BTreeMap<String, Availability>,
    /// The first few endpoints of those clusters that are down. 0.6 does not report them.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub down_endpoints: BTreeMap<String, Vec<EndpointState>>,
    /// Those of `clusters` that belong to a Service whose last instance has gone, so that the routes
    /// of this node's listeners fail. 0.6 does not report them.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub stopped_services: BTreeSet<String>,
    /// Those of `clusters` without a healthy endpoint that this node's routes or filters use. 0.6
    /// does not report them.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub outages: BTreeSet<String>,
    /// The listeners and clusters whose new certificates cannot be loaded, with the errors.
    pub unusable_certificates: Vec<(String, String)>,
    /// The resources with a filter that failed to start.
    pub failed_filters: Vec<String>,
    /// What the error in the node's status is about.
    pub error_kind: ErrorKind,
    /// The share of its limit of open files that it uses.
    pub descriptors_percent: u64,
    /// The utilization of its workers in the last five minutes.
    pub busy_percent: u64,
    /// The lines that its logs have lost in the last minute.
    pub lost_log_lines: u64,
    /// The spans that it has lost in the last minute.
    pub lost_spans: u64,
    /// `None` on an agent, and while the store is not open.
    pub store: Option<StoreSymptoms>,
    /// How long it has been seeing each problem, in milliseconds, which no clock offset distorts.
    pub problem_ages: Vec<(Key, u64)>,
    /// The clients that it has refused in the last minute. 0.6 does not report them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub greedy_clients: Vec<GreedyClient>,
    /// The prefixes that programs fail to read over HTTP. 0.6 does not report them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub unreadable_documents: Vec<UnreadableDocument>,
}

/// A prefix whose keys do not form a document.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct UnreadableDocument {
    /// The prefix that programs read.
    pub prefix: String,
    /// The error of their reads. It names the key, and quotes no value.
    pub error: String,
    /// The parts of that sentence. Version 0.6 does not send them.
    pub error_parts: Option<Explanation>,
}

/// A user, or else an address, that has taken too much of one resource of a server.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct GreedyClient {
    /// The resource.
    pub resource: SharedResource,
    /// `None` for an anonymous client.
    pub user: Option<String>,
    /// Its first few addresses.
    pub addresses: Vec<IpAddr>,
    /// How often it was refused or disconnected.
    pub refusals: u64,
    /// For the quota: about how much of the store it has written through this server.
    pub stored_bytes: u64,
}

/// What the clients of a server share.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SharedResource {
    /// The connections of the client port.
    Connections,
    /// The memory for requests, responses and watches.
    Memory,
    /// The queue of password checks.
    Logins,
    /// The store's quota.
    Quota,
    /// One that a later version reports.
    #[default]
    #[serde(other)]
    Other,
}

/// The source of a node's error.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ErrorKind {
    /// Its state differs from the majority's.
    Corrupt,
    /// The members' states differ, and no majority agrees.
    Diverged,
    /// An internal task has exited.
    Task,
    /// The certificate files of one of its ports cannot be loaded.
    PortFiles,
    /// The certificate of one of its ports expires, which its list of certificates shows too.
    PortExpiry,
    /// Anything else, or it has no error.
    #[default]
    #[serde(other)]
    Other,
}

/// What a server has measured about its store.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct StoreSymptoms {
    /// Its `--quota`.
    pub quota_bytes: u64,
    /// The lowest of its machine's memory, its cgroup's limit and its own.
    pub memory_bytes: Option<u64>,
    /// The leader changes of the last 15 minutes.
    pub leader_changes: u64,
    /// How often its state was replaced in the last hour.
    pub repairs: u64,
    /// How many corruption checks were due since the last one that confirmed its state.
    pub missed_checks: u64,
    /// The unary calls of the last minute.
    pub calls: u64,
    /// Those that failed through no fault of the client, since it last lacked a quorum.
    pub failed_calls: u64,
}

/// The recent traffic from one virtual host, or else listener, to one cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct FlowErrors {
    /// `VirtualHost/name` or `Listener/name`.
    pub entry: String,
    /// The cluster as `namespace/name`, if one was chosen.
    pub cluster: Option<Arc<str>>,
    /// The requests and the errors in each interval, newest first.
    pub counts: Vec<(u64, u64)>,
    /// Whether it has no recent error, and is listed only because a related flow has one. 0.6 does
    /// not report it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_quiet: bool,
    /// The latest error, in words.
    pub last_error: Option<String>,
    /// Its cause, if that lies with the upstream. 0.6 does not report it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cause: Option<Cause>,
    /// Its response flags.
    pub flags: Vec<String>,
    /// Its [`Failure::filter_resource`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub filter_resource: Option<String>,
}

type Group<'a> = ((&'static str, &'a str), &'a Option<Arc<str>>);

fn group(key: &FlowKey) -> Group<'_> {
    match &key.host {
        Some(host) => (("VirtualHost", host), &key.cluster),
        None => (("Listener", &key.listener), &key.cluster),
    }
}

/// The caller's node counts each call between services, so the second hop is left out.
fn first_hops(counters: &Counters) -> impl Iterator<Item = &Flow> {
    (counters.flows.iter()).filter(|it| *it.key.listener != *SERVICE_PORT)
}

/// Selects [`Symptoms::flows`] from intervals, which are newest first.
pub(super) fn flow_errors(intervals: &[&Counters]) -> Vec<FlowErrors> {
    let (mut entries, mut clusters, mut age_ms) = (BTreeSet::new(), BTreeSet::new(), 0);
    let mut recent_intervals = 0;
    for counters in intervals {
        recent_intervals += 1;
        for flow in first_hops(counters).filter(|it| it.traffic.errors > 0) {
            let (entry, cluster) = group(&flow.key);
            entries.insert(entry);
            clusters.extend(cluster);
        }
        age_ms += counters.span_ms;
        if age_ms >= RECENT_MS {
            break;
        }
    }
    if entries.is_empty() {
        return Vec::new();
    }
    let mut groups: BTreeMap<Group<'_>, Vec<(u64, u64)>> = BTreeMap::new();
    for (index, counters) in intervals.iter().enumerate() {
        for flow in first_hops(counters) {
            let key = group(&flow.key);
            if entries.contains(&key.0) || key.1.iter().any(|it| clusters.contains(it)) {
                let zeros = || vec![(0, 0); intervals.len()];
                let (requests, errors) = &mut groups.entry(key).or_insert_with(zeros)[index];
                *requests += flow.traffic.requests;
                *errors += flow.traffic.errors;
            }
        }
    }
    let flows = groups
        .into_iter()
        .map(|(((kind, name), cluster), counts)| FlowErrors {
            entry: format!("{kind}/{name}"),
            cluster: cluster.clone(),
            is_quiet: counts.iter().take(recent_intervals).all(|it| it.1 == 0),
            counts,
            ..FlowErrors::default()
        });
    let mut flows = Vec::from_iter(flows);
    flows.sort_by_key(|it| {
        it.counts
            .iter()
            .position(|it| it.1 > 0)
            .unwrap_or(usize::MAX)
    });
    flows.truncate(FLOWS_MAX);
    flows
}

impl Symptoms {
    /// Gives each flow its latest error. `failures` are newest first. A monitor may read the result,
    /// so it has no client, path or request id.
    pub fn explain_flows(&mut self, failures: &[Failure]) {
        let latest = BTreeMap::from_iter(failures.iter().rev().map(|it| (group(&it.flow), it)));
        for flow in &mut self.flows {
            let is_same = |((kind, name), cluster): &Group<'_>| {
                flow.entry.split_once('/') == Some((kind, name)) && **cluster == flow.cluster
            };
            let Some((_, failure)) = latest.iter().find(|(it, _)| is_same(it)) else {
                continue;
            };
            let mut text = match (failure.details.as_str(), failure.grpc_status) {
                ("", Some(status)) => format!("the upstream sent the gRPC status {status}"),
                ("", None) if failure.endpoint.is_some() => {
                    format!("the upstream sent the status {}", failure.status)
                }
                ("", None) => format!("the status {}", failure.status),
                (details, _) => details.to_owned(),
            };
            if let Some(cause) = failure.cause {
                text = cause.to_string();
            }
            let is_relayed = failure.details.is_empty() && failure.endpoint.is_some();
            let status = is_relayed.then_some(Cause::Status(failure.status));
            flow.cause = failure.cause.or(status);
            text.extend(failure.endpoint.iter().map(|it| format!(" ({it})")));
            (flow.last_error, flow.flags) = (Some(text), failure.flags.clone());
            flow.filter_resource = failure.known_filter_resource().map(str::to_owned);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flow_with_only_old_errors_is_quiet() {
        let failing = |cluster: &str| {
            let mut flow = Flow::default();
            flow.key.cluster = Some(cluster.into());
            (flow.traffic.requests, flow.traffic.errors) = (3, 3);
            Counters {
                span_ms: RECENT_MS,
                flows: vec![flow],
                ..Counters::default()
            }
        };
        let flows = flow_errors(&[&failing("new"), &failing("old")]);
        let found = Vec::from_iter(flows.iter().map(|it| (it.cluster.as_deref(), it.is_quiet)));
        assert_eq!(found, [(Some("new"), false), (Some("old"), true)]);
    }
}
