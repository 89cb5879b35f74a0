//! Tests of the corruption check: detection, isolation and repair of a diverged member.

use std::cell::Cell;
use std::time::Duration;

use prost::Message;
use store_api::skeinpb as pb;
use store_disk::{Backend, BackendBatch, CorruptionMarker, DataDir};
use store_raft::{ProposeError, ReadError, Role, SnapshotLimits};
use store_sim::until;

use crate::harness::{Mesh, Options};

async fn cluster_with_keys(options: Options) -> Mesh {
    let mesh = Mesh::form(3, options).await;
    for n in 0..20 {
        mesh.put(&format!("k{n}"), "v").await;
    }
    mesh.settle().await;
    mesh
}

async fn data_of(mesh: &Mesh, index: usize) -> DataDir {
    until("the directory to be free", async || {
        DataDir::open(mesh.dir(index)).ok()
    })
    .await
}

/// Changes one value in a member's backend, with valid checksums, and restarts the member.
async fn corrupt(mesh: &mut Mesh, index: usize, key: &str, value: &'static str) {
    for _ in 0..50 {
        mesh.kill(index);
        let changed = change_stored_value(data_of(mesh, index).await, key, value);
        mesh.restart(index).await;
        if changed {
            assert_eq!(mesh.node(index).value(key).as_deref(), Some(value));
            mesh.leader().await;
            mesh.settle().await;
            return;
        }
        // Give the member time to save its commit index, up to which a restart writes the backend.
        tokio::time::sleep(Duration::from_millis(1500)).await;
    }
    panic!("{key} never reached the backend");
}

fn change_stored_value(data: DataDir, key: &str, value: &'static str) -> bool {
    let (mut backend, loaded) = Backend::open(&data).unwrap();
    let found = loaded.kvs.iter().find_map(|(id, row)| {
        // Only MVCC keys: lease pages and the auth state have higher prefixes.
        let row = (id[0] < 0x80).then(|| pb::Row::decode(row.clone()).unwrap())?;
        let found = row.kv.as_ref().is_some_and(|kv| kv.key == key);
        found.then(|| (id.clone(), row))
    });
    let (Some((id, mut row)), Some(applied)) = (found, loaded.applied) else {
        return false;
    };
    row.kv.as_mut().unwrap().value = value.into();
    backend
        .write(BackendBatch {
            puts: vec![(id, row.encode_to_vec().into())],
            deletes: vec![],
            applied,
        })
        .unwrap();
    true
}

/// Triggers corruption checks on the leader until `done`.
async fn check_until(mesh: &Mesh, what: &str, done: impl Fn(&Mesh) -> bool) {
    until(what, async || {
        mesh.leader_node().await.store.check_corruption();
        done(mesh).then_some(())
    })
    .await;
}

fn all_agree(mesh: &Mesh, since: u64) -> bool {
    let mut integrity = mesh
        .running()
        .map(|node| node.store.integrity().borrow().clone());
    integrity.all(|state| {
        state.verified_index > since && state.corruption.is_none() && state.no_majority.is_none()
    })
}

fn repairs(mesh: &Mesh) -> Vec<u64> {
    let integrity = mesh.running().map(|node| node.store.integrity());
    integrity.map(|state| state.borrow().repairs).collect()
}

fn assert_images_equal(mesh: &Mesh) {
    let first = mesh.node(0).store.image();
    assert!(mesh.running().all(|node| node.store.image() == first));
}

#[test]
fn a_corrupt_follower_is_detected_and_repaired_during_writes() {
    store_sim::test(async {
        let mut mesh = cluster_with_keys(Options::with_backend()).await;
        let index = (mesh.leader().await + 1) % 3;
        corrupt(&mut mesh, index, "k3", "wrong").await;
        // Ask the leader: a node that has just started may not report its term yet.
        let term = mesh.leader_node().await.store.status().term;
        let done = Cell::new(false);
        let writes = async {
            let mut count = 0;
            while !done.get() {
                mesh.put("busy", &count.to_string()).await;
                count += 1;
            }
            count
        };
        let checks = async {
            check_until(&mesh, "the repair", |mesh| repairs(mesh)[index] > 0).await;
            let since = mesh.node(index).store.status().applied;
            check_until(&mesh, "all to agree", |mesh| all_agree(mesh, since)).await;
            done.set(true);
        };
        let (count, ()) = tokio::join!(writes, checks);
        mesh.settle().await;
        assert!(count > 0);
        assert_eq!(mesh.node(index).value("k3").as_deref(), Some("v"));
        assert_images_equal(&mesh);
        assert_eq!(repairs(&mesh).iter().sum::<u64>(), 1, "only that one, once");
        let status = mesh.node(index).store.status();
        assert!(status.fatal.is_none() && status.term == term, "{status:?}");
        assert_eq!(status.purged, 0, "its log is unchanged");

        // The repair also survives a restart.
        mesh.kill(index);
        mesh.restart(index).await;
        mesh.settle().await;
        assert_eq!(mesh.node(index).value("k3").as_deref(), Some("v"));
        let damage = mesh.node(index).store.status().recovery.corruption;
        assert!(damage[0].contains("differed"), "{damage:?}");
        assert_images_equal(&mesh);
    });
}

#[test]
fn a_corrupt_leader_transfers_leadership_and_is_repaired() {
    store_sim::test(async {
        let mut mesh = cluster_with_keys(Options::with_backend()).await;
        let index = mesh.leader().await;
        corrupt(&mut mesh, index, "k3", "wrong").await;
        let id = mesh.node(index).store.id();
        until("it to lead again", async || {
            let leader = mesh.leader_node().await;
            let _ = leader.store.transfer_leadership(Some(id)).await;
            (mesh.leader().await == index).then_some(())
        })
        .await;
        let led = mesh.node(index).store.status().term;
        mesh.node(index).store.check_corruption();
        until("the repair", async || {
            (repairs(&mesh)[index] > 0).then_some(())
        })
        .await;
        let leader = mesh.leader_node().await.store.status();
        assert!(leader.term > led && leader.id != id, "{leader:?}");
        let since = leader.applied;
        check_until(&mesh, "all to agree", |mesh| all_agree(mesh, since)).await;
        mesh.put("on", "we go").await;
        mesh.settle().await;
        assert_images_equal(&mesh);
    });
}

#[test]
fn without_a_majority_an_alarm_is_raised_and_nothing_is_repaired() {
    store_sim::test(async {
        let mut mesh = cluster_with_keys(Options::with_backend()).await;
        let leader = mesh.leader().await;
        let (index, away) = ((leader + 1) % 3, (leader + 2) % 3);
        corrupt(&mut mesh, index, "k3", "wrong").await;
        mesh.kill(away);
        check_until(&mesh, "the alarm", |mesh| {
            let mut integrity = mesh.running().map(|it| it.store.integrity());
            integrity.all(|state| state.borrow().no_majority.is_some())
        })
        .await;
        let text = mesh
            .leader_node()
            .await
            .store
            .integrity()
            .borrow()
            .no_majority
            .clone();
        let text = text.unwrap();
        for node in mesh.running() {
            assert!(text.contains(&node.member().name), "{text}");
            assert_eq!(node.store.corruption(), None);
        }
        assert_eq!(repairs(&mesh), [0, 0]);
        mesh.put("on", "we go").await;
        assert_eq!(mesh.node(index).value("k3").as_deref(), Some("wrong"));

        // The third one decides.
        mesh.restart(away).await;
        mesh.settle().await;
        let since = mesh.leader_node().await.store.status().applied;
        check_until(&mesh, "all to agree", |mesh| all_agree(mesh, since)).await;
        assert_eq!(mesh.node(index).value("k3").as_deref(), Some("v"));
        assert_eq!(repairs(&mesh).iter().sum::<u64>(), 1);
    });
}

#[test]
fn three_different_states_mark_no_member_corrupt() {
    store_sim::test(async {
        let mut mesh = cluster_with_keys(Options::with_backend()).await;
        corrupt(&mut mesh, 0, "k3", "wrong").await;
        corrupt(&mut mesh, 1, "k3", "odd").await;
        check_until(&mesh, "the alarm", |mesh| {
            let mut integrity = mesh.running().map(|it| it.store.integrity());
            integrity.all(|state| state.borrow().no_majority.is_some())
        })
        .await;
        assert_eq!(repairs(&mesh), [0, 0, 0]);
        assert!(mesh.running().all(|node| node.store.corruption().is_none()));
    });
}

#[test]
fn a_lagging_member_is_not_marked_corrupt() {
    store_sim::test(async {
        let snapshots = SnapshotLimits {
            every_entries: 100,
            keep_entries: 10,
            ..SnapshotLimits::default()
        };
        let options = Options {
            snapshots,
            ..Options::with_backend()
        };
        let mut mesh = cluster_with_keys(options).await;
        let index = (mesh.leader().await + 1) % 3;
        for round in 0..3 {
            mesh.kill(index);
            for n in 0..150 {
                mesh.put(&format!("k{n}"), &format!("{round}")).await;
                if n % 10 == 0 {
                    mesh.leader_node().await.store.check_corruption();
                }
            }
            mesh.restart(index).await;
            let since = mesh.leader_node().await.store.status().applied;
            check_until(&mesh, "all to agree", |mesh| all_agree(mesh, since)).await;
        }
        assert_eq!(repairs(&mesh), [0, 0, 0]);
        mesh.settle().await;
        assert_images_equal(&mesh);
    });
}

#[test]
fn the_corruption_marker_survives_a_restart() {
    store_sim::test(async {
        let mut mesh = cluster_with_keys(Options::with_backend()).await;
        for index in 0..3 {
            mesh.kill(index);
        }
        CorruptionMarker::State
            .save(&data_of(&mesh, 0).await)
            .unwrap();
        mesh.restart(0).await;
        // No other member is up to repair it.
        let damaged = &mesh.node(0).store;
        let text = damaged.corruption().unwrap();
        assert!(text.contains("before the restart"), "{text}");
        mesh.restart(1).await;
        mesh.restart(2).await;
        until("the repair", async || (repairs(&mesh)[0] > 0).then_some(())).await;
        let leader = mesh.leader().await;
        assert_ne!(leader, 0, "it did not campaign while corrupt");
        mesh.put("on", "we go").await;
        mesh.settle().await;
        assert_images_equal(&mesh);
    });
}

#[test]
fn a_corrupt_leader_rejects_proposals_and_reads() {
    store_sim::test(async {
        let mut mesh = Mesh::form(1, Options::with_backend()).await;
        mesh.put("a", "1").await;
        mesh.kill(0);
        CorruptionMarker::State
            .save(&data_of(&mesh, 0).await)
            .unwrap();
        mesh.restart(0).await;
        // A sole voter becomes leader without an election, whatever its state.
        let node = mesh.node(0);
        until("it to lead", async || {
            (node.store.status().role == Role::Leader).then_some(())
        })
        .await;
        let refused = node.put("a", "2").await.unwrap_err();
        assert_eq!(refused, ProposeError::NotLeader { leader: None });
        let refused = node.store.read_index().await.unwrap_err();
        assert_eq!(refused, ReadError::NotLeader { leader: None });
    });
}

/// The leader is permanently gone, and the only member with every acknowledged entry is corrupt.
#[test]
fn a_corrupt_member_leads_if_no_other_can_and_is_then_repaired() {
    store_sim::test(async {
        let mut mesh = cluster_with_keys(Options::with_backend()).await;
        let leader = mesh.leader().await;
        let (index, behind) = ((leader + 1) % 3, (leader + 2) % 3);
        mesh.kill(behind);
        mesh.put("late", "v").await;
        mesh.settle().await;
        mesh.kill(leader);
        mesh.kill(index);
        CorruptionMarker::State
            .save(&data_of(&mesh, index).await)
            .unwrap();
        mesh.restart(index).await;
        mesh.restart(behind).await;
        until("the repair", async || {
            let integrity = mesh.node(index).store.integrity();
            let count = integrity.borrow().repairs;
            (count > 0).then_some(())
        })
        .await;
        mesh.put("on", "we go").await;
        mesh.settle().await;
        let behind = mesh.node(behind).store.image();
        assert_eq!(mesh.node(index).store.image(), behind);
        assert_eq!(mesh.node(index).value("late").as_deref(), Some("v"));
    });
}

/// Its snapshot may contain the corruption, and the receiver would then be the source of its
/// repair.
#[test]
fn a_corrupt_leader_sends_no_snapshot() {
    store_sim::test(async {
        let options = Options::with_frequent_snapshots();
        let mut mesh = cluster_with_keys(options).await;
        let leader = mesh.leader().await;
        let (index, behind) = ((leader + 1) % 3, (leader + 2) % 3);
        mesh.kill(behind);
        for n in 0..150 {
            mesh.put("late", &n.to_string()).await;
        }
        mesh.settle().await;
        until("its log to be purged", async || {
            (mesh.node(index).store.status().purged > 50).then_some(())
        })
        .await;
        mesh.kill(leader);
        mesh.kill(index);
        CorruptionMarker::State
            .save(&data_of(&mesh, index).await)
            .unwrap();
        mesh.restart(index).await;
        mesh.restart(behind).await;
        until("it to lead", async || {
            (mesh.node(index).store.status().role == Role::Leader).then_some(())
        })
        .await;
        // Long enough for a snapshot to have been sent.
        tokio::time::sleep(Duration::from_secs(2)).await;
        assert_eq!(mesh.node(behind).value("late"), None);
        assert!(mesh.node(index).store.corruption().is_some());

        // The old leader has a complete and correct state.
        mesh.restart(leader).await;
        until("the repair", async || {
            (repairs(&mesh)[index] > 0).then_some(())
        })
        .await;
        mesh.settle().await;
        assert_images_equal(&mesh);
    });
}
