//! Tests of delayed and throttled messages between a leader and its followers.

use std::collections::BTreeMap;
use std::time::Duration;

use store_raft::{ReadError, Role, SnapshotLimits};
use store_sim::{Flow, network, until};

use crate::harness::{CLOSED_PORT, Mesh, Node, Options, TIMEOUT};

/// The leader of a mesh of three, and its followers.
async fn roles(mesh: &Mesh) -> (&Node, [&Node; 2]) {
    let leader = mesh.leader().await;
    (
        mesh.node(leader),
        [1, 2].map(|offset| mesh.node((leader + offset) % 3)),
    )
}

/// A leader is partitioned just after its followers respond. By the time those responses arrive,
/// the followers have elected another leader, so the responses must not confirm a read.
#[test]
fn stale_responses_do_not_let_a_deposed_leader_serve_reads() {
    store_sim::test(async {
        let election = Some([Duration::from_millis(600), Duration::from_millis(900)]);
        let options = Options {
            election,
            request: Some(Duration::from_secs(2)),
            ..Options::default()
        };
        let mesh = Mesh::form(3, options).await;
        mesh.put("k", "1").await;
        mesh.settle().await;
        let (old, [first, second]) = roles(&mesh).await;
        for follower in [first, second] {
            old.set_responses(follower, Flow::Held);
        }
        let before = old.store.status().last_log;
        let stored = until("the followers to have it", async || {
            let has = |node: &Node| node.store.status().last_log > before;
            (has(first) && has(second)).then_some(())
        });
        tokio::select! {
            _ = old.put("k", "2") => panic!("the responses are held"),
            () = stored => {}
        }
        for follower in [first, second] {
            old.set_requests(follower, Flow::Held);
        }
        // It must not hear from its successor either.
        let nowhere = BTreeMap::from([(old.store.id(), CLOSED_PORT.to_owned())]);
        for follower in [first, second] {
            follower.store.set_gossiped_addresses(nowhere.clone());
        }
        old.drop_connections();
        let leads = |node: &&Node| node.store.status().role == Role::Leader;
        until("a successor to write", async || {
            let new = [first, second].into_iter().find(leads)?;
            new.put("k", "3").await.ok()
        })
        .await;

        let store = old.store.clone();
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
        old.set_responses(first, Flow::Free);
        until("the commit index to be in flight", async || {
            let held = network().waiting(old.machine.ip(), second.machine.ip());
            (store.status().committed > before && held >= 2).then_some(())
        })
        .await;
        // Only then does that follower's stale response arrive.
        old.set_responses(second, Flow::Free);
        let read = read.await.unwrap();
        assert!(read.is_err(), "{read:?} misses the successor's write");
    });
}

/// Late responses to heartbeats keep a leader in office, but must not confirm a read that began
/// after them.
#[test]
fn responses_to_earlier_heartbeats_confirm_no_read() {
    store_sim::test(async {
        let options = Options {
            election: Some([TIMEOUT * 2, TIMEOUT * 3]),
            request: Some(Duration::from_secs(2)),
            ..Options::default()
        };
        let mesh = Mesh::form(3, options).await;
        let (leader, followers) = roles(&mesh).await;
        let store = leader.store.clone();
        mesh.put("k", "1").await;
        mesh.settle().await;
        until("a read", async || store.read_index().await.ok()).await;

        for follower in followers {
            leader.set_responses(follower, Flow::Held);
            let sent = || follower.store.peer_stats()[&store.id()].sent_bytes;
            let before = sent();
            until("a response to be held", async || {
                (sent() > before).then_some(())
            })
            .await;
        }
        for follower in followers {
            leader.set_requests(follower, Flow::Held);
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
        for follower in followers {
            leader.set_responses(follower, Flow::Free);
        }
        let read = read.await.unwrap();
        assert!(matches!(read, Err(ReadError::TimedOut(_))), "{read:?}");
    });
}

/// The log that openraft keeps for a slow follower would fill the leader's disk.
#[test]
fn the_log_is_purged_though_a_follower_is_slow() {
    store_sim::test(async {
        let snapshots = SnapshotLimits {
            every_bytes: 2_000_000,
            keep_bytes: 2_000_000,
            ..SnapshotLimits::default()
        };
        let options = Options {
            snapshots,
            ..Options::default()
        };
        let mesh = Mesh::form(3, options).await;
        let (leader, [slow, _]) = roles(&mesh).await;
        // Slower than the writes, but each response is still in time. A late one would end the stream.
        leader.set_requests(slow, Flow::Slow(800_000));
        let value = "v".repeat(100_000);
        until("the log to be purged", async || {
            mesh.put("k", &value).await;
            let status = |node: &Node| node.store.status();
            (status(leader).purged > status(slow).last_log + 10).then_some(())
        })
        .await;
        leader.set_requests(slow, Flow::Free);
        mesh.put("k", "end").await;
        mesh.settle().await;
        assert_eq!(slow.value("k").as_deref(), Some("end"));
    });
}
