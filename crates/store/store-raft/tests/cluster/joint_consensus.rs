//! Tests of membership changes that are interrupted in the joint configuration.

use std::pin::pin;

use futures_util::FutureExt;
use model::NodeId;
use store_raft::{MembershipError, Store};
use store_sim::until;

use crate::harness::{Mesh, Options, id_of};

/// Three voters and `learners` learners. The leader's id comes first.
async fn mesh(learners: usize) -> (Mesh, Vec<NodeId>) {
    let mut mesh = Mesh::form(3, Options::default()).await;
    mesh.put("a", "1").await;
    let leader = mesh.leader().await;
    for _ in 0..learners {
        let index = mesh.add().await;
        let member = mesh.node(index).member();
        mesh.node(leader).store.add_learner(member).await.unwrap();
        mesh.node(index).has("a", "1").await;
    }
    let mut ids: Vec<NodeId> = mesh.running().map(id_of).collect();
    ids.swap(0, leader);
    (mesh, ids)
}

/// Starts replacing the voter `old` with `new`, and cancels before the second step.
async fn interrupted(store: &Store, old: NodeId, new: NodeId) {
    // One poll submits the first step to Raft. The second step would need another poll.
    assert!(store.replace_voter(old, new).now_or_never().is_none());
    first_step(store).await;
}

async fn first_step(store: &Store) {
    let status = async || {
        let status = store.status();
        let done = status.joint && status.committed == status.last_log;
        done.then_some(())
    };
    until("the first step to be committed", status).await;
}

fn voters(store: &Store) -> Vec<NodeId> {
    let status = store.status();
    status.voters.iter().map(|voter| voter.id).collect()
}

fn sorted<const N: usize>(mut ids: [NodeId; N]) -> Vec<NodeId> {
    ids.sort();
    ids.to_vec()
}

#[test]
fn an_interrupted_change_can_be_finished() {
    store_sim::test(async {
        let (mesh, ids) = mesh(1).await;
        let store = &mesh.leader_node().await.store;
        interrupted(store, ids[2], ids[3]).await;
        assert_eq!(voters(store).len(), 4);
        store.finish_change().await.unwrap();
        until("the change to show", async || {
            (!store.status().joint).then_some(())
        })
        .await;
        assert_eq!(voters(store), sorted([ids[0], ids[1], ids[3]]));
        // Again, when there is nothing to finish.
        store.finish_change().await.unwrap();
        assert_eq!(voters(store), sorted([ids[0], ids[1], ids[3]]));
        mesh.put("b", "2").await;
    });
}

#[test]
fn a_later_change_preserves_an_interrupted_one() {
    store_sim::test(async {
        let (mesh, ids) = mesh(2).await;
        let store = &mesh.leader_node().await.store;
        interrupted(store, ids[2], ids[3]).await;
        store.replace_voter(ids[1], ids[4]).await.unwrap();
        until("the change to show", async || {
            (!store.status().joint).then_some(())
        })
        .await;
        // The removed voter stays removed, and the added voter stays added.
        assert_eq!(voters(store), sorted([ids[0], ids[3], ids[4]]));
    });
}

#[test]
fn a_change_that_the_next_leader_can_finish_is_not_reported_as_rejected() {
    store_sim::test(async {
        let (mesh, ids) = mesh(1).await;
        let store = &mesh.leader_node().await.store;
        let mut change = pin!(store.replace_voter(ids[2], ids[3]));
        assert!(change.as_mut().now_or_never().is_none());
        first_step(store).await;
        store.transfer_leadership(Some(ids[1])).await.unwrap();
        let result = change.await;
        assert!(
            matches!(result, Err(MembershipError::TimedOut(_))),
            "{result:?}"
        );
    });
}
