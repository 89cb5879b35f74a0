//! Tests of disk failures.

use std::fs::File;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use store_disk::{Disk, RealDisk};
use store_raft::{ProposeError, Role, Stall, VoterProblem};
use testkit::until;

use crate::harness::{MESH, Mesh, Node, Options, TIMEOUT};

/// A disk that can be broken.
#[derive(Debug, Default)]
struct BreakableDisk {
    broken: AtomicBool,
    hung: AtomicBool,
}

impl BreakableDisk {
    fn check(&self) -> io::Result<()> {
        while self.hung.load(Ordering::Relaxed) {
            std::thread::sleep(Duration::from_millis(10));
        }
        let broken = self.broken.load(Ordering::Relaxed);
        if broken {
            Err(io::Error::other("the disk is gone"))
        } else {
            Ok(())
        }
    }
}

impl Disk for BreakableDisk {
    fn write_all_at(&self, file: &File, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.check()?;
        RealDisk.write_all_at(file, bytes, offset)
    }

    fn sync_data(&self, file: &File) -> io::Result<()> {
        self.check()?;
        RealDisk.sync_data(file)
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_disk_failure_stops_the_store_and_is_reported() {
    let disk = Arc::new(BreakableDisk::default());
    let options = Options {
        disk: Some(disk.clone()),
        ..Options::default()
    };
    let mesh = Mesh::form(1, options).await;
    let node = mesh.node(0);
    node.put("a", "1").await.unwrap();
    let store = node.store.clone();
    let ended = tokio::spawn(async move { store.task_failed().await });
    disk.broken.store(true, Ordering::Relaxed);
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
    assert!(fatal.contains("the disk is gone"), "{fatal}");
    assert_eq!(node.store.status().role, Role::Stopped);
    let ended = tokio::time::timeout(TIMEOUT, ended).await;
    let ended = ended.expect("the task's exit is reported").unwrap();
    assert_eq!(ended.error, "it returned", "{ended:?}");
    // What was applied can still be read, and no request hangs.
    assert_eq!(node.value("a").as_deref(), Some("1"));
    assert_eq!(node.put("c", "3").await, Err(ProposeError::Stopped));
    assert!(node.store.read_barrier().await.is_err());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_graceful_shutdown_is_not_reported_as_a_failure() {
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
}

#[tokio::test(flavor = "multi_thread")]
async fn an_idle_leader_whose_disk_hangs_hands_over_and_counts_again_afterwards() {
    let disk = Arc::new(BreakableDisk::default());
    let options = Options {
        disk: Some(disk.clone()),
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

    disk.hung.store(true, Ordering::Relaxed);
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

    disk.hung.store(false, Ordering::Relaxed);
    mesh.node(0).has("a", "1").await;
    until("all voters to be healthy again", is_healthy).await;
}
