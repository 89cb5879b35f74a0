//! Changes below `/skein/` are admitted one at a time, whichever API they come through.

use std::sync::Arc;
use std::time::Duration;

use model::ConfigRevision;
use store_api::etcdserverpb::compare::{CompareTarget, TargetUnion};
use store_api::etcdserverpb::request_op::Request as Op;
use store_api::etcdserverpb::{Compare, DeleteRangeRequest, PutRequest, RequestOp, TxnRequest};
use store_api::verdict::Proposed;
use store_mvcc::{Caller, Command, Proposal, PutOp};
use store_server::{LeaderDeadline, Limits};
use store_sim::until;
use tokio::task::JoinSet;
use tonic::{Code, Status};

use crate::harness::{Mesh, delete, put};

const WEB: &str = "/skein/config/default/Cluster/web";

#[track_caller]
fn assert_refused(status: &Status, expected: &str) {
    assert_eq!(status.code(), Code::InvalidArgument, "{status}");
    assert!(
        status.message().starts_with("skein: config refused: "),
        "{status}"
    );
    assert!(status.message().contains(expected), "{status}");
    assert_eq!(Proposed::of(status), Some(Proposed::No));
}

fn txn(puts: &[(&str, &str)]) -> TxnRequest {
    let op = |(key, value): &(&str, &str)| RequestOp {
        request: Some(Op::RequestPut(put(key, value))),
    };
    TxnRequest {
        failure: puts.iter().map(op).collect(),
        ..Default::default()
    }
}

#[test]
fn a_rejected_change_leaves_the_store_unchanged() {
    store_sim::test(async {
        let mesh = Mesh::form(1).await;
        let node = mesh.node(0);
        let mut kv = node.kv();
        kv.put(put(WEB, "good")).await.unwrap();
        let before = node.store.image();
        assert_eq!(before.config_revision(), ConfigRevision(1));

        assert_refused(
            &kv.put(put(WEB, "bad")).await.unwrap_err(),
            "endpoints: empty",
        );
        // The branch that would not be taken is validated too.
        let hidden = txn(&[("free", "1"), (WEB, "bad")]);
        assert_refused(&kv.txn(hidden).await.unwrap_err(), "endpoints: empty");
        let leased = PutRequest {
            lease: 3,
            ..put(WEB, "good")
        };
        assert_refused(&kv.put(leased).await.unwrap_err(), "lease");
        let foreign = put("/skein/secret", "x");
        assert_refused(&kv.put(foreign).await.unwrap_err(), "another prefix");
        assert_refused(
            &kv.delete_range(delete("/skein/secret")).await.unwrap_err(),
            "/skein/",
        );

        let after = node.store.image();
        assert_eq!(after.revision(), before.revision());
        assert_eq!(after.config_revision(), before.config_revision());
        assert_eq!(node.value(WEB).unwrap(), "good");
    });
}

#[test]
fn a_compare_with_a_secret_is_rejected_before_it_is_forwarded() {
    store_sim::test(async {
        let mut mesh = Mesh::form(2).await;
        let (leader, follower) = (mesh.leader().await, mesh.follower().await);
        let compare = Compare {
            key: "/skein/config/default/Secret/shop".into(),
            target: CompareTarget::Value.into(),
            target_union: Some(TargetUnion::Value("a private key".into())),
            ..Default::default()
        };
        let request = TxnRequest {
            compare: vec![compare],
            ..txn(&[("free", "1")])
        };
        let refused = mesh.node(leader).kv().txn(request.clone()).await;
        assert_refused(&refused.unwrap_err(), "compare `mod_revision`");
        // Without a leader, only the follower itself can reject it.
        mesh.kill(leader);
        let refused = mesh.node(follower).kv().txn(request).await;
        assert_refused(&refused.unwrap_err(), "compare `mod_revision`");
        assert_eq!(mesh.node(follower).value("free"), None);
    });
}

#[test]
fn accepted_changes_advance_the_config_revision_through_every_api() {
    store_sim::test(async {
        let mesh = Mesh::form(1).await;
        let node = mesh.node(0);
        let mut kv = node.kv();
        kv.put(put(WEB, "1")).await.unwrap();
        kv.txn(txn(&[("free", "1")])).await.unwrap();
        kv.put(put("/skein/endpoints/default/web/1", "10.0.0.1:80"))
            .await
            .unwrap();
        assert_eq!(node.store.image().config_revision(), ConfigRevision(1));
        let everything = DeleteRangeRequest {
            key: "\0".into(),
            range_end: "\0".into(),
            ..Default::default()
        };
        let deleted = kv
            .delete_range(everything)
            .await
            .unwrap()
            .into_inner()
            .deleted;
        assert_eq!(deleted, 2, "an empty transaction branch wrote nothing");
        assert_eq!(node.store.image().config_revision(), ConfigRevision(2));
        assert_eq!(
            node.admission.checks(),
            3,
            "writes outside /skein/ skip admission"
        );
        let written = node
            .server
            .writer()
            .submit(
                &Caller::Anonymous,
                Command::Put(PutOp::new(WEB, "2")),
                LeaderDeadline::internal(&Limits::default()),
            )
            .await
            .unwrap();
        assert_eq!(written.config_revision, ConfigRevision(3));
    });
}

#[test]
fn concurrent_changes_all_succeed() {
    store_sim::test(async {
        let mesh = Mesh::form(1).await;
        let node = mesh.node(0);
        let mut writers = JoinSet::new();
        for n in 0..40 {
            let mut kv = node.kv();
            writers.spawn(async move { kv.put(put(&format!("{WEB}{n}"), "v")).await });
        }
        while let Some(written) = writers.join_next().await {
            written.unwrap().unwrap();
        }
        assert_eq!(node.store.image().config_revision(), ConfigRevision(40));
        assert_eq!(
            node.admission.checks(),
            40,
            "serial admission checks each change once"
        );
    });
}

#[tokio::test(flavor = "multi_thread")]
async fn a_change_admitted_against_a_stale_config_is_admitted_again() {
    let mesh = Mesh::form(1).await;
    let node = mesh.node(0);
    let runtime = tokio::runtime::Handle::current();
    let store = node.store.clone();
    // The config changes during the first check, as if a previous leader's proposal had committed.
    node.admission.on_check(move |image, check| {
        if check == 1 {
            let command = Command::Put(PutOp::new(format!("{WEB}-other"), "v"));
            let config_guard = Some(image.config_revision());
            let proposal = Proposal {
                config_guard,
                ..Proposal::new(command)
            };
            runtime
                .block_on(store.propose(&proposal))
                .unwrap()
                .result
                .unwrap();
        }
    });
    node.kv().put(put(WEB, "mine")).await.unwrap();
    assert_eq!(node.admission.checks(), 2);
    assert_eq!(node.store.image().config_revision(), ConfigRevision(2));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_running_check_holds_the_queue_after_its_caller_is_dropped() {
    let mesh = Mesh::form(1).await;
    let node = mesh.node(0);
    let (release, held) = std::sync::mpsc::channel::<()>();
    let held = parking_lot::Mutex::new(held);
    node.admission
        .on_check(move |_, _| held.lock().recv().unwrap_or(()));
    let mut kv = node.kv();
    let first = tokio::spawn(async move { kv.put(put(WEB, "1")).await });
    let has_started = async || (node.admission.checks() == 1).then_some(());
    until("the first check to start", has_started).await;
    first.abort();
    let mut kv = node.kv();
    let mut second = tokio::spawn(async move { kv.put(put(WEB, "2")).await });
    let overtakes = tokio::time::timeout(Duration::from_millis(300), &mut second).await;
    let checks = node.admission.checks();
    drop(release);
    assert!(overtakes.is_err() && checks == 1, "{overtakes:?}");
    second.await.unwrap().unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_change_fails_as_not_proposed_if_the_config_keeps_changing() {
    let mesh = Mesh::form(1).await;
    let node = mesh.node(0);
    let runtime = tokio::runtime::Handle::current();
    let store = node.store.clone();
    node.admission.on_check(move |image, check| {
        let command = Command::Put(PutOp::new(format!("{WEB}-{check}"), "v"));
        let proposal = Proposal {
            config_guard: Some(image.config_revision()),
            ..Proposal::new(command)
        };
        runtime
            .block_on(store.propose(&proposal))
            .unwrap()
            .result
            .unwrap();
    });
    let error = node.kv().put(put(WEB, "mine")).await.unwrap_err();
    assert_eq!(error.code(), Code::ResourceExhausted);
    assert_eq!(Proposed::of(&error), Some(Proposed::No));
    assert_eq!(node.value(WEB), None);
}

#[test]
fn a_panic_in_admission_rejects_the_change_and_the_queue_continues() {
    store_sim::test(async {
        let mesh = Mesh::form(1).await;
        let node = mesh.node(0);
        let panics = Arc::new(std::sync::atomic::AtomicBool::new(true));
        node.admission.on_check(move |_, _| {
            assert!(
                !panics.swap(false, std::sync::atomic::Ordering::SeqCst),
                "a deliberate panic in a check"
            );
        });
        let error = node.kv().put(put(WEB, "1")).await.unwrap_err();
        assert_eq!(
            (error.code(), Proposed::of(&error)),
            (Code::Internal, Some(Proposed::No))
        );
        assert_eq!(node.value(WEB), None);
        node.kv().put(put(WEB, "2")).await.unwrap();
    });
}

#[tokio::test(flavor = "multi_thread")]
async fn a_burst_of_registrations_waits_and_delays_no_config_change() {
    let mesh = Mesh::form(1).await;
    let node = mesh.node(0);
    let (release, held) = std::sync::mpsc::channel::<()>();
    let held = parking_lot::Mutex::new(held);
    node.admission.on_check(move |_, check| {
        if check == 1 {
            held.lock().recv().unwrap_or(());
        }
    });
    let mut burst = JoinSet::new();
    for n in 0..1_000 {
        let (writer, key) = (
            node.server.writer(),
            format!("/skein/endpoints/default/web/{n}"),
        );
        let command = Command::Put(PutOp::new(key, "10.0.0.1:80"));
        let deadline = LeaderDeadline::internal(&Limits::default());
        burst.spawn(async move { writer.submit(&Caller::Anonymous, command, deadline).await });
    }
    let has_started = async || (node.admission.checks() == 1).then_some(());
    until("the first check to start", has_started).await;
    node.kv().put(put(WEB, "1")).await.unwrap();
    drop(release);
    for written in burst.join_all().await {
        written.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slow_check_delays_no_other_change() {
    let mesh = Mesh::form(1).await;
    let node = mesh.node(0);
    let (release, held) = std::sync::mpsc::channel::<()>();
    let held = parking_lot::Mutex::new(held);
    node.admission.on_check(move |_, check| {
        if check == 1 {
            held.lock().recv().unwrap_or(());
        }
    });
    let mut kv = node.kv();
    let slow = tokio::spawn(async move { kv.put(put(WEB, "slow")).await });
    let has_started = async || (node.admission.checks() == 1).then_some(());
    until("the slow check to start", has_started).await;
    node.kv().put(put(WEB, "1")).await.unwrap();
    let checks = node.admission.checks();
    drop(release);
    slow.await.unwrap().unwrap();
    assert_eq!(node.admission.checks(), checks + 1, "it is checked again");
}
