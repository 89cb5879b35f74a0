//! The bootstrap protocol, as a pure function from the gossip view to the next step.
//!
//! Each node durably promises itself to one set of (id, address) pairs, and a set is bootstrapped
//! only once all its nodes have promised that exact set. If fewer than twice `--bootstrap-expect`
//! nodes start, any two sets intersect, so at most one is bootstrapped. Sets that wait for each
//! other are abandoned (see `is_abandoned`). Their nodes may then promise only a strictly larger
//! set, so no node returns to a set that another has given up.

use std::collections::BTreeMap;
use std::fmt;

use model::{HostPort, MeshId, NodeId, NodeName};
use serde::{Deserialize, Serialize};

/// The initial members of a mesh: ids and peer addresses, ordered by id.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub(crate) struct BootstrapSet(pub(crate) BTreeMap<NodeId, HostPort>);

impl BootstrapSet {
    /// The id of the mesh that this set bootstraps. Every node derives it independently.
    pub(crate) fn mesh_id(&self) -> MeshId {
        // FNV-1a over the random node ids: equal sets agree, different sets differ almost surely.
        let mut hash: u64 = 0xcbf2_9ce4_8422_2325;
        for byte in self.0.keys().flat_map(|id| id.0.to_be_bytes()) {
            hash = (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
        }
        MeshId(hash.max(1))
    }

    /// The node that writes the first log entry. Only one may: Raft could never reconcile two first
    /// entries that differ, for example in a member's name.
    fn initiator(&self) -> Option<NodeId> {
        self.0.keys().next().copied()
    }
}

/// This node's inputs to the decision.
#[derive(Debug, Clone)]
pub(crate) struct LocalNode {
    pub(crate) id: NodeId,
    pub(crate) peer_addr: HostPort,
    /// The mesh recorded on its disk, if any. It may not be a member yet.
    pub(crate) mesh: Option<MeshId>,
    /// The value of `--bootstrap-expect`.
    pub(crate) expect: usize,
    /// Whether it has other nodes to contact: `--join` seeds, or peers from an earlier run.
    pub(crate) has_seeds: bool,
    /// Whether it has listened long enough to have heard from an existing mesh.
    pub(crate) listened: bool,
    /// The set that it has promised, if any.
    pub(crate) promise: Option<BootstrapSet>,
}

/// Another live node, as seen in gossip.
#[derive(Debug, Clone)]
pub(crate) struct PeerNode {
    pub(crate) id: NodeId,
    pub(crate) name: NodeName,
    pub(crate) peer_addr: HostPort,
    /// The mesh it belongs to, if any.
    pub(crate) mesh: Option<MeshId>,
    /// Its value of `--bootstrap-expect`.
    pub(crate) expect: usize,
    /// The set that it has promised, if any.
    pub(crate) promise: Option<BootstrapSet>,
}

/// What to do next.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Step {
    /// Nothing yet.
    Wait(Waiting),
    /// Persist a promise for this set, gossip it, and decide again.
    Promise(BootstrapSet),
    /// All nodes of the set have promised it, and this node is the initiator.
    Bootstrap(BootstrapSet),
    /// Request to join this mesh through one of these peers.
    Join {
        mesh: MeshId,
        peer_addrs: Vec<HostPort>,
    },
}

/// Why there is nothing to do yet. It is logged when it changes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Waiting {
    /// No mesh is visible, and this node may not bootstrap one alone.
    ForMesh,
    /// Listening for an existing mesh, which other empty nodes would not know about either.
    Listening,
    /// Not enough nodes yet.
    ForNodes {
        /// Visible nodes, including this one.
        seen: usize,
        expected: usize,
    },
    /// Waiting for the node with the lowest id to propose the set.
    ForProposal(NodeId),
    /// All nodes have promised; waiting for the initiator to bootstrap.
    ForInitiator(NodeId),
    /// The mesh that this node belongs to is unreachable.
    ForOwnMesh(MeshId),
    /// This node's peer address differs from the one in its promise.
    AddressChanged(HostPort),
    /// These nodes of the promised set have not promised it yet.
    ForPromises(Vec<NodeId>),
    /// Two meshes are visible, and joining either could be wrong.
    TwoMeshes(MeshId, MeshId),
    /// A peer has a different `--bootstrap-expect`.
    ExpectMismatch {
        name: NodeName,
        theirs: usize,
        ours: usize,
    },
    /// This node has promised a set that may still be bootstrapped, but another mesh is visible.
    PromisedElsewhere(MeshId),
}

impl fmt::Display for Waiting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::ForMesh => f.write_str(
                "no mesh responds at the --join addresses yet; start its nodes. To bootstrap a \
                 new mesh instead, remove --join on one node, or start N nodes with \
                 --bootstrap-expect N, where N is above 1",
            ),
            Self::Listening => f.write_str("listening for an existing mesh"),
            Self::ForNodes { seen, expected } => {
                write!(
                    f,
                    "found {seen} of the {expected} nodes needed to bootstrap"
                )
            }
            Self::ForProposal(id) => {
                write!(f, "waiting for node {id} to propose the bootstrap set")
            }
            Self::ForInitiator(id) => write!(f, "waiting for node {id} to bootstrap the mesh"),
            Self::ForOwnMesh(mesh) => write!(
                f,
                "no node of this node's mesh {mesh} is reachable; start one, or pass its gossip \
                 address with --join"
            ),
            Self::AddressChanged(promised) => write!(
                f,
                "this node promised to bootstrap a mesh at the peer address {promised}; start it \
                 with --peer-addr {promised}"
            ),
            Self::ForPromises(ids) => {
                f.write_str("waiting for the promise of node")?;
                ids.iter().try_for_each(|id| write!(f, " {id}"))?;
                f.write_str(
                    "; if one of them is permanently lost, move aside the data directories of all \
                     bootstrapping nodes, none of which holds data yet",
                )
            }
            Self::TwoMeshes(a, b) => write!(
                f,
                "the meshes {a} and {b} are both reachable; list the nodes of only one mesh in \
                 --join"
            ),
            Self::ExpectMismatch { name, theirs, ours } => write!(
                f,
                "{name} has --bootstrap-expect {theirs}, but this node has {ours}; use the same \
                 value on all nodes"
            ),
            Self::PromisedElsewhere(mesh) => write!(
                f,
                "this node promised to bootstrap with other nodes, but mesh {mesh} already \
                 exists; it joins as soon as one of them has; if they are permanently lost, empty \
                 its data directory"
            ),
        }
    }
}

/// Decides the next step of a node that is not a member yet, given the live peers.
pub(crate) fn next_step(local: &LocalNode, peers: &[PeerNode]) -> Step {
    if let Some(mesh) = local.mesh {
        return resume(mesh, local, peers);
    }
    let promise = local.promise.as_ref();
    let promise = promise.filter(|set| !is_abandoned(set, local, peers));
    if let Some(step) = existing_mesh(local, promise, peers) {
        return step;
    }
    let only_joins = local.expect == 1 && (local.has_seeds || local.promise.is_some());
    match promise {
        None if only_joins => Step::Wait(Waiting::ForMesh),
        // Even with a promise: it may be from an earlier run, and a mesh may have formed since.
        _ if !local.listened => Step::Wait(Waiting::Listening),
        Some(set) => keep_promise(local, set, peers),
        // Any other visible node without a mesh is waiting to join this one.
        None if local.expect == 1 => Step::Promise(BootstrapSet(BTreeMap::from([(
            local.id,
            local.peer_addr.clone(),
        )]))),
        None => choose_set(local, peers),
    }
}

/// The step of a node that stopped after recording its mesh but before its log made it a member. It
/// ignores all other meshes.
fn resume(mesh: MeshId, local: &LocalNode, peers: &[PeerNode]) -> Step {
    if let Some(set) = local.promise.as_ref().filter(|set| set.mesh_id() == mesh) {
        return keep_promise(local, set, peers);
    }
    let members = peers.iter().filter(|other| other.mesh == Some(mesh));
    let peer_addrs: Vec<HostPort> = members.map(|other| other.peer_addr.clone()).collect();
    if peer_addrs.is_empty() {
        Step::Wait(Waiting::ForOwnMesh(mesh))
    } else {
        Step::Join { mesh, peer_addrs }
    }
}

/// Whether `set` can never be bootstrapped: one of its nodes belongs to another mesh, or has
/// promised a different set that is at least as large. Promises only grow, so that node will never
/// promise this set; if it once did, the set was already abandoned when it left.
fn is_abandoned(set: &BootstrapSet, local: &LocalNode, peers: &[PeerNode]) -> bool {
    let reported = peers.iter().map(|o| (o.id, o.mesh, o.promise.as_ref()));
    let all = reported.chain([(local.id, local.mesh, local.promise.as_ref())]);
    let mut members = all.filter(|(id, ..)| set.0.contains_key(id));
    members.any(|(_, mesh, promise)| match mesh {
        Some(mesh) => mesh != set.mesh_id(),
        None => promise.is_some_and(|theirs| theirs != set && theirs.0.len() >= set.0.len()),
    })
}

/// The step to take if an existing mesh is visible.
fn existing_mesh(
    local: &LocalNode,
    promise: Option<&BootstrapSet>,
    peers: &[PeerNode],
) -> Option<Step> {
    let mut meshes: Vec<MeshId> = peers.iter().filter_map(|other| other.mesh).collect();
    meshes.sort_unstable();
    meshes.dedup();
    let mesh = *meshes.first()?;
    if let Some(&second) = meshes.get(1) {
        return Some(Step::Wait(Waiting::TwoMeshes(mesh, second)));
    }
    match promise {
        // The set has already been bootstrapped, with this node as an initial member.
        Some(set) if set.mesh_id() == mesh => Some(keep_promise(local, set, peers)),
        // Only the initiator knows that it has not bootstrapped the set. Once it joins this mesh,
        // the others see the set as abandoned.
        Some(set) if set.initiator() != Some(local.id) => {
            Some(Step::Wait(Waiting::PromisedElsewhere(mesh)))
        }
        _ => {
            let members = peers.iter().filter(|other| other.mesh.is_some());
            Some(Step::Join {
                mesh,
                peer_addrs: members.map(|other| other.peer_addr.clone()).collect(),
            })
        }
    }
}

fn keep_promise(local: &LocalNode, set: &BootstrapSet, peers: &[PeerNode]) -> Step {
    if let Some(promised) = set.0.get(&local.id).filter(|it| **it != local.peer_addr) {
        return Step::Wait(Waiting::AddressChanged(promised.clone()));
    }
    // A node that is in the set's mesh has kept its promise.
    let kept =
        |other: &PeerNode| other.promise.as_ref() == Some(set) || other.mesh == Some(set.mesh_id());
    let promised =
        |id: &NodeId| *id == local.id || peers.iter().any(|other| other.id == *id && kept(other));
    let missing: Vec<NodeId> = set.0.keys().copied().filter(|id| !promised(id)).collect();
    match set.initiator() {
        _ if !missing.is_empty() => Step::Wait(Waiting::ForPromises(missing)),
        Some(initiator) if initiator != local.id => Step::Wait(Waiting::ForInitiator(initiator)),
        _ => Step::Bootstrap(set.clone()),
    }
}

fn choose_set(local: &LocalNode, peers: &[PeerNode]) -> Step {
    // A node that expects 1 bootstraps alone or joins, so it is never part of a set.
    let candidates = || peers.iter().filter(|other| other.expect > 1);
    if let Some(mismatched) = candidates().find(|other| other.expect != local.expect) {
        return Step::Wait(Waiting::ExpectMismatch {
            name: mismatched.name.clone(),
            theirs: mismatched.expect,
            ours: local.expect,
        });
    }
    // An abandoned promise may be replaced only by a larger one.
    let min_size = |promise: Option<&BootstrapSet>| {
        let more = promise.map_or(0, |abandoned| abandoned.0.len() + 1);
        more.max(local.expect)
    };
    let at_least = min_size(local.promise.as_ref());
    // Adopt a set that a peer has promised. Taking the minimum makes all undecided nodes agree.
    let is_eligible = |set: &&BootstrapSet| {
        let includes_us = set.0.get(&local.id) == Some(&local.peer_addr);
        includes_us && set.0.len() >= at_least && !is_abandoned(set, local, peers)
    };
    let promises = candidates().filter_map(|other| other.promise.as_ref());
    if let Some(set) = promises.filter(is_eligible).min() {
        return Step::Promise(set.clone());
    }
    // The uncommitted nodes, each with the smallest set size that it may promise.
    let mut free = BTreeMap::from([(local.id, (&local.peer_addr, at_least))]);
    for other in candidates() {
        let promise = other.promise.as_ref();
        if promise.is_none_or(|set| is_abandoned(set, local, peers)) {
            free.insert(other.id, (&other.peer_addr, min_size(promise)));
        }
    }
    // Take the smallest size that enough nodes may promise, without waiting for those that may not.
    let set = (local.expect..=free.len()).find_map(|size| {
        let eligible = free.iter().filter(|(_, (_, least))| *least <= size);
        let set: BTreeMap<_, _> = eligible
            .map(|(id, (at, _))| (*id, (*at).clone()))
            .take(size)
            .collect();
        (set.len() == size).then_some(BootstrapSet(set))
    });
    let Some(set) = set else {
        let smallest = free.values().map(|(_, least)| *least).min();
        return Step::Wait(Waiting::ForNodes {
            seen: free.len(),
            expected: smallest.unwrap_or_default().max(free.len() + 1),
        });
    };
    match set.initiator() {
        Some(lowest) if lowest != local.id => Step::Wait(Waiting::ForProposal(lowest)),
        _ => Step::Promise(set),
    }
}

#[cfg(test)]
mod tests;
