//! How nodes become a mesh, once: the decision, as a pure function.
//!
//! Owns the rule that makes a second mesh impossible: a node is durably promised to one set of
//! (id, address) pairs, and a set becomes a mesh only when all its nodes promised that very set. Where
//! fewer than twice as many nodes start as found a mesh, any two sets share a node, so one set at most
//! is founded. Sets that wait for each other are lost (see `is_lost`); their nodes may then promise a
//! larger one, never one as small, and so nobody returns to a set that another node gave up.
//!
//! Never sends, stores or waits: `form` does what is decided here.

use std::collections::BTreeMap;
use std::fmt;

use model::{HostPort, MeshId, NodeId, NodeName};
use serde::{Deserialize, Serialize};

/// The founding members of a mesh: ids and peer addresses, ordered by id.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub(crate) struct BootstrapSet(pub(crate) BTreeMap<NodeId, HostPort>);

impl BootstrapSet {
    /// The id of the mesh that this set founds: the same on every node without a word exchanged.
    pub(crate) fn mesh_id(&self) -> MeshId {
        // FNV-1a over the random node ids: equal sets agree, different sets differ almost surely.
        let mut hash: u64 = 0xcbf2_9ce4_8422_2325;
        for byte in self.0.keys().flat_map(|id| id.0.to_be_bytes()) {
            hash = (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
        }
        MeshId(hash.max(1))
    }

    /// The node that founds the mesh for all: two first entries that differ in a name would never be
    /// reconciled.
    fn initiator(&self) -> Option<NodeId> {
        self.0.keys().next().copied()
    }
}

/// What this node brings to the decision.
#[derive(Debug, Clone)]
pub(crate) struct LocalNode {
    /// Its id.
    pub(crate) id: NodeId,
    /// Where its Raft peers reach it.
    pub(crate) peer_addr: HostPort,
    /// The mesh it belongs to already, as far as its disk knows; it may not be a member yet.
    pub(crate) mesh: Option<MeshId>,
    /// How many nodes found the mesh.
    pub(crate) expect: usize,
    /// Whether it knows whom to look for: seeds to join, or peers from an earlier life.
    pub(crate) has_seeds: bool,
    /// Whether it listened long enough to have heard of a mesh that knows its address, or that it calls.
    pub(crate) listened: bool,
    /// The set it promised itself to, if any.
    pub(crate) promise: Option<BootstrapSet>,
}

/// What gossip tells of another living node.
#[derive(Debug, Clone)]
pub(crate) struct PeerNode {
    /// Its id.
    pub(crate) id: NodeId,
    /// Its name.
    pub(crate) name: NodeName,
    /// Where its Raft peers reach it.
    pub(crate) peer_addr: HostPort,
    /// The mesh it belongs to, if any.
    pub(crate) mesh: Option<MeshId>,
    /// How many nodes it expects to found a mesh.
    pub(crate) expect: usize,
    /// The set it promised itself to, if any.
    pub(crate) promise: Option<BootstrapSet>,
}

/// What to do next.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Step {
    /// Nothing yet.
    Wait(Waiting),
    /// Promise this set durably, tell the others, decide again.
    Promise(BootstrapSet),
    /// Every node of the promised set promised it, and this one begins for all.
    Bootstrap(BootstrapSet),
    /// Ask this mesh, through one of these peers, to be taken in.
    Join {
        /// The mesh.
        mesh: MeshId,
        /// Its nodes' peer addresses.
        peer_addrs: Vec<HostPort>,
    },
}

/// Why there is nothing to do yet; shown in status and, when it changes, in the log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Waiting {
    /// No mesh was heard of and this node may not found one alone.
    ForMesh,
    /// A founder listens first, lest it overlook a mesh: others that are empty, too, know no more.
    Listening,
    /// Not enough nodes yet.
    ForNodes {
        /// Nodes here, this one included.
        seen: usize,
        /// Nodes that found the mesh.
        expected: usize,
    },
    /// The node with the lowest id names the set.
    ForProposal(NodeId),
    /// Everybody promised; this node, the first of the set, begins for all.
    ForInitiator(NodeId),
    /// The mesh that this node belongs to is not in reach.
    ForOwnMesh(MeshId),
    /// The promise names another peer address of this node.
    AddressChanged(HostPort),
    /// These nodes of the promised set have not promised it yet.
    ForPromises(Vec<NodeId>),
    /// Peers of several meshes are in reach: joining either could be wrong.
    TwoMeshes(MeshId, MeshId),
    /// A peer expects another number of founding nodes.
    ExpectMismatch {
        /// The peer.
        name: NodeName,
        /// Its number.
        theirs: usize,
        /// Ours.
        ours: usize,
    },
    /// This node is promised to a set that may still be founded, and another mesh is here.
    PromisedElsewhere(MeshId),
}

impl fmt::Display for Waiting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::ForMesh => f.write_str(
                "no mesh responds at the --join addresses yet; start its nodes. To found a new mesh \
                 instead, remove --join on one node, or give each of N founding nodes \
                 --bootstrap-expect N with N above 1",
            ),
            Self::Listening => f.write_str("listening whether there is a mesh already"),
            Self::ForNodes { seen, expected } => {
                write!(f, "{seen} of {expected} founding nodes are here")
            }
            Self::ForProposal(id) => write!(f, "node {id} names the founding set"),
            Self::ForInitiator(id) => write!(f, "node {id} founds the mesh for all"),
            Self::ForOwnMesh(mesh) => write!(
                f,
                "no node of this node's mesh {mesh} is in reach; start one, or give its gossip \
                 address with --join"
            ),
            Self::AddressChanged(promised) => write!(
                f,
                "this node promised to found a mesh at the peer address {promised}; start it with \
                 --peer-addr {promised}"
            ),
            Self::ForPromises(ids) => {
                f.write_str("waiting for the promise of node")?;
                ids.iter().try_for_each(|id| write!(f, " {id}"))?;
                f.write_str(
                    "; if one of them is gone for good, empty the data directories of all \
                     founding nodes, none of which holds data yet",
                )
            }
            Self::TwoMeshes(a, b) => write!(
                f,
                "the meshes {a} and {b} are both in reach; let --join name nodes of one mesh only"
            ),
            Self::ExpectMismatch { name, theirs, ours } => write!(
                f,
                "{name} has --bootstrap-expect {theirs}, this node {ours}; give all the same"
            ),
            Self::PromisedElsewhere(mesh) => write!(
                f,
                "this node is promised to other founding nodes, yet mesh {mesh} is here; it joins \
                 as soon as one of them did; if they are gone for good, empty its data directory"
            ),
        }
    }
}

/// Decides the next step of a node that belongs to no mesh, from itself and the living others.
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
        // A promise may be from an earlier life, and a mesh have formed since.
        _ if !local.listened => Step::Wait(Waiting::Listening),
        Some(set) => keep_promise(local, set, peers),
        // Whoever else is here without a mesh was told to join one: this one.
        None if local.expect == 1 => Step::Promise(BootstrapSet(BTreeMap::from([(
            local.id,
            local.peer_addr.clone(),
        )]))),
        None => choose_set(local, peers),
    }
}

/// The step of a node whose disk names a mesh although its log does not say that it is a member: it
/// ended between the two. It never looks at another mesh.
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

/// Whether no mesh can come of `set` any more: one of its nodes is of another mesh, or promised another
/// set that is no smaller. Promises only grow, so that node will never promise this one; and if it once
/// did, it left because the set was lost already.
fn is_abandoned(set: &BootstrapSet, local: &LocalNode, peers: &[PeerNode]) -> bool {
    let reported = peers.iter().map(|o| (o.id, o.mesh, o.promise.as_ref()));
    let all = reported.chain([(local.id, local.mesh, local.promise.as_ref())]);
    let mut members = all.filter(|(id, ..)| set.0.contains_key(id));
    members.any(|(_, mesh, promise)| match mesh {
        Some(mesh) => mesh != set.mesh_id(),
        None => promise.is_some_and(|theirs| theirs != set && theirs.0.len() >= set.0.len()),
    })
}

/// What an existing mesh in reach asks for, if there is one, of a node with this promise.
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
        // The others were quicker: this node is a founding member all the same.
        Some(set) if set.mesh_id() == mesh => Some(keep_promise(local, set, peers)),
        // Only the founder knows that it has not begun. Once it joined, the set is lost to the others.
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
    // A node that is in the set's mesh kept its promise.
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
    // A node that expects nobody else founds alone or joins: it is none of the founders.
    let candidates = || peers.iter().filter(|other| other.expect > 1);
    if let Some(mismatched) = candidates().find(|other| other.expect != local.expect) {
        return Step::Wait(Waiting::ExpectMismatch {
            name: mismatched.name.clone(),
            theirs: mismatched.expect,
            ours: local.expect,
        });
    }
    // A promise that is lost is exchanged for a larger one only.
    let min_size = |promise: Option<&BootstrapSet>| {
        let more = promise.map_or(0, |abandoned| abandoned.0.len() + 1);
        more.max(local.expect)
    };
    let at_least = min_size(local.promise.as_ref());
    // Follow a set that somebody promised; the order makes all undecided nodes follow the same one.
    let is_eligible = |set: &&BootstrapSet| {
        let includes_us = set.0.get(&local.id) == Some(&local.peer_addr);
        includes_us && set.0.len() >= at_least && !is_abandoned(set, local, peers)
    };
    let promises = candidates().filter_map(|other| other.promise.as_ref());
    if let Some(set) = promises.filter(is_eligible).min() {
        return Step::Promise(set.clone());
    }
    // Whoever is free, with the size of the smallest set that it may promise.
    let mut free = BTreeMap::from([(local.id, (&local.peer_addr, at_least))]);
    for other in candidates() {
        let promise = other.promise.as_ref();
        if promise.is_none_or(|set| is_abandoned(set, local, peers)) {
            free.insert(other.id, (&other.peer_addr, min_size(promise)));
        }
    }
    // The smallest set that enough of them may promise: none has to wait for those who may not.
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
