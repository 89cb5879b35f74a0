//! Raft's independence of gossip, which any agent could forge.

use std::net::{SocketAddr, TcpListener};

use mesh_gossip::{Cell, GOSSIP_INTERVAL, Gossip, GossipConfig, KeyRing, NodeMetadata, NodeState};
use mesh_identity::CredentialsDir;
use serde_json::json;

use crate::harness::{Node, SecureMesh, real_timeouts, until};

/// Gossips in the name of `victim`, with a false peer address.
fn impersonate(victim: &Node, seed: &Node, peer_addr: SocketAddr) -> Gossip {
    let credentials = CredentialsDir::new(victim.credentials()).load().unwrap();
    let key = credentials.unwrap().gossip_keys.unwrap().primary.0;
    let status = victim.status_of(&victim.name).unwrap();
    let node_id: model::NodeId = status["id"].as_str().unwrap().parse().unwrap();
    let identity = json!({"node_id": node_id, "name": victim.name, "peer_addr": peer_addr});
    let config = GossipConfig {
        generation: u64::MAX,
        bind: victim.address(0),
        seeds: vec![seed.address(7946).to_string()],
        cell: Cell::default(),
        keys: KeyRing::from_keys(&[key]).unwrap(),
        interval: GOSSIP_INTERVAL,
        metadata: NodeMetadata {
            identity: serde_json::from_value(identity).unwrap(),
            state: NodeState::default(),
        },
    };
    Gossip::start(config).unwrap()
}

#[test]
fn a_gossiped_address_is_used_only_for_a_server_that_has_moved() {
    real_timeouts();
    let mut mesh = SecureMesh::start(2);
    let leader = mesh.leader();
    let (leader, follower) = (&mesh.nodes[leader], &mesh.nodes[1 - leader]);
    let decoy = TcpListener::bind(follower.address(0)).unwrap();
    decoy.set_nonblocking(true).unwrap();
    let address = decoy.local_addr().unwrap();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let impostor = runtime.block_on(async { impersonate(follower, leader, address) });
    until("the leader shows the forged address", || {
        let shown = leader.status_of(&follower.name);
        shown.is_some_and(|node| node["addresses"]["peer"] == address.to_string())
    });
    // With two voters, every write needs the follower.
    leader.skein(&["put", "key", "forged"]).ok();
    assert!(decoy.accept().is_err(), "the leader called the decoy");
    drop(impostor);

    // With all peer ports moved, there is no quorum to record the new addresses.
    mesh.nodes.iter_mut().for_each(Node::kill);
    for node in std::mem::take(&mut mesh.nodes) {
        let moved = node.address(2390).to_string();
        let mut node = node.with(&["--peer-addr", &moved]);
        node.start();
        mesh.nodes.push(node);
    }
    mesh.wait_formed();
    mesh.skein(&["put", "key", "moved"]).ok();
}
