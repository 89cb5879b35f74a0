//! What a policy refuses, and how applications, history and config share the quota.

use std::time::Duration;

use model::KEY_POLICY_PREFIX;
use serde_json::json;
use store_api::authpb::permission::Type;
use store_api::errors;
use store_api::etcdserverpb::lease_client::LeaseClient;
use store_api::etcdserverpb::request_op::Request as Op;
use store_api::etcdserverpb::{LeaseGrantRequest, RequestOp, TxnRequest};
use store_api::keyspb::plan_restore_request::Target;
use store_server::Limits;
use store_sim::until;
use tonic::Code;

use super::session::{Session, assert_fails};
use crate::auth::{allow, assert_same, enable_auth, grant, with_token};
use crate::harness::{Mesh, put};

const QUOTA: u64 = 400_000;
const WEB: &str = "/skein/config/default/Cluster/web";

async fn small_mesh() -> Mesh {
    let limits = Limits {
        quota_bytes: QUOTA,
        ..Limits::default()
    };
    Mesh::form_with(2, limits).await
}

fn txn(operations: impl IntoIterator<Item = Op>) -> TxnRequest {
    let success = operations
        .into_iter()
        .map(|it| RequestOp { request: Some(it) });
    TxnRequest {
        success: success.collect(),
        ..Default::default()
    }
}

/// Writes `outer`, and `inner` in a nested transaction.
fn nested(outer: &str, inner: &str, value: &str) -> TxnRequest {
    let inner = txn([Op::RequestPut(put(inner, value))]);
    txn([Op::RequestPut(put(outer, value)), Op::RequestTxn(inner)])
}

#[test]
fn a_broken_value_is_refused_in_every_kind_of_write() {
    store_sim::test(async {
        let mesh = Mesh::form(2).await;
        let session = Session::anonymous(mesh.node(0));
        let broken = Target::Revision(session.put("shop/db", "{").await);
        session
            .set_policy(json!({ "prefix": "shop/", "format": "json" }))
            .await;
        let revision = session.put("shop/db", "{}").await;
        let problem = serde_json::from_str::<serde_json::Value>("{").unwrap_err();
        let text = format!("skein: KeyPolicy/shop refuses `shop/db`: {problem}");
        for node in mesh.running() {
            assert_fails(
                node.kv().put(put("shop/db", "{")).await,
                Code::InvalidArgument,
                &text,
            );
            let taken = nested("free", "shop/db", "{");
            let not_taken = TxnRequest {
                failure: taken.success.clone(),
                ..Default::default()
            };
            for request in [taken, not_taken, nested(WEB, "shop/db", "{")] {
                assert_fails(node.kv().txn(request).await, Code::InvalidArgument, &text);
            }
            let restored = Session::anonymous(node).restore("shop/", broken).await;
            assert_fails(restored, Code::InvalidArgument, &text);
            assert_fails(
                node.kv().put(put("shop/db", "")).await,
                Code::InvalidArgument,
                "refuses",
            );
        }
        assert_eq!(session.put("shopping", "{").await, revision + 1);
        session.lock("shop/lock/1").await;
    });
}

/// A restarted member applies its log only once an entry of the new term is committed.
#[test]
fn a_new_leader_refuses_a_broken_value_before_it_has_applied_the_policy() {
    store_sim::test(async {
        let mut mesh = Mesh::form(3).await;
        Session::anonymous(mesh.node(0))
            .set_policy(json!({ "prefix": "shop/", "format": "json" }))
            .await;
        (0..3).for_each(|index| mesh.kill(index));
        for index in 0..3 {
            mesh.start_in_place(index).await;
            let disk = mesh.machine(index).disk();
            disk.set_latency(Duration::from_millis(400));
        }
        let leader = mesh.node(mesh.leader().await);
        assert!(leader.store.image().key_policies().is_empty());
        let written = leader.kv().put(put("shop/db", "{")).await;
        assert_fails(written, Code::InvalidArgument, "refuses `shop/db`");
    });
}

#[test]
fn max_size_refuses_only_writes_that_grow_the_prefix_past_it() {
    store_sim::test(async {
        let mesh = Mesh::form(2).await;
        let node = mesh.node(mesh.follower().await);
        let (session, value) = (Session::anonymous(node), "v".repeat(4_000));
        let text = "skein: KeyPolicy/shop limits `shop/` to ";
        session.put("shop/a", &value).await;
        session
            .set_policy(json!({ "prefix": "shop/", "max_size": 10_000 }))
            .await;
        // Each of the two would fit.
        let both = node.kv().txn(nested("shop/b", "shop/c", &value)).await;
        assert_fails(both, Code::ResourceExhausted, text);
        node.kv()
            .txn(nested("free", "shop/c", &value))
            .await
            .unwrap();

        session
            .set_policy(json!({ "prefix": "shop/", "max_size": 5_000 }))
            .await;
        assert_fails(
            node.kv().put(put("shop/b", "")).await,
            Code::ResourceExhausted,
            text,
        );
        session.put("shop/a", &value).await;
        session.delete_prefix("shop/c").await;
        session.put("shop/b", "").await;
    });
}

#[test]
fn history_gives_way_before_a_write_is_refused() {
    store_sim::test(async {
        let mesh = small_mesh().await;
        let session = Session::anonymous(mesh.node(mesh.follower().await));
        session.keep("shop/", 1_000).await;
        let value = |number: usize| format!("{number:10000}");
        for number in 0..60 {
            session.put("shop/db", &value(number)).await;
            // Otherwise the store's own revisions would fill the quota.
            session.compact().await;
        }
        for number in 0..28 {
            session.put(&format!("live/{number}"), &value(number)).await;
        }
        until("the history to be trimmed", async || {
            let usage = session.usage().await;
            (usage.key_history_bytes <= (QUOTA - usage.live_bytes) / 8 * 7).then_some(())
        })
        .await;
        let kept = session.values("shop/db").await;
        assert!((2..10).contains(&kept.len()), "{}", kept.len());
        assert!(
            kept.iter()
                .zip((0..60).rev())
                .all(|(kept, number)| *kept == value(number)),
            "the newest are kept"
        );
    });
}

#[test]
fn a_flood_loses_its_own_history_and_is_reported_once() {
    // Under another policy or the same one; a few large values or many small keys.
    for (flooded, keys, bytes) in [
        ("logs/", 1, 40_000),
        ("shop/tmp/", 1, 40_000),
        ("shop/tmp/", 100, 1),
    ] {
        store_sim::test(async move {
            let mesh = small_mesh().await;
            let leader = mesh.node(mesh.leader().await);
            let mut losses = leader.server.history_losses();
            let session = Session::anonymous(leader);
            let logs = json!({ "prefix": "logs/", "history": {} }).to_string();
            session
                .put(&format!("{KEY_POLICY_PREFIX}logs"), &logs)
                .await;
            session.keep("shop/", 20).await;
            let good = Target::Revision(session.put("shop/db/host", "good").await);
            session.put("shop/db/host", "bad").await;

            for batch in 0.. {
                let write = |key| put(&format!("{flooded}{batch}.{key}"), &"v".repeat(bytes));
                let request = txn((0..keys).map(write).map(Op::RequestPut));
                if let Err(status) = leader.kv().txn(request).await {
                    assert_same(&status, &errors::no_space());
                    break;
                }
            }
            until("the history to shrink to its floor", async || {
                (session.usage().await.key_history_bytes <= QUOTA / 30).then_some(())
            })
            .await;
            session.delete_prefix(flooded).await;
            // The tombstones of that delete can be compacted only after another write.
            for key in ["a", "b"] {
                until("space", async || leader.kv().put(put(key, "")).await.ok()).await;
            }
            session.compact().await;

            assert_eq!(session.values("shop/db/host").await, ["bad", "good"]);
            session.restore("shop/db/", good).await.unwrap();
            assert_eq!(session.values("shop/db/host").await[0], "good");
            assert_eq!(losses.try_recv().unwrap(), flooded);
            assert!(losses.is_empty());
        });
    }
}

#[test]
fn only_the_initial_policy_keeps_within_a_small_share_even_once_it_is_deleted() {
    for (is_initial, is_deleted) in [(true, false), (true, true), (false, false)] {
        store_sim::test(async move {
            let mesh = small_mesh().await;
            let session = Session::anonymous(mesh.node(mesh.leader().await));
            let all = json!({ "prefix": "", "history": {}, "is_initial": is_initial });
            let key = format!("{KEY_POLICY_PREFIX}all-keys");
            session.put(&key, &all.to_string()).await;
            session.keep("shop/", 20).await;
            let history_bytes = async || session.usage().await.key_history_bytes;
            for number in 0..20 {
                session.put("shop/a", &format!("{number:1000}")).await;
            }
            let of_shop = history_bytes().await;
            assert!(of_shop > QUOTA / 32);
            session.put("app/db", "good").await;
            session.put("app/db", "bad").await;
            tokio::time::sleep(Duration::from_secs(1)).await;
            if is_deleted {
                session.delete_prefix(&key).await;
            }
            for number in 0..200 {
                let key = format!("tmp/{}", number % 20);
                session.put(&key, &format!("{number:200}")).await;
            }
            tokio::time::sleep(Duration::from_secs(2)).await;

            assert_eq!(history_bytes().await - of_shop <= QUOTA / 32, is_initial);
            session.compact().await;
            assert_eq!(session.values("shop/a").await.len(), 20);
            assert_eq!(session.values("app/db").await, ["bad", "good"]);
        });
    }
}

#[test]
fn config_and_users_can_grow_while_applications_fill_the_quota() {
    store_sim::test(async {
        let mesh = small_mesh().await;
        let node = mesh.node(mesh.follower().await);
        let (session, full) = (Session::anonymous(node), errors::no_space());
        session.put("shop/large", &"v".repeat(400_000)).await;
        for key in ["shop/new", "/skein/keys/default/web/new"] {
            assert_same(&node.kv().put(put(key, "{}")).await.unwrap_err(), &full);
        }
        for request in [nested(WEB, "shop/new", "{}"), nested("shop/new", WEB, "{}")] {
            assert_same(&node.kv().txn(request).await.unwrap_err(), &full);
        }
        session.put(WEB, "{}").await;
        session.keep("shop/", 5).await;
        let (root, _) = enable_auth(node).await;

        // Their own limit is a quarter of the quota.
        let (value, mut accepted) = ("v".repeat(20_000), 0);
        for number in 0..8 {
            let request = with_token(&root, put(&format!("{WEB}{number}"), &value));
            match node.kv().put(request).await {
                Ok(_) => accepted += 1,
                Err(status) => assert_same(&status, &full),
            }
        }
        assert!((4..=5).contains(&accepted), "{accepted}");
    });
}

#[test]
fn a_full_store_grants_leases_only_to_users_that_may_register_endpoints() {
    store_sim::test(async {
        let mesh = small_mesh().await;
        let node = mesh.node(mesh.follower().await);
        let large = put("shop/large", &"v".repeat(400_000));
        node.kv().put(large).await.unwrap();
        let (root, ann) = enable_auth(node).await;
        let lease = async || {
            let request = with_token(&ann, LeaseGrantRequest { id: 0, ttl: 60 });
            LeaseClient::new(node.channel()).lease_grant(request).await
        };
        for (kind, prefix) in [
            (Type::Read, "/skein/endpoints/"),
            (Type::Write, "/skein/endpoints/shop/"),
        ] {
            assert_same(&lease().await.unwrap_err(), &errors::no_space());
            allow(node, &root, kind, prefix).await.unwrap();
            grant(node, &root, "ann", prefix).await.unwrap();
        }
        lease().await.unwrap();
    });
}
