//! Tests of peer statistics and quorum reporting.

use store_raft::Role;
use store_sim::{Flow, until};

use crate::harness::{Mesh, Options, id_of};

#[test]
fn traffic_and_failures_are_counted_for_each_peer() {
    store_sim::test(async {
        let mut mesh = Mesh::form(3, Options::default()).await;
        let value = "v".repeat(100_000);
        mesh.put("k", &value).await;
        mesh.settle().await;
        let index = mesh.leader().await;
        let leader = mesh.node(index).store.clone();
        let follower = mesh.node((index + 1) % 3).store.clone();
        let to_follower = leader.peer_stats()[&follower.id()];
        let to_leader = follower.peer_stats()[&leader.id()];
        assert!(to_follower.sent_bytes > 100_000 && to_leader.received_bytes > 100_000);
        assert!((1..100_000).contains(&to_follower.received_bytes));
        assert!((1..100_000).contains(&to_leader.sent_bytes));

        let victim = (index + 2) % 3;
        let id = id_of(mesh.node(victim));
        for store in [&leader, &follower] {
            until("a round trip to be measured", async || {
                let peer = store.peer_stats().remove(&id)?;
                (peer.active == Some(true) && peer.round_trips.count() > 0).then_some(())
            })
            .await;
        }
        mesh.kill(victim);
        for store in [&leader, &follower] {
            let peer = until("the peer to be missed", async || {
                let peer = store.peer_stats()[&id];
                (peer.active == Some(false)).then_some(peer)
            })
            .await;
            assert!(peer.sent_failures > 0 && peer.disconnects > 0, "{peer:?}");
            assert!(!store.peer_stats().contains_key(&store.id()));
        }
        leader.remove(id).await.unwrap();
        until("the removed member to be forgotten", async || {
            (!leader.peer_stats().contains_key(&id)).then_some(())
        })
        .await;
    });
}

#[test]
fn an_isolated_follower_cannot_depose_the_leader() {
    store_sim::test(async {
        let mesh = Mesh::form(3, Options::default()).await;
        mesh.put("a", "1").await;
        mesh.settle().await;
        let leader = mesh.leader().await;
        let (cut_off, connected) = ((leader + 1) % 3, (leader + 2) % 3);
        let term = mesh.node(leader).store.status().term;
        mesh.node(leader)
            .set_requests(mesh.node(cut_off), Flow::Held);
        mesh.node(cut_off).drop_connections();

        // Its log is complete, so only the lease can reject it. Between followers, only votes count as
        // traffic.
        let (candidate, voter) = (&mesh.node(cut_off).store, id_of(mesh.node(connected)));
        let received = || {
            let stats = candidate.peer_stats();
            stats.get(&voter).map_or(0, |peer| peer.received_bytes)
        };
        for _ in 0..2 {
            let before = received();
            until("a response to a pre-vote", async || {
                (received() > before).then_some(())
            })
            .await;
        }
        assert_eq!(mesh.node(leader).store.status().role, Role::Leader);
        for node in mesh.running() {
            assert_eq!(node.store.status().term, term);
        }
    });
}

#[test]
fn a_follower_reports_no_quorum_while_its_leader_has_none() {
    store_sim::test(async {
        let mut mesh = Mesh::form(4, Options::default()).await;
        mesh.put("a", "1").await;
        mesh.settle().await;
        let leader = mesh.leader().await;
        let follower = mesh.node((leader + 1) % 4).store.clone();
        mesh.kill((leader + 2) % 4);
        mesh.kill((leader + 3) % 4);
        // A leader without a quorum pauses its heartbeats, and then resumes them for a while.
        until("the leader to fall silent", async || {
            follower.status().leader.is_none().then_some(())
        })
        .await;
        let status = until("its heartbeats to resume", async || {
            Some(follower.status()).filter(|status| status.leader.is_some())
        })
        .await;
        assert!(!status.quorum);
        assert!(!mesh.node(leader).store.status().quorum);

        mesh.restart((leader + 2) % 4).await;
        until("the quorum to return", async || {
            follower.status().quorum.then_some(())
        })
        .await;
    });
}
