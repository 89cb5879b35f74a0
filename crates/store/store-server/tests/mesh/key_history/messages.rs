//! The message of a commit is replicated state.

use std::time::Duration;

use model::Version;
use serde_json::json;
use store_api::etcdserverpb::DowngradeRequest;
use store_api::etcdserverpb::downgrade_request::DowngradeAction;
use store_api::keyspb::plan_restore_request::Target;
use store_mvcc::KeysOp;
use store_server::request_join;
use store_sim::until;
use tokio::time::sleep;
use tonic::Code;

use super::session::{Session, assert_fails};
use crate::auth::enable_auth;
use crate::harness::{Mesh, NodeSettings};

async fn messages(mesh: &Mesh, index: usize) -> Vec<String> {
    let session = Session::anonymous(mesh.node(index));
    let history = async || session.annotated_history("shop/").await.ok();
    until("a response", history).await.messages
}

#[test]
fn a_message_outlasts_a_snapshot_and_restarts_and_a_downgrade() {
    store_sim::test(async {
        let settings = NodeSettings {
            has_backend: true,
            keep_entries: Some(1),
            ..NodeSettings::default()
        };
        let mut mesh = Mesh::form_with_settings(1, settings).await;
        let session = Session::anonymous(mesh.node(0));
        session.keep("shop/", 3).await;
        let written = session.create(&["other", "shop/a"], "first").await.unwrap();
        assert_eq!(written.keys_without_history, 1);
        session.put("shop/a", "2").await;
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
        let follower = Session::anonymous(mesh.node(new));
        follower.create(&["shop/b"], "forwarded").await.unwrap();
        for index in [new, 0] {
            mesh.kill(index);
            mesh.start_in_place(index).await;
            assert_eq!(messages(&mesh, index).await, ["forwarded", "", "first"]);
        }

        let request = DowngradeRequest {
            action: DowngradeAction::Enable.into(),
            version: Version::CURRENT.previous().unwrap().to_string(),
        };
        mesh.client(0).downgrade(request).await.unwrap();
        let session = Session::anonymous(mesh.node(0));
        session.create(&["shop/c"], "later").await.unwrap();
        mesh.kill(new);
        mesh.start_in_place(new).await;
        for index in [new, 0] {
            let expected = ["later", "forwarded", "", "first"];
            assert_eq!(messages(&mesh, index).await, expected);
        }
        let [first, second] = [0, new].map(|index| mesh.node(index).store.image());
        assert_eq!(first.key_history(), second.key_history());
    });
}

#[test]
fn the_current_value_keeps_its_author_time_and_message_when_earlier_ones_expire() {
    store_sim::test(async {
        let mesh = Mesh::form(1).await;
        let session = Session::anonymous(mesh.node(0));
        let policy = json!({ "prefix": "shop/", "history": { "max_age": 30 } });
        session.set_policy(policy).await;
        session.put("shop/db", "0").await;
        session.put("shop/gone", "0").await;
        session.delete_prefix("shop/").await;
        session.create(&["shop/db"], "why").await.unwrap();
        session.compact().await;
        let written = session.history("shop/db").await.unwrap().changes.remove(0);

        sleep(Duration::from_secs(150)).await;
        let annotated = session.annotated_history("shop/").await.unwrap();
        assert_eq!(annotated.messages, ["why"]);
        let kept = annotated.history.unwrap().changes.remove(0);
        assert_eq!(
            (kept.author, kept.time_ms),
            (written.author, written.time_ms)
        );
    });
}

#[test]
fn a_message_needs_the_permissions_of_its_keys_and_has_a_limit() {
    store_sim::test(async {
        let mesh = Mesh::form(1).await;
        let (root, ann) = enable_auth(mesh.node(0)).await;
        let [root, ann] = [root, ann].map(|token| Session::new(mesh.node(0), &token));
        let longest = "x".repeat(KeysOp::MESSAGE_BYTES_MAX);
        let too_long = root.create(&["shop/a"], &format!("{longest}x")).await;
        assert_fails(too_long, Code::InvalidArgument, "shorten it to 1024");
        let denied = ann.create(&["shop/a"], "why").await;
        assert_fails(denied, Code::PermissionDenied, "denied");
        let written = root.create(&["shop/a"], &longest).await.unwrap();

        let denied = ann.annotated_history("shop/").await;
        assert_fails(denied, Code::PermissionDenied, "denied");
        let target = Target::Revision(written.revision);
        let denied = ann.plan_partly("shop/", target).await;
        assert_fails(denied, Code::PermissionDenied, "denied");
    });
}
