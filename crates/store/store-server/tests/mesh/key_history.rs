//! The history that a `KeyPolicy` keeps: what it records, and how long it lasts.

mod access;
mod limits;
mod messages;
mod previews;
mod restores;
mod session;

use std::time::Duration;

use model::Version;
use serde_json::json;
use store_api::etcdserverpb::WatchCreateRequest;
use store_api::keyspb::plan_restore_request::Target;
use store_server::request_join;
use store_sim::{Flow, network, until};
use tokio::time::sleep;
use tonic::Code;

use self::session::{Session, assert_fails, policy_key};
use crate::auth::{ANN, authenticate, enable_auth};
use crate::harness::{Mesh, NodeSettings};

#[test]
fn a_forwarded_write_has_its_client_as_the_author() {
    store_sim::test(async {
        let mesh = Mesh::form(3).await;
        let follower = mesh.node(mesh.follower().await);
        let anonymous = Session::anonymous(follower);
        anonymous.put("b/db", "before the policy").await;
        anonymous.keep("b/", 5).await;
        let target = Target::Revision(anonymous.put("b/db", "1").await);
        let (root, ann) = enable_auth(follower).await;
        Session::new(follower, &ann).delete_prefix("b/").await;
        let root = Session::new(follower, &root);
        root.restore("b/", target).await.unwrap();
        root.compact().await;

        let history = root.history("b/").await.unwrap();
        let authors = Vec::from_iter(history.changes.iter().map(|it| it.author.as_str()));
        let address = format!("anonymous@{}", store_sim::CLIENT);
        assert_eq!(authors, ["root", "ann", address.as_str(), ""]);
        assert_eq!(history.policy, "shop");
        for node in mesh.running() {
            let ann = Session::new(node, &authenticate(node, ANN).await.unwrap());
            assert_eq!(ann.history("b/").await.unwrap().changes, history.changes);
        }
    });
}

#[test]
fn a_write_has_its_author_although_the_follower_lacks_the_policy() {
    store_sim::test(async {
        let mesh = Mesh::form(3).await;
        let (leader, follower) = (mesh.leader().await, mesh.follower().await);
        let (current, lagging) = (
            Session::anonymous(mesh.node(leader)),
            Session::anonymous(mesh.node(follower)),
        );
        current.keep("a/", 5).await;
        lagging.put("a/db", "1").await;
        let (from, to) = (mesh.machine(leader).ip(), mesh.machine(follower).ip());
        network().change(from, to, |link| link.requests = Flow::Held);
        current.keep("b/", 5).await;
        lagging.put("b/db", "1").await;

        let changes = current.history("b/").await.unwrap().changes;
        let authors = Vec::from_iter(changes.into_iter().map(|it| it.author));
        assert_eq!(authors, [format!("anonymous@{}", store_sim::CLIENT)]);
    });
}

#[test]
fn history_reaches_a_new_member_in_a_snapshot_and_outlasts_restarts() {
    for has_backend in [false, true] {
        store_sim::test(async {
            let settings = NodeSettings {
                has_backend,
                keep_entries: Some(1),
                ..NodeSettings::default()
            };
            let mut mesh = Mesh::form_with_settings(1, settings).await;
            let session = Session::anonymous(mesh.node(0));
            session.keep("shop/", 3).await;
            for value in ["1", "2", "3", "4"] {
                session.put("shop/db", value).await;
            }
            session.delete_prefix("shop/").await;
            session.compact().await;
            mesh.node(0).store.snapshot().await;
            until("the log to be purged", async || {
                (mesh.node(0).store.status().purged > 0).then_some(())
            })
            .await;
            let new = mesh.add("new").await;
            let (seeds, member) = ([mesh.node(0).peer.to_string()], mesh.node(new).member());
            request_join(None, &seeds, &member, Version::CURRENT, None)
                .await
                .unwrap();
            mesh.settle().await;
            // The new member must also know the policy, to record this.
            session.put("shop/db", "5").await;
            session.compact().await;
            assert_eq!(session.values("shop/db").await, ["5", "4", "3"]);

            let expected = session.history("shop/").await.unwrap().changes;
            for restarted in [None, Some(new), Some(0)] {
                if let Some(index) = restarted {
                    mesh.kill(index);
                    mesh.start_in_place(index).await;
                }
                let session = Session::anonymous(mesh.node(restarted.unwrap_or(new)));
                let history =
                    until("a response", async || session.history("shop/").await.ok()).await;
                assert_eq!(history.changes, expected, "restarted: {restarted:?}");
            }
        });
    }
}

#[test]
fn history_takes_no_revision_and_causes_no_event() {
    store_sim::test(async {
        let mesh = Mesh::form(1).await;
        let session = Session::anonymous(mesh.node(0));
        session.keep("shop/", 1).await;
        let first = session.put("shop/db", "1").await;
        let mut watcher = mesh.client(0).watch(WatchCreateRequest {
            key: "\0".into(),
            range_end: "\0".into(),
            start_revision: first,
            ..Default::default()
        });
        session.put("shop/db", "2").await;
        session.delete_prefix("shop/").await;
        assert_eq!(session.put("shop/db", "3").await, first + 3);
        let mut revisions = Vec::new();
        while revisions.last() != Some(&3) {
            let events = watcher.next().await.unwrap().events;
            revisions.extend(
                events
                    .into_iter()
                    .map(|it| it.kv.unwrap().mod_revision - first),
            );
        }
        assert_eq!(revisions, [0, 1, 2, 3]);
        let keys = mesh.client(0).keys().list("").await.unwrap();
        assert_eq!(keys.len(), 2, "only the policy and the key: {keys:?}");
    });
}

#[test]
fn a_value_expires_max_age_after_it_was_replaced() {
    store_sim::test(async {
        let mesh = Mesh::form(1).await;
        let session = Session::anonymous(mesh.node(0));
        let history = json!({ "versions": 5, "max_age": 90 });
        session
            .set_policy(json!({ "prefix": "shop/", "history": history }))
            .await;
        session.put("shop/late", "1").await;
        let target = Target::Revision(session.put("shop/early", "1").await);
        session.put("shop/early", "2").await;
        sleep(Duration::from_secs(80)).await;
        session.put("shop/late", "2").await;
        let revision = session.compact().await;
        assert_eq!(session.values("shop/early").await, ["2", "1"]);

        // Ages are checked once a minute.
        sleep(Duration::from_secs(80)).await;
        assert_eq!(session.values("shop/early").await, ["2"]);
        assert_eq!(session.values("shop/late").await, ["2", "1"]);
        assert_fails(
            session.plan("shop/", target).await,
            Code::FailedPrecondition,
            "the history",
        );
        assert_eq!(mesh.node(0).store.image().revision(), revision);
    });
}

#[test]
fn a_shorter_max_age_applies_at_the_next_check() {
    store_sim::test(async {
        let mesh = Mesh::form(1).await;
        let session = Session::anonymous(mesh.node(0));
        let policy = |max_age: u64| json!({ "prefix": "shop/", "history": { "max_age": max_age } });
        session.set_policy(policy(86_400)).await;
        session.put("shop/db", "1").await;
        session.put("shop/db", "2").await;
        session.compact().await;
        sleep(Duration::from_secs(150)).await;
        assert_eq!(session.values("shop/db").await, ["2", "1"]);

        session.set_policy(policy(140)).await;
        sleep(Duration::from_secs(61)).await;
        assert_eq!(session.values("shop/db").await, ["2"]);
    });
}

#[test]
fn the_history_of_a_deleted_policy_continues() {
    store_sim::test(async {
        let mesh = Mesh::form(1).await;
        let session = Session::anonymous(mesh.node(0));
        session.keep("shop/", 5).await;
        session.put("shop/db", "1").await;
        session.delete_prefix(&policy_key()).await;
        session.put("shop/db", "2").await;
        session.put("shop/db", "3").await;
        session.compact().await;
        assert_eq!(session.values("shop/db").await, ["3", "2", "1"]);
        assert_ne!(session.usage().await.key_history_bytes, 0);
    });
}
