//! Long round trips and slow disks, with the default timings.

use std::time::Duration;

use store_raft::{Member, Role, Store};
use store_sim::{Machine, network, until};

use crate::harness::{MESH, Mesh, Node, Options};

const ROUND_TRIP: Duration = Duration::from_millis(350);
const FSYNC: Duration = Duration::from_millis(400);

/// Candidates may collide once or twice. Elections that abort each other take many more terms.
const TERMS_PER_FAILOVER_MAX: u64 = 3;

/// Forms a mesh of three whose members are far from each other.
async fn distant_mesh() -> Mesh {
    let mesh = Mesh::unformed(3, Options::default()).await;
    for caller in mesh.running() {
        for callee in mesh.running() {
            network().change(caller.machine.ip(), callee.machine.ip(), |link| {
                link.latency = ROUND_TRIP / 2;
            });
        }
    }
    let members: Vec<Member> = mesh.running().map(Node::member).collect();
    // As in a real bootstrap, all of them campaign at once.
    for node in mesh.running() {
        node.store.initialize(members.clone(), MESH).await.unwrap();
    }
    mesh.put("formed", "yes").await;
    mesh.settle().await;
    mesh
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
async fn fail_over(mesh: &mut Mesh, kill: fn(&Machine)) {
    mesh.put("before", "1").await;
    let leader = mesh.leader().await;
    let term = mesh.node(leader).store.status().term;
    kill(&mesh.node(leader).machine);
    mesh.kill(leader);
    mesh.put("after", "2").await;
    let successor = mesh.leader_node().await;
    successor.store.read_barrier().await.unwrap();
    assert_eq!(successor.value("before").as_deref(), Some("1"));
    let terms = successor.store.status().term - term;
    assert!((1..=TERMS_PER_FAILOVER_MAX).contains(&terms), "{terms}");
}

#[test]
fn long_round_trips_cause_no_election_and_fail_no_request() {
    store_sim::test(async {
        let mesh = distant_mesh().await;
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
    });
}

#[test]
fn a_dead_leader_is_replaced_over_long_round_trips() {
    store_sim::test(async {
        let mut mesh = distant_mesh().await;
        // Nothing refuses connections, so only its silence shows that it is gone.
        fail_over(&mut mesh, Machine::cut_power).await;
    });
}

#[test]
fn leadership_is_transferred_over_long_round_trips() {
    store_sim::test(async {
        let mesh = distant_mesh().await;
        let leader = mesh.leader().await;
        let (old, new) = (mesh.node(leader), mesh.node((leader + 1) % 3));
        let term = old.store.status().term;
        let transfer = old.store.transfer_leadership(Some(new.store.id()));
        transfer.await.unwrap();
        mesh.put("k", "v").await;
        let status = new.store.status();
        assert_eq!((status.role, status.term), (Role::Leader, term + 1));
    });
}

fn slow_down_disks(mesh: &Mesh, fsync: Duration) {
    for node in mesh.running() {
        node.machine.disk().set_latency(fsync);
    }
}

async fn mesh_on_slow_disks(size: usize, fsync: Duration) -> Mesh {
    let mesh = Mesh::form(size, Options::default()).await;
    mesh.put("formed", "yes").await;
    mesh.settle().await;
    slow_down_disks(&mesh, fsync);
    mesh
}

#[test]
fn slow_disks_cause_no_election_and_fail_no_request() {
    store_sim::test(async {
        let mesh = mesh_on_slow_disks(3, FSYNC).await;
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
    });
}

#[test]
fn a_dead_leader_is_replaced_on_slow_disks() {
    store_sim::test(async {
        fail_over(&mut mesh_on_slow_disks(3, FSYNC).await, Machine::kill).await;
    });
}

#[test]
fn a_dead_leader_of_five_is_replaced_on_slow_disks() {
    store_sim::test(async {
        fail_over(&mut mesh_on_slow_disks(5, FSYNC).await, Machine::kill).await;
    });
}

#[test]
fn a_dead_leader_is_replaced_over_long_round_trips_on_slow_disks() {
    store_sim::test(async {
        let mut mesh = distant_mesh().await;
        slow_down_disks(&mesh, FSYNC);
        fail_over(&mut mesh, Machine::cut_power).await;
    });
}

#[test]
fn a_dead_leader_is_replaced_when_a_sync_outlasts_the_election_timeout() {
    store_sim::test(async {
        for fsync in [1_200, 2_000].map(Duration::from_millis) {
            for kill in [Machine::kill, Machine::cut_power] {
                fail_over(&mut mesh_on_slow_disks(3, fsync).await, kill).await;
            }
        }
    });
}
