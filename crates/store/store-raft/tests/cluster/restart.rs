//! Tests of restarting nodes from their data directories.

use std::fs;

use store_disk::DataDir;
use store_raft::{RecoverySource, SnapshotLimits, StoreConfig};
use store_sim::{Host, Server, until};

use crate::harness::{MESH, Mesh, Options};

fn frequent_snapshots() -> Options {
    let snapshots = SnapshotLimits {
        every_entries: 50,
        keep_entries: 10,
        ..Default::default()
    };
    Options {
        snapshots,
        ..Options::with_backend()
    }
}

#[test]
fn the_log_is_bounded_in_bytes_too() {
    store_sim::test(async {
        let snapshots = SnapshotLimits {
            every_bytes: 500_000,
            keep_bytes: 100_000,
            ..SnapshotLimits::default()
        };
        let mesh = Mesh::form(
            1,
            Options {
                snapshots,
                ..Options::with_backend()
            },
        )
        .await;
        let value = "v".repeat(50_000);
        until("the log to be purged", async || {
            mesh.put("k", &value).await;
            (mesh.node(0).store.status().purged > 5).then_some(())
        })
        .await;
        assert!(mesh.node(0).store.status().last_log < 100);
    });
}

#[test]
fn a_single_node_restarts() {
    store_sim::test(async {
        let mut mesh = Mesh::form(1, Options::with_backend()).await;
        for n in 0..100 {
            mesh.put(&format!("k{n}"), "v").await;
        }
        for round in 0..3 {
            let revision = mesh.node(0).store.image().revision();
            mesh.kill(0);
            mesh.restart(0).await;
            mesh.leader().await;
            let store = &mesh.node(0).store;
            store.read_barrier().await.unwrap();
            assert_eq!(store.image().revision(), revision);
            mesh.put("again", &round.to_string()).await;
        }
    });
}

#[test]
fn all_nodes_restart_at_once() {
    store_sim::test(async {
        let mut mesh = Mesh::form(3, frequent_snapshots()).await;
        for n in 0..130 {
            mesh.put(&format!("k{n}"), "v").await;
        }
        let revision = mesh.leader_node().await.store.image().revision();
        for index in 0..3 {
            mesh.kill(index);
        }
        for index in 0..3 {
            mesh.restart(index).await;
        }
        let leader = mesh.leader_node().await;
        leader.store.read_barrier().await.unwrap();
        assert_eq!(leader.store.image().revision(), revision);
        mesh.put("on", "we go").await;
        mesh.settle().await;
    });
}

#[test]
fn a_node_far_behind_gets_a_snapshot() {
    store_sim::test(async {
        let mut mesh = Mesh::form(3, frequent_snapshots()).await;
        mesh.put("a", "1").await;
        mesh.settle().await;
        let behind = (mesh.leader().await + 1) % 3;
        let had = mesh.node(behind).store.status().last_log;
        mesh.kill(behind);
        for n in 0..200 {
            mesh.put(&format!("k{n}"), &"v".repeat(n * 10)).await;
        }
        let leader = mesh.leader_node().await;
        until("the log to be purged", async || {
            (leader.store.status().purged > had).then_some(())
        })
        .await;
        mesh.restart(behind).await;
        mesh.settle().await;
        let (theirs, ours) = (
            mesh.leader_node().await.store.image(),
            mesh.node(behind).store.image(),
        );
        assert!(ours.key_values().eq(theirs.key_values()));
        // It keeps the snapshot, so it can restart without another transfer.
        assert!(mesh.node(behind).store.status().snapshot > had);
        mesh.kill(behind);
        mesh.restart(behind).await;
        assert!(mesh.node(behind).store.image().revision() > 100);
        mesh.settle().await;
    });
}

#[test]
fn a_missing_or_corrupt_backend_is_rebuilt_from_the_snapshot_and_log() {
    store_sim::test(async {
        let mut mesh = Mesh::form(1, frequent_snapshots()).await;
        for n in 0..120 {
            mesh.put(&format!("k{n}"), "v").await;
        }
        let image = mesh.node(0).store.image();
        until("a snapshot", async || {
            (mesh.node(0).store.status().snapshot >= 50).then_some(())
        })
        .await;
        // After a graceful shutdown, the backend is the newest state.
        let last = mesh.node(0).store.status().applied;
        restart_gracefully(&mut mesh, last).await;
        assert!(mesh.node(0).store.status().recovery.corruption.is_empty());

        mesh.kill(0);
        remove_backend(&mesh).await;
        mesh.restart(0).await;
        mesh.leader().await;
        mesh.node(0).store.read_barrier().await.unwrap();
        let recovery = mesh.node(0).store.status().recovery;
        assert_eq!(recovery.source, RecoverySource::Snapshot, "{recovery:?}");
        assert!(recovery.corruption[0].contains("gone"), "{recovery:?}");
        assert!(
            mesh.node(0)
                .store
                .image()
                .key_values()
                .eq(image.key_values())
        );
        restart_gracefully(&mut mesh, last).await;

        mesh.kill(0);
        corrupt_backend(&mesh).await;
        mesh.restart(0).await;
        mesh.leader().await;
        mesh.node(0).store.read_barrier().await.unwrap();
        let recovery = mesh.node(0).store.status().recovery;
        assert_eq!(
            (recovery.source, recovery.corruption.len()),
            (RecoverySource::Snapshot, 1),
            "{recovery:?}"
        );
        assert!(
            mesh.node(0)
                .store
                .image()
                .key_values()
                .eq(image.key_values())
        );
    });
}

#[test]
fn a_backend_older_than_the_snapshot_catches_up() {
    store_sim::test(async {
        let mut mesh = Mesh::form(1, frequent_snapshots()).await;
        for n in 0..20 {
            mesh.put(&format!("k{n}"), "old").await;
        }
        mesh.node(0).store.shutdown().await;
        mesh.kill(0);
        let (backend, aside) = (mesh.dir(0).join("rows"), mesh.dir(0).join("aside"));
        until_free(&mesh).await;
        fs::rename(&backend, &aside).unwrap();
        mesh.restart(0).await;
        for n in 0..120 {
            mesh.put(&format!("k{}", n % 30), "new").await;
        }
        until("a snapshot", async || {
            (mesh.node(0).store.status().snapshot >= 50).then_some(())
        })
        .await;
        let image = mesh.node(0).store.image();
        let last = mesh.node(0).store.status().applied;
        mesh.kill(0);
        until_free(&mesh).await;
        fs::remove_dir_all(&backend).unwrap();
        fs::rename(&aside, &backend).unwrap();
        mesh.restart(0).await;
        let recovery = mesh.node(0).store.status().recovery;
        assert_eq!(recovery.source, RecoverySource::Snapshot, "{recovery:?}");
        mesh.leader().await;
        mesh.node(0).store.read_barrier().await.unwrap();
        assert!(
            mesh.node(0)
                .store
                .image()
                .key_values()
                .eq(image.key_values())
        );
        restart_gracefully(&mut mesh, last).await;
        assert!(
            mesh.node(0)
                .store
                .image()
                .key_values()
                .eq(image.key_values())
        );
    });
}

/// Shuts the node down gracefully, which brings its backend up to date, and restarts it with
/// nothing to replay.
pub(crate) async fn restart_gracefully(mesh: &mut Mesh, index: u64) {
    mesh.node(0).store.shutdown().await;
    mesh.kill(0);
    mesh.restart(0).await;
    let recovery = mesh.node(0).store.status().recovery;
    assert_eq!(recovery.source, RecoverySource::Backend, "{recovery:?}");
    assert!(recovery.index >= index, "{recovery:?}, not {index}");
}

async fn until_free(mesh: &Mesh) {
    until("the directory to be free", async || {
        DataDir::open(mesh.dir(0)).ok()
    })
    .await;
}

async fn remove_backend(mesh: &Mesh) {
    until_free(mesh).await;
    fs::remove_dir_all(mesh.dir(0).join("rows")).unwrap();
}

async fn corrupt_backend(mesh: &Mesh) {
    until_free(mesh).await;
    for entry in fs::read_dir(mesh.dir(0).join("rows")).unwrap() {
        let path = entry.unwrap().path();
        if path.is_file() {
            let mut bytes = fs::read(&path).unwrap();
            bytes
                .iter_mut()
                .for_each(|byte| *byte = byte.wrapping_add(1));
            fs::write(&path, bytes).unwrap();
        }
    }
}

#[test]
fn each_change_reaches_the_backend_without_a_shutdown() {
    store_sim::test(async {
        let mesh = Mesh::form(1, Options::with_backend()).await;
        let times = || mesh.node(0).store.commit_times();
        for _ in 0..3 {
            let before = times().count();
            mesh.put("a", "1").await;
            until("a commit", async || {
                (times().count() > before).then_some(())
            })
            .await;
        }
    });
}

/// Not simulated, because a commit takes no virtual time.
#[tokio::test]
async fn a_commit_to_the_backend_is_timed() {
    let dir = testkit::scratch_dir();
    let config = StoreConfig::new(DataDir::open(dir.path()).unwrap());
    let server = Server::start(&Host::new("single"), config).await.unwrap();
    let (store, members) = (&server.store, vec![server.member()]);
    store.initialize(members, MESH).await.unwrap();
    until("a timed commit", async || {
        (store.commit_times().seconds() > 0.0).then_some(())
    })
    .await;
    store.shutdown().await;
}
