//! Long round trips and slow disks, with the default timings.

use std::fs::File;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use store_disk::{Disk, RealDisk};
use store_raft::{Member, Role, Store};
use testkit::until;

use crate::harness::{MESH, Mesh, Options};
use crate::relay::DelayingRelay;

const ROUND_TRIP: Duration = Duration::from_millis(350);
const FSYNC: Duration = Duration::from_millis(400);

/// Candidates may collide once or twice. Elections that abort each other take many more terms.
const TERMS_PER_FAILOVER_MAX: u64 = 3;

/// Forms a mesh of three whose members reach each other only through delaying relays.
async fn distant_mesh(options: Options) -> (Mesh, Vec<DelayingRelay>) {
    let mesh = Mesh::unformed(3, options).await;
    let (mut members, mut relays) = (Vec::new(), Vec::new());
    for node in mesh.running() {
        let relay = DelayingRelay::to(node.addr, ROUND_TRIP).await;
        members.push(Member {
            peer_addr: relay.addr.to_string(),
            ..node.member()
        });
        relays.push(relay);
    }
    // As in a real bootstrap, all of them campaign at once.
    for node in mesh.running() {
        node.store.initialize(members.clone(), MESH).await.unwrap();
    }
    mesh.put("formed", "yes").await;
    mesh.settle().await;
    (mesh, relays)
}

/// Waits for `count` more probes of each peer, which are a second apart.
async fn wait_for_probes(store: &Store, count: u64) {
    let fewest = || {
        let stats = store.peer_stats().into_values();
        stats.map(|peer| peer.round_trips.count()).min().unwrap()
    };
    let goal = fewest() + count;
    until("more probes", async || (fewest() >= goal).then_some(())).await;
}

/// Kills the leader, and checks that a successor writes after few terms and has all that was
/// written.
async fn fail_over(mesh: &mut Mesh) {
    mesh.put("before", "1").await;
    let leader = mesh.leader().await;
    let term = mesh.node(leader).store.status().term;
    mesh.kill(leader);
    mesh.put("after", "2").await;
    let successor = mesh.leader_node().await;
    successor.store.read_barrier().await.unwrap();
    assert_eq!(successor.value("before").as_deref(), Some("1"));
    let terms = successor.store.status().term - term;
    assert!((1..=TERMS_PER_FAILOVER_MAX).contains(&terms), "{terms}");
}

#[tokio::test(flavor = "multi_thread")]
async fn long_round_trips_cause_no_election_and_fail_no_request() {
    testkit::machine::run_in(crate::harness::IDLE);
    let (mesh, _relays) = distant_mesh(Options::default()).await;
    let leader = mesh.leader_node().await;
    let term = leader.store.status().term;
    // Idle for longer than any election timeout, so that only heartbeats keep the leader in office.
    wait_for_probes(&leader.store, 4).await;
    for value in ["1", "2", "3"] {
        leader.put("k", value).await.unwrap();
        leader.store.read_barrier().await.unwrap();
        assert_eq!(leader.value("k").as_deref(), Some(value));
    }
    for node in mesh.running() {
        let status = node.store.status();
        assert_eq!((status.term, status.quorum), (term, true));
    }
    assert_eq!(leader.store.status().responsive.len(), 2);
    for peer in leader.store.peer_stats().values() {
        let mut buckets = peer.round_trips.buckets().into_iter();
        let delay = ROUND_TRIP.as_secs_f64();
        assert!(buckets.all(|(bound, count)| bound >= delay || count == 0));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dead_leader_is_replaced_over_long_round_trips() {
    let (mut mesh, _relays) = distant_mesh(Options::default()).await;
    // Its relay goes on accepting connections, so only its silence shows that it is gone.
    fail_over(&mut mesh).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn leadership_is_transferred_over_long_round_trips() {
    testkit::machine::run_in(crate::harness::IDLE);
    let (mesh, _relays) = distant_mesh(Options::default()).await;
    let leader = mesh.leader().await;
    let (old, new) = (mesh.node(leader), mesh.node((leader + 1) % 3));
    let term = old.store.status().term;
    let transfer = old.store.transfer_leadership(Some(new.store.id()));
    transfer.await.unwrap();
    mesh.put("k", "v").await;
    let status = new.store.status();
    assert_eq!((status.role, status.term), (Role::Leader, term + 1));
}

/// A disk whose syncs can be made slow.
#[derive(Debug, Default)]
struct SlowDisk {
    is_slow: AtomicBool,
}

impl Disk for SlowDisk {
    fn write_all_at(&self, file: &File, bytes: &[u8], offset: u64) -> io::Result<()> {
        RealDisk.write_all_at(file, bytes, offset)
    }

    fn sync_data(&self, file: &File) -> io::Result<()> {
        if self.is_slow.load(Ordering::Relaxed) {
            std::thread::sleep(FSYNC);
        }
        RealDisk.sync_data(file)
    }
}

async fn mesh_on_slow_disks(size: usize) -> Mesh {
    let disk = Arc::new(SlowDisk::default());
    let options = Options {
        disk: Some(disk.clone()),
        ..Options::default()
    };
    let mesh = Mesh::form(size, options).await;
    mesh.put("formed", "yes").await;
    mesh.settle().await;
    disk.is_slow.store(true, Ordering::Relaxed);
    mesh
}

#[tokio::test(flavor = "multi_thread")]
async fn slow_disks_cause_no_election_and_fail_no_request() {
    testkit::machine::run_in(crate::harness::IDLE);
    let mesh = mesh_on_slow_disks(3).await;
    let leader = mesh.leader_node().await;
    let term = leader.store.status().term;
    for _ in 0..4 {
        let (first, second, read) = tokio::join!(
            leader.put("a", "v"),
            leader.put("b", "v"),
            leader.store.read_barrier()
        );
        first.unwrap();
        second.unwrap();
        read.unwrap();
    }
    for node in mesh.running() {
        assert_eq!(node.store.status().term, term);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dead_leader_is_replaced_on_slow_disks() {
    fail_over(&mut mesh_on_slow_disks(3).await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dead_leader_of_five_is_replaced_on_slow_disks() {
    fail_over(&mut mesh_on_slow_disks(5).await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dead_leader_is_replaced_over_long_round_trips_on_slow_disks() {
    let disk = Arc::new(SlowDisk::default());
    let options = Options {
        disk: Some(disk.clone()),
        ..Options::default()
    };
    let (mut mesh, _relays) = distant_mesh(options).await;
    disk.is_slow.store(true, Ordering::Relaxed);
    fail_over(&mut mesh).await;
}
