//! The simulated nodes, each a complete [`Gossip`] instance.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use mesh_gossip::{
    Cell, GOSSIP_INTERVAL, Gossip, GossipConfig, Identity, KeyRing, ListenerInfo, Liveness,
    NamedAddrs, NodeMetadata, NodeState, Peers,
};
use model::{ConfigRevision, MeshId, NodeId};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use crate::network::Network;

/// The first nodes are the seeds of all others, as servers are.
const SERVERS: u32 = 3;

/// The resolution of all measured times.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A measurement is given up after this long.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) struct Mesh {
    pub(crate) network: Network,
    pub(crate) nodes: Vec<Node>,
    started: u32,
    failures: Arc<Mutex<Failures>>,
}

pub(crate) struct Node {
    pub(crate) id: NodeId,
    index: u32,
    gossip: Gossip,
}

#[derive(Default)]
struct Failures {
    killed: BTreeSet<NodeId>,
    /// How often a node saw a running peer go from alive to down.
    false_alarms: u64,
}

impl Mesh {
    pub(crate) fn new(network: Network) -> Self {
        Self {
            network,
            nodes: Vec::new(),
            started: 0,
            failures: Arc::default(),
        }
    }

    pub(crate) fn add(&mut self) -> anyhow::Result<()> {
        let (id, index) = (NodeId(rand::random()), self.started);
        self.started += 1;
        let config = GossipConfig {
            generation: 1,
            bind: address(index, 7946),
            seeds: (0..SERVERS)
                .map(|seed| address(seed, 7946).to_string())
                .collect(),
            cell: Cell::default(),
            keys: KeyRing::development(),
            interval: GOSSIP_INTERVAL,
            metadata: metadata(id, index, ConfigRevision(1)),
        };
        let socket = self.network.bind(config.bind);
        let gossip = Gossip::start_on(config, socket)?;
        tokio::spawn(count_false_alarms(
            gossip.peers(),
            Arc::clone(&self.failures),
        ));
        self.nodes.push(Node { id, index, gossip });
        Ok(())
    }

    /// Kills a random node that is not a seed.
    pub(crate) fn kill(&mut self) -> NodeId {
        let index = rand::random_range(SERVERS as usize..self.nodes.len());
        let node = self.nodes.swap_remove(index);
        let mut failures = self.failures.lock();
        failures.killed.insert(node.id);
        node.id
    }

    pub(crate) fn false_alarms(&self) -> u64 {
        self.failures.lock().false_alarms
    }

    /// The time until `holds` has been true on every node, or `None` after [`TIMEOUT`].
    pub(crate) async fn until(&self, holds: impl Fn(&Node, &Peers) -> bool) -> Option<Duration> {
        let start = Instant::now();
        let mut waiting: Vec<&Node> = self.nodes.iter().collect();
        while start.elapsed() < TIMEOUT {
            waiting.retain(|node| !holds(node, &node.gossip.peers().borrow()));
            if waiting.is_empty() {
                return Some(start.elapsed());
            }
            sleep(POLL_INTERVAL).await;
        }
        None
    }

    /// The time until every node sees all others alive.
    pub(crate) async fn until_converged(&self) -> Option<Duration> {
        let others = self.nodes.len() - 1;
        self.until(|_, peers| peers.alive().count() == others).await
    }
}

impl Node {
    pub(crate) fn publish(&self, revision: ConfigRevision) -> anyhow::Result<()> {
        Ok(self
            .gossip
            .publish(|| metadata(self.id, self.index, revision))?)
    }
}

async fn count_false_alarms(
    mut peers: watch::Receiver<Arc<Peers>>,
    failures: Arc<Mutex<Failures>>,
) {
    let mut before = Arc::<Peers>::default();
    while peers.changed().await.is_ok() {
        let now = Arc::clone(&peers.borrow_and_update());
        let mut failures = failures.lock();
        for peer in now.iter().filter(|peer| peer.liveness == Liveness::Down) {
            let id = peer.metadata.identity.node_id;
            let was_alive = before
                .peer(id)
                .is_some_and(|it| it.liveness == Liveness::Alive);
            if was_alive && !failures.killed.contains(&id) {
                failures.false_alarms += 1;
            }
        }
        before = now;
    }
}

fn address(index: u32, port: u16) -> SocketAddr {
    (Ipv4Addr::from_bits(0x0a00_0001 + index), port).into()
}

/// What an agent with a zone, a label and one listener gossips.
fn metadata(id: NodeId, index: u32, config_revision: ConfigRevision) -> NodeMetadata {
    let identity = Identity {
        node_id: id,
        name: format!("node-{index}").parse().expect("a valid name"),
        mesh_id: Some(MeshId(1)),
        promise: None,
        bootstrap_expect: None,
        client_addr: None,
        client_tls: true,
        peer_addr: None,
        admin_addr: Some(address(index, 9901)),
        gossip_addr: None,
        named_addrs: NamedAddrs::default(),
        zone: Some(format!("zone-{}", index % 3)),
        labels: BTreeMap::from([("tier".to_owned(), "edge".to_owned())]),
        version: "0.2.0".to_owned(),
        roles: vec!["proxy".to_owned()],
    };
    let listener = ListenerInfo {
        name: "Listener default/https".to_owned(),
        bind: address(index, 443),
        state: "listening".to_owned(),
        fault: None,
    };
    let state = NodeState {
        config_revision,
        listeners: vec![listener],
        listener_count: 1,
        workers: 4,
        ..NodeState::default()
    };
    NodeMetadata { identity, state }
}
