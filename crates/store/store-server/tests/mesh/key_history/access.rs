//! Which users may read, restore and erase history, and set policies.

use model::CONFIG_PREFIX;
use store_api::authpb::permission::Type;
use store_api::etcdserverpb::{DeleteRangeRequest, RangeRequest};
use store_api::keyspb::plan_restore_request::Target;
use store_api::keyspb::{CommitRequest, EraseRequest, Unchanged, Write};
use store_client::prefix_end;
use tonic::Code;

use super::session::{Session, assert_fails, policy_key};
use crate::auth::{allow, assert_denied, enable_auth, grant, with_token};
use crate::harness::{Mesh, delete, get, put};

fn create(keys: &[&str]) -> CommitRequest {
    let writes = keys.iter().map(|key| Write {
        key: (*key).to_owned().into(),
        value: Some("{}".into()),
        mod_revision: 0,
    });
    CommitRequest {
        writes: writes.collect(),
        ..Default::default()
    }
}

#[test]
fn history_plans_and_commits_need_permission_to_read() {
    store_sim::test(async {
        let mesh = Mesh::form(2).await;
        let node = mesh.node(mesh.follower().await);
        let (root, ann) = enable_auth(node).await;
        let (root, ann) = (Session::new(node, &root), Session::new(node, &ann));
        root.keep("", 5).await;
        let revision = root.compact().await;
        let target = Target::Revision(revision);
        for key in ["r/a", "w/a", "b/a"] {
            root.put(key, "1").await;
        }
        for key in ["r/a", "r/", "b/"] {
            assert_eq!(ann.values(key).await, ["1"]);
            ann.plan(key, target).await.unwrap();
        }
        for key in ["w/a", "w/", "missing", ""] {
            assert_denied(ann.history(key).await);
            assert_denied(ann.plan(key, target).await);
        }
        assert_denied(ann.restore("r/", target).await);
        // A conflict would reveal that a key exists, or when it has changed.
        assert_denied(ann.commit(create(&["b/new", "w/a"])).await);
        let unchanged = Some(Unchanged {
            prefix: "w/".into(),
            revision,
            count: 0,
        });
        assert_denied(
            ann.commit(CommitRequest {
                unchanged,
                ..create(&["b/new"])
            })
            .await,
        );
        assert_eq!(ann.restore("b/", target).await.unwrap(), revision + 4);
    });
}

#[test]
fn only_root_erases_a_value_and_no_read_returns_it_afterwards() {
    store_sim::test(async {
        let mesh = Mesh::form(2).await;
        let node = mesh.node(mesh.follower().await);
        let (root, token) = enable_auth(node).await;
        let (root, ann) = (Session::new(node, &root), Session::new(node, &token));
        root.keep("b/", 5).await;
        ann.put("b/db", "1").await;
        let revision = ann.put("b/db", "leaked").await;
        ann.put("b/db", "3").await;
        let request = |dry_run| EraseRequest {
            key: "b/db".into(),
            revision,
            dry_run,
        };
        assert_denied(ann.erase(request(true)).await);
        assert_denied(ann.erase(request(false)).await);
        assert_eq!(root.erase(request(true)).await.unwrap(), [revision]);
        assert_eq!(ann.values("b/db").await, ["3", "leaked", "1"]);

        assert_eq!(root.erase(request(false)).await.unwrap(), [revision]);
        assert_eq!(ann.values("b/db").await, ["3", "1"]);
        let plan = ann.plan("b/", Target::Revision(revision)).await;
        assert_fails(plan, Code::FailedPrecondition, "`b/db`");
        let past = with_token(
            &token,
            RangeRequest {
                revision,
                ..get("b/db")
            },
        );
        assert_fails(node.kv().range(past).await, Code::OutOfRange, "compacted");
    });
}

#[test]
fn permission_to_write_config_does_not_cover_policies() {
    store_sim::test(async {
        let mesh = Mesh::form(1).await;
        let (node, key) = (mesh.node(0), policy_key());
        let (root, token) = enable_auth(node).await;
        allow(node, &root, Type::Readwrite, CONFIG_PREFIX)
            .await
            .unwrap();
        grant(node, &root, "ann", CONFIG_PREFIX).await.unwrap();
        let ann = Session::new(node, &token);
        ann.commit(create(&[key.as_str()])).await.unwrap_err();
        Session::new(node, &root).keep("b/", 5).await;
        let revision = ann.put("/skein/config/default/Cluster/web", "{}").await;

        let changed = with_token(&token, put(&key, r#"{"prefix":"other/"}"#));
        assert_fails(node.kv().put(changed).await, Code::PermissionDenied, "");
        let all = DeleteRangeRequest {
            range_end: prefix_end(CONFIG_PREFIX.as_bytes()),
            ..delete(CONFIG_PREFIX)
        };
        for request in [delete(&key), all] {
            let deleted = node.kv().delete_range(with_token(&token, request)).await;
            assert_fails(deleted, Code::PermissionDenied, "");
        }
        assert_eq!(node.store.image().revision(), revision);
    });
}
