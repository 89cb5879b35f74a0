//! The `overview` view. Status and roll-outs are read for each query; only traffic is cached.

use std::cmp::Reverse;

use control_api::v1;
use dashboard::graph::LiveVertex;
use mesh_report::view::{
    CertificateRow, EndpointCounts, Health, Layer, NodeRow, Origin, Overview, Problem, Severity,
    Xds,
};
use node_config::staging::record::{self, Current};

use crate::views::context::Context;
use crate::views::parameters::truncate;
use crate::views::snapshot::Snapshot;
use crate::views::{history, rollouts};

/// The most problems listed for each of nodes, traffic, certificates and xDS. The rest are counted.
const PROBLEMS_MAX: usize = 8;
/// How long a finished roll-out stays on the overview: as long as its effect on the charts.
const ROLLOUT_SHOWN_MS: u64 = 15 * 60 * 1000;

pub(super) fn build(context: &Context, snapshot: &Snapshot, xds: &Xds) -> Overview {
    let status = &context.status;
    let current = context.image.as_ref().and_then(record::current);
    let row = |node| node_row(node, snapshot, current.as_ref());
    let nodes: Vec<NodeRow> = status.nodes.iter().map(row).collect();
    let mut problems = Vec::from_iter(quorum_problem(context));
    problems.extend(worst(nodes.iter().filter_map(node_problem), "nodes"));
    problems.extend(worst(traffic_problems(snapshot), "routes and clusters"));
    let certificates = snapshot.certificates.iter();
    problems.extend(worst(
        certificates.filter_map(certificate_problem),
        "certificates",
    ));
    let xds = xds.problems().map(|it| problem(Severity::Error, it));
    problems.extend(worst(xds, "xDS clients and settings"));
    problems.sort_by_key(|problem| Reverse(problem.severity));
    let oldest_end = context.origin.time_ms.saturating_sub(ROLLOUT_SHOWN_MS);
    Overview {
        origin: Origin {
            missing: snapshot.origin.missing.clone(),
            ..context.origin.clone()
        },
        mesh_id: format!("{:016x}", status.mesh_id),
        leader: Some(status.leader.clone()).filter(|name| !name.is_empty()),
        has_quorum: status.has_quorum,
        voters: context.raft.voters.len(),
        failure_tolerance: context.failure_tolerance,
        config_revision: status.config_revision,
        cluster_version: status.cluster_version.clone(),
        traffic: snapshot.total,
        history: snapshot.history.clone(),
        nodes,
        listeners: snapshot.topology.count(Layer::Listener),
        virtual_hosts: snapshot.topology.count(Layer::VirtualHost),
        clusters: snapshot.topology.count(Layer::Cluster),
        endpoints: EndpointCounts::of(&snapshot.endpoints),
        problems,
        last_change: history::newest(context, 1).pop(),
        rollout: rollouts::newest(context)
            .filter(|rollout| rollout.ended_ms.is_none_or(|end| end >= oldest_end)),
    }
}

fn node_row(node: &v1::NodeStatus, snapshot: &Snapshot, rollout: Option<&Current>) -> NodeRow {
    let is_waiting = |rollout: &Current| node.name.parse().is_ok_and(|it| rollout.is_waiting(&it));
    let state = match node.state() {
        _ if control_api::voter_problem(node).is_some() => "unhealthy",
        v1::ConfigState::Synced if rollout.is_some_and(is_waiting) => "waiting",
        v1::ConfigState::Synced => "synced",
        v1::ConfigState::Stale => "stale",
        v1::ConfigState::Refused => "refused",
        v1::ConfigState::Down => "down",
        v1::ConfigState::Unspecified => "unknown",
    };
    let store = Some(node.store_fault.clone()).filter(|error| !error.is_empty());
    let refused = (node.refused.iter()).map(|it| format!("{}: {}", it.resource, it.fault));
    let listeners = node.listeners.iter().filter(|it| !it.fault.is_empty());
    let listeners = listeners.map(|it| format!("Listener/{}: {}", it.name, it.fault));
    let warnings = (node.warnings.iter()).map(|it| format!("{}: {}", it.about, it.fault));
    let problems = store.into_iter().chain(refused).chain(listeners);
    let role = node.role().as_str_name().trim_start_matches("ROLE_");
    NodeRow {
        name: node.name.clone(),
        role: role.to_lowercase(),
        state: state.to_owned(),
        zone: node.zone.clone(),
        version: node.version.clone(),
        config_revision: node.config_revision,
        load_percent: node.load_percent,
        traffic: snapshot.traffic_of(&node.name),
        problems: problems.chain(warnings).collect(),
    }
}

fn problem(severity: Severity, message: String) -> Problem {
    Problem {
        severity,
        message,
        graph_node: None,
    }
}

fn quorum_problem(context: &Context) -> Option<Problem> {
    let (severity, message) = if !context.status.has_quorum {
        let message = "the store has no quorum: the proxies keep serving, but nothing can change";
        (Severity::Error, message)
    } else if context.raft.voters.len() > 1 && context.failure_tolerance == Some(0) {
        let message = "the store loses its quorum if one more server fails";
        (Severity::Warning, message)
    } else {
        return None;
    };
    Some(problem(severity, message.to_owned()))
}

fn node_problem(node: &NodeRow) -> Option<Problem> {
    let name = &node.name;
    let (severity, message) = match (node.state.as_str(), node.problems.first()) {
        ("down", _) => (Severity::Error, format!("node {name} is down")),
        ("refused" | "stale" | "unhealthy", Some(first)) => {
            (Severity::Error, format!("node {name}: {first}"))
        }
        (_, Some(first)) => (Severity::Warning, format!("node {name}: {first}")),
        ("stale", None) => (
            Severity::Warning,
            format!("node {name} has not applied the newest config"),
        ),
        _ => return None,
    };
    Some(problem(severity, message))
}

/// The clusters and routes with problems. Listeners repeat those, so they are listed only if there
/// are none, as when requests match no route.
fn traffic_problems(snapshot: &Snapshot) -> Vec<Problem> {
    let of_layer = |layer: Layer, noun: &'static str| {
        let vertices = snapshot.graph.vertices().iter();
        let vertices = vertices.filter(move |it| it.vertex.layer == layer);
        vertices.filter_map(move |it| vertex_problem(it, noun))
    };
    let specific = of_layer(Layer::Cluster, "cluster").chain(of_layer(Layer::Route, "route"));
    let mut problems: Vec<Problem> = specific.collect();
    if problems.is_empty() {
        problems.extend(of_layer(Layer::Listener, "listener"));
    }
    problems
}

fn vertex_problem(live: &LiveVertex, noun: &str) -> Option<Problem> {
    let reason = live.reason.as_ref()?;
    Some(Problem {
        severity: severity(live.health)?,
        message: format!("{noun} {}: {reason}", live.vertex.name),
        graph_node: Some(live.vertex.id.clone()),
    })
}

fn certificate_problem(certificate: &CertificateRow) -> Option<Problem> {
    let state = match certificate.state.as_str() {
        "expired" => "has expired",
        "expiring" => "expires soon",
        "failing" => "cannot be obtained",
        _ => return None,
    };
    let message = format!("certificate {} {state}", certificate.name);
    Some(problem(severity(certificate.health)?, message))
}

fn severity(health: Health) -> Option<Severity> {
    match health {
        Health::Idle | Health::Healthy => None,
        Health::Degraded => Some(Severity::Warning),
        Health::Failing => Some(Severity::Error),
    }
}

/// The most severe problems, and one that counts the rest.
fn worst(problems: impl IntoIterator<Item = Problem>, subjects: &str) -> Vec<Problem> {
    let mut problems = Vec::from_iter(problems);
    problems.sort_by_key(|problem| Reverse(problem.severity));
    let total = problems.len();
    if truncate(&mut problems, PROBLEMS_MAX) > 0 {
        let message = format!("{total} {subjects} have problems; the worst are listed");
        problems.push(problem(Severity::Info, message));
    }
    problems
}
