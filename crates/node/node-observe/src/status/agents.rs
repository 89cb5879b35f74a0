//! The agents in the mesh status.

use std::collections::{BTreeMap, BTreeSet};

use control_api::v1;
use mesh_gossip::{NodeMetadata, Peers};
use mesh_identity::{IdentityRecord, Role};
use model::NodeId;
use node_base::state::info::AGENT_ROLE;
use node_base::state::record_cache::Decoded;
use store_raft::RaftStatus;

pub(super) fn is_agent(metadata: &NodeMetadata) -> bool {
    metadata.identity.roles.iter().any(|it| it == AGENT_ROLE)
}

/// The nodes that gossip that they are agents. A member is none, whatever is gossiped in its name.
pub(super) fn gossiped(local: &NodeMetadata, peers: &Peers, raft: &RaftStatus) -> BTreeSet<NodeId> {
    let all = std::iter::once(local).chain(peers.iter().map(|peer| &peer.metadata));
    all.filter(|metadata| is_agent(metadata))
        .map(|metadata| metadata.identity.node_id)
        .filter(|id| raft.member(*id).is_none())
        .collect()
}

/// Sets the agents' role, and adds as DOWN those that have a record but that gossip has not seen.
/// While the peers are incomplete, those are STALE instead, so that `apply --wait` waits for them.
/// The labels shown are the record's, because those decide what an agent runs.
pub(super) fn complete(
    identities: &[Decoded<IdentityRecord>],
    gossiped: &BTreeSet<NodeId>,
    is_incomplete: bool,
    nodes: &mut BTreeMap<NodeId, v1::NodeStatus>,
) {
    let unseen = match is_incomplete {
        true => v1::ConfigState::Stale,
        false => v1::ConfigState::Down,
    };
    let identities = identities.iter().map(|it| &it.value);
    for agent in identities.filter(|identity| identity.role == Role::Agent) {
        let Some(id) = agent.node_id else { continue };
        // An agent reports its own id, which must not let it rename a server.
        if nodes.contains_key(&id) && !gossiped.contains(&id) {
            continue;
        }
        let node = nodes.entry(id).or_insert_with(|| v1::NodeStatus {
            id: id.0,
            role: v1::Role::Agent.into(),
            state: unseen.into(),
            ..v1::NodeStatus::default()
        });
        node.name = agent.name.to_string();
        node.labels = agent.labels.clone();
        if let Some(zone) = node.labels.remove("zone") {
            node.zone = zone;
        }
    }
    for (_, node) in nodes.iter_mut().filter(|(id, _)| gossiped.contains(id)) {
        node.set_role(v1::Role::Agent);
    }
}
