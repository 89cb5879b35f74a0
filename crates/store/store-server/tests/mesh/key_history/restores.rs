//! Restores bring back a whole prefix in one revision, or write nothing, unless keys may be skipped.

use std::time::Duration;

use store_api::keyspb::plan_restore_request::Target;
use tokio::time::sleep;
use tonic::Code;

use super::session::{Session, assert_fails};
use crate::harness::Mesh;

#[test]
fn a_commit_fails_if_the_prefix_has_changed_since_the_plan() {
    store_sim::test(async {
        let mesh = Mesh::form(2).await;
        let session = Session::anonymous(mesh.node(mesh.follower().await));
        session.keep("shop/", 20).await;
        for (key, value, named) in [
            ("shop/planned", Some("2"), "`shop/planned`"),
            ("shop/planned", None, "`shop/planned`"),
            ("shop/other", Some("2"), "`shop/other`"),
            ("shop/new", Some("1"), "`shop/new`"),
            // Only the number of keys shows this one.
            ("shop/other", None, "has changed since the preview"),
        ] {
            session.put("shop/other", "1").await;
            let target = Target::Revision(session.put("shop/planned", "1").await);
            session.put("shop/planned", "2").await;
            let plan = session.plan("shop/", target).await.unwrap();
            match value {
                Some(value) => session.put(key, value).await,
                None => session.delete_prefix(key).await,
            };
            let revision = session.compact().await;
            assert_fails(
                session.commit(plan.commit.unwrap()).await,
                Code::FailedPrecondition,
                named,
            );
            assert_eq!(session.put("next", "").await, revision + 1);
        }
    });
}

#[test]
fn a_restore_leaves_locks_alone_and_can_be_undone() {
    store_sim::test(async {
        let mesh = Mesh::form(1).await;
        let node = mesh.node(0);
        let session = Session::anonymous(node);
        session.keep("shop/", 5).await;
        session.put("shop/leased", "1").await;
        let target = Target::Revision(session.put("shop/old", "1").await);
        session.delete_prefix("shop/old").await;
        session.put("shop/new", "2").await;
        session.lock("shop/leased").await;
        let plan = session.plan("shop/", target).await.unwrap();
        assert_eq!(plan.leased, ["shop/leased"]);
        session.lock("shop/lock/1").await;
        let before = session.compact().await;

        let keys = ["shop/old", "shop/new", "shop/leased", "shop/lock/1"];
        let values = || keys.map(|key| node.value(key).unwrap_or_else(|| "absent".into()));
        assert_eq!(
            session.commit(plan.commit.unwrap()).await.unwrap(),
            before + 1
        );
        assert_eq!(values(), ["1", "absent", "", ""]);
        assert!(
            session
                .history("shop/lock/")
                .await
                .unwrap()
                .changes
                .is_empty()
        );
        session.compact().await;
        session
            .restore("shop/", Target::Revision(before))
            .await
            .unwrap();
        assert_eq!(values(), ["absent", "2", "", ""]);
    });
}

#[test]
fn a_time_selects_the_last_change_up_to_it() {
    store_sim::test(async {
        let mesh = Mesh::form(1).await;
        let session = Session::anonymous(mesh.node(0));
        session.keep("shop/", 20).await;
        for value in ["1", "2", "3"] {
            session.put("shop/db", value).await;
            sleep(Duration::from_secs(2)).await;
        }
        session.compact().await;
        let second = session.history("shop/db").await.unwrap().changes[1].time_ms;
        for (time, value) in [(second, "2"), (second - 1, "1"), (second + 1_000, "2")] {
            session
                .restore("shop/", Target::TimeMs(time))
                .await
                .unwrap();
            assert_eq!(mesh.node(0).value("shop/db").unwrap(), value);
        }
        let early = session
            .plan("shop/", Target::TimeMs(second - 3_600_000))
            .await;
        assert_fails(early, Code::FailedPrecondition, "goes back only to");
    });
}

#[test]
fn a_plan_names_the_keys_that_the_history_lacks() {
    store_sim::test(async {
        let mesh = Mesh::form(1).await;
        let session = Session::anonymous(mesh.node(0));
        session.keep("shop/", 1).await;
        session.put("shop/a", "1").await;
        session.put("shop/b", "1").await;
        let target = Target::Revision(session.put("shop/c", "1").await);
        session.put("shop/a", "2").await;
        session.put("shop/c", "2").await;
        session.delete_prefix("shop/").await;
        session
            .plan("shop/", target)
            .await
            .expect("the store still has the revisions");
        session.compact().await;
        assert_fails(
            session.plan("shop/", target).await,
            Code::FailedPrecondition,
            "`shop/a`, `shop/c`",
        );
        session.restore("shop/b", target).await.unwrap();
        assert_eq!(mesh.node(0).value("shop/b").unwrap(), "1");
    });
}

#[test]
fn without_a_policy_a_restore_reaches_back_to_the_compaction() {
    store_sim::test(async {
        let mesh = Mesh::form(1).await;
        let session = Session::anonymous(mesh.node(0));
        let target = Target::Revision(session.put("shop/db", "1").await);
        session.delete_prefix("shop/").await;
        session.restore("shop/", target).await.unwrap();
        assert_eq!(mesh.node(0).value("shop/db").unwrap(), "1");
        let compacted = session.compact().await;
        assert_eq!(
            session.history("shop/").await.unwrap().oldest_revision,
            compacted
        );
        assert_fails(
            session.plan("shop/", target).await,
            Code::FailedPrecondition,
            "goes back only to",
        );
        assert_eq!(session.usage().await.key_history_bytes, 0);
    });
}

#[test]
fn a_partial_restore_skips_a_busy_key_although_it_keeps_changing() {
    store_sim::test(async {
        let mesh = Mesh::form(1).await;
        let (node, session) = (mesh.node(0), Session::anonymous(mesh.node(0)));
        session.keep("shop/", 2).await;
        session.put("shop/busy", "0").await;
        let target = Target::Revision(session.put("shop/db", "1").await);
        session.delete_prefix("shop/db").await;
        let mut revisions = Vec::new();
        for value in ["1", "2", "3", "4"] {
            revisions.push(session.put("shop/busy", value).await);
        }
        let history = session.annotated_history("shop/").await.unwrap();
        assert_eq!(history.restorable_revision, 1, "nothing is compacted");
        session.compact().await;

        let history = session.annotated_history("shop/").await.unwrap();
        assert_eq!(history.restorable_revision, revisions[1]);
        let plan = async |revision| session.plan("shop/", Target::Revision(revision)).await;
        plan(revisions[1]).await.unwrap();
        let refused = plan(revisions[1] - 1).await;
        assert_fails(refused, Code::FailedPrecondition, "--skip-missing");

        let partial = session.plan_partly("shop/", target).await.unwrap();
        assert_eq!(partial.missing, ["shop/busy"]);
        assert_eq!((partial.missing_count, partial.forgotten_revision), (1, 0));
        let commit = partial.plan.unwrap().commit.unwrap();
        session.put("shop/busy", "5").await;
        session.commit(commit.clone()).await.unwrap();
        assert_eq!(node.value("shop/db").unwrap(), "1");
        assert_eq!(node.value("shop/busy").unwrap(), "5");
        let again = session.commit(commit).await;
        assert_fails(again, Code::FailedPrecondition, "`shop/db`");
    });
}

#[test]
fn a_time_uses_the_stored_revisions_only_where_they_leave_no_doubt() {
    store_sim::test(async {
        let mesh = Mesh::form(1).await;
        let session = Session::anonymous(mesh.node(0));
        session.keep("shop/", 2).await;
        let writes = [("busy", "1"), ("busy", "2"), ("db", "1"), ("db", "2")];
        let later = ["3", "4", "5", "6"].map(|value| ("busy", value));
        for (key, value) in writes.into_iter().chain(later) {
            session.put(&format!("shop/{key}"), value).await;
            session.put("elsewhere", value).await;
            sleep(Duration::from_secs(2)).await;
        }
        let changes = session.history("shop/db").await.unwrap().changes;
        let (second, first) = (changes[0].time_ms, changes[1].time_ms);
        let values = async |time_ms| {
            let plan = session.plan("shop/", Target::TimeMs(time_ms)).await?;
            let writes = plan.commit.unwrap().writes.into_iter();
            Ok(Vec::from_iter(writes.map(|it| it.value.unwrap())))
        };
        assert_eq!(values(first + 1_000).await.unwrap(), ["2", "1"]);
        assert_eq!(values(second).await.unwrap(), ["2"]);
        // The time of the value 3 was dropped.
        let doubtful = values(second + 1_000).await;
        assert_fails(doubtful, Code::FailedPrecondition, "`shop/busy`");
        session.compact().await;
        assert_fails(
            values(second).await,
            Code::FailedPrecondition,
            "`shop/busy`",
        );
    });
}
