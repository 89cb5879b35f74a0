//! Reads that wait for a change, and reads without a quorum.

use futures_util::future::join_all;
use serde_json::json;
use store_api::etcdserverpb::CompactionRequest;
use store_sim::{Flow, network, until};

use super::client::{Pending, get, put, send, wait, waiters};
use crate::harness::Mesh;

fn set_peer_flows(mesh: &Mesh, index: usize, flow: Flow) {
    for other in (0..3).filter(|other| *other != index) {
        let (here, there) = (mesh.machine(index).ip(), mesh.machine(other).ip());
        network().set_flow(here, there, flow);
        network().set_flow(there, here, flow);
    }
}

/// A follower's calls for a read index run on no machine, and so come from the client's address.
fn isolate(mesh: &Mesh, index: usize, flow: Flow) {
    set_peer_flows(mesh, index, flow);
    for other in (0..3).filter(|other| *other != index) {
        network().set_flow(store_sim::CLIENT, mesh.machine(other).ip(), flow);
    }
}

#[test]
fn a_wait_ends_only_when_its_response_changes() {
    store_sim::test(async {
        let mesh = Mesh::form(3).await;
        let (node, writer) = (mesh.node(mesh.follower().await), mesh.node(0));
        put(writer, "a/k", "", "1").await;
        let mut prefixes = Vec::new();
        for _ in 0..10 {
            prefixes.push(wait(node, "a/?wait=10m", "").await);
        }
        let typed = wait(node, "a/?wait=10m&values=json", "").await;
        let missing = wait(node, "a/new?wait=10m", "").await;
        let unchanged = wait(node, "b/?wait=30000ms", "").await;
        put(writer, "a/k", "", "1").await;
        put(writer, "a0", "", "outside").await;
        put(writer, "a/new", "", "2").await;
        for reply in join_all(prefixes.into_iter().map(Pending::reply)).await {
            assert_eq!(reply.json(), json!({ "k": "1", "new": "2" }));
        }
        assert_eq!(typed.reply().await.json(), json!({ "k": 1, "new": 2 }));
        assert_eq!(missing.reply().await.text(), "2");

        let deleted = wait(node, "a/k?wait=10m", "").await;
        send(writer, "DELETE a/k", "", b"").await;
        deleted.reply().await.expect(404);
        assert_eq!(
            unchanged.reply().await.expect(304).header("skein-stale"),
            None
        );

        drop(wait(node, "a/?wait=10m", "").await);
        until("no waiter", async || (waiters(node) == 0).then_some(())).await;
    });
}

#[test]
fn a_wait_sees_a_change_that_is_compacted_before_it_arrives() {
    store_sim::test(async {
        let mesh = Mesh::form(3).await;
        let (leader, follower) = (mesh.node(mesh.leader().await), mesh.follower().await);
        let waiting = wait(mesh.node(follower), "a/?wait=10m", "").await;
        set_peer_flows(&mesh, follower, Flow::Held);
        put(leader, "a/k", "", "1").await;
        put(leader, "b", "", "1").await;
        let compaction = CompactionRequest {
            revision: leader.store.image().revision(),
            physical: true,
        };
        leader.kv().compact(compaction).await.unwrap();
        set_peer_flows(&mesh, follower, Flow::Free);
        assert_eq!(waiting.reply().await.json(), json!({ "k": "1" }));
    });
}

#[test]
fn a_client_that_repeats_its_get_ends_with_the_final_state_after_a_leader_change() {
    store_sim::test(async {
        let mut mesh = Mesh::form(3).await;
        let (leader, follower) = (mesh.leader().await, mesh.follower().await);
        let known = get(mesh.node(follower), "a/", "").await.if_none_match();
        let waiting = wait(mesh.node(follower), "a/?wait=10m", "").await;
        mesh.kill(leader);
        let node = mesh.node(follower);
        until("a write", async || {
            (put(node, "a/k", "", "1").await.status == 204).then_some(())
        })
        .await;
        let mut reply = waiting.reply().await;
        if reply.status == 503 {
            reply = get(node, "a/?wait=10m", &known).await;
        }
        assert_eq!(reply.json(), json!({ "k": "1" }));
    });
}

#[test]
fn a_server_without_a_quorum_claims_no_current_state() {
    for is_leader in [false, true] {
        store_sim::test(async {
            let mesh = Mesh::form(3).await;
            let (leader, follower) = (mesh.leader().await, mesh.follower().await);
            let index = if is_leader { leader } else { follower };
            let node = mesh.node(index);
            let known = put(node, "k", "", "1").await.if_none_match();
            let fresh = get(node, "k?stale=true", "").await.expect(200);
            assert_eq!(fresh.header("skein-stale"), None);
            let strict = wait(node, "k?wait=10m", "").await;
            let tolerant = wait(node, "k?wait=10m&stale=true", "").await;
            // This one ends before the server has noticed anything.
            let short = wait(node, "k?wait=200ms", "").await;
            isolate(&mesh, index, Flow::Held);

            short.reply().await.expect(503);
            strict.reply().await.expect(503);
            get(node, "k", &known).await.expect(503);
            let refused = put(node, "k", "", "0").await.expect(503);
            assert!(refused.header("skein-proposed").is_some());
            let last = get(node, "k?stale=true", "").await.expect(200);
            assert_eq!(last.text(), "1");
            for reply in [last, tolerant.reply().await.expect(304)] {
                assert_eq!(reply.header("skein-stale"), Some("true"));
            }

            let waiting = wait(node, "k?wait=10m&stale=true", "").await;
            isolate(&mesh, index, Flow::Free);
            let other = mesh.node((index + 1) % 3);
            until("a write", async || {
                (put(other, "k", "", "2").await.status == 204).then_some(())
            })
            .await;
            assert_eq!(waiting.reply().await.text(), "2");
        });
    }
}

#[test]
fn a_shutdown_ends_waits() {
    store_sim::test(async {
        let mesh = Mesh::form(1).await;
        let strict = wait(mesh.node(0), "k?wait=10m", "").await;
        let tolerant = wait(mesh.node(0), "k?wait=10m&stale=true", "").await;
        assert!(mesh.node(0).stop().await);
        strict.reply().await.expect(503);
        tolerant.reply().await.expect(503);
    });
}
