//! From what chitchat knows to peers: who is who, alive, down or gone.
//!
//! Owns the rules. Pure: sightings and the time are arguments. Never gossips.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use chitchat::{ChitchatId, NodeState};
use model::{MeshId, NodeId};

use crate::health_reports::Inbox;
use crate::metadata::{IDENTITY_KEY, NodeMetadata, STATE_KEY};
use crate::peers::{Liveness, Peer, Peers};

/// The gossip key by which a node says that it leaves.
pub(crate) const LEFT_KEY: &str = "left";

/// A second process with our id must be alive for so many intervals to be believed: news of our own
/// last life still travel when we start.
const DUPLICATE_ID_INTERVALS: u32 = 30;

/// A node of which we only heard, and whose heart we never heard beat, is down after so many
/// intervals: one that is alive shows it sooner.
const UNCONFIRMED_INTERVALS: u32 = 8;

/// One node as chitchat knows it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct NodeSnapshot<'a> {
    pub(crate) id: &'a ChitchatId,
    pub(crate) state: &'a NodeState,
    /// Whether chitchat's detector holds it for alive.
    pub(crate) live: bool,
}

/// When and how sightings are judged.
#[derive(Debug, Clone, Copy)]
pub(crate) struct UpdateContext {
    pub(crate) now: Instant,
    pub(crate) wall: SystemTime,
    /// Whether this node itself was late lately, so that silence says nothing about others.
    pub(crate) frozen: bool,
    /// The mesh that this node belongs to.
    pub(crate) mesh_id: Option<MeshId>,
}

/// Every life of every node that chitchat knows.
#[derive(Debug)]
pub(crate) struct Membership {
    local: NodeId,
    interval: Duration,
    incarnations: BTreeMap<ChitchatId, Incarnation>,
    /// Reports decoded since [`Membership::take_decoded`].
    decoded: u64,
}

/// One life of one node: an id with a generation.
#[derive(Debug)]
struct Incarnation {
    first_seen: Instant,
    /// Since when it is alive without a break.
    live_since: Option<Instant>,
    /// When it was first seen alive.
    first_alive: Option<Instant>,
    /// When it was last seen to stop being alive.
    ended: Option<Instant>,
    /// The version of its values that was read last. `None`: none yet.
    version: Option<(u64, u64)>,
    left: bool,
    metadata: Option<NodeMetadata>,
    reports: Inbox,
    /// The peer made of it last; made anew only when something changed.
    published: Option<Arc<Peer>>,
}

impl Membership {
    /// A roster of `own`'s peers, who gossip every `interval`.
    pub(crate) fn new(local: NodeId, interval: Duration) -> Self {
        Self {
            local,
            interval,
            incarnations: BTreeMap::new(),
            decoded: 0,
        }
    }

    /// How many reports were decoded since the last call.
    pub(crate) fn take_decoded(&mut self) -> u64 {
        std::mem::take(&mut self.decoded)
    }

    /// Takes all that chitchat knows now; the peers that it amounts to.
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
            known.insert(snapshot.id);
            if !self.incarnations.contains_key(snapshot.id) {
                self.incarnations
                    .insert(snapshot.id.clone(), Incarnation::new(context.now));
            }
            let Some(incarnation) = self.incarnations.get_mut(snapshot.id) else {
                continue;
            };
            self.decoded += incarnation.read(node, snapshot.state, context.now);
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
        peers.by_id = chosen.map(|(node, one)| (node, one.peer)).collect();
        self.incarnations.retain(|id, _| known.contains(id));
        peers
    }
}

/// One of the incarnations that may stand for a node.
struct Candidate {
    peer: Arc<Peer>,
    first_alive: Option<Instant>,
    ended: Option<Instant>,
}

impl Candidate {
    /// The incarnation that is alive stands for the node, or else the latest. The order that this
    /// node witnessed comes before the generation, which goes back if the peer's clock does.
    fn outranks(&self, other: &Self) -> bool {
        let rank = |candidate: &Self, competitor: &Self| {
            let is_alive = candidate.peer.liveness == Liveness::Alive;
            (
                is_alive,
                candidate.follows(competitor),
                candidate.peer.generation,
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
    fn new(now: Instant) -> Self {
        Self {
            first_seen: now,
            live_since: None,
            first_alive: None,
            ended: None,
            version: None,
            left: false,
            metadata: None,
            reports: Inbox::default(),
            published: None,
        }
    }

    /// Reads the values if they changed; facts that cannot be read are left as they were. Returns how
    /// many reports it decoded.
    fn read(&mut self, node: NodeId, state: &NodeState, now: Instant) -> u64 {
        let version = Some(state.monotonic_property());
        if self.version == version {
            return 0;
        }
        self.version = version;
        self.left = state.contains_key(LEFT_KEY);
        if let Some(identity) = state.get(IDENTITY_KEY) {
            match NodeMetadata::decode(identity, state.get(STATE_KEY)) {
                Ok(metadata) if metadata.identity.node_id == node => self.metadata = Some(metadata),
                Ok(metadata) => {
                    let claims = metadata.identity.node_id;
                    tracing::warn!(%node, %claims, "a peer's facts name another node");
                }
                Err(error) => tracing::warn!(%node, %error, "a peer's facts cannot be read"),
            }
        }
        let decoded = self.reports.read(node, state, now);
        self.published = self.published.take().map(|peer| Arc::new(self.peer(&peer)));
        decoded
    }

    /// `None`: not known well enough to be shown.
    fn update_liveness(
        &mut self,
        live: bool,
        interval: Duration,
        context: UpdateContext,
    ) -> Option<Liveness> {
        let was_live = self.live_since.is_some();
        if !self.left && (live || (context.frozen && was_live)) {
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
            peer: Arc::clone(self.publish(id.generation_id, liveness, context)?),
            first_alive: self.first_alive,
            ended: self.ended,
        })
    }

    /// The peer that this life is, unless its facts are not known yet.
    fn publish(
        &mut self,
        generation: u64,
        liveness: Liveness,
        context: UpdateContext,
    ) -> Option<&Arc<Peer>> {
        let metadata = self.metadata.as_ref()?;
        let foreign = match (metadata.identity.mesh_id, context.mesh_id) {
            (Some(theirs), Some(ours)) => theirs != ours,
            _ => false,
        };
        let same = |peer: &Arc<Peer>| peer.liveness == liveness && peer.foreign == foreign;
        if !self.published.as_ref().is_some_and(same) {
            let since = match &self.published {
                Some(peer) if peer.liveness == liveness => peer.since,
                _ => context.wall,
            };
            let peer = Peer {
                metadata: metadata.clone(),
                generation,
                liveness,
                since,
                foreign,
                reports: self.reports.reports(),
            };
            self.published = Some(Arc::new(peer));
        }
        self.published.as_ref()
    }

    /// `peer` with what was read last.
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

#[cfg(test)]
mod tests;
