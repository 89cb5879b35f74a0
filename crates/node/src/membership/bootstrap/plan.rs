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
pub(crate) struct FoundingSet(pub(crate) BTreeMap<NodeId, HostPort>);

impl FoundingSet {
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
    fn founder(&self) -> Option<NodeId> {
        self.0.keys().next().copied()
    }
}

/// What this node brings to the decision.
#[derive(Debug, Clone)]
pub(crate) struct Own {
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
    pub(crate) promise: Option<FoundingSet>,
}

/// What gossip tells of another living node.
#[derive(Debug, Clone)]
pub(crate) struct Other {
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
    pub(crate) promise: Option<FoundingSet>,
}

/// What to do next.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Step {
    /// Nothing yet.
    Wait(Waiting),
    /// Promise this set durably, tell the others, decide again.
    Promise(FoundingSet),
    /// Every node of the promised set promised it, and this one begins for all.
    Found(FoundingSet),
    /// Ask this mesh, through one of these peers, to be taken in.
    Join {
        /// The mesh.
        mesh: MeshId,
        /// Its nodes' peer addresses.
        through: Vec<HostPort>,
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
    ForFounder(NodeId),
    /// The mesh that this node belongs to is not in reach.
    ForOwnMesh(MeshId),
    /// The promise names another peer address of this node.
    AddressMoved(HostPort),
    /// These nodes of the promised set have not promised it yet.
    ForPromises(Vec<NodeId>),
    /// Peers of several meshes are in reach: joining either could be wrong.
    TwoMeshes(MeshId, MeshId),
    /// A peer expects another number of founding nodes.
    UnequalExpect {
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
            Self::ForFounder(id) => write!(f, "node {id} founds the mesh for all"),
            Self::ForOwnMesh(mesh) => write!(
                f,
                "no node of this node's mesh {mesh} is in reach; start one, or give its gossip \
                 address with --join"
            ),
            Self::AddressMoved(promised) => write!(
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
            Self::UnequalExpect { name, theirs, ours } => write!(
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
pub(crate) fn next_step(own: &Own, others: &[Other]) -> Step {
    if let Some(mesh) = own.mesh {
        return return_to(mesh, own, others);
    }
    let promise = own.promise.as_ref();
    let promise = promise.filter(|set| !is_lost(set, own, others));
    if let Some(step) = existing_mesh(own, promise, others) {
        return step;
    }
    let only_joins = own.expect == 1 && (own.has_seeds || own.promise.is_some());
    match promise {
        None if only_joins => Step::Wait(Waiting::ForMesh),
        // A promise may be from an earlier life, and a mesh have formed since.
        _ if !own.listened => Step::Wait(Waiting::Listening),
        Some(set) => keep_promise(own, set, others),
        // Whoever else is here without a mesh was told to join one: this one.
        None if own.expect == 1 => Step::Promise(FoundingSet(BTreeMap::from([(
            own.id,
            own.peer_addr.clone(),
        )]))),
        None => choose_set(own, others),
    }
}

/// The step of a node whose disk names a mesh although its log does not say that it is a member: it
/// ended between the two. It never looks at another mesh.
fn return_to(mesh: MeshId, own: &Own, others: &[Other]) -> Step {
    if let Some(set) = own.promise.as_ref().filter(|set| set.mesh_id() == mesh) {
        return keep_promise(own, set, others);
    }
    let members = others.iter().filter(|other| other.mesh == Some(mesh));
    let through: Vec<HostPort> = members.map(|other| other.peer_addr.clone()).collect();
    if through.is_empty() {
        Step::Wait(Waiting::ForOwnMesh(mesh))
    } else {
        Step::Join { mesh, through }
    }
}

/// Whether no mesh can come of `set` any more: one of its nodes is of another mesh, or promised another
/// set that is no smaller. Promises only grow, so that node will never promise this one; and if it once
/// did, it left because the set was lost already.
fn is_lost(set: &FoundingSet, own: &Own, others: &[Other]) -> bool {
    let told = others.iter().map(|o| (o.id, o.mesh, o.promise.as_ref()));
    let all = told.chain([(own.id, own.mesh, own.promise.as_ref())]);
    let mut founders = all.filter(|(id, ..)| set.0.contains_key(id));
    founders.any(|(_, mesh, promise)| match mesh {
        Some(mesh) => mesh != set.mesh_id(),
        None => promise.is_some_and(|theirs| theirs != set && theirs.0.len() >= set.0.len()),
    })
}

/// What an existing mesh in reach asks for, if there is one, of a node with this promise.
fn existing_mesh(own: &Own, promise: Option<&FoundingSet>, others: &[Other]) -> Option<Step> {
    let mut meshes: Vec<MeshId> = others.iter().filter_map(|other| other.mesh).collect();
    meshes.sort_unstable();
    meshes.dedup();
    let mesh = *meshes.first()?;
    if let Some(&second) = meshes.get(1) {
        return Some(Step::Wait(Waiting::TwoMeshes(mesh, second)));
    }
    match promise {
        // The others were quicker: this node is a founding member all the same.
        Some(set) if set.mesh_id() == mesh => Some(keep_promise(own, set, others)),
        // Only the founder knows that it has not begun. Once it joined, the set is lost to the others.
        Some(set) if set.founder() != Some(own.id) => {
            Some(Step::Wait(Waiting::PromisedElsewhere(mesh)))
        }
        _ => {
            let members = others.iter().filter(|other| other.mesh.is_some());
            Some(Step::Join {
                mesh,
                through: members.map(|other| other.peer_addr.clone()).collect(),
            })
        }
    }
}

fn keep_promise(own: &Own, set: &FoundingSet, others: &[Other]) -> Step {
    if let Some(promised) = set.0.get(&own.id).filter(|it| **it != own.peer_addr) {
        return Step::Wait(Waiting::AddressMoved(promised.clone()));
    }
    // A node that is in the set's mesh kept its promise.
    let kept =
        |other: &Other| other.promise.as_ref() == Some(set) || other.mesh == Some(set.mesh_id());
    let promised =
        |id: &NodeId| *id == own.id || others.iter().any(|other| other.id == *id && kept(other));
    let missing: Vec<NodeId> = set.0.keys().copied().filter(|id| !promised(id)).collect();
    match set.founder() {
        _ if !missing.is_empty() => Step::Wait(Waiting::ForPromises(missing)),
        Some(founder) if founder != own.id => Step::Wait(Waiting::ForFounder(founder)),
        _ => Step::Found(set.clone()),
    }
}

fn choose_set(own: &Own, others: &[Other]) -> Step {
    // A node that expects nobody else founds alone or joins: it is none of the founders.
    let founders = || others.iter().filter(|other| other.expect > 1);
    if let Some(odd) = founders().find(|other| other.expect != own.expect) {
        return Step::Wait(Waiting::UnequalExpect {
            name: odd.name.clone(),
            theirs: odd.expect,
            ours: own.expect,
        });
    }
    // A promise that is lost is exchanged for a larger one only.
    let least = |promise: Option<&FoundingSet>| {
        let more = promise.map_or(0, |lost| lost.0.len() + 1);
        more.max(own.expect)
    };
    let at_least = least(own.promise.as_ref());
    // Follow a set that somebody promised; the order makes all undecided nodes follow the same one.
    let open = |set: &&FoundingSet| {
        let is_here = set.0.get(&own.id) == Some(&own.peer_addr);
        is_here && set.0.len() >= at_least && !is_lost(set, own, others)
    };
    let promises = founders().filter_map(|other| other.promise.as_ref());
    if let Some(set) = promises.filter(open).min() {
        return Step::Promise(set.clone());
    }
    // Whoever is free, with the size of the smallest set that it may promise.
    let mut free = BTreeMap::from([(own.id, (&own.peer_addr, at_least))]);
    for other in founders() {
        let promise = other.promise.as_ref();
        if promise.is_none_or(|set| is_lost(set, own, others)) {
            free.insert(other.id, (&other.peer_addr, least(promise)));
        }
    }
    // The smallest set that enough of them may promise: none has to wait for those who may not.
    let set = (own.expect..=free.len()).find_map(|size| {
        let may = free.iter().filter(|(_, (_, least))| *least <= size);
        let set: BTreeMap<_, _> = may
            .map(|(id, (at, _))| (*id, (*at).clone()))
            .take(size)
            .collect();
        (set.len() == size).then_some(FoundingSet(set))
    });
    let Some(set) = set else {
        let smallest = free.values().map(|(_, least)| *least).min();
        return Step::Wait(Waiting::ForNodes {
            seen: free.len(),
            expected: smallest.unwrap_or_default().max(free.len() + 1),
        });
    };
    match set.founder() {
        Some(lowest) if lowest != own.id => Step::Wait(Waiting::ForProposal(lowest)),
        _ => Step::Promise(set),
    }
}

#[cfg(test)]
mod tests;
