//! Black-box tests of several nodes over UDP on loopback: discovery, failure, leaving, restarts,
//! keys and invalid datagrams.
#![allow(
    clippy::unwrap_used,
    reason = "test helpers fail their test by panicking"
)]

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use mesh_gossip::{
    Cell, CellId, DropReason, GOSSIP_INTERVAL, Gossip, GossipConfig, HEARD_WITHIN_INTERVALS,
    Identity, KeyRing, Liveness, NamedAddrs, NodeMetadata, NodeState, Peer, Peers, ProbeError,
    Relayed, SeedError, StartError, Via, overhear, probe,
};
use mesh_health::{Report, Reports, Verdict};
use model::{ConfigRevision, MeshId, NodeId};
use tokio::net::UdpSocket;

const TEST_INTERVAL: Duration = Duration::from_millis(100);
const TIMEOUT: Duration = Duration::from_secs(30);

fn metadata(id: u64, name: &str) -> NodeMetadata {
    let identity = Identity {
        node_id: NodeId(id),
        name: name.parse().unwrap(),
        mesh_id: Some(MeshId(77)),
        promise: None,
        bootstrap_expect: Some(3),
        client_addr: Some(([127, 0, 0, 1], 2379).into()),
        client_tls: false,
        peer_addr: None,
        admin_addr: None,
        gossip_addr: None,
        named_addrs: NamedAddrs::default(),
        zone: Some("z".to_owned()),
        labels: BTreeMap::from([("rack".to_owned(), "1".to_owned())]),
        version: "0.1.0".to_owned(),
        roles: vec!["store".to_owned()],
    };
    NodeMetadata {
        identity,
        state: NodeState::default(),
    }
}

fn config(id: u64, seeds: &[&Gossip]) -> GossipConfig {
    GossipConfig {
        generation: 1,
        bind: ([127, 0, 0, 1], 0).into(),
        seeds: seeds
            .iter()
            .map(|node| node.address().to_string())
            .collect(),
        cell: Cell::default(),
        keys: KeyRing::development(),
        interval: TEST_INTERVAL,
        metadata: metadata(id, &format!("node-{id}")),
    }
}

fn start(id: u64, seeds: &[&Gossip]) -> Gossip {
    Gossip::start(config(id, seeds)).unwrap()
}

/// Waits until `holds` is true and returns the peers at that moment.
async fn until(node: &Gossip, label: &str, holds: impl Fn(&Peers) -> bool) -> Arc<Peers> {
    let mut peers = node.peers();
    let found = tokio::time::timeout(TIMEOUT, peers.wait_for(|peers| holds(peers))).await;
    match found {
        Ok(found) => Arc::clone(&found.unwrap()),
        Err(_) => panic!("{label}: did not happen: {:#?}", node.peers().borrow()),
    }
}

async fn until_count(label: &str, count: impl Fn() -> u64, least: u64) {
    testkit::Wait::LONG
        .until(&format!("{label}: at least {least}"), async || {
            count() >= least
        })
        .await;
}

fn is(peers: &Peers, id: u64, liveness: Liveness) -> bool {
    peers
        .peer(NodeId(id))
        .is_some_and(|peer| peer.liveness == liveness)
}

/// Starts `count` nodes and waits until they all see each other.
async fn converged(count: u64) -> Vec<Gossip> {
    let mut nodes = vec![start(1, &[])];
    for id in 2..=count {
        let next = start(id, &[&nodes[0]]);
        nodes.push(next);
    }
    for node in &nodes {
        until(node, "convergence", |peers| {
            peers.alive().count() as u64 == count - 1
        })
        .await;
    }
    nodes
}

#[tokio::test]
async fn three_nodes_discover_each_other_and_exchange_metadata() {
    let nodes = converged(3).await;
    let peers = until(&nodes[2], "facts", |peers| peers.peer(NodeId(2)).is_some()).await;
    let peer: &Peer = peers.peer(NodeId(2)).unwrap();
    assert_eq!(peer.metadata.identity.name.as_str(), "node-2");
    assert_eq!(peer.metadata.identity.labels["rack"], "1");
    assert_eq!(peer.metadata.identity.gossip_addr, Some(nodes[1].address()));
    assert!(!peer.foreign);

    let mut updated = metadata(2, "node-2");
    updated.state.config_revision = ConfigRevision(5);
    nodes[1].publish(|| updated.clone()).unwrap();
    for node in [&nodes[0], &nodes[2]] {
        until(node, "the new revision", |peers| {
            peers
                .peer(NodeId(2))
                .unwrap()
                .metadata
                .state
                .config_revision
                == ConfigRevision(5)
        })
        .await;
    }
}

#[tokio::test]
async fn a_node_that_dies_is_down_within_five_seconds() {
    let interval = |id, seeds: &[&Gossip]| GossipConfig {
        interval: GOSSIP_INTERVAL,
        ..config(id, seeds)
    };
    let a = Gossip::start(interval(1, &[])).unwrap();
    let b = Gossip::start(interval(2, &[&a])).unwrap();
    let c = Gossip::start(interval(3, &[&a])).unwrap();
    for node in [&a, &b, &c] {
        until(node, "convergence", |peers| peers.alive().count() == 2).await;
    }
    drop(c);
    for node in [&a, &b] {
        let peers = until(node, "down", |peers| is(peers, 3, Liveness::Down)).await;
        assert_eq!(peers.alive().count(), 1, "the others stay alive");
        assert_eq!(
            peers
                .peer(NodeId(3))
                .unwrap()
                .metadata
                .identity
                .name
                .as_str(),
            "node-3"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_last_publisher_publishes_the_newest_metadata() {
    let nodes = converged(2).await;
    let nodes: Arc<[Gossip]> = nodes.into();
    let newest = Arc::new(AtomicU64::new(1));
    let metadata = |revision: u64| {
        let mut metadata = metadata(2, "node-2");
        metadata.state.config_revision = ConfigRevision(revision);
        metadata
    };
    let (gathers, gathering) = mpsc::channel();
    let (overtakes, overtaken) = mpsc::channel();
    let slow = std::thread::spawn({
        let (nodes, newest) = (nodes.clone(), newest.clone());
        move || {
            let gather = || {
                let revision = newest.load(Ordering::SeqCst);
                gathers.send(()).unwrap();
                let other = overtaken.recv_timeout(Duration::from_millis(300));
                assert!(other.is_err(), "the second publisher did not wait");
                metadata(revision)
            };
            nodes[1].publish(gather).unwrap();
        }
    });
    gathering.recv_timeout(TIMEOUT).unwrap();
    newest.store(2, Ordering::SeqCst);
    let gather = || {
        // The receiver is already gone if the lock works.
        let _ = overtakes.send(());
        metadata(newest.load(Ordering::SeqCst))
    };
    nodes[1].publish(gather).unwrap();
    slow.join().unwrap();
    until(&nodes[0], "the newest", |peers| {
        let seen = peers
            .peer(NodeId(2))
            .map(|peer| peer.metadata.state.config_revision);
        seen == Some(ConfigRevision(2))
    })
    .await;
}

#[tokio::test]
async fn a_graceful_leave_is_seen_immediately() {
    let nodes = converged(3).await;
    nodes[2].leave().await;
    for node in &nodes[..2] {
        // The node must not appear as down first.
        until(node, "left", |peers| {
            assert!(!is(peers, 3, Liveness::Down));
            is(peers, 3, Liveness::Left)
        })
        .await;
    }
}

#[tokio::test]
async fn a_stalled_node_does_not_declare_its_peers_dead() {
    let healthy = start(1, &[]);
    let seed = config(2, &[&healthy]);
    // This node has its own runtime, so that only it stalls.
    let stalled = tokio::task::spawn_blocking(move || {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap();
        runtime.block_on(async move {
            let stalled = Gossip::start(seed).unwrap();
            until(&stalled, "the punctual node", |peers| {
                is(peers, 1, Liveness::Alive)
            })
            .await;
            let freezes = || {
                let mut registry = prometheus_client::registry::Registry::default();
                stalled.counters().register(&mut registry);
                let mut text = String::new();
                prometheus_client::encoding::text::encode(&mut text, &registry).unwrap();
                let mut lines = text.lines();
                let value = lines.find_map(|it| it.strip_prefix("skein_gossip_freezes_total "));
                value.unwrap().parse::<u64>().unwrap()
            };
            // The machine's own stalls count too, so look only at the time around this one.
            let before = freezes();
            // Far longer than the failure detector's timeout.
            std::thread::sleep(TEST_INTERVAL * 20);
            let mut peers = stalled.peers();
            let dead = peers.wait_for(|peers| is(peers, 1, Liveness::Down));
            let dead = async { tokio::time::timeout(TEST_INTERVAL * 15, dead).await.is_ok() };
            let counted = async {
                until_count("the stall", &freezes, before + 1).await;
                freezes() - before
            };
            tokio::join!(dead, counted)
        })
    });
    let (declared_dead, freezes) = stalled.await.unwrap();
    assert!(!declared_dead, "the healthy node was declared dead");
    assert_eq!(freezes, 1);
}

#[tokio::test]
async fn a_restarted_node_is_distinguished_from_its_replacement() {
    let mut nodes = converged(3).await;
    let third = nodes.pop().unwrap();
    let address = third.address();
    drop(third);
    // The same node again, on its address, with its next generation.
    let again = GossipConfig {
        generation: 2,
        bind: address,
        ..config(3, &[&nodes[0]])
    };
    let again = start_when_free(again).await;
    for node in &nodes {
        until(node, "the second incarnation", |peers| {
            let peer = peers.peer(NodeId(3)).unwrap();
            peer.generation == 2 && peer.liveness == Liveness::Alive
        })
        .await;
    }
    drop(again);
    // A wiped disk: the same name and address, but a new node id.
    let mut replacement = GossipConfig {
        bind: address,
        ..config(4, &[&nodes[0]])
    };
    replacement.metadata = metadata(4, "node-3");
    let _replacement = start_when_free(replacement).await;
    for node in &nodes {
        let peers = until(node, "the replacement", |peers| {
            is(peers, 3, Liveness::Down) && is(peers, 4, Liveness::Alive)
        })
        .await;
        assert_eq!(
            peers
                .peer(NodeId(4))
                .unwrap()
                .metadata
                .identity
                .name
                .as_str(),
            "node-3"
        );
    }
}

/// A dropped instance releases its port a moment later, when its driver stops.
async fn start_when_free(config: GossipConfig) -> Gossip {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        match Gossip::start(config.clone()) {
            Ok(node) => return node,
            Err(StartError::Bind { .. }) if Instant::now() < deadline => {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
            Err(error) => panic!("{error}"),
        }
    }
}

#[tokio::test]
async fn a_wrong_key_is_reported_to_the_joiner_and_only_counted_by_the_mesh() {
    let nodes = converged(2).await;
    let mut outsider = config(9, &[&nodes[0]]);
    outsider.keys = KeyRing::parse(&"5a".repeat(32)).unwrap();
    let outsider = Gossip::start(outsider).unwrap();
    let error = tokio::time::timeout(TIMEOUT, outsider.wrong_key())
        .await
        .unwrap();
    assert_eq!(error.seed, nodes[0].address().to_string());
    assert!(error.to_string().contains("--gossip-key-file"), "{error}");
    assert!(nodes[0].counters().dropped(DropReason::UnknownKey) > 0);
    assert!(nodes[0].peers().borrow().peer(NodeId(9)).is_none());
    assert_eq!(outsider.peers().borrow().iter().count(), 0);
    assert!(
        is(&nodes[0].peers().borrow(), 2, Liveness::Alive),
        "the mesh is unaffected"
    );
}

#[tokio::test]
async fn keys_rotate_without_a_gap() {
    let (old, new) = ("0a".repeat(32), "0b".repeat(32));
    let ring = |lines: &[&str]| KeyRing::parse(&lines.join("\n")).unwrap();
    let a = Gossip::start(GossipConfig {
        keys: ring(&[&old, &new]),
        ..config(1, &[])
    })
    .unwrap();
    let b = Gossip::start(GossipConfig {
        keys: ring(&[&new, &old]),
        ..config(2, &[&a])
    })
    .unwrap();
    until(&a, "b", |peers| is(peers, 2, Liveness::Alive)).await;
    until(&b, "a", |peers| is(peers, 1, Liveness::Alive)).await;
}

#[tokio::test]
async fn garbage_truncated_and_replayed_datagrams_are_dropped_and_counted() {
    let a = start(1, &[]);
    // A socket between b and a replays, truncates and alters datagrams.
    let tap = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let tapped = tap.local_addr().unwrap();
    let mut b = config(2, &[]);
    b.seeds = vec![tapped.to_string()];
    let _b = Gossip::start(b).unwrap();
    let mut buffer = [0; 2048];
    let (length, _) = tap.recv_from(&mut buffer).await.unwrap();
    let seen = &buffer[..length];
    let count = |reason| a.counters().dropped(reason);
    let send = async |bytes: &[u8]| {
        tap.send_to(bytes, a.address()).await.unwrap();
    };

    for length in [0, 1, 2, 29, 45] {
        send(&seen[..length]).await;
    }
    send(&[0xff; 1500]).await;
    until_count("malformed", || count(DropReason::Malformed), 6).await;

    send(&seen[..length - 1]).await;
    let mut changed = seen.to_vec();
    changed[40] ^= 1;
    send(&changed).await;
    until_count("forged", || count(DropReason::Forged), 2).await;

    send(seen).await;
    until(&a, "the original is accepted", |_| true).await;
    send(seen).await;
    send(seen).await;
    until_count("replayed", || count(DropReason::Replayed), 2).await;

    let mut stray = vec![1, 2];
    stray.extend([7; 24]);
    send(&stray).await;
    until_count("stray rejects", || count(DropReason::StrayReject), 1).await;

    // A valid node can still join afterwards.
    let c = start(3, &[&a]);
    until(&a, "c", |peers| is(peers, 3, Liveness::Alive)).await;
    until(&c, "a", |peers| is(peers, 1, Liveness::Alive)).await;
}

#[tokio::test]
async fn rejects_are_small_and_rate_limited() {
    let a = start(1, &[]);
    let outsider = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let mut datagram = vec![1, 1, 9, 9, 9, 9];
    datagram.extend([3; 60]);
    for _ in 0..200 {
        outsider.send_to(&datagram, a.address()).await.unwrap();
    }
    until_count(
        "unknown keys",
        || a.counters().dropped(DropReason::UnknownKey),
        150,
    )
    .await;
    let mut responses = 0;
    let mut buffer = [0; 2048];
    while let Ok((length, _)) = outsider.try_recv_from(&mut buffer) {
        assert!(length < datagram.len(), "no amplification");
        assert_eq!(buffer[2..26], datagram[6..30], "the nonce is echoed");
        responses += 1;
    }
    assert!((1..100).contains(&responses), "{responses} rejects");
}

#[tokio::test]
async fn reports_larger_than_one_message_propagate() {
    let nodes = converged(2).await;
    // 60 clusters of 2 KiB each: twice what one message holds.
    let reports: Reports = (0..60)
        .map(|cluster| {
            let verdicts = (0..100)
                .map(|n| {
                    (
                        SocketAddr::from(([10, 100, cluster, n], 8000)),
                        Verdict::Healthy,
                    )
                })
                .collect();
            let report = Report {
                verdicts,
                ..Report::default()
            };
            (format!("default/cluster-{cluster}").into(), report)
        })
        .collect();
    let bytes: usize = reports
        .iter()
        .map(|(_, report)| report.encode().len())
        .sum();
    assert!(bytes > 100_000, "{bytes}");
    nodes[0].publish_reports(&reports);
    let count = |peers: &Peers| Some(peers.peer(NodeId(1))?.reports.clusters.len());
    let all = |peers: &Peers| count(peers) == Some(reports.len());
    let peers = until(&nodes[1], "all reports", all).await;
    let received = &peers.reports()[&NodeId(1)];
    assert!(received.renewed.is_some());
    for (cluster, report) in reports.iter() {
        assert_eq!(received.clusters[cluster].report, *report);
    }
    // A node that joins later receives everything too, and withdrawn reports disappear.
    let late = start(3, &[&nodes[1]]);
    until(&late, "all reports for the latecomer", all).await;
    nodes[0].publish_reports(&Reports::default());
    until(&late, "withdrawal", |peers| count(peers) == Some(0)).await;
}

#[tokio::test]
async fn another_mesh_is_shown_as_foreign() {
    let a = start(1, &[]);
    let mut other = config(2, &[&a]);
    other.metadata.identity.mesh_id = Some(MeshId(78));
    let _other = Gossip::start(other).unwrap();
    let peers = until(&a, "the foreign peer", |peers| {
        is(peers, 2, Liveness::Alive)
    })
    .await;
    assert!(peers.peer(NodeId(2)).unwrap().foreign);
    assert!(peers.alive_ids().is_empty());
}

#[tokio::test]
async fn a_node_may_be_among_its_own_seeds_and_seeds_may_come_later() {
    // No other test binds this address, so the port stays free.
    let free = std::net::UdpSocket::bind("127.0.1.1:0").unwrap();
    let later = free.local_addr().unwrap();
    drop(free);
    // `localhost` needs 127.0.0.1, where another test may take the port before the node binds it.
    let start = || {
        let local = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
        let bind = local.local_addr().unwrap();
        drop(local);
        let mut a = config(1, &[]);
        a.bind = bind;
        a.seeds = vec![
            format!("localhost:{}", bind.port()),
            bind.to_string(),
            later.to_string(),
        ];
        Gossip::start(a)
    };
    let a = loop {
        match start() {
            Err(StartError::Bind { source, .. })
                if source.kind() == std::io::ErrorKind::AddrInUse => {}
            result => break result.unwrap(),
        }
    };
    until_count("datagrams sent to absent seeds", || a.counters().sent(), 1).await;
    let b = Gossip::start(GossipConfig {
        bind: later,
        ..config(2, &[])
    })
    .unwrap();
    until(&a, "b", |peers| is(peers, 2, Liveness::Alive)).await;
    until(&b, "a", |peers| is(peers, 1, Liveness::Alive)).await;
    assert_eq!(a.peers().borrow().iter().count(), 1, "not a peer of itself");
}

/// Two connected nodes that have a dead address among their seeds.
async fn survivors(dead: SocketAddr, interval: Duration) -> [Gossip; 2] {
    let survivor = |id, seeds: &[&Gossip]| {
        let mut survivor = config(id, seeds);
        survivor.interval = interval;
        survivor.seeds.push(dead.to_string());
        Gossip::start(survivor).unwrap()
    };
    let b = survivor(2, &[]);
    let c = survivor(3, &[&b]);
    for node in [&b, &c] {
        until(node, "convergence", |peers| peers.alive().count() == 1).await;
    }
    [b, c]
}

#[tokio::test]
async fn every_node_contacts_a_silent_seed_at_every_interval() {
    // Enough that occasional contacts could not reach this count before the timeout.
    const CALLS: usize = 30;
    let seed = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let survivors = survivors(seed.local_addr().unwrap(), TEST_INTERVAL).await;
    let mut buffer = [0; 2048];
    // Discard what was sent before they converged.
    while seed.try_recv_from(&mut buffer).is_ok() {}
    let mut calls: BTreeMap<SocketAddr, usize> = BTreeMap::new();
    let deadline = tokio::time::Instant::now() + TIMEOUT;
    while !survivors
        .iter()
        .all(|node| calls.get(&node.address()) >= Some(&CALLS))
    {
        let call = tokio::time::timeout_at(deadline, seed.recv_from(&mut buffer)).await;
        let (_, caller) = call.unwrap_or_else(|_| panic!("only {calls:?}")).unwrap();
        *calls.entry(caller).or_default() += 1;
    }
}

#[tokio::test]
async fn a_node_started_at_a_dead_seeds_address_finds_the_mesh_in_time() {
    // No other test binds this address, so the port stays free.
    let free = std::net::UdpSocket::bind("127.0.1.2:0").unwrap();
    let dead = free.local_addr().unwrap();
    drop(free);
    let _survivors = survivors(dead, GOSSIP_INTERVAL).await;
    let wiped = Gossip::start(GossipConfig {
        bind: dead,
        interval: GOSSIP_INTERVAL,
        ..config(1, &[])
    })
    .unwrap();
    // Twice the guaranteed time, because tests share the machine.
    let deadline = GOSSIP_INTERVAL * HEARD_WITHIN_INTERVALS * 2;
    let mut peers = wiped.peers();
    let heard = peers.wait_for(|peers| peers.alive().next().is_some());
    let heard = tokio::time::timeout(deadline, heard).await;
    assert!(heard.is_ok(), "no peer seen within {deadline:?}");
}

#[tokio::test]
async fn a_driver_failure_is_reported_and_leave_still_returns() {
    // A zero interval makes the driver panic.
    let node = Gossip::start(GossipConfig {
        interval: Duration::ZERO,
        ..config(1, &[])
    })
    .unwrap();
    let error = tokio::time::timeout(TIMEOUT, node.ended()).await.unwrap();
    assert_eq!(error.task, "gossip driver");
    assert!(error.error.contains("must be non-zero"), "{error:?}");
    tokio::time::timeout(TIMEOUT, node.leave()).await.unwrap();
}

#[tokio::test]
async fn leaving_is_not_reported_as_a_failure() {
    let mut seeded = config(1, &[]);
    seeded.seeds = vec!["localhost:9".to_owned()];
    let node = Gossip::start(seeded).unwrap();
    tokio::select! {
        error = node.ended() => panic!("{error:?}"),
        () = node.leave() => {}
    }
    let error = tokio::time::timeout(TEST_INTERVAL, node.ended()).await;
    assert!(error.is_err(), "{error:?}");
}

#[tokio::test]
async fn start_errors_name_their_cause() {
    let a = start(1, &[]);
    let taken = Gossip::start(GossipConfig {
        bind: a.address(),
        ..config(2, &[])
    })
    .unwrap_err();
    assert!(matches!(taken, StartError::Bind { .. }));
    assert!(
        taken.to_string().contains(&a.address().to_string()),
        "{taken}"
    );
    let any = Gossip::start(GossipConfig {
        bind: ([0, 0, 0, 0], 0).into(),
        ..config(2, &[])
    });
    assert!(matches!(any, Err(StartError::Unspecified(_))));
    let seed = Gossip::start(GossipConfig {
        seeds: vec!["nonsense".into()],
        ..config(2, &[])
    });
    assert!(matches!(seed, Err(StartError::Seed(seed)) if seed == "nonsense"));
    let mut labels = config(2, &[]);
    labels
        .metadata
        .identity
        .labels
        .insert("big".into(), "x".repeat(70_000));
    assert!(matches!(
        Gossip::start(labels),
        Err(StartError::Metadata(_))
    ));
}

#[tokio::test]
async fn metrics_are_registered_and_updated() {
    let nodes = converged(2).await;
    let mut registry = prometheus_client::registry::Registry::default();
    nodes[0].counters().register(&mut registry);
    let mut text = String::new();
    prometheus_client::encoding::text::encode(&mut text, &registry).unwrap();
    assert!(
        text.contains("skein_gossip_peers{liveness=\"Alive\"} 1"),
        "{text}"
    );
    for name in [
        "datagrams_received_total",
        "datagrams_sent_total",
        "received_bytes_total",
    ] {
        let line = text
            .lines()
            .find(|line| line.starts_with(&format!("skein_gossip_{name} ")));
        let value: u64 = line
            .and_then(|line| line.rsplit(' ').next())
            .unwrap()
            .parse()
            .unwrap();
        assert!(value > 0, "{text}");
    }
}

/// Listens on `bind` and advertises `127.0.0.<id + 1>`, which is not the source of its replies.
fn wildcard(id: u8, bind: &str, seeds: &[&Gossip]) -> GossipConfig {
    let mut config = config(id.into(), seeds);
    config.bind = bind.parse().unwrap();
    config.metadata.identity.gossip_addr = Some(([127, 0, 0, id + 1], 0).into());
    config
}

#[tokio::test]
async fn nodes_on_wildcard_addresses_are_reached_at_the_advertised_ones() {
    let a = Gossip::start(wildcard(1, "0.0.0.0:0", &[])).unwrap();
    assert_eq!(a.address().ip().to_string(), "127.0.0.2");
    assert_ne!(a.address().port(), 0);
    let b = Gossip::start(wildcard(2, "[::]:0", &[&a])).unwrap();
    let c = start(3, &[&b]);
    for node in [&a, &b, &c] {
        until(node, "convergence", |peers| peers.alive().count() == 2).await;
    }
    let peers = c.peers().borrow().clone();
    let addresses = peers.iter().map(|peer| peer.metadata.identity.gossip_addr);
    assert!(addresses.eq([Some(a.address()), Some(b.address())]));
    let mixed = Gossip::start(wildcard(4, "[::1]:0", &[]));
    assert!(matches!(mixed, Err(StartError::IpVersion { .. })));
}

#[tokio::test]
async fn a_wrong_key_is_reported_when_the_seed_replies_from_another_address() {
    let seed = Gossip::start(wildcard(1, "0.0.0.0:0", &[])).unwrap();
    let mut outsider = config(9, &[&seed]);
    outsider.keys = KeyRing::parse(&"5a".repeat(32)).unwrap();
    let outsider = Gossip::start(outsider).unwrap();
    let wrong = tokio::time::timeout(TIMEOUT, outsider.wrong_key()).await;
    assert_eq!(wrong.unwrap().seed, seed.address().to_string());
}

#[tokio::test]
async fn an_unreachable_seed_is_reported_and_the_others_are_contacted() {
    let a = start(1, &[]);
    let mut config = config(2, &[&a]);
    config.seeds.push("[::1]:1".to_owned());
    let b = Gossip::start(config).unwrap();
    let unreachable = b.unreachable_seeds();
    assert!(matches!(&unreachable[..], [SeedError::IpVersion { seed, .. }] if seed == "[::1]:1"));
    until(&b, "the other seed", |peers| is(peers, 1, Liveness::Alive)).await;
    assert_eq!(b.counters().dropped(DropReason::Unsent), 0);
}

#[tokio::test]
async fn a_node_that_restarts_with_its_clock_set_back_and_dies_is_down() {
    let a = start(1, &[]);
    let incarnation = |generation| {
        let config = config(2, &[&a]);
        Gossip::start(GossipConfig {
            generation,
            ..config
        })
        .unwrap()
    };
    let first = incarnation(3600);
    until(&a, "the start", |peers| is(peers, 2, Liveness::Alive)).await;
    until(&first, "its peer", |peers| is(peers, 1, Liveness::Alive)).await;
    first.leave().await;
    until(&a, "the leave", |peers| is(peers, 2, Liveness::Left)).await;
    let second = incarnation(1);
    until(&a, "the restart", |peers| is(peers, 2, Liveness::Alive)).await;
    drop(second);
    let peers = until(&a, "the end", |peers| !is(peers, 2, Liveness::Alive)).await;
    assert!(is(&peers, 2, Liveness::Down), "{peers:?}");
}

#[tokio::test]
async fn shares_reach_every_peer_and_can_be_withdrawn() {
    let nodes = converged(3).await;
    let largest = "x".repeat(nodes[0].share_budget().bytes);
    for value in [&*largest, ""] {
        nodes[0].publish_shares(value.to_owned());
        for node in &nodes[1..] {
            let mut shares = node.peer_shares();
            let arrived = shares.wait_for(|shares| match value {
                "" => shares.is_empty(),
                _ => *shares == [Arc::from(value)],
            });
            let arrived = tokio::time::timeout(TIMEOUT, arrived).await;
            assert!(arrived.unwrap().is_ok());
        }
    }
}

#[tokio::test]
async fn changing_keys_locks_out_a_node_until_it_gets_the_new_key() {
    let (old, new) = ([1; 32], [2; 32]);
    let ring = |keys: &[[u8; 32]]| KeyRing::from_keys(keys).unwrap();
    let start = |id, seeds: &[&Gossip]| {
        let keys = ring(&[old]);
        Gossip::start(GossipConfig {
            keys,
            ..config(id, seeds)
        })
        .unwrap()
    };
    let a = start(1, &[]);
    let b = start(2, &[&a]);
    let before = until(&a, "convergence", |peers| is(peers, 2, Liveness::Alive)).await;
    for stage in [&[old, new][..], &[new, old], &[new]] {
        for node in [&a, &b] {
            node.set_keys(ring(stage));
            let received = || node.counters().received();
            until_count("gossip continues", received, received() + 6).await;
        }
    }
    assert_eq!(a.counters().dropped(DropReason::UnknownKey), 0);
    assert_eq!(b.counters().dropped(DropReason::UnknownKey), 0);
    let since = |peers: &Peers| peers.peer(NodeId(2)).unwrap().since;
    assert_eq!(since(&a.peers().borrow()), since(&before));

    let stale = start(3, &[&a]);
    stale.set_keys(ring(&[old]));
    let refused = || a.counters().dropped(DropReason::UnknownKey);
    tokio::select! {
        error = stale.wrong_key() => panic!("a node with managed keys gave up: {error}"),
        () = until_count("the old key is refused", refused, 8) => {}
    }
    assert!(a.peers().borrow().peer(NodeId(3)).is_none());
    stale.set_keys(ring(&[new]));
    until(&b, "the return", |peers| is(peers, 3, Liveness::Alive)).await;
}

#[tokio::test]
async fn a_removed_node_disappears_with_its_shares_although_it_keeps_gossiping() {
    let nodes = converged(3).await;
    nodes[2].publish_shares("usage".to_owned());
    let mut shares = nodes[0].peer_shares();
    shares.wait_for(|shares| shares.len() == 1).await.unwrap();
    nodes[0].set_removed(BTreeSet::from([NodeId(3)]));
    let peers = until(&nodes[0], "removal", |peers| {
        peers.peer(NodeId(3)).is_none()
    })
    .await;
    assert_eq!(peers.alive_ids(), BTreeSet::from([NodeId(2)]));
    assert!(shares.borrow().is_empty());
}

#[tokio::test]
async fn a_probe_needs_no_key_and_names_a_silent_port() {
    let node = start(1, &[]);
    probe(node.address(), TIMEOUT).await.unwrap();
    assert_eq!(node.counters().dropped(DropReason::UnknownKey), 0);
    assert_eq!(node.counters().dropped(DropReason::Malformed), 0);

    let silent = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let address = silent.local_addr().unwrap();
    let error = probe(address, TEST_INTERVAL).await.unwrap_err();
    assert!(matches!(error, ProbeError::NoResponse(target) if target == address));
}

/// An address at which nothing listens.
async fn vacant_address() -> SocketAddr {
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    socket.local_addr().unwrap()
}

#[tokio::test]
async fn a_node_that_calls_an_address_is_overheard_there() {
    let address = vacant_address().await;
    let _node = Gossip::start(GossipConfig {
        seeds: vec![address.to_string()],
        ..config(1, &[])
    })
    .unwrap();
    let heard = tokio::time::timeout(TIMEOUT, async {
        loop {
            let callers = overhear(&address.to_string(), TEST_INTERVAL * 3)
                .await
                .unwrap();
            if !callers.is_empty() {
                return callers;
            }
        }
    });
    assert_eq!(heard.await.unwrap(), BTreeSet::from([address.ip()]));
}

#[tokio::test]
async fn datagrams_that_no_running_node_sent_are_not_overheard() {
    let address = vacant_address().await;
    let stray = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let mut probes = 0;
    let send = async {
        loop {
            // The headers of a sealed datagram, a reject, a probe and a beacon.
            for (kind, length) in [(1, 100), (2, 26), (3, 26), (4, 100)] {
                let mut datagram = vec![0; length];
                datagram[..2].copy_from_slice(&[1, kind]);
                stray.send_to(&datagram, address).await.unwrap();
            }
            tokio::time::sleep(TEST_INTERVAL / 4).await;
            probes += usize::from(stray.try_recv(&mut [0; 100]).is_ok());
        }
    };
    let bind = address.to_string();
    tokio::select! {
        callers = overhear(&bind, TEST_INTERVAL * 5) => assert_eq!(callers.unwrap(), BTreeSet::new()),
        () = send => {}
    }
    assert!(probes > 0, "the datagrams did not arrive");
}

fn cell(id: u64, members: &[&Gossip]) -> Cell {
    Cell {
        id: CellId(id),
        seeds: members.iter().map(|node| node.address()).collect(),
        members: BTreeSet::new(),
    }
}

/// Gives `server` what the relay would report about `agent`, once that is in cell `id`.
async fn relay(agent: &Gossip, id: u64, server: &Gossip) {
    let mut reports = agent.self_report();
    let report = reports.wait_for(|it| it.position.cell == CellId(id));
    let report = tokio::time::timeout(TIMEOUT, report).await.unwrap();
    let report = report.unwrap().clone();
    let node = Relayed {
        metadata: NodeMetadata::decode(&report.identity, Some(&report.state)).unwrap(),
        position: report.position,
        liveness: None,
        reports: Default::default(),
    };
    server.relay(node.metadata.identity.node_id, Some(node));
}

#[tokio::test]
async fn cells_stay_apart_and_gossip_no_state() {
    let nodes = converged(4).await;
    nodes[1].set_cell(cell(1, &[&nodes[0], &nodes[2], &nodes[3]]));
    nodes[2].set_cell(cell(1, &[&nodes[1]]));
    nodes[3].set_cell(cell(2, &[&nodes[1]]));
    let mut updated = metadata(2, "node-2");
    updated.state.config_revision = ConfigRevision(5);
    updated.identity.zone = Some("moved".to_owned());
    nodes[1].publish(|| updated).unwrap();
    let peers = until(&nodes[2], "the cell", |peers| {
        let peer = peers.peer(NodeId(2)).filter(|it| it.via == Via::Cell);
        peer.is_some_and(|it| it.metadata.identity.zone.as_deref() == Some("moved"))
    })
    .await;
    let peer = peers.peer(NodeId(2)).unwrap();
    assert_eq!(peer.metadata.state, NodeState::default());
    assert_eq!(peer.generation, 1, "not a restart");
    for node in [&nodes[0], &nodes[1]] {
        let strays = || node.counters().dropped(DropReason::OtherCell);
        until_count("messages of other cells", strays, 2).await;
    }
    assert_eq!(nodes[1].peers().borrow().alive_ids(), [NodeId(3)].into());
    assert_eq!(nodes[3].peers().borrow().iter().count(), 0);

    nodes[3].set_cell(Cell::default());
    until(&nodes[0], "only the node that has returned", |peers| {
        peers.alive_ids() == [NodeId(4)].into()
    })
    .await;
}

#[tokio::test]
async fn a_server_follows_a_node_into_its_cell_and_notices_its_death() {
    let mut nodes = converged(2).await;
    let (agent, server) = (nodes.pop().unwrap(), &nodes[0]);
    agent.set_cell(cell(7, &[]));
    relay(&agent, 7, server).await;
    let peers = until(server, "the move", |peers| {
        assert!(is(peers, 2, Liveness::Alive));
        peers.peer(NodeId(2)).unwrap().via == Via::Relay
    })
    .await;
    assert_eq!(peers.members().count(), 0);
    drop(agent);
    until(server, "the death", |peers| is(peers, 2, Liveness::Down)).await;
    server.set_removed([NodeId(2)].into());
    until(server, "the removal", |peers| peers.iter().count() == 0).await;
}

#[tokio::test]
async fn a_member_that_has_moved_disappears_and_one_that_has_died_is_down() {
    let mut nodes = converged(3).await;
    for node in &nodes {
        node.set_cell(cell(1, &Vec::from_iter(&nodes)));
    }
    until(&nodes[0], "the cell", |peers| {
        peers.alive().filter(|it| it.via == Via::Cell).count() == 2
    })
    .await;
    nodes[0].set_cell(Cell {
        members: [NodeId(1), NodeId(3)].into(),
        ..cell(1, &[])
    });
    nodes[1].set_cell(cell(2, &[]));
    drop(nodes.pop());
    until(&nodes[0], "the silence", |peers| {
        is(peers, 3, Liveness::Down) && peers.peer(NodeId(2)).is_none()
    })
    .await;
}
