//! What comes late, or slowly, between a leader and its followers.

use std::collections::BTreeMap;
use std::time::Duration;

use store_raft::{ReadError, Role, SnapshotLimits};

use crate::harness::{Mesh, Options, PATIENCE, until};
use crate::relay::{Flow, Relay};

/// Puts a wire between the leader and each other node. Returns the leader's place, and theirs with the wires.
async fn wired(mesh: &Mesh) -> (usize, Vec<(usize, Relay)>) {
    let leader = mesh.leader().await;
    let (mut wires, mut told) = (Vec::new(), BTreeMap::new());
    for place in (0..mesh.nodes.len()).filter(|&place| place != leader) {
        let node = mesh.node(place);
        let wire = Relay::to(node.addr).await;
        told.insert(node.store.id(), wire.addr.to_string());
        wires.push((place, wire));
    }
    mesh.node(leader).store.tell_addresses(told);
    (leader, wires)
}

/// A leader was cut off just when its followers had answered. They follow another one by the time that these answers
/// get through: then they say nothing of who leads.
#[tokio::test(flavor = "multi_thread")]
async fn a_leader_that_was_succeeded_answers_no_read_after_old_answers_from_its_followers() {
    let election = Some([Duration::from_millis(600), Duration::from_millis(900)]);
    let options = Options {
        election,
        request: Some(Duration::from_secs(2)),
        ..Options::default()
    };
    let mut mesh = Mesh::form(3, options).await;
    let (old, wires) = wired(&mesh).await;
    // Its connections go over the wires from now on.
    for &(place, _) in &wires {
        mesh.nodes[place].as_mut().unwrap().hang_up().await;
    }
    mesh.put("k", "1").await;
    mesh.settle().await;
    assert_eq!(mesh.leader().await, old);

    let [(one, first), (other, second)] = &wires[..] else {
        panic!("three nodes");
    };
    for wire in [first, second] {
        wire.answers.send_replace(Flow::Held);
    }
    let before = mesh.node(old).store.status().last_log;
    let stored = until("the followers to have it", async || {
        let has = |place: usize| mesh.node(place).store.status().last_log > before;
        (has(*one) && has(*other)).then_some(())
    });
    tokio::select! {
        _ = mesh.node(old).put("k", "2") => panic!("nobody answered"),
        () = stored => {}
    }
    for wire in [first, second] {
        wire.requests.send_replace(Flow::Held);
    }
    // Nor may it hear of its successor.
    let nowhere = BTreeMap::from([(mesh.node(old).store.id(), "127.0.0.1:1".to_owned())]);
    for place in [*one, *other] {
        mesh.node(place).store.tell_addresses(nowhere.clone());
    }
    mesh.nodes[old].as_mut().unwrap().hang_up().await;
    let leads = |place: &usize| mesh.node(*place).store.status().role == Role::Leader;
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
    // One old answer commits the entry, of which the other follower is then told …
    first.answers.send_replace(Flow::Free);
    until("that to be on its way", async || {
        (store.status().committed > before && second.held() >= 2).then_some(())
    })
    .await;
    // … and only then comes that one's old answer.
    second.answers.send_replace(Flow::Free);
    let read = read.await.unwrap();
    assert!(
        read.is_err(),
        "{read:?} does not have what its successor wrote"
    );
}

/// Late responses to heartbeats keep a leader in office, but must not confirm a read that began after them.
#[tokio::test(flavor = "multi_thread")]
async fn responses_to_earlier_heartbeats_confirm_no_read() {
    let options = Options {
        election: Some([PATIENCE * 2, PATIENCE * 3]),
        request: Some(Duration::from_secs(2)),
        ..Options::default()
    };
    let mesh = Mesh::form(3, options).await;
    let (leader, wires) = wired(&mesh).await;
    let store = mesh.node(leader).store.clone();
    mesh.put("k", "1").await;
    mesh.settle().await;
    until("a read through the relays", async || {
        store.read_index().await.ok()
    })
    .await;

    for (place, wire) in &wires {
        wire.answers.send_replace(Flow::Held);
        let sent = || mesh.node(*place).store.peer_stats()[&store.id()].sent_bytes;
        let before = sent();
        until("a response to be held", async || {
            (sent() > before).then_some(())
        })
        .await;
    }
    for (_, wire) in &wires {
        wire.requests.send_replace(Flow::Held);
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
    for (_, wire) in &wires {
        wire.answers.send_replace(Flow::Free);
    }
    let read = read.await.unwrap();
    assert!(matches!(read, Err(ReadError::TimedOut(_))), "{read:?}");
}

/// What openraft keeps for a follower that takes it slowly would fill the leader's disk.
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
    let (leader, wires) = wired(&mesh).await;
    let (slow, wire) = &wires[0];
    // Slower than the writes, and yet in time with each answer: one that is late would end the stream.
    wire.requests
        .send_replace(Flow::Slow(Duration::from_millis(5)));
    mesh.nodes[*slow].as_mut().unwrap().hang_up().await;
    let value = "v".repeat(100_000);
    until("the log to be purged", async || {
        mesh.put("k", &value).await;
        let status = |place: usize| mesh.node(place).store.status();
        (status(leader).purged > status(*slow).last_log + 10).then_some(())
    })
    .await;
    wire.requests.send_replace(Flow::Free);
    mesh.put("k", "end").await;
    mesh.settle().await;
    assert_eq!(mesh.node(*slow).value("k").as_deref(), Some("end"));
}
