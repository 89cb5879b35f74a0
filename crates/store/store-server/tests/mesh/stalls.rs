//! Leases while all disks stall.

use std::sync::Arc;
use std::time::Duration;

use store_api::etcdserverpb::LeaseKeepAliveRequest;
use store_client::{Client, ClientOptions, LockLost};
use store_sim::{Flow, Machine, network, until, wait_for};
use tokio::time::{Instant, sleep, timeout_at};

use crate::harness::{Mesh, Node};
use crate::leases::{grant, keep_alive, next};

const SHORT: i64 = 7;
const LONG: i64 = 8;
const ABANDONED: i64 = 9;
/// Above 60 s, so that a successor does not renew the lease.
const LONG_TTL: i64 = 61;

/// What a keep-alive's response guarantees.
struct Renewal {
    id: i64,
    ttl: i64,
    valid_until: Instant,
}

async fn renew(node: &Node, id: i64) -> Renewal {
    let (requests, mut responses) = keep_alive(node).await;
    let sent_at = Instant::now();
    requests.send(LeaseKeepAliveRequest { id }).await.unwrap();
    let ttl = next(&mut responses).await.ttl;
    assert!(ttl > 0, "lease {id} has expired");
    let valid_until = sent_at + Duration::from_secs(ttl.cast_unsigned());
    Renewal {
        id,
        ttl,
        valid_until,
    }
}

fn set_stalled(mesh: &Mesh, is_stalled: bool) {
    for index in 0..3 {
        mesh.machine(index).disk().set_stalled(is_stalled);
    }
}

/// Asserts that the lease expires, but not before the time that its holder relies on.
async fn assert_kept(mesh: &Mesh, renewal: &Renewal) {
    let store = until("a leader that is up to date", async || {
        let store = &mesh.node(mesh.leader().await).store;
        store.read_barrier().await.ok().map(|()| store.clone())
    })
    .await;
    let Renewal {
        id, valid_until, ..
    } = *renewal;
    let is_gone = async || store.image().lease(id).is_none().then_some(());
    let limit = valid_until - Instant::now() + Duration::from_secs(45);
    wait_for(limit, is_gone).await.expect("the lease expires");
    let early = valid_until - Instant::now();
    assert!(early.is_zero(), "lease {id} expired {early:?} early");
}

/// Renews the short lease for `duration`. Each response must arrive before the last one runs out.
async fn keep_renewing(node: &Node, last: &mut Renewal, duration: Duration) {
    let end = Instant::now() + duration;
    while Instant::now() < end {
        sleep(Duration::from_millis(500)).await;
        let renewal = timeout_at(last.valid_until, renew(node, SHORT)).await;
        *last = renewal.expect("a response within the TTL");
        assert_eq!(last.ttl, 2);
    }
}

#[test]
fn keep_alives_do_not_wait_for_stalled_disks() {
    store_sim::test(async {
        // Through the leader, and through a follower.
        for offset in [0, 1] {
            let mesh = Mesh::form(3).await;
            let node = mesh.node((mesh.leader().await + offset) % 3);
            let term = node.store.status().term;
            for (id, ttl) in [(SHORT, 2), (LONG, LONG_TTL), (ABANDONED, 2)] {
                grant(node, id, ttl).await.unwrap();
            }
            let mut short = renew(node, SHORT).await;
            set_stalled(&mesh, true);
            let renewing = keep_renewing(node, &mut short, Duration::from_secs(10));
            let (long, ()) = tokio::join!(renew(node, LONG), renewing);
            set_stalled(&mesh, false);
            keep_renewing(node, &mut short, Duration::from_secs(5)).await;
            assert!(node.store.image().lease(ABANDONED).is_none());
            assert_kept(&mesh, &short).await;
            assert_kept(&mesh, &long).await;
            assert_eq!(node.store.status().term, term);
        }
    });
}

#[test]
fn a_long_lease_that_has_nearly_run_out_delays_only_its_own_keep_alive() {
    store_sim::test(async {
        let mesh = Mesh::form(3).await;
        let leader = mesh.node(mesh.leader().await);
        let node = mesh.node(mesh.follower().await);
        grant(node, LONG, LONG_TTL).await.unwrap();
        sleep(Duration::from_secs(55)).await;
        until("the lease has under 2 s left", async || {
            let image = leader.store.image();
            let left = image.lease(LONG)?.remaining_ms(image.meta().lease_clock_ms);
            (left < 2_000).then_some(())
        })
        .await;
        grant(node, SHORT, 2).await.unwrap();
        let mut short = renew(node, SHORT).await;
        set_stalled(&mesh, true);
        let stall = async {
            keep_renewing(node, &mut short, Duration::from_secs(4)).await;
            set_stalled(&mesh, false);
        };
        let (long, ()) = tokio::join!(renew(node, LONG), stall);
        assert_eq!(long.ttl, LONG_TTL);
    });
}

/// Renews two leases during a stall. Then `victims` nodes lose power, starting with the leader.
async fn lose_power_after_a_renewal(victims: usize) {
    let mut mesh = Mesh::form(3).await;
    let leader = mesh.leader().await;
    let node = mesh.node(leader);
    grant(node, SHORT, 30).await.unwrap();
    grant(node, LONG, LONG_TTL).await.unwrap();
    // A forgotten renewal then costs far more time than the failover adds.
    sleep(Duration::from_secs(22)).await;
    set_stalled(&mesh, true);
    sleep(Duration::from_secs(2)).await;
    let (short, long) = tokio::join!(renew(node, SHORT), renew(node, LONG));
    assert_eq!(short.ttl, 30);
    let victims = (0..victims).map(|offset| (leader + offset) % 3);
    for index in victims.clone() {
        mesh.machine(index).cut_power();
        mesh.kill(index);
    }
    set_stalled(&mesh, false);
    if victims.len() > 1 {
        for index in victims {
            mesh.start_in_place(index).await;
        }
    }
    tokio::join!(assert_kept(&mesh, &short), assert_kept(&mesh, &long));
}

#[test]
fn a_renewal_during_a_stall_survives_the_loss_of_the_leader() {
    store_sim::test(lose_power_after_a_renewal(1));
}

#[test]
fn a_renewal_during_a_stall_survives_a_power_loss_on_all_nodes() {
    store_sim::test(lose_power_after_a_renewal(3));
}

#[test]
fn a_lock_is_given_up_within_the_shorter_ttl_of_a_renewal_that_was_lost() {
    const TTL: Duration = Duration::from_secs(300);
    store_sim::test(async {
        let mut mesh = Mesh::form(3).await;
        let (leader, holder) = (mesh.leader().await, Machine::at_next_address());
        let endpoint = mesh.node(leader).client.to_string();
        let first = holder.spawn(async {
            let client = Client::new([endpoint], ClientOptions::default()).unwrap();
            Arc::new(client.lock("l").ttl(TTL).await.unwrap())
        });
        let first = first.await.unwrap();
        let lock = Arc::clone(&first);
        let lost = holder.spawn(async move { lock.lost().await });

        // The renewal is due after a fifth of the TTL. Behind these writes, it reaches no follower.
        sleep(TTL / 5 - Duration::from_secs(3)).await;
        set_stalled(&mesh, true);
        for _ in 0..3 {
            let client = mesh.client(leader);
            tokio::spawn(async move { client.keys().put("other", "").await });
            sleep(Duration::from_millis(500)).await;
        }
        let is_shortened = async || (first.lease().ttl() < TTL).then_some(());
        until("a provisional renewal", is_shortened).await;
        network().set_flow(holder.ip(), mesh.machine(leader).ip(), Flow::Held);
        mesh.machine(leader).cut_power();
        mesh.kill(leader);
        set_stalled(&mesh, false);

        sleep(TTL / 2).await;
        assert!(!lost.is_finished(), "the lease is still guaranteed");
        let second = mesh.client(mesh.leader().await).lock("l").await.unwrap();
        assert!(lost.is_finished(), "the lock has two holders");
        assert_eq!(lost.await.unwrap(), LockLost::NotRenewed);
        assert!(second.token() > first.token());
    });
}

#[test]
fn an_ordinary_leader_change_extends_no_lease() {
    store_sim::test(async {
        let mut mesh = Mesh::form(3).await;
        grant(mesh.node(0), SHORT, 60).await.unwrap();
        for is_killed in [false, true] {
            let leader = mesh.leader().await;
            renew(mesh.node(leader), SHORT).await;
            sleep(Duration::from_secs(3)).await;
            let expiry = |node: &Node| node.store.image().lease(SHORT).unwrap().expires_at_ms;
            let before = expiry(mesh.node(leader));
            if is_killed {
                mesh.kill(leader);
            } else {
                let store = &mesh.node(leader).store;
                store.transfer_leadership(None).await.unwrap();
            }
            sleep(Duration::from_secs(10)).await;
            let successor = mesh.leader().await;
            assert_ne!(successor, leader);
            assert_eq!(expiry(mesh.node(successor)), before, "killed: {is_killed}");
        }
    });
}
