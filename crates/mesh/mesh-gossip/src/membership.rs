//! Derives the peer list from chitchat's node states: which incarnation represents each node, and
//! whether it is alive, down or has left. Does no I/O and reads no clock.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use chitchat::{ChitchatId, NodeState};
use model::{MeshId, NodeId};

use crate::cell::CellId;
use crate::detector::Target;
use crate::health_reports::Inbox;
use crate::metadata::{IDENTITY_KEY, NodeMetadata, STATE_KEY};
use crate::peers::{Liveness, Peer, Peers, Via};
use crate::shares::{PeerShares, SHARES_KEY};
use crate::transport::ping::{IncarnationId, RUN_KEY};

/// The gossip key that a node sets when it leaves gracefully.
pub(crate) const LEFT_KEY: &str = "left";

/// Another process with this node's id is reported only after being alive for this many intervals,
/// because state from this node's previous incarnation still circulates after a restart.
const DUPLICATE_ID_INTERVALS: u32 = 30;

/// A node that was learned of indirectly and never seen alive is down after this many intervals.
const UNCONFIRMED_INTERVALS: u32 = 8;

/// One node's state in chitchat.
#[derive(Debug, Clone, Copy)]
pub(crate) struct NodeSnapshot<'a> {
    pub(crate) id: &'a ChitchatId,
    pub(crate) state: &'a NodeState,
    /// Whether the failure detector considers it alive.
    pub(crate) live: bool,
}

/// The inputs to one membership update besides the node states.
#[derive(Debug, Clone, Copy)]
pub(crate) struct UpdateContext {
    pub(crate) now: Instant,
    pub(crate) wall: SystemTime,
    /// The mesh that this node belongs to.
    pub(crate) mesh_id: Option<MeshId>,
}

impl UpdateContext {
    /// Whether the node with this metadata belongs to another mesh.
    pub(crate) fn is_foreign(&self, metadata: &NodeMetadata) -> bool {
        let both = metadata.identity.mesh_id.zip(self.mesh_id);
        both.is_some_and(|(theirs, ours)| theirs != ours)
    }
}

/// Every incarnation of every node that chitchat knows.
#[derive(Debug)]
pub(crate) struct Membership {
    local: NodeId,
    cell: CellId,
    interval: Duration,
    incarnations: BTreeMap<ChitchatId, Incarnation>,
    /// Nodes that were removed from the mesh, and are ignored.
    removed: BTreeSet<NodeId>,
    /// Reports decoded since [`Membership::take_decoded`].
    decoded: u64,
}

/// One run of a node: a node id with a generation.
#[derive(Debug)]
struct Incarnation {
    /// When its metadata arrived.
    first_seen: Instant,
    via: Via,
    heartbeat: u64,
    /// The generation with which its process started.
    generation: u64,
    /// The start of its current uninterrupted time alive.
    live_since: Option<Instant>,
    /// When it was first seen alive.
    first_alive: Option<Instant>,
    /// When it was last seen to stop being alive.
    ended: Option<Instant>,
    /// The version of its state that was last read, if any.
    version: Option<(u64, u64)>,
    left: bool,
    metadata: Option<NodeMetadata>,
    reports: Inbox,
    shares: Option<Arc<str>>,
    /// The last published peer; rebuilt only when something changes.
    published: Option<Arc<Peer>>,
}

impl Membership {
    /// Creates the membership view of node `local`, in a cell that gossips every `interval`.
    pub(crate) fn new(local: NodeId, cell: CellId, interval: Duration) -> Self {
        Self {
            local,
            cell,
            interval,
            incarnations: BTreeMap::new(),
            removed: BTreeSet::new(),
            decoded: 0,
        }
    }

    /// Replaces the set of nodes that later updates leave out.
    pub(crate) fn set_removed(&mut self, removed: BTreeSet<NodeId>) {
        self.removed = removed;
    }

    pub(crate) fn cell(&self) -> CellId {
        self.cell
    }

    /// The incarnations for the failure detector to watch.
    pub(crate) fn targets(&self) -> impl Iterator<Item = Target> {
        let running = self.incarnations.iter().filter(|(_, it)| !it.left);
        running.filter_map(|(id, incarnation)| {
            let node = incarnation.metadata.as_ref()?.identity.node_id;
            let generation = id.generation_id;
            Some(Target {
                id: IncarnationId { node, generation },
                address: id.gossip_advertise_addr,
                cell: self.cell,
                heartbeat: incarnation.heartbeat,
            })
        })
    }

    /// How many reports were decoded since the last call.
    pub(crate) fn take_decoded(&mut self) -> u64 {
        std::mem::take(&mut self.decoded)
    }

    /// The rate limit shares of the peers that were alive and not foreign at the last update.
    pub(crate) fn shares(&self) -> PeerShares {
        let is_alive = |peer: &Arc<Peer>| peer.liveness == Liveness::Alive && !peer.foreign;
        let incarnations = self.incarnations.values();
        incarnations
            .filter(|incarnation| incarnation.published.as_ref().is_some_and(is_alive))
            .filter_map(|incarnation| incarnation.shares.clone())
            .collect()
    }

    /// Updates the view from chitchat's current node states and returns the peer list.
    pub(crate) fn update<'a>(
        &mut self,
        snapshots: impl IntoIterator<Item = NodeSnapshot<'a>>,
        context: UpdateContext,
    ) -> Peers {
        let mut known = BTreeSet::new();
        let mut peers = Peers::default();
        let mut chosen: BTreeMap<NodeId, Candidate> = BTreeMap::new();
        for snapshot in snapshots {
            let Ok(node) = snapshot.id.node_id.parse::<NodeId>() else {
                continue;
            };
            if self.removed.contains(&node) {
                continue;
            }
            known.insert(snapshot.id);
            if !self.incarnations.contains_key(snapshot.id) {
                self.incarnations.insert(
                    snapshot.id.clone(),
                    Incarnation::new(self.cell, context.now),
                );
            }
            let Some(incarnation) = self.incarnations.get_mut(snapshot.id) else {
                continue;
            };
            self.decoded += incarnation.read(node, snapshot, context.now);
            let Some(liveness) = incarnation.update_liveness(snapshot.live, self.interval, context)
            else {
                continue;
            };
            if node == self.local {
                let threshold = self.interval * DUPLICATE_ID_INTERVALS;
                if incarnation
                    .live_since
                    .is_some_and(|since| context.now - since >= threshold)
                {
                    peers.duplicate_id = Some(snapshot.id.gossip_advertise_addr);
                }
            } else if let Some(candidate) = incarnation.candidate(snapshot.id, liveness, context)
                && chosen
                    .get(&node)
                    .is_none_or(|other| candidate.outranks(other))
            {
                chosen.insert(node, candidate);
            }
        }
        let chosen = chosen.into_iter();
        peers.by_id = chosen.map(|(node, winner)| (node, winner.peer)).collect();
        self.incarnations.retain(|id, _| known.contains(id));
        peers
    }
}

/// An incarnation that may represent a node.
struct Candidate {
    peer: Arc<Peer>,
    incarnation: u64,
    first_alive: Option<Instant>,
    ended: Option<Instant>,
}

impl Candidate {
    /// A live incarnation wins, otherwise the latest. The locally observed order takes precedence
    /// over the generation, which goes back if the peer's clock does.
    fn outranks(&self, other: &Self) -> bool {
        let rank = |candidate: &Self, competitor: &Self| {
            let is_alive = candidate.peer.liveness == Liveness::Alive;
            (
                is_alive,
                candidate.follows(competitor),
                candidate.incarnation,
            )
        };
        rank(self, other) > rank(other, self)
    }

    /// Whether this one first came alive after `other` had ended.
    fn follows(&self, other: &Self) -> bool {
        let times = self.first_alive.zip(other.ended);
        times.is_some_and(|(started, ended)| started > ended)
    }
}

impl Incarnation {
    fn new(cell: CellId, now: Instant) -> Self {
        Self {
            first_seen: now,
            via: match cell {
                CellId::SERVERS => Via::Gossip,
                _ => Via::Cell,
            },
            heartbeat: 0,
            generation: 0,
            live_since: None,
            first_alive: None,
            ended: None,
            version: None,
            left: false,
            metadata: None,
            reports: Inbox::default(),
            shares: None,
            published: None,
        }
    }

    /// Reads the state if it changed, keeping the previous metadata if the new one is invalid.
    /// Returns the number of reports decoded.
    fn read(&mut self, node: NodeId, snapshot: NodeSnapshot<'_>, now: Instant) -> u64 {
        let state = snapshot.state;
        self.heartbeat = state.heartbeat().into();
        if self.metadata.is_none() {
            self.first_seen = now;
        }
        let version = Some(state.monotonic_property());
        if self.version == version {
            return 0;
        }
        let previous = std::mem::replace(&mut self.version, version);
        let shares = state.get(SHARES_KEY);
        self.shares = shares.filter(|value| !value.is_empty()).map(Arc::from);
        // Shares change many times a second, which must not wake the subscribers of the peer list.
        if previous.is_some_and(|previous| only_shares_changed(state, previous)) {
            return 0;
        }
        self.left = state.contains_key(LEFT_KEY);
        let run = state.get(RUN_KEY).and_then(|run| run.parse().ok());
        self.generation = run.unwrap_or(snapshot.id.generation_id);
        if let Some(identity) = state.get(IDENTITY_KEY) {
            match NodeMetadata::decode(identity, state.get(STATE_KEY)) {
                Ok(metadata) if metadata.identity.node_id == node => self.metadata = Some(metadata),
                Ok(metadata) => {
                    let claimed_id = metadata.identity.node_id;
                    tracing::warn!(%node, %claimed_id, "a peer's metadata has another node's id");
                }
                Err(error) => tracing::warn!(%node, %error, "failed to decode a peer's metadata"),
            }
        }
        let decoded = self.reports.read(node, state, now);
        self.published = self.published.take().map(|peer| Arc::new(self.peer(&peer)));
        decoded
    }

    /// Returns `None` if too little is known to list this incarnation yet.
    fn update_liveness(
        &mut self,
        live: bool,
        interval: Duration,
        context: UpdateContext,
    ) -> Option<Liveness> {
        let was_live = self.live_since.is_some();
        if !self.left && live {
            self.live_since.get_or_insert(context.now);
            self.first_alive.get_or_insert(context.now);
            return Some(Liveness::Alive);
        }
        if self.live_since.take().is_some() {
            self.ended = Some(context.now);
        }
        if self.left {
            self.ended.get_or_insert(context.now);
            return Some(Liveness::Left);
        }
        let unconfirmed = context.now - self.first_seen < interval * UNCONFIRMED_INTERVALS;
        (was_live || self.published.is_some() || !unconfirmed).then_some(Liveness::Down)
    }

    fn candidate(
        &mut self,
        id: &ChitchatId,
        liveness: Liveness,
        context: UpdateContext,
    ) -> Option<Candidate> {
        Some(Candidate {
            peer: Arc::clone(self.publish(liveness, context)?),
            incarnation: id.generation_id,
            first_alive: self.first_alive,
            ended: self.ended,
        })
    }

    /// Returns this incarnation as a peer, or `None` if its metadata has not arrived yet.
    fn publish(&mut self, liveness: Liveness, context: UpdateContext) -> Option<&Arc<Peer>> {
        let metadata = self.metadata.as_ref()?;
        let foreign = context.is_foreign(metadata);
        let same = |peer: &Arc<Peer>| peer.liveness == liveness && peer.foreign == foreign;
        if !self.published.as_ref().is_some_and(same) {
            let since = match &self.published {
                Some(peer) if peer.liveness == liveness => peer.since,
                _ => context.wall,
            };
            let peer = Peer {
                metadata: metadata.clone(),
                generation: self.generation,
                liveness,
                since,
                foreign,
                reports: self.reports.reports(),
                via: self.via,
            };
            self.published = Some(Arc::new(peer));
        }
        self.published.as_ref()
    }

    /// Returns `peer` with the latest metadata and reports.
    fn peer(&self, peer: &Peer) -> Peer {
        let metadata = self
            .metadata
            .clone()
            .unwrap_or_else(|| peer.metadata.clone());
        Peer {
            metadata,
            reports: self.reports.reports(),
            ..peer.clone()
        }
    }
}

/// Whether all other keys are as they were when the state's `monotonic_property` was `previous`.
fn only_shares_changed(state: &NodeState, previous: (u64, u64)) -> bool {
    let (gc_version, max_version) = previous;
    let mut keys = state.key_values_including_deleted();
    state.last_gc_version() == gc_version
        && keys.all(|(key, value)| value.version <= max_version || key == SHARES_KEY)
}

#[cfg(test)]
mod tests;
