//! Tests of disk failures.

use std::time::Duration;

use store_raft::{ProposeError, Role, Stall, VoterProblem};
use store_sim::until;

use crate::harness::{MESH, Mesh, Node, Options, TIMEOUT};

#[test]
fn a_disk_failure_stops_the_store_and_is_reported() {
    store_sim::test(async {
        let mesh = Mesh::form(1, Options::default()).await;
        let node = mesh.node(0);
        node.put("a", "1").await.unwrap();
        let store = node.store.clone();
        let ended = tokio::spawn(async move { store.task_failed().await });
        node.machine.disk().set_failing(true);
        let refused = node.put("b", "2").await;
        assert!(
            matches!(
                refused,
                Err(ProposeError::OutcomeUnknown(_) | ProposeError::Stopped)
            ),
            "{refused:?}"
        );
        let fatal = until("the status to report the error", async || {
            node.store.status().fatal
        })
        .await;
        assert!(fatal.contains("os error 5"), "{fatal}");
        assert_eq!(node.store.status().role, Role::Stopped);
        let ended = tokio::time::timeout(TIMEOUT, ended).await;
        let ended = ended.expect("the task's exit is reported").unwrap();
        assert_eq!(ended.error, "it returned", "{ended:?}");
        // What was applied can still be read, and no request hangs.
        assert_eq!(node.value("a").as_deref(), Some("1"));
        assert_eq!(node.put("c", "3").await, Err(ProposeError::Stopped));
        assert!(node.store.read_barrier().await.is_err());
    });
}

#[test]
fn a_graceful_shutdown_is_not_reported_as_a_failure() {
    store_sim::test(async {
        let mesh = Mesh::form(1, Options::default()).await;
        let node = mesh.node(0);
        node.put("a", "1").await.unwrap();
        let shared = node.store.clone();
        tokio::select! {
            reason = shared.task_failed() => panic!("{reason:?}"),
            () = node.store.shutdown() => {}
        }
        assert_eq!(shared.status().role, Role::Stopped);
        let reason = tokio::time::timeout(Duration::from_millis(100), shared.task_failed()).await;
        assert!(reason.is_err(), "{reason:?}");
        shared.shutdown().await;
    });
}

#[test]
fn an_idle_leader_whose_disk_hangs_hands_over_and_counts_again_afterwards() {
    store_sim::test(async {
        let options = Options {
            request: Some(Duration::from_secs(2)),
            ..Options::default()
        };
        let mut mesh = Mesh::unformed(1, options).await;
        mesh.options = Options::default();
        mesh.add().await;
        mesh.add().await;
        let (first, members) = (&mesh.node(0).store, mesh.running().map(Node::member));
        first.initialize(members.collect(), MESH).await.unwrap();
        let is_healthy = async || {
            let status = first.status();
            (status.is_progressing() && status.unhealthy.is_empty()).then_some(())
        };
        until("all voters to be healthy", is_healthy).await;

        mesh.node(0).machine.disk().set_stalled(true);
        let successor = until("another leader to discount the first", async || {
            mesh.running().skip(1).find(|node| {
                let status = node.store.status();
                status.role == Role::Leader
                    && status.unhealthy.get(&first.id()) == Some(&VoterProblem::Lagging)
            })
        })
        .await;
        successor.put("a", "1").await.unwrap();
        assert_eq!(first.status().stall, Some(Stall::Disk));

        mesh.node(0).machine.disk().set_stalled(false);
        mesh.node(0).has("a", "1").await;
        until("all voters to be healthy again", is_healthy).await;
    });
}

#[test]
fn an_idle_member_that_has_lost_its_log_stops_and_keeps_its_state() {
    for is_leader in [true, false] {
        store_sim::test(async move {
            let mesh = Mesh::form(3, Options::default()).await;
            mesh.put("a", "1").await;
            mesh.settle().await;
            // The commit position is the last thing to be written.
            tokio::time::sleep(Duration::from_secs(3)).await;
            let index = (mesh.leader().await + usize::from(!is_leader)) % 3;
            let lost = &mesh.node(index).store;
            std::fs::remove_dir_all(mesh.dir(index).join("wal")).unwrap();
            until("a leader to discount the member", async || {
                let mut statuses = mesh.running().map(|node| node.store.status());
                statuses.find(|it| it.role == Role::Leader && it.unhealthy.contains_key(&lost.id()))
            })
            .await;
            let status = lost.status();
            assert_eq!(status.role, Role::Stopped);
            assert!(status.fatal.unwrap().contains("skein snapshot save"));
            assert_eq!(mesh.node(index).value("a").as_deref(), Some("1"));
            let reopened = tokio::time::timeout(TIMEOUT, lost.stopped_by_disk()).await;
            assert!(reopened.is_err(), "reopening would discard the state");
            mesh.put("b", "2").await;
        });
    }
}

#[test]
fn deleted_snapshots_are_replaced_before_a_restart_needs_them() {
    store_sim::test(async {
        let mut mesh = Mesh::form(1, Options::with_frequent_snapshots()).await;
        for number in 0..300 {
            mesh.put(&format!("key{number}"), "1").await;
        }
        mesh.settle().await;
        let dir = mesh.dir(0).join("snapshots");
        // The second time, nothing has been written since the last snapshot.
        for _ in 0..2 {
            tokio::time::sleep(Duration::from_secs(3)).await;
            std::fs::remove_dir_all(&dir).unwrap();
            until("another snapshot", async || {
                let mut files = std::fs::read_dir(&dir).ok()?.flatten();
                files.find(|it| it.path().extension().is_some_and(|it| it == "snap"))
            })
            .await;
        }
        mesh.kill(0);
        mesh.restart(0).await;
        mesh.node(0).has("key0", "1").await;
    });
}
