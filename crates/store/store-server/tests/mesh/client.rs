//! `store-client`'s followed prefixes, locks and leases, through failures of real stores.

use std::collections::BTreeMap;
use std::os::unix::fs::PermissionsExt;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use parking_lot::Mutex;
use store_api::etcdserverpb::*;
use store_api::v3lockpb::LockRequest;
use store_api::v3lockpb::lock_client::LockClient;
use store_client::feed::{Feed, FeedOptions, Update};
use store_client::{
    Client, ClientOptions, Credentials, FollowError, Followed, LockLost, WatchError,
};
use store_server::Limits;
use store_sim::{CLIENT, Flow, network, until};
use tokio::time::{sleep, timeout};

use crate::auth::auth;
use crate::harness::{Mesh, put};

type Numbers = BTreeMap<String, u32>;

const TTL: Duration = Duration::from_secs(10);
/// Virtual time that outlasts a lease and a failover.
const LONG: Duration = Duration::from_secs(30);

async fn shows(followed: &Followed<Numbers>, pairs: &[(&str, u32)]) {
    let expected = Numbers::from_iter(pairs.iter().map(|it| (it.0.to_owned(), it.1)));
    until("the value", async || {
        (*followed.current() == expected && !followed.is_stale()).then_some(())
    })
    .await;
}

async fn write_and_compact(client: &Client) {
    client.keys().put("other", "").await.unwrap();
    let revision = client.keys().put("other", "").await.unwrap();
    client
        .compact(CompactionRequest {
            revision,
            physical: false,
        })
        .await
        .unwrap();
}

fn watch_of(key: &'static str) -> WatchCreateRequest {
    WatchCreateRequest {
        key: key.into(),
        progress_notify: true,
        ..Default::default()
    }
}

#[test]
fn a_large_prefix_is_followed_in_whole_transactions_through_a_failover() {
    store_sim::test(async {
        let mut mesh = Mesh::form(3).await;
        let leader = mesh.leader().await;
        let client = mesh.client(leader);
        let write = async |group: u32, value: u32| {
            let puts = (0..100).map(|it| put(&format!("a/{group}/{it}"), &value.to_string()));
            let ops = puts.map(|it| RequestOp {
                request: Some(request_op::Request::RequestPut(it)),
            });
            client
                .txn(TxnRequest {
                    success: ops.collect(),
                    ..Default::default()
                })
                .await
                .unwrap();
        };
        for group in 0..3 {
            write(group, 0).await;
        }
        assert_eq!(client.keys().list("a/").await.unwrap().len(), 300);
        let mut followed = client.follow::<Numbers>("a/").await.unwrap();
        assert_eq!(followed.current().len(), 300);
        for value in 1..4 {
            if value == 2 {
                mesh.kill(leader);
                mesh.leader().await;
            }
            write(1, value).await;
            timeout(LONG, followed.changed()).await.unwrap();
            assert_eq!(followed.current().values().sum::<u32>(), 100 * value);
        }
    });
}

#[test]
fn the_last_good_value_outlasts_bad_keys_and_an_outage() {
    store_sim::test(async {
        let mut mesh = Mesh::form(1).await;
        let (client, dir) = (mesh.client(0), testkit::scratch_dir());
        let (path, reports) = (
            dir.path().join("cache"),
            Arc::new(Mutex::new(Vec::<String>::new())),
        );
        let follow = |prefix: &str| {
            let reports = Arc::clone(&reports);
            client
                .follow::<Numbers>(prefix)
                .cache(&path)
                .on_error(move |it| reports.lock().push(it.to_string()))
        };
        let reported = |part: &str| reports.lock().iter().any(|it| it.contains(part));
        std::fs::write(&path, "not a cache").unwrap();
        client.keys().put("a/n", "4\n").await.unwrap();
        let running = follow("a/").await.unwrap();
        assert!(reported("damaged"));
        assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o600);

        client.keys().put("a/n", "many").await.unwrap();
        until("a report", async || {
            reported("`a/n` is invalid").then_some(())
        })
        .await;
        assert!(running.is_stale() && running.current()["n"] == 4);
        assert_eq!(follow("a/").await.unwrap().current()["n"], 4);

        mesh.kill(0);
        let started = follow("a/").await.unwrap();
        assert!(started.is_stale() && started.current()["n"] == 4);
        assert!(follow("b/").await.is_err() && reported("belongs to the prefix `a/`"));
        until("the outage", async || {
            matches!(running.error(), Some(FollowError::Store(_))).then_some(())
        })
        .await;

        mesh.start_in_place(0).await;
        mesh.leader().await;
        assert!(client.keys().delete("a/n").await.unwrap());
        client.keys().put("a/m", "5").await.unwrap();
        shows(&running, &[("m", 5)]).await;
        shows(&started, &[("m", 5)]).await;
    });
}

#[test]
fn a_revert_ends_a_watch_and_a_followed_prefix_is_read_again() {
    store_sim::test(async {
        // Both have the same mesh id, so the second looks like the first after a revert.
        let (mut ahead, behind) = (Mesh::form(1).await, Mesh::form(1).await);
        behind.client(0).keys().put("a/old", "1").await.unwrap();
        let endpoints = [&ahead, &behind].map(|it| it.node(0).client.to_string());
        let client = Client::new(endpoints, ClientOptions::default()).unwrap();
        for _ in 0..10 {
            client.keys().put("a/lost", "2").await.unwrap();
        }
        let followed = client.follow::<Numbers>("a/").await.unwrap();
        let mut watcher = client.watch(watch_of("a/old"));
        let mut future = client.watch(WatchCreateRequest {
            start_revision: 1000,
            ..watch_of("a/old")
        });
        timeout(TTL, watcher.next()).await.unwrap_err();
        ahead.kill(0);
        let end = timeout(LONG, watcher.next()).await.unwrap();
        assert!(matches!(end, Err(WatchError::Compacted { .. })), "{end:?}");
        shows(&followed, &[("old", 1)]).await;
        timeout(TTL, future.next())
            .await
            .expect_err("a future revision is no revert");
    });
}

#[test]
fn a_feed_reads_again_after_a_compaction() {
    store_sim::test(async {
        let mesh = Mesh::form(1).await;
        let client = mesh.client(0);
        let options = FeedOptions {
            snapshots: true,
            retries: false,
        };
        let mut feed = Feed::new(&client, watch_of("k"), options);
        feed.next(drop).await.unwrap();
        client.keys().put("k", "1").await.unwrap();
        write_and_compact(&client).await;
        let update = timeout(LONG, feed.next(drop)).await.unwrap();
        assert!(matches!(update, Ok(Update::Snapshot(kvs, _)) if kvs.len() == 1));
    });
}

#[test]
fn a_quiet_feed_outlasts_a_compaction_and_does_not_report_a_failover() {
    store_sim::test(async {
        let mut mesh = Mesh::form(3).await;
        let leader = mesh.leader().await;
        let client = mesh.client(leader);
        let mut feed = Feed::new(&client, watch_of("k"), FeedOptions::default());
        let next = tokio::spawn(async move { feed.next(|it| panic!("{it:?}")).await });
        sleep(TTL).await;
        write_and_compact(&client).await;
        sleep(LONG).await;
        mesh.kill(leader);
        mesh.leader().await;
        client.keys().put("k", "1").await.unwrap();
        let update = timeout(LONG, next).await.unwrap().unwrap();
        assert!(matches!(update, Ok(Update::Events(_))), "{update:?}");
    });
}

#[test]
fn a_followed_prefix_and_a_lock_outlast_their_tokens() {
    store_sim::test(async {
        let limits = Limits {
            auth_token_ttl: Duration::from_secs(2),
            ..Limits::default()
        };
        let mesh = Mesh::form_with(1, limits).await;
        let (mut auth, root) = (auth(mesh.node(0)), || "root".to_owned());
        auth.user_add(AuthUserAddRequest {
            name: root(),
            password: root(),
            ..Default::default()
        })
        .await
        .unwrap();
        auth.user_grant_role(AuthUserGrantRoleRequest {
            user: root(),
            role: root(),
        })
        .await
        .unwrap();
        auth.auth_enable(AuthEnableRequest {}).await.unwrap();
        let client = || {
            let credentials = Some(Credentials {
                user: root(),
                password: root(),
            });
            Client::new(
                [mesh.node(0).client.to_string()],
                ClientOptions {
                    credentials,
                    ..Default::default()
                },
            )
            .unwrap()
        };
        let followed = client().follow::<Numbers>("a/").await.unwrap();
        let lock = client().lock("l").await.unwrap();
        timeout(LONG, lock.lost()).await.unwrap_err();
        network().reset_connections(mesh.machine(0).ip());
        client().keys().put("a/n", "1").await.unwrap();
        shows(&followed, &[("n", 1)]).await;
    });
}

#[test]
fn leases_and_locks_survive_the_failure_of_any_server() {
    for fault in ["kill", "freeze", "isolate"] {
        // The client's server and the failed one, counted from the leader.
        for (first, victim) in [(0, 0), (1, 0), (1, 1)] {
            store_sim::test(Box::pin(survive(fault, first, victim)));
        }
    }
}

async fn survive(fault: &str, first: usize, victim: usize) {
    let case = format!("{fault} {first} {victim}");
    let mut mesh = Mesh::form(3).await;
    let leader = mesh.leader().await;
    let (first, victim) = ((leader + first) % 3, (leader + victim) % 3);
    let lock = mesh.client(first).lock("l").ttl(TTL).await.unwrap();
    let client = mesh.client(first).with_deadline(2 * LONG);
    let id = client
        .lease_grant(LeaseGrantRequest { id: 0, ttl: 10 })
        .await
        .unwrap()
        .id;
    match fault {
        "kill" => mesh.kill(victim),
        "freeze" => mesh.machine(victim).set_paused(true),
        _ => {
            for step in [1, 2] {
                let (own, other) = (
                    mesh.machine(victim).ip(),
                    mesh.machine((victim + step) % 3).ip(),
                );
                network().set_flow(own, other, Flow::Held);
                network().set_flow(other, own, Flow::Held);
            }
        }
    }
    tokio::select! {
        loss = lock.lost() => panic!("{case}: {loss}"),
        error = client.keep_lease(id) => panic!("{case}: {error}"),
        () = sleep(LONG) => {}
    }
    assert_eq!(
        client.lease_leases().await.unwrap().leases.len(),
        2,
        "{case}"
    );
}

#[test]
fn a_holder_that_is_cut_off_knows_before_the_lock_passes_on() {
    store_sim::test(async {
        let mesh = Mesh::form(3).await;
        let (leader, follower) = (mesh.leader().await, mesh.follower().await);
        let endpoint = mesh.node(follower).client.to_string();
        let holder = Client::new([endpoint], ClientOptions::default()).unwrap();
        let first = holder.lock("l").ttl(TTL).await.unwrap();
        // Keep-alives still renew the lease for a while, but the holder cannot know.
        network().set_flow(mesh.machine(follower).ip(), CLIENT, Flow::Held);
        sleep(TTL / 2).await;
        network().set_flow(CLIENT, mesh.machine(follower).ip(), Flow::Held);
        let second = timeout(LONG, mesh.client(leader).lock("l"))
            .await
            .unwrap()
            .unwrap();
        assert_eq!(first.lost().now_or_never(), Some(LockLost::NotRenewed));
        assert!(second.token() > first.token());
    });
}

#[test]
fn a_lock_passes_on_when_it_is_dropped_deleted_or_released() {
    store_sim::test(async {
        let mesh = Mesh::form(1).await;
        let client = mesh.client(0);
        let acquire = || timeout(TTL, client.lock("l").ttl(100 * TTL));
        let first = acquire().await.unwrap().unwrap();
        acquire().await.expect_err("it is held");
        drop(first);
        let second = acquire().await.unwrap().unwrap();
        client.keys().delete(second.key()).await.unwrap();
        assert_eq!(timeout(TTL, second.lost()).await, Ok(LockLost::Deleted));

        let third = acquire().await.unwrap().unwrap();
        let lease = client.lease(TTL).await.unwrap();
        let mut service = LockClient::new(mesh.node(0).channel());
        let mut waiting = Box::pin(service.lock(LockRequest {
            name: "l".into(),
            lease: lease.id(),
        }));
        timeout(TTL, &mut waiting).await.expect_err("it is held");
        third.release().await.unwrap();
        timeout(TTL, waiting).await.unwrap().unwrap();
        acquire().await.expect_err("the Lock service holds it");
    });
}

#[test]
fn a_lock_neither_breaks_nor_wakes_the_config_around_it() {
    store_sim::test(async {
        let mesh = Mesh::form(1).await;
        let client = mesh.client(0);
        let written = client.keys().put("a/n", "1").await.unwrap();
        let _before = client.lock("a/first").await.unwrap();
        let mut text = client.follow::<Numbers>("a/").await.unwrap();
        let mut json = client.follow::<Numbers>("a/").json_values().await.unwrap();
        assert!(text.revision() >= written && json.revision() >= written);
        client.lock("a/job").await.unwrap().release().await.unwrap();
        let _after = client.lock("a/job").await.unwrap();
        let same = client.keys().put("a/n", "1").await.unwrap();
        for followed in [&mut text, &mut json] {
            timeout(TTL, followed.changed()).await.unwrap_err();
            shows(followed, &[("n", 1)]).await;
            assert_eq!(followed.revision(), same);
        }
        client.keys().put("a/n", "hunter2").await.unwrap();
        let error = until("the error", async || json.error()).await;
        assert!(!format!("{error} {error:?}").contains("hunter2"));
        assert_eq!(json.revision(), same);
    });
}

#[test]
fn one_key_is_followed_without_the_keys_that_start_with_it() {
    store_sim::test(async {
        let mesh = Mesh::form(1).await;
        let client = mesh.client(0);
        let keys = client.keys();
        keys.put("config-old", "{").await.unwrap();
        let followed = client.follow_key::<Option<Numbers>>("config");
        let mut followed = followed.await.unwrap();
        assert_eq!(*followed.current(), None);
        keys.put("config/x", "{").await.unwrap();
        keys.put("config", r#"{"n": 4}"#).await.unwrap();
        timeout(TTL, followed.changed()).await.unwrap();
        assert_eq!(*followed.current(), Some([("n".to_owned(), 4)].into()));
        keys.delete("config").await.unwrap();
        timeout(TTL, followed.changed()).await.unwrap();
        assert_eq!(*followed.current(), None);
    });
}

#[test]
fn a_cache_does_not_start_a_program_of_another_mesh() {
    store_sim::test(async {
        let (mut first, mut second) = (Mesh::form(1).await, Mesh::form(1).await);
        let (own, other, dir) = (first.client(0), second.client(0), testkit::scratch_dir());
        let follow = |client: &Client| client.follow::<Numbers>("a/").cache(dir.path().join("a"));
        let written = own.keys().put("a/n", "4").await.unwrap();
        follow(&own).await.unwrap();
        first.kill(0);
        second.kill(0);
        follow(&other).await.unwrap_err();
        let cached = follow(&own).await.unwrap();
        assert_eq!((cached.current()["n"], cached.revision()), (4, written));
    });
}

#[test]
fn a_put_can_have_a_condition_and_a_ttl() {
    store_sim::test(async {
        let mesh = Mesh::form(1).await;
        let client = mesh.client(0);
        let put = |value| client.keys().put_with("k", value);
        let first = put("1").if_absent().await.unwrap().unwrap();
        assert_eq!(put("2").if_absent().ttl(LONG).await, Ok(None));
        assert!(client.lease_leases().await.unwrap().leases.is_empty());
        let second = put("3").if_revision(first).ttl(TTL).await.unwrap();
        assert_eq!(put("4").if_revision(first).await, Ok(None));
        sleep(TTL / 2).await;
        let entry = client.keys().entry("k").await.unwrap().unwrap();
        assert_eq!(
            (&entry.value[..], Some(entry.mod_revision)),
            (&b"3"[..], second)
        );
        sleep(TTL).await;
        assert_eq!(client.keys().get("k").await, Ok(None));
    });
}

#[test]
fn try_lock_leaves_the_queue_and_never_calls_a_free_lock_busy() {
    store_sim::test(async {
        let mesh = Mesh::form(1).await;
        let client = mesh.client(0);
        let held = client.try_lock("l").await.unwrap().expect("it is free");
        for wait in [Duration::ZERO, LONG] {
            assert!(client.try_lock("l").wait(wait).await.unwrap().is_none());
            assert_eq!(client.keys().list("l/").await.unwrap().len(), 1);
            assert_eq!(client.lease_leases().await.unwrap().leases.len(), 1);
        }
        let waiting = tokio::spawn(client.try_lock("l").wait(LONG).into_future());
        sleep(TTL).await;
        held.release().await.unwrap();
        let next = waiting.await.unwrap().unwrap().expect("it was released");
        next.release().await.unwrap();

        mesh.machine(0).set_paused(true);
        let hung = timeout(2 * LONG, client.try_lock("l")).await;
        hung.expect("the wait is bounded").unwrap_err();
        mesh.machine(0).set_paused(false);
    });
}
