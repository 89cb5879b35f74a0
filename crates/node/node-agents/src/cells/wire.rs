//! Converts between the relay's messages and the types of gossip.

use std::collections::BTreeMap;
use std::time::Instant;

use control_api::agent as pb;
use mesh_gossip::{CellId, Liveness, METADATA_BYTES_MAX, NodeMetadata, Position, Relayed};
use mesh_health::{ClusterMap, PeerReports, ReceivedReport, Report};

/// Whether the cluster `key` holds the instances of a Service. Only their own node can check them,
/// so only these reports are relayed. Each cell checks all other endpoints for itself.
pub(super) fn is_hosted(key: &str) -> bool {
    key.contains("/service:")
}

pub(super) fn encode_node(identity: String, position: Position, has_left: bool) -> pb::Node {
    pb::Node {
        identity,
        generation: position.generation,
        incarnation: position.incarnation,
        cell: position.cell.0,
        has_left,
    }
}

/// Returns `None` if the metadata is invalid or too large. An empty state is the default one.
pub(super) fn decode_node(node: &pb::Node, state: &str) -> Option<Relayed> {
    if node.identity.len().max(state.len()) > METADATA_BYTES_MAX {
        return None;
    }
    let state = Some(state).filter(|it| !it.is_empty());
    Some(Relayed {
        metadata: NodeMetadata::decode(&node.identity, state).ok()?,
        position: Position {
            generation: node.generation,
            incarnation: node.incarnation,
            cell: CellId(node.cell),
        },
        liveness: node.has_left.then_some(Liveness::Left),
        reports: PeerReports::default(),
    })
}

/// Applies changed reports. An empty or invalid text removes its cluster's report.
pub(super) fn apply_reports(
    reports: &mut ClusterMap<ReceivedReport>,
    changes: &BTreeMap<String, String>,
    received: Instant,
) {
    for (key, text) in changes.iter().filter(|(key, _)| is_hosted(key)) {
        match Report::decode(text) {
            Ok(report) => reports.insert(key.as_str().into(), ReceivedReport { report, received }),
            Err(_) => reports.remove(key),
        }
    }
}

/// Fuzz target: an agent's update that decodes must keep its position when it is encoded again.
#[cfg(any(test, fuzzing))]
pub(crate) fn check_update_round_trip(bytes: &[u8]) {
    let Ok(update) = <pb::AgentUpdate as prost::Message>::decode(bytes) else {
        return;
    };
    let mut reports = ClusterMap::default();
    apply_reports(&mut reports, &update.reports, Instant::now());
    assert!(reports.keys().all(|key| is_hosted(key)));
    let node = update.node.unwrap_or_default();
    if let Some(decoded) = decode_node(&node, &update.state) {
        let (identity, has_left) = (node.identity.clone(), decoded.liveness.is_some());
        assert_eq!(encode_node(identity, decoded.position, has_left), node);
    }
}

#[cfg(test)]
mod tests {
    use proxy_config::compiled::TargetNode;

    use super::*;

    #[test]
    fn only_the_outbound_clusters_of_services_are_hosted() {
        let text = "{kind: Service, name: api, ports: [80, {name: admin, port: 81}]}\n---\n\
                    {kind: Cluster, name: service, endpoints: ['127.0.0.1:1']}";
        let set = proxy_config::parse_documents("in", text).unwrap();
        let target = TargetNode {
            node: "n".parse().unwrap(),
            labels: BTreeMap::new(),
            proxy_ip: [127, 0, 0, 1].into(),
        };
        let set = set.into_iter().collect();
        let config = proxy_config::compile(&set, &target, None, model::ConfigRevision(1)).config;
        let ports = &config.services.values().next().unwrap().all_ports;
        assert_eq!(ports.len(), 2);
        assert!(
            ports
                .iter()
                .all(|it| is_hosted(&it.outbound.key) && !is_hosted(&it.local.key))
        );
        assert!(!is_hosted("default/service"));
    }
}
