//! The `overview` view. Status and roll-outs are read for each query. Traffic is cached, and the
//! problems are those of the latest survey.

use control_api::v1;
use mesh_report::view::{EndpointCounts, Layer, NodeRow, Origin, Overview, Problem};
use node_config::staging::record::{self, Current};

use crate::views::context::Context;
use crate::views::snapshot::Snapshot;
use crate::views::{history, rollouts};

/// How long a finished roll-out stays on the overview: as long as its effect on the charts.
const ROLLOUT_SHOWN_MS: u64 = 15 * 60 * 1000;

pub(super) fn build(context: &Context, snapshot: &Snapshot, problems: Vec<Problem>) -> Overview {
    let status = &context.status;
    let current = context.image.as_ref().and_then(record::current);
    let row = |node| node_row(node, snapshot, current.as_ref());
    let nodes: Vec<NodeRow> = status.nodes.iter().map(row).collect();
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
