//! Tests of disk failures.

use std::fs::File;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use store_disk::{Disk, RealDisk};
use store_raft::{ProposeError, Role};
use testkit::until;

use crate::harness::{Mesh, Options, TIMEOUT};

/// A disk that can be broken.
#[derive(Debug, Default)]
struct BreakableDisk {
    broken: AtomicBool,
}

impl BreakableDisk {
    fn check(&self) -> io::Result<()> {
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
