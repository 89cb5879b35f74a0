//! Disks that stall on all members, or on most of them.

use std::time::Duration;

use store_raft::{Role, Stall};
use store_sim::{Flow, network, until};
use tokio::time::{Instant, sleep};

use crate::harness::{Mesh, Node, Options};

const LONG_STALL: Duration = Duration::from_secs(30);
/// Long enough for an election that a stall has left pending.
const AFTERMATH: Duration = Duration::from_secs(10);

/// A mesh of three, and its term.
async fn settled_mesh() -> (Mesh, u64) {
    let mesh = Mesh::form(3, Options::default()).await;
    mesh.put("formed", "yes").await;
    mesh.settle().await;
    until("all to make progress", async || {
        mesh.running().all(is_healthy).then_some(())
    })
    .await;
    let term = mesh.leader_node().await.store.status().term;
    (mesh, term)
}

fn is_healthy(node: &Node) -> bool {
    let status = node.store.status();
    status.quorum && status.is_progressing()
}

fn set_stalled(mesh: &Mesh, is_stalled: bool) {
    for node in mesh.running() {
        node.machine.disk().set_stalled(is_stalled);
    }
}

/// Asserts that every node stays in `term` and passes `check` for `duration`.
async fn holds(mesh: &Mesh, term: u64, duration: Duration, check: fn(&Node) -> bool) {
    let started = Instant::now();
    while started.elapsed() < duration {
        for node in mesh.running() {
            let (status, elapsed) = (node.store.status(), started.elapsed());
            assert!(
                status.term == term && check(node),
                "after {elapsed:?} of {duration:?} in term {term}: {status:?}"
            );
        }
        sleep(Duration::from_millis(20)).await;
    }
}

async fn recovers_without_an_election(mesh: &Mesh, term: u64) {
    set_stalled(mesh, false);
    holds(mesh, term, AFTERMATH, |_| true).await;
    mesh.leader_node().await.put("after", "v").await.unwrap();
    for node in mesh.running() {
        assert!(is_healthy(node));
        assert_eq!(node.store.status().write_stall(), None);
    }
}

#[test]
fn a_stall_of_all_disks_only_delays_writes() {
    store_sim::test(async {
        let (mesh, term) = settled_mesh().await;
        let leader = mesh.leader_node().await;
        for stall in [2, 3, 4, 6].map(Duration::from_secs) {
            set_stalled(&mesh, true);
            let write = async {
                let started = Instant::now();
                leader.put("k", "v").await.unwrap();
                assert!(started.elapsed() >= stall, "acknowledged before its sync");
            };
            let observe = async {
                holds(&mesh, term, stall, is_healthy).await;
                set_stalled(&mesh, false);
                holds(&mesh, term, AFTERMATH, is_healthy).await;
            };
            tokio::join!(write, observe);
        }
    });
}

#[test]
fn a_long_stall_of_all_disks_is_reported_and_causes_no_election() {
    store_sim::test(async {
        for is_idle in [false, true] {
            let (mesh, term) = settled_mesh().await;
            let leader = mesh.leader_node().await;
            set_stalled(&mesh, true);
            if !is_idle {
                leader.put("k", "v").await.unwrap_err();
            }
            holds(&mesh, term, LONG_STALL, |_| true).await;
            for node in mesh.running() {
                let status = node.store.status();
                assert!(
                    status.write_stall().is_some(),
                    "idle: {is_idle}, {status:?}"
                );
            }
            recovers_without_an_election(&mesh, term).await;
        }
    });
}

#[test]
fn a_leader_reports_a_stall_of_both_followers() {
    store_sim::test(async {
        for is_idle in [false, true] {
            let (mesh, term) = settled_mesh().await;
            let leader = mesh.leader_node().await;
            set_stalled(&mesh, true);
            leader.machine.disk().set_stalled(false);
            if !is_idle {
                leader.put("k", "v").await.unwrap_err();
            }
            holds(&mesh, term, LONG_STALL, |_| true).await;
            let status = leader.store.status();
            assert_eq!(
                (status.role, status.write_stall()),
                (Role::Leader, Some(Stall::Quorum)),
                "idle: {is_idle}, {status:?}"
            );
            recovers_without_an_election(&mesh, term).await;
        }
    });
}

/// The follower that still hears the leader rejects the other's campaigns, and nothing can commit.
#[test]
fn a_leader_whose_disk_hangs_hands_over_although_it_reaches_only_one_follower() {
    store_sim::test(async {
        let (mesh, term) = settled_mesh().await;
        let index = mesh.leader().await;
        let (leader, cut_off) = (mesh.node(index), mesh.node((index + 1) % 3));
        set_link(leader, cut_off, Flow::Held);
        leader.machine.disk().set_stalled(true);
        let successor = until("another leader", async || {
            mesh.running().find(|node| {
                let status = node.store.status();
                status.role == Role::Leader && status.term > term
            })
        })
        .await;
        // A new leader refuses writes until a majority has acknowledged it.
        until("a write", async || successor.put("k", "v").await.ok()).await;
    });
}

/// No successor could win, and reads and keep-alives would stop for nothing.
#[test]
fn a_leader_whose_disk_hangs_stays_if_the_others_are_no_working_majority() {
    // The other follower learns of a crash only after some seconds.
    let crashes = (0..10).map(|step| Some(Duration::from_millis(step * 500)));
    for crash_after in crashes.chain([None]) {
        store_sim::test(async {
            let (mut mesh, term) = settled_mesh().await;
            let index = mesh.leader().await;
            let other = (index + 1) % 3;
            if let Some(delay) = crash_after {
                mesh.node(index).machine.disk().set_stalled(true);
                sleep(delay).await;
                mesh.kill(other);
            } else {
                set_link(mesh.node(index), mesh.node(other), Flow::Held);
                set_stalled(&mesh, true);
            }
            holds(&mesh, term, AFTERMATH * 2, |_| true).await;
            mesh.node(index).store.read_barrier().await.unwrap();
        });
    }
}

fn set_link(first: &Node, second: &Node, flow: Flow) {
    network().set_flow(first.machine.ip(), second.machine.ip(), flow);
    network().set_flow(second.machine.ip(), first.machine.ip(), flow);
}
