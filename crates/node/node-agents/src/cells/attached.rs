//! The agents that have, or had, a relay stream to this server, and their entries in its peer list.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use mesh_gossip::{DEAD_NODE_GRACE_PERIOD, Gossip, Liveness, Peer, Position, Relayed, Via};
use mesh_identity::IdentityId;
use model::NodeId;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::oneshot;

/// The verdicts of a live agent count for this long after its stream has closed.
const VERDICT_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) struct Attached {
    gossip: Arc<Gossip>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    agents: HashMap<IdentityId, Agent>,
    addresses: HashMap<NodeId, SocketAddr>,
}

#[derive(Default)]
struct Agent {
    /// Dropping it ends the stream.
    stream: Option<oneshot::Sender<()>>,
    /// When the stream was first found closed.
    closed: Option<Instant>,
    /// Set once it has reported.
    node: Option<(NodeId, Position)>,
    /// Whether gossip has an entry for it.
    is_listed: bool,
    /// Whether it has announced its departure. Just after a move, it still looks alive in cell 0.
    has_left: bool,
}

impl Attached {
    pub(super) fn new(gossip: Arc<Gossip>) -> Self {
        let state = Mutex::default();
        Self { gossip, state }
    }

    /// Registers a stream. The result resolves when another stream of the agent replaces it.
    pub(super) fn attach(&self, id: IdentityId) -> oneshot::Receiver<()> {
        let (stream, replaced) = oneshot::channel();
        let mut state = self.state();
        let agent = state.agents.entry(id).or_default();
        (agent.stream, agent.closed) = (Some(stream), None);
        replaced
    }

    /// Takes the latest version of an agent, whose node id has been verified.
    pub(super) fn update(&self, id: IdentityId, node: Relayed) {
        let (mut state, node_id) = (self.state(), node.metadata.identity.node_id);
        let address = node.metadata.identity.gossip_addr;
        state.addresses.extend(address.map(|it| (node_id, it)));
        let agent = state.agents.entry(id).or_default();
        agent.node = Some((node_id, node.position));
        agent.has_left = node.liveness == Some(Liveness::Left);
        if node.position.cell.is_relayed() {
            agent.is_listed = true;
            self.gossip.relay(node_id, Some(node));
        }
    }

    /// The known gossip addresses of these agents.
    pub(super) fn addresses(&self, ids: impl Iterator<Item = NodeId>) -> Vec<String> {
        let state = self.state();
        let addresses = ids.filter_map(|id| state.addresses.get(&id));
        addresses.map(SocketAddr::to_string).collect()
    }

    /// Drops the entries of agents that are back in cell 0 or long dead, and outdated verdicts.
    pub(super) fn sweep(&self, now: Instant) {
        let peers = self.gossip.peers().borrow().clone();
        let State { agents, addresses } = &mut *self.state();
        agents.retain(|_, agent| {
            let is_open = agent.stream.iter().any(|it| !it.is_closed());
            let silence = (!is_open).then(|| now - *agent.closed.get_or_insert(now));
            let Some((id, position)) = agent.node else {
                return is_open;
            };
            let live = peers.peer(id).filter(|it| it.liveness == Liveness::Alive);
            let is_gone = live.is_none() && silence >= Some(DEAD_NODE_GRACE_PERIOD);
            let has_returned = live.is_some_and(|it| it.via == Via::Gossip)
                && !agent.has_left
                && !(is_open && position.cell.is_relayed());
            if (is_gone || has_returned) && std::mem::take(&mut agent.is_listed) {
                self.gossip.relay(id, None);
            }
            let mute = live.filter(|it| it.via == Via::Relay && silence >= Some(VERDICT_TIMEOUT));
            if let Some(node) = mute.and_then(|peer| without_verdicts(peer, position)) {
                self.gossip.relay(id, Some(node));
            }
            if is_gone {
                addresses.remove(&id);
            }
            !is_gone
        });
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }
}

/// `None` if `peer` has no verdicts. The empty reports remain, to show that it runs instances.
fn without_verdicts(peer: &Peer, position: Position) -> Option<Relayed> {
    let mut reports = peer.reports.clone();
    for (key, received) in peer.reports.clusters.iter() {
        let mut emptied = received.clone();
        emptied.report.verdicts.clear();
        reports.clusters.insert(Arc::clone(key), emptied);
    }
    (reports != peer.reports && position.cell.is_relayed()).then(|| Relayed {
        metadata: peer.metadata.clone(),
        position,
        liveness: None,
        reports,
    })
}
