//! An immutable snapshot of a node's peers. The `membership` module builds it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::SystemTime;

use mesh_health::PeerReports;
use model::NodeId;
use prometheus_client::encoding::EncodeLabelValue;

use crate::metadata::NodeMetadata;

/// A peer's state according to the failure detector.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, EncodeLabelValue)]
pub enum Liveness {
    /// Heard from recently, directly or through other nodes.
    Alive,
    /// Silent for too long.
    Down,
    /// It left gracefully.
    Left,
}

/// How a peer's data reaches this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Via {
    /// It gossips in cell 0, as this node does.
    Gossip,
    /// It gossips in this node's cell, and reports its state only to the servers.
    Cell,
    /// It is in another cell.
    Relay,
}

/// One peer.
#[derive(Debug, Clone, PartialEq)]
pub struct Peer {
    /// Its metadata; the last received if it is not alive.
    pub metadata: NodeMetadata,
    /// Increases with every start.
    pub generation: u64,
    /// Its liveness.
    pub liveness: Liveness,
    /// When `liveness` last changed, by this node's clock.
    pub since: SystemTime,
    /// Whether it belongs to a different mesh. Such a peer is displayed but otherwise ignored.
    pub foreign: bool,
    /// Its health reports.
    pub reports: PeerReports,
    /// How its data arrives.
    pub via: Via,
}

/// All nodes except this one. Immutable and cheap to share.
#[derive(Debug, Clone, Default)]
pub struct Peers {
    pub(crate) by_id: BTreeMap<NodeId, Arc<Peer>>,
    /// The gossip address of another live process with this node's id. It means that a data
    /// directory was copied; two voters with one id can corrupt the store.
    pub duplicate_id: Option<SocketAddr>,
    /// Set on a server that has just started, while live agents of other cells may be missing.
    pub is_incomplete: bool,
}

impl Peers {
    /// Every peer, by id.
    pub fn iter(&self) -> impl Iterator<Item = &Peer> {
        self.by_id.values().map(|peer| &**peer)
    }

    /// The peer with `id`.
    pub fn peer(&self, id: NodeId) -> Option<&Peer> {
        self.by_id.get(&id).map(|peer| &**peer)
    }

    /// The peers that are alive and not foreign.
    pub fn alive(&self) -> impl Iterator<Item = &Peer> {
        self.iter()
            .filter(|peer| peer.liveness == Liveness::Alive && !peer.foreign)
    }

    /// The ids of [`Peers::alive`].
    pub fn alive_ids(&self) -> BTreeSet<NodeId> {
        self.alive()
            .map(|peer| peer.metadata.identity.node_id)
            .collect()
    }

    /// Those of [`Peers::alive`] that are in this node's cell. Health checks are distributed among
    /// these and this node.
    pub fn members(&self) -> impl Iterator<Item = &Peer> {
        self.alive().filter(|peer| peer.via != Via::Relay)
    }

    /// The health reports of [`Peers::members`].
    pub fn reports(&self) -> BTreeMap<NodeId, PeerReports> {
        self.members()
            .map(|peer| (peer.metadata.identity.node_id, peer.reports.clone()))
            .collect()
    }

    /// Whether both snapshots are identical.
    pub(crate) fn is_same(&self, other: &Self) -> bool {
        self.duplicate_id == other.duplicate_id
            && self.is_incomplete == other.is_incomplete
            && self.by_id.len() == other.by_id.len()
            && self
                .by_id
                .values()
                .zip(other.by_id.values())
                .all(|(a, b)| Arc::ptr_eq(a, b))
    }
}
