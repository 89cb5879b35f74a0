//! Builds the mesh status from the store's members and the gossip peers.
//!
//! Each node gets a role and a config state: SYNCED, STALE, REFUSED or DOWN. Only local state is
//! read.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Instant, SystemTime};

use control_api::v1;
use mesh_gossip::{Liveness, NodeMetadata, Peers, Via, VoterInfo};
use mesh_identity::{IdentityRecord, record_key};
use model::{ConfigRevision, HostPort, MeshId, NodeId};
use node_base::state::hold;
use node_base::state::info::client_address;
use node_base::state::record_cache::RecordCache;
use node_base::state::stamp;
use node_config::staging::waiting::WaitingNodes;
use parking_lot::{Mutex, MutexGuard};
use store_mvcc::Image;
use store_raft::{RaftStatus, Role};

use crate::status::revision_clock::{RevisionClock, STALE_AFTER};
use crate::status::{agents, voters};

/// Builds the mesh status, and remembers when each config revision was first seen.
#[derive(Debug, Default)]
pub(crate) struct StatusBoard {
    revisions: Mutex<RevisionClock>,
    waiting: Mutex<WaitingNodes>,
    identities: RecordCache<IdentityRecord>,
}

/// The inputs of one status.
pub(crate) struct Inputs<'a> {
    /// This node's metadata.
    pub(crate) local: &'a NodeMetadata,
    pub(crate) raft: &'a RaftStatus,
    pub(crate) voters: &'a [VoterInfo],
    pub(crate) peers: &'a Peers,
    /// The newest local image.
    pub(crate) image: &'a Image,
    pub(crate) quota_bytes: u64,
    /// When this node started.
    pub(crate) started: SystemTime,
    /// The current time, for deciding staleness.
    pub(crate) now: Instant,
}

impl StatusBoard {
    /// The status of the mesh.
    pub(crate) fn status(&self, inputs: &Inputs<'_>) -> v1::StatusResponse {
        // Raft keeps the role of a leader that has lost its quorum, but it leads nothing.
        let leader = inputs.raft.leader.as_ref().filter(|_| inputs.raft.quorum);
        let leader = leader.map(|leader| leader.id);
        let (mesh_id, committed) = (inputs.raft.mesh_id, inputs.image.config_revision());
        self.record_revisions(mesh_id, committed, inputs.peers, inputs.now);
        let (revisions, waiting) = (self.clock(), self.waiting());
        let mut nodes: BTreeMap<NodeId, v1::NodeStatus> = BTreeMap::new();
        let local_id = inputs.local.identity.node_id;
        let mut local = describe(inputs.local, inputs.started);
        local.set_state(config_state(inputs.local, &revisions, &waiting, inputs));
        nodes.insert(local_id, local);
        for peer in inputs.peers.iter().filter(|peer| !peer.foreign) {
            let id = peer.metadata.identity.node_id;
            let mut node = describe(&peer.metadata, peer.since);
            node.set_state(match peer.liveness {
                Liveness::Alive if peer.via == Via::Cell => v1::ConfigState::Unspecified,
                Liveness::Alive => config_state(&peer.metadata, &revisions, &waiting, inputs),
                Liveness::Down | Liveness::Left => v1::ConfigState::Down,
            });
            nodes.insert(id, node);
        }
        add_members_without_gossip(inputs.raft, &mut nodes);
        let agent_ids = agents::gossiped(inputs.local, inputs.peers, inputs.raft);
        forget_removed(inputs.raft, &agent_ids, &mut nodes);
        let stopped = without_store(inputs);
        for (id, node) in &mut nodes {
            node.set_role(match stopped.contains(id) {
                true => v1::Role::None,
                false => role(inputs.raft, *id, leader),
            });
        }
        for voter in inputs.voters {
            let has_left = inputs
                .peers
                .peer(voter.id)
                .is_some_and(|it| it.liveness == Liveness::Left);
            if let Some(node) = nodes.get_mut(&voter.id) {
                voters::apply(voter, has_left, node);
            }
        }
        let identities = self.identities.list(inputs.image, record_key::IDENTITIES);
        agents::complete(
            &identities,
            &agent_ids,
            inputs.peers.is_incomplete,
            &mut nodes,
        );
        let agreed = inputs.image.meta().version;
        let leader_name = leader
            .and_then(|id| nodes.get(&id))
            .map(|node| node.name.clone());
        let mut nodes: Vec<v1::NodeStatus> = nodes.into_values().collect();
        nodes.sort_by(|a, b| a.name.cmp(&b.name).then(a.id.cmp(&b.id)));
        v1::StatusResponse {
            mesh_id: inputs.raft.mesh_id.map_or(0, |id| id.0),
            leader: leader_name.unwrap_or_default(),
            has_quorum: inputs.raft.quorum,
            config_revision: revisions.newest().0,
            nodes,
            answered_by: inputs.local.identity.name.to_string(),
            cluster_version: agreed.map_or_else(String::new, |agreed| agreed.version.to_string()),
            downgrade: agreed.is_some_and(|agreed| agreed.downgrade),
            live_bytes: inputs.image.live_bytes(),
            history_bytes: inputs.image.history_bytes(),
            quota_bytes: inputs.quota_bytes,
        }
    }

    /// Records the newest revision of the store or any server. Agents may run a revision that
    /// reverted servers have lost, so they count only on a node without a stored config.
    pub(crate) fn record_revisions(
        &self,
        mesh_id: Option<MeshId>,
        image: ConfigRevision,
        peers: &Peers,
        now: Instant,
    ) {
        // Not `foreign`, which lags when an agent's mesh id changes.
        let revisions = peers.iter().filter(|peer| {
            let both = mesh_id.zip(peer.metadata.identity.mesh_id);
            both.is_none_or(|(ours, theirs)| ours == theirs)
                && (!agents::is_agent(&peer.metadata)
                    || (image.0 == 0 && peer.liveness == Liveness::Alive))
        });
        let revisions = revisions.map(|peer| peer.metadata.state.config_revision);
        let newest = revisions.fold(image, ConfigRevision::max);
        let mut clock = self.clock();
        clock.set_mesh(mesh_id);
        clock.rewind(newest);
        clock.record(newest, now);
    }

    /// The newest config revision that the store or any peer is known to have.
    pub(crate) fn newest(&self) -> ConfigRevision {
        self.clock().newest()
    }

    /// The nodes that wait for a roll-out.
    pub(super) fn waiting(&self) -> MutexGuard<'_, WaitingNodes> {
        self.waiting.lock()
    }

    fn clock(&self) -> MutexGuard<'_, RevisionClock> {
        self.revisions.lock()
    }
}

/// The config state of a live node.
fn config_state(
    metadata: &NodeMetadata,
    revisions: &RevisionClock,
    waiting: &WaitingNodes,
    inputs: &Inputs<'_>,
) -> v1::ConfigState {
    let (state, now) = (&metadata.state, inputs.now);
    if hold::gossiped(state).is_some() {
        return v1::ConfigState::Refused;
    }
    let is_behind = revisions.is_stale(state.config_revision, now)
        && !waiting.contains(&metadata.identity.name, state.config_revision)
        && !waiting.were_released(state.config_revision, STALE_AFTER, now);
    // Its version is not one of the servers', whatever its number.
    let is_unknown = inputs.raft.quorum
        && !agents::is_agent(inputs.local)
        && agents::is_agent(metadata)
        && (state.config_revision > revisions.newest()
            || stamp::differs(inputs.image, state.config_revision, state.config_stamp));
    // A server without a running store misses changes, even if it is current now.
    if state.store_stopped || is_behind || is_unknown {
        v1::ConfigState::Stale
    } else if state.refused_count > 0 || state.listeners.iter().any(|it| it.fault.is_some()) {
        v1::ConfigState::Refused
    } else {
        v1::ConfigState::Synced
    }
}

/// The live nodes whose stores have stopped or are still opening. They are still members, but do
/// not participate in Raft.
fn without_store(inputs: &Inputs<'_>) -> BTreeSet<NodeId> {
    let others = inputs.peers.alive().map(|peer| &peer.metadata);
    std::iter::once(inputs.local)
        .chain(others)
        .filter(|metadata| metadata.state.store_stopped)
        .map(|metadata| metadata.identity.node_id)
        .collect()
}

fn describe(metadata: &NodeMetadata, since: SystemTime) -> v1::NodeStatus {
    let (identity, state) = (&metadata.identity, &metadata.state);
    let mut node = v1::NodeStatus {
        name: identity.name.to_string(),
        id: identity.node_id.0,
        config_revision: state.config_revision.0,
        version: identity.version.clone(),
        zone: identity.zone.clone().unwrap_or_default(),
        labels: identity.labels.clone().into_iter().collect(),
        addresses: Some(addresses(metadata)),
        listeners: state.listeners.iter().map(listener).collect(),
        refused: state.refused.iter().map(refusal).collect(),
        warnings: state.warnings.iter().map(warning).collect(),
        store_fault: state.store_fault.clone().unwrap_or_default(),
        store_failed: Some(state.store_stopped && state.startup.is_none()),
        since: unix_seconds(since),
        load_percent: u32::from(state.load_percent),
        ..v1::NodeStatus::default()
    };
    // For a server that is not known to vote, such as this one while its store opens.
    if let Some(reason) = state.startup.as_deref().filter(|_| state.store_stopped) {
        voters::set_state(&mut node, v1::VoterState::Starting.into(), Some(reason));
    }
    node
}

/// The addresses that a node advertises; empty strings for unknown ones.
pub fn addresses(metadata: &NodeMetadata) -> v1::Addresses {
    let text = |address: Option<HostPort>| address.map(|it| it.to_string()).unwrap_or_default();
    let identity = &metadata.identity;
    v1::Addresses {
        client: identity
            .client()
            .map(|address| client_address(&address, identity.client_tls))
            .unwrap_or_default(),
        peer: text(identity.peer()),
        gossip: text(identity.gossip_addr.map(HostPort::from)),
        admin: text(identity.admin()),
    }
}

fn listener(info: &mesh_gossip::ListenerInfo) -> v1::ListenerStatus {
    let mut status = v1::ListenerStatus {
        name: info.name.clone(),
        bind: info.bind.to_string(),
        fault: info.fault.clone().unwrap_or_default(),
        ..v1::ListenerStatus::default()
    };
    status.set_state(match info.state.as_str() {
        "listening" => v1::ListenerState::Listening,
        "draining" => v1::ListenerState::Draining,
        _ => v1::ListenerState::Failed,
    });
    status
}

pub(crate) fn refusal(refused: &mesh_gossip::RefusedResource) -> v1::Refusal {
    v1::Refusal {
        resource: refused.resource.clone(),
        fault: refused.fault.clone(),
        reason: refused.reason.clone(),
        failed_version: refused.failed_version.unwrap_or_default(),
        cause: refused.explanation.cause.clone(),
        remedy: refused.explanation.remedy.clone(),
    }
}

fn warning(warning: &mesh_gossip::Warning) -> v1::Warning {
    v1::Warning {
        about: warning.about.clone(),
        fault: warning.fault.clone(),
    }
}

/// Adds the members that gossip has not seen, because they count towards the quorum.
fn add_members_without_gossip(raft: &RaftStatus, nodes: &mut BTreeMap<NodeId, v1::NodeStatus>) {
    for member in raft.voters.iter().chain(raft.learners.iter()) {
        nodes.entry(member.id).or_insert_with(|| {
            let mut node = v1::NodeStatus {
                name: member.name.clone(),
                id: member.id.0,
                addresses: Some(v1::Addresses {
                    client: member.client_addr.clone(),
                    peer: member.peer_addr.clone(),
                    ..v1::Addresses::default()
                }),
                ..v1::NodeStatus::default()
            };
            node.set_state(v1::ConfigState::Down);
            node
        });
    }
}

/// Hides dead servers that are not members: they were removed or replaced. While the members are
/// unknown, hides only those whose name a live node has taken. Gossip forgets a removed agent.
fn forget_removed(
    raft: &RaftStatus,
    agents: &BTreeSet<NodeId>,
    nodes: &mut BTreeMap<NodeId, v1::NodeStatus>,
) {
    let live: Vec<String> = nodes
        .values()
        .filter(|node| node.state() != v1::ConfigState::Down)
        .map(|node| node.name.clone())
        .collect();
    nodes.retain(|id, node| {
        node.state() != v1::ConfigState::Down
            || raft.member(*id).is_some()
            || ((raft.voters.is_empty() || agents.contains(id)) && !live.contains(&node.name))
    });
}

fn role(raft: &RaftStatus, id: NodeId, leader: Option<NodeId>) -> v1::Role {
    if leader == Some(id) {
        return v1::Role::Leader;
    }
    if id == raft.id && raft.role == Role::Candidate {
        return v1::Role::Candidate;
    }
    let is = |members: &[store_raft::Member]| members.iter().any(|member| member.id == id);
    if is(&raft.voters) {
        v1::Role::Follower
    } else if is(&raft.learners) {
        v1::Role::Learner
    } else {
        v1::Role::None
    }
}

/// Seconds since the Unix epoch; 0 for an earlier time.
pub fn unix_seconds(time: SystemTime) -> u64 {
    time.duration_since(SystemTime::UNIX_EPOCH)
        .map_or(0, |since| since.as_secs())
}
