//! The nodes of other cells, which arrive through the servers' relay instead of gossip.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use mesh_health::PeerReports;
use model::NodeId;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::cell::CellId;
use crate::detector::{Detector, Target};
use crate::membership::UpdateContext;
use crate::metadata::NodeMetadata;
use crate::peers::{Liveness, Peer, Via};
use crate::transport::ping::IncarnationId;

/// What a node reports about itself to the relay.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SelfReport {
    /// Its encoded [`Identity`](crate::Identity).
    pub identity: String,
    /// Its encoded [`NodeState`](crate::NodeState).
    pub state: String,
    /// Which run it is, and where.
    pub position: Position,
    /// Whether it has announced its departure.
    pub has_left: bool,
}

/// One run of a node in one cell.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Position {
    /// Increases with every start of the node.
    pub generation: u64,
    /// Also increases with every change of cell.
    pub incarnation: u64,
    /// Its cell.
    pub cell: CellId,
}

/// A node of another cell.
#[derive(Debug, Clone)]
pub struct Relayed {
    /// Its metadata.
    pub metadata: NodeMetadata,
    /// Which run it is, and where.
    pub position: Position,
    /// `None` leaves it to this node's failure detector.
    pub liveness: Option<Liveness>,
    /// Its verdicts on its own instances.
    pub reports: PeerReports,
}

/// The latest change of each node that the driver has not taken yet. `None` removes the node.
#[derive(Debug, Default)]
pub(crate) struct RelayQueue {
    pending: Mutex<BTreeMap<NodeId, Option<Relayed>>>,
    pub(crate) filled: Notify,
}

/// All relayed nodes.
#[derive(Debug, Default)]
pub(crate) struct Roster {
    entries: BTreeMap<NodeId, Entry>,
}

#[derive(Debug)]
struct Entry {
    node: Relayed,
    /// Stays that of the previous incarnation until the first check of a new one has ended.
    peer: Option<Arc<Peer>>,
}

impl RelayQueue {
    pub(crate) fn push(&self, id: NodeId, node: Option<Relayed>) {
        let mut pending = self.pending.lock();
        if pending.is_empty() {
            self.filled.notify_one();
        }
        pending.insert(id, node);
    }

    pub(crate) fn take(&self) -> BTreeMap<NodeId, Option<Relayed>> {
        std::mem::take(&mut self.pending.lock())
    }
}

impl Relayed {
    fn id(&self) -> IncarnationId {
        IncarnationId {
            node: self.metadata.identity.node_id,
            generation: self.position.incarnation,
        }
    }

    fn target(&self) -> Option<Target> {
        let address = self.metadata.identity.gossip_addr;
        Some(Target {
            id: self.id(),
            address: address.filter(|_| self.liveness.is_none())?,
            cell: self.position.cell,
            heartbeat: 0,
        })
    }
}

impl Roster {
    pub(crate) fn len(&self) -> usize {
        self.entries.len()
    }

    /// Replaces or removes a node. [`Roster::publish`] must follow.
    pub(crate) fn set(&mut self, id: NodeId, node: Option<Relayed>, detector: &mut Detector) {
        let before = self.entries.remove(&id);
        let target = node.as_ref().and_then(Relayed::target);
        let watched = before.as_ref().and_then(|entry| entry.node.target());
        if let Some(watched) = watched.filter(|old| target.is_none_or(|new| new.id != old.id)) {
            detector.forget(watched.id);
        }
        if let Some(target) = target {
            detector.watch(target);
        }
        let peer = before.and_then(|entry| entry.peer);
        self.entries
            .extend(node.map(|node| (id, Entry { node, peer })));
    }

    /// Rebuilds the peer of `id`. Returns whether that is a relayed node.
    pub(crate) fn publish(
        &mut self,
        id: NodeId,
        detector: &Detector,
        context: UpdateContext,
    ) -> bool {
        let Some(Entry { node, peer }) = self.entries.get_mut(&id) else {
            return false;
        };
        let liveness = match (node.liveness, detector.is_alive(node.id())) {
            (Some(liveness), _) => liveness,
            (None, Some(true)) => Liveness::Alive,
            (None, Some(false)) => Liveness::Down,
            (None, None) => return true,
        };
        let generation = node.position.generation;
        let unchanged = |it: &&Arc<Peer>| (it.liveness, it.generation) == (liveness, generation);
        let since = peer.as_ref().filter(unchanged).map(|it| it.since);
        *peer = Some(Arc::new(Peer {
            metadata: node.metadata.clone(),
            generation,
            liveness,
            since: since.unwrap_or(context.wall),
            foreign: context.is_foreign(&node.metadata),
            reports: node.reports.clone(),
            via: Via::Relay,
        }));
        true
    }

    pub(crate) fn ids(&self) -> Vec<NodeId> {
        self.entries.keys().copied().collect()
    }

    pub(crate) fn peers(&self) -> impl Iterator<Item = (NodeId, &Arc<Peer>)> {
        let entries = self.entries.iter();
        entries.filter_map(|(id, entry)| Some((*id, entry.peer.as_ref()?)))
    }

    /// The gossip addresses of the servers, on an agent.
    pub(crate) fn servers(&self) -> Vec<SocketAddr> {
        let nodes = self.entries.values().map(|entry| &entry.node);
        let servers = nodes.filter(|node| node.position.cell == CellId::SERVERS);
        let addresses = servers.filter_map(|node| node.metadata.identity.gossip_addr);
        addresses.collect()
    }
}
