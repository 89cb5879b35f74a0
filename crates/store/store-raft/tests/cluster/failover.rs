//! Tests of leader failure and quorum loss.

use std::collections::BTreeMap;
use std::time::Duration;

use store_raft::{MembershipError, ProposeError, ReadError, Role, Timings};
use store_sim::until;
use tokio::time::Instant;

use crate::harness::{CLOSED_PORT, Mesh, Options, TIMEOUT, id_of};

#[test]
fn a_killed_leader_is_replaced_without_losing_acknowledged_writes() {
    store_sim::test(async {
        // The election timeout is longer than the test, so only fast failover can replace the leader.
        let options = Options {
            election: Some([TIMEOUT * 2, TIMEOUT * 3]),
            ..Options::default()
        };
        let mut mesh = Mesh::form(3, options).await;
        let mut written = Vec::new();
        for round in 0..3 {
            let leader = mesh.leader().await;
            for n in 0..20 {
                let key = format!("k{round}-{n}");
                mesh.node(leader).put(&key, "v").await.unwrap();
                written.push(key);
            }
            mesh.kill(leader);
            let key = format!("after-{round}");
            mesh.put(&key, "v").await;
            written.push(key);
            mesh.restart(leader).await;
            mesh.settle().await;
            for node in mesh.running() {
                for key in &written {
                    assert_eq!(
                        node.value(key).as_deref(),
                        Some("v"),
                        "{key} on {}",
                        node.addr
                    );
                }
            }
        }
    });
}

#[test]
fn a_successor_with_a_shorter_log_does_not_block_the_other() {
    store_sim::test(async {
        let options = Options {
            election: Some([TIMEOUT * 2, TIMEOUT * 3]),
            ..Options::default()
        };
        let mut mesh = Mesh::form(3, options).await;
        mesh.put("a", "1").await;
        mesh.settle().await;
        let leader = mesh.leader().await;
        let successors = (0..3).filter(|index| *index != leader);
        // Of two candidates in one term, the greater id wins.
        let first = successors
            .max_by_key(|index| id_of(mesh.node(*index)))
            .unwrap();
        // From now on the leader cannot reach it.
        let unreachable = BTreeMap::from([(id_of(mesh.node(first)), CLOSED_PORT.to_owned())]);
        mesh.node(leader).store.set_gossiped_addresses(unreachable);
        mesh.node(first).drop_connections();
        // After this silence it campaigns as soon as it finds the leader's process gone, usually before
        // the other follower does.
        let silent = Instant::now() + Timings::default().heartbeat * 5;
        while Instant::now() < silent {
            mesh.put("b", "2").await;
        }
        assert_eq!(mesh.node(first).value("b"), None);
        mesh.kill(leader);
        mesh.put("c", "3").await;
        assert_eq!(mesh.leader_node().await.value("b").as_deref(), Some("2"));
    });
}

#[test]
fn a_restarted_node_does_not_fail_over_from_a_leader_it_never_heard() {
    store_sim::test(async {
        let mut mesh = Mesh::form(3, Options::default()).await;
        mesh.put("a", "1").await;
        mesh.settle().await;
        let leader = mesh.leader().await;
        let restarted = (leader + 1) % 3;
        for index in 0..3 {
            mesh.kill(index);
        }
        // Its disk names a leader whose port refuses connections, but this process never heard from it.
        mesh.restart(restarted).await;
        let store = &mesh.node(restarted).store;
        until("the members to be known", async || {
            store.status().is_member().then_some(())
        })
        .await;
        let term = store.status().term;
        // Fast failover would come within a few heartbeats. A normal election takes longer, and with
        // pre-vote it does not raise the term without a quorum.
        let until = Instant::now() + Duration::from_secs(1);
        while Instant::now() < until {
            assert_eq!(store.status().term, term, "it campaigned immediately");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        mesh.restart(leader).await;
        mesh.put("b", "2").await;
    });
}

#[test]
fn without_a_quorum_errors_are_clear_and_timely() {
    store_sim::test(async {
        let request = Some(Duration::from_millis(1500));
        let mut mesh = Mesh::form(
            3,
            Options {
                request,
                ..Options::default()
            },
        )
        .await;
        mesh.put("a", "1").await;
        let leader = mesh.leader().await;
        let others = [(leader + 1) % 3, (leader + 2) % 3];
        for index in others {
            mesh.kill(index);
        }
        let written = mesh.node(leader).put("b", "2").await;
        let unknown_or_not = matches!(
            written,
            Err(ProposeError::OutcomeUnknown(_) | ProposeError::NoQuorum)
        );
        assert!(unknown_or_not, "{written:?}");
        let read = mesh.node(leader).store.read_barrier().await;
        assert!(matches!(read, Err(ReadError::TimedOut(_))), "{read:?}");
        let alone = &mesh.node(leader).store;
        until("the status to report no quorum", async || {
            (!alone.status().quorum).then_some(())
        })
        .await;
        // By now openraft rejects the proposal before appending it, so the outcome is definite.
        let refused = mesh.node(leader).put("c", "3").await;
        assert!(
            matches!(refused, Err(ProposeError::NoQuorum)),
            "{refused:?}"
        );
        // Serializable reads still work.
        assert_eq!(mesh.node(leader).value("a").as_deref(), Some("1"));

        mesh.restart(others[0]).await;
        mesh.put("d", "4").await;
        assert_eq!(mesh.leader_node().await.value("c"), None);
    });
}

#[test]
fn a_node_that_returns_does_not_disturb_the_leader() {
    store_sim::test(async {
        let mut mesh = Mesh::form(3, Options::default()).await;
        mesh.put("a", "1").await;
        let leader = mesh.leader().await;
        let term = mesh.node(leader).store.status().term;
        let other = (leader + 1) % 3;
        mesh.kill(other);
        mesh.put("b", "2").await;
        mesh.restart(other).await;
        mesh.node(other).has("b", "2").await;
        // Longer than any election timeout with its lease.
        tokio::time::sleep(Duration::from_secs(2)).await;
        let status = mesh.node(leader).store.status();
        assert_eq!((status.role, status.term), (Role::Leader, term));
    });
}

#[test]
fn leadership_is_not_transferred_to_a_dead_member() {
    store_sim::test(async {
        let mut mesh = Mesh::form(3, Options::default()).await;
        mesh.put("a", "1").await;
        mesh.settle().await;
        let leader = mesh.leader().await;
        let store = mesh.node(leader).store.clone();
        let mut others = [(leader + 1) % 3, (leader + 2) % 3];
        // With equal logs, the greater id would be preferred.
        others.sort_by_key(|index| mesh.node(*index).store.id());
        let [living, dead] = others;
        mesh.kill(dead);
        until("the leader to miss it", async || {
            (store.status().responsive.len() == 1).then_some(())
        })
        .await;
        store.transfer_leadership(None).await.unwrap();
        until("the live member to become leader", async || {
            (mesh.node(living).store.status().role == Role::Leader).then_some(())
        })
        .await;
    });
}

#[test]
fn leadership_is_not_moved_to_a_member_that_has_just_died() {
    store_sim::test(async {
        for loses_power in [false, true] {
            let mut mesh = Mesh::form(3, Options::default()).await;
            mesh.put("a", "1").await;
            mesh.settle().await;
            let leader = mesh.leader().await;
            let dead = (leader + 1) % 3;
            let target = id_of(mesh.node(dead));
            if loses_power {
                mesh.node(dead).machine.cut_power();
            }
            mesh.kill(dead);
            let leader = mesh.node(leader);
            let term = leader.store.status().term;
            let refused = leader.store.transfer_leadership(Some(target)).await;
            assert!(
                matches!(refused, Err(MembershipError::Rejected(_))),
                "{refused:?}"
            );
            leader.put("b", "2").await.unwrap();
            tokio::time::sleep(Timings::default().election_max * 3).await;
            for node in mesh.running() {
                let status = node.store.status();
                assert_eq!(
                    (status.leader.unwrap().id, status.term),
                    (id_of(leader), term)
                );
            }
        }
    });
}

#[test]
fn a_proposal_without_a_quorum_does_not_queue_behind_uncommitted_entries() {
    store_sim::test(async {
        let mut mesh = Mesh::form(2, Options::default()).await;
        mesh.put("a", "1").await;
        let leader = mesh.leader().await;
        mesh.kill(1 - leader);
        let leader = mesh.node(leader);
        // Each becomes an entry of its own, until no more may be in flight.
        for _ in 0..3 {
            let put = leader.put("b", "2");
            let pending = tokio::time::timeout(Duration::from_millis(50), put).await;
            assert!(pending.is_err(), "{pending:?}");
        }
        until("the status to report no quorum", async || {
            (!leader.store.status().quorum).then_some(())
        })
        .await;
        let refused = leader.put("c", "3").await;
        assert!(
            matches!(refused, Err(ProposeError::NoQuorum)),
            "{refused:?}"
        );
    });
}
