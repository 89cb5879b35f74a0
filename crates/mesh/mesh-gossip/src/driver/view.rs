//! Combines this node's cell, the relayed nodes and the failure detector into one peer list.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use model::{MeshId, NodeId};

use crate::clock;
use crate::detector::Detector;
use crate::engine::{Engine, LocalNode};
use crate::membership::{Membership, UpdateContext};
use crate::peers::{Liveness, Peer, Peers};
use crate::relayed::{Relayed, Roster};

/// Every subscriber reads the whole list, so the time between two lists grows with their length.
const SPACING_PER_PEER: Duration = Duration::from_micros(25);

pub(super) struct View {
    pub(super) detector: Detector,
    pub(super) membership: Membership,
    roster: Roster,
    /// The peers in this node's cell.
    members: Peers,
    removed: BTreeSet<NodeId>,
    /// [`Cell::members`](crate::Cell::members).
    assigned: BTreeSet<NodeId>,
    is_incomplete: bool,
    mesh_id: Option<MeshId>,
    /// Whether the last list is out of date.
    is_stale: bool,
    listed: Instant,
}

impl View {
    pub(super) fn new(local: LocalNode) -> Self {
        Self {
            detector: Detector::new(local.id(), local.position.cell),
            membership: Membership::new(local.node, local.position.cell, local.interval),
            roster: Roster::default(),
            members: Peers::default(),
            removed: BTreeSet::new(),
            assigned: BTreeSet::new(),
            is_incomplete: false,
            mesh_id: None,
            is_stale: false,
            listed: clock::now(),
        }
    }

    /// Forgets the members, for a new engine.
    pub(super) fn restart(&mut self, local: LocalNode) {
        self.detector.move_to(local.id(), local.position.cell);
        self.membership = Membership::new(local.node, local.position.cell, local.interval);
        self.membership.set_removed(self.removed.clone());
    }

    pub(super) fn set_removed(&mut self, removed: BTreeSet<NodeId>) {
        self.membership.set_removed(removed.clone());
        (self.removed, self.is_stale) = (removed, true);
    }

    pub(super) fn set_assigned(&mut self, members: BTreeSet<NodeId>) {
        (self.assigned, self.is_stale) = (members, true);
    }

    pub(super) fn set_incomplete(&mut self, is_incomplete: bool) {
        (self.is_incomplete, self.is_stale) = (is_incomplete, true);
    }

    pub(super) fn set_mesh_id(&mut self, mesh_id: Option<MeshId>) {
        if std::mem::replace(&mut self.mesh_id, mesh_id) != mesh_id {
            self.publish_relayed(self.roster.ids());
        }
    }

    pub(super) fn relay(&mut self, changes: BTreeMap<NodeId, Option<Relayed>>) {
        let ids = Vec::from_iter(changes.keys().copied());
        for (id, node) in changes {
            self.roster.set(id, node, &mut self.detector);
        }
        if self.membership.cell().is_relayed() {
            self.detector.set_observers(self.roster.servers());
        }
        self.is_stale = true;
        self.publish_relayed(ids);
    }

    /// Reads the engine's state and the detector's verdicts. Returns whether the cell has changed.
    pub(super) async fn refresh(&mut self, engine: &Engine) -> bool {
        let changes = self.detector.take_changes();
        self.publish_relayed(changes.into_iter().map(|id| id.node).collect());
        let (context, detector, membership) =
            (self.context(), &self.detector, &mut self.membership);
        let is_alive = |id| detector.is_alive(id) == Some(true);
        let members = engine.inspect(is_alive, |snapshots| membership.update(snapshots, context));
        let members = members.await;
        self.detector.set_members(self.membership.targets());
        let is_changed = !members.is_same(&self.members);
        (self.members, self.is_stale) = (members, self.is_stale || is_changed);
        is_changed
    }

    /// When the next list is due.
    pub(super) fn next_list(&self) -> Option<Instant> {
        let peers = u32::try_from(self.roster.len()).unwrap_or(u32::MAX);
        self.is_stale
            .then(|| self.listed + SPACING_PER_PEER * peers)
    }

    pub(super) fn list(&mut self) -> Peers {
        (self.is_stale, self.listed) = (false, clock::now());
        // A node that has changed its cell is known both ways, and only one of them stays alive.
        let rank = |peer: &Peer| {
            let is = |liveness| peer.liveness == liveness;
            (is(Liveness::Alive), peer.generation, is(Liveness::Left))
        };
        let mut peers = self.members.clone();
        peers.is_incomplete = self.is_incomplete;
        let has_moved = |id: &NodeId| !self.assigned.is_empty() && !self.assigned.contains(id);
        (peers.by_id).retain(|id, peer| peer.liveness == Liveness::Alive || !has_moved(id));
        let relayed = self.roster.peers();
        for (id, peer) in relayed.filter(|(id, _)| !self.removed.contains(id)) {
            let listed = peers.by_id.entry(id).or_insert_with(|| Arc::clone(peer));
            if rank(peer) >= rank(listed) {
                *listed = Arc::clone(peer);
            }
        }
        peers
    }

    fn publish_relayed(&mut self, ids: Vec<NodeId>) {
        let context = self.context();
        for id in ids {
            self.is_stale |= self.roster.publish(id, &self.detector, context);
        }
    }

    fn context(&self) -> UpdateContext {
        UpdateContext {
            now: clock::now(),
            wall: SystemTime::now(),
            mesh_id: self.mesh_id,
        }
    }
}
