//! Tests of delayed and throttled messages between a leader and its followers.

use std::collections::BTreeMap;
use std::time::Duration;

use store_raft::{ReadError, Role, SnapshotLimits};
use testkit::until;

use crate::harness::{Mesh, Options, TIMEOUT, closed_port};
use crate::relay::{Flow, Relay};

/// Routes the leader's traffic to each follower through a relay. Returns the leader's index, and
/// each follower's index with its relay.
async fn add_relays(mesh: &Mesh) -> (usize, Vec<(usize, Relay)>) {
    let leader = mesh.leader().await;
    let (mut relays, mut addresses) = (Vec::new(), BTreeMap::new());
    for index in (0..mesh.nodes.len()).filter(|&index| index != leader) {
        let node = mesh.node(index);
        let relay = Relay::to(node.addr).await;
        addresses.insert(node.store.id(), relay.addr.to_string());
        relays.push((index, relay));
    }
    mesh.node(leader).store.set_gossiped_addresses(addresses);
    (leader, relays)
}

/// A leader is partitioned just after its followers respond. By the time those responses arrive,
/// the followers have elected another leader, so the responses must not confirm a read.
#[tokio::test(flavor = "multi_thread")]
async fn stale_responses_do_not_let_a_deposed_leader_serve_reads() {
    let election = Some([Duration::from_millis(600), Duration::from_millis(900)]);
    let options = Options {
        election,
        request: Some(Duration::from_secs(2)),
        ..Options::default()
    };
    let mut mesh = Mesh::form(3, options).await;
    let (old, relays) = add_relays(&mesh).await;
    // Make the leader reconnect through the relays.
    for &(index, _) in &relays {
        mesh.nodes[index].as_mut().unwrap().drop_connections().await;
    }
    mesh.put("k", "1").await;
    mesh.settle().await;
    assert_eq!(mesh.leader().await, old);

    let [(one, first), (other, second)] = &relays[..] else {
        panic!("three nodes");
    };
    for relay in [first, second] {
        relay.responses.send_replace(Flow::Held);
    }
    let before = mesh.node(old).store.status().last_log;
    let stored = until("the followers to have it", async || {
        let has = |index: usize| mesh.node(index).store.status().last_log > before;
        (has(*one) && has(*other)).then_some(())
    });
    tokio::select! {
        _ = mesh.node(old).put("k", "2") => panic!("the responses are held"),
        () = stored => {}
    }
    for relay in [first, second] {
        relay.requests.send_replace(Flow::Held);
    }
    // It must not hear from its successor either.
    let closed = closed_port();
    let closed_addr = closed.local_addr().unwrap().to_string();
    let nowhere = BTreeMap::from([(mesh.node(old).store.id(), closed_addr)]);
    for index in [*one, *other] {
        mesh.node(index)
            .store
            .set_gossiped_addresses(nowhere.clone());
    }
    mesh.nodes[old].as_mut().unwrap().drop_connections().await;
    let leads = |index: &usize| mesh.node(*index).store.status().role == Role::Leader;
    until("a successor to write", async || {
        let new = [*one, *other].into_iter().find(leads)?;
        mesh.node(new).put("k", "3").await.ok()
    })
    .await;

    let store = mesh.node(old).store.clone();
    let rounds = store.counters().read_rounds;
    let read = tokio::spawn({
        let store = store.clone();
        async move { store.read_index().await }
    });
    until("the read to wait", async || {
        (store.counters().read_rounds > rounds).then_some(())
    })
    .await;
    // One stale response commits the entry, and the leader sends the new commit index to the other
    // follower.
    first.responses.send_replace(Flow::Free);
    until("the commit index to be in flight", async || {
        (store.status().committed > before && second.held() >= 2).then_some(())
    })
    .await;
    // Only then does that follower's stale response arrive.
    second.responses.send_replace(Flow::Free);
    let read = read.await.unwrap();
    assert!(read.is_err(), "{read:?} misses the successor's write");
}

/// Late responses to heartbeats keep a leader in office, but must not confirm a read that began
/// after them.
#[tokio::test(flavor = "multi_thread")]
async fn responses_to_earlier_heartbeats_confirm_no_read() {
    let options = Options {
        election: Some([TIMEOUT * 2, TIMEOUT * 3]),
        request: Some(Duration::from_secs(2)),
        ..Options::default()
    };
    let mesh = Mesh::form(3, options).await;
    let (leader, relays) = add_relays(&mesh).await;
    let store = mesh.node(leader).store.clone();
    mesh.put("k", "1").await;
    mesh.settle().await;
    until("a read through the relays", async || {
        store.read_index().await.ok()
    })
    .await;

    for (index, relay) in &relays {
        relay.responses.send_replace(Flow::Held);
        let sent = || mesh.node(*index).store.peer_stats()[&store.id()].sent_bytes;
        let before = sent();
        until("a response to be held", async || {
            (sent() > before).then_some(())
        })
        .await;
    }
    for (_, relay) in &relays {
        relay.requests.send_replace(Flow::Held);
    }
    let rounds = store.counters().read_rounds;
    let read = tokio::spawn({
        let store = store.clone();
        async move { store.read_index().await }
    });
    until("the read to wait", async || {
        (store.counters().read_rounds > rounds).then_some(())
    })
    .await;
    for (_, relay) in &relays {
        relay.responses.send_replace(Flow::Free);
    }
    let read = read.await.unwrap();
    assert!(matches!(read, Err(ReadError::TimedOut(_))), "{read:?}");
}

/// The log that openraft keeps for a slow follower would fill the leader's disk.
#[tokio::test(flavor = "multi_thread")]
async fn the_log_is_purged_though_a_follower_is_slow() {
    let snapshots = SnapshotLimits {
        every_bytes: 2_000_000,
        keep_bytes: 2_000_000,
        ..SnapshotLimits::default()
    };
    let options = Options {
        snapshots,
        ..Options::default()
    };
    let mut mesh = Mesh::form(3, options).await;
    let (leader, relays) = add_relays(&mesh).await;
    let (slow, relay) = &relays[0];
    // Slower than the writes, but each response is still in time. A late one would end the stream.
    relay
        .requests
        .send_replace(Flow::Slow(Duration::from_millis(5)));
    mesh.nodes[*slow].as_mut().unwrap().drop_connections().await;
    let value = "v".repeat(100_000);
    until("the log to be purged", async || {
        mesh.put("k", &value).await;
        let status = |index: usize| mesh.node(index).store.status();
        (status(leader).purged > status(*slow).last_log + 10).then_some(())
    })
    .await;
    relay.requests.send_replace(Flow::Free);
    mesh.put("k", "end").await;
    mesh.settle().await;
    assert_eq!(mesh.node(*slow).value("k").as_deref(), Some("end"));
}
