//! Measures failure detection time and false positives.
//!
//! `cargo run --release -p mesh-gossip --example detection -- NODES RUNS` starts NODES nodes in one
//! process, at the production interval, and kills one of them RUNS times. It prints when the first,
//! the median and the last survivor detected the failure, and how often a live node was declared
//! dead.
#![allow(
    clippy::print_stdout,
    clippy::unwrap_used,
    reason = "a measurement prints its results and may panic"
)]

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use mesh_gossip::{
    GOSSIP_INTERVAL, Gossip, GossipConfig, Identity, KeyRing, Liveness, NamedAddrs, NodeMetadata,
    NodeState, Peers,
};
use model::{MeshId, NodeId};

/// Long enough for the failure detector to fill its sampling windows.
const SETTLE: Duration = Duration::from_secs(6);

fn metadata(id: u64) -> NodeMetadata {
    let identity = Identity {
        node_id: NodeId(id),
        name: format!("node-{id}").parse().unwrap(),
        mesh_id: Some(MeshId(1)),
        promise: None,
        bootstrap_expect: None,
        client_addr: None,
        client_tls: false,
        peer_addr: None,
        admin_addr: None,
        gossip_addr: None,
        named_addrs: NamedAddrs::default(),
        zone: None,
        labels: BTreeMap::new(),
        version: String::new(),
        roles: Vec::new(),
    };
    NodeMetadata {
        identity,
        state: NodeState::default(),
    }
}

fn start(id: u64, generation: u64, seed: Option<&Gossip>) -> Arc<Gossip> {
    let node = Gossip::start(GossipConfig {
        generation,
        bind: ([127, 0, 0, 1], 0).into(),
        seeds: seed.iter().map(|node| node.address().to_string()).collect(),
        keys: KeyRing::development(),
        interval: GOSSIP_INTERVAL,
        metadata: metadata(id),
    });
    Arc::new(node.unwrap())
}

/// Counts each time that a peer other than `dying` is declared dead.
async fn count_false_alarms(node: Arc<Gossip>, dying: Arc<AtomicU64>, alarms: Arc<AtomicU64>) {
    let mut peers = node.peers();
    drop(node);
    let mut down: Vec<u64> = Vec::new();
    while peers.changed().await.is_ok() {
        let now: Arc<Peers> = peers.borrow_and_update().clone();
        let is_down = |id: &u64| {
            let peer = now.peer(NodeId(*id));
            peer.is_some_and(|peer| peer.liveness == Liveness::Down)
        };
        let seen: Vec<u64> = now
            .iter()
            .map(|peer| peer.metadata.identity.node_id.0)
            .collect();
        let seen: Vec<u64> = seen.into_iter().filter(is_down).collect();
        let fresh = seen.iter().filter(|id| !down.contains(id));
        let false_positives = fresh.filter(|id| **id != dying.load(Ordering::Relaxed));
        alarms.fetch_add(false_positives.count() as u64, Ordering::Relaxed);
        down = seen;
    }
}

async fn until(node: &Gossip, holds: impl Fn(&Peers) -> bool) {
    let mut peers = node.peers();
    peers.wait_for(|peers| holds(peers)).await.unwrap();
}

#[tokio::main(flavor = "multi_thread", worker_threads = 2)]
async fn main() {
    let mut arguments = std::env::args()
        .skip(1)
        .map(|text| text.parse::<u64>().unwrap());
    let (nodes, runs) = (arguments.next().unwrap_or(3), arguments.next().unwrap_or(5));
    let (dying, alarms) = (Arc::new(AtomicU64::new(0)), Arc::new(AtomicU64::new(0)));
    let mut instances: BTreeMap<u64, Arc<Gossip>> = BTreeMap::new();
    let enter = |instances: &mut BTreeMap<u64, Arc<Gossip>>, id, generation| {
        let node = start(
            id,
            generation,
            instances.values().next().map(|node| &**node),
        );
        tokio::spawn(count_false_alarms(
            node.clone(),
            dying.clone(),
            alarms.clone(),
        ));
        instances.insert(id, node);
    };
    for id in 1..=nodes {
        enter(&mut instances, id, 1);
    }
    let started = Instant::now();
    let mut last = Vec::new();
    for run in 1..=runs {
        for node in instances.values() {
            until(node, |peers| peers.alive().count() as u64 == nodes - 1).await;
        }
        tokio::time::sleep(SETTLE).await;
        let victim = run % nodes + 1;
        dying.store(victim, Ordering::Relaxed);
        let killed = Instant::now();
        drop(instances.remove(&victim));
        let mut known = Vec::new();
        for node in instances.values() {
            let node = node.clone();
            known.push(tokio::spawn(async move {
                let down = |peers: &Peers| {
                    let peer = peers.peer(NodeId(victim));
                    peer.is_some_and(|peer| peer.liveness == Liveness::Down)
                };
                until(&node, down).await;
                killed.elapsed().as_secs_f64()
            }));
        }
        let mut took = Vec::new();
        for task in known {
            took.push(task.await.unwrap());
        }
        took.sort_by(f64::total_cmp);
        last.push(took[took.len() - 1]);
        let median = took[took.len() / 2];
        println!(
            "run {run}: first {:.2} s, median {median:.2} s, last {:.2} s",
            took[0],
            took[took.len() - 1]
        );
        enter(&mut instances, victim, run + 1);
    }
    last.sort_by(f64::total_cmp);
    let watched = started.elapsed().as_secs() * nodes * (nodes - 1);
    println!(
        "{nodes} nodes, {runs} runs: last {:.2} to {:.2} s, median {:.2} s; {} false positives \
         in {watched} s of pairwise observation",
        last[0],
        last[last.len() - 1],
        last[last.len() / 2],
        alarms.load(Ordering::Relaxed)
    );
}
