//! The `Import` service, and what other clients see during and after an import.

use std::time::Duration;

use store_api::errors;
use store_api::etcdserverpb::kv_client::KvClient;
use store_api::etcdserverpb::lease_client::LeaseClient;
use store_api::etcdserverpb::{
    LeaseKeepAliveRequest, LeaseTimeToLiveRequest, RangeRequest, WatchCreateRequest,
};
use store_api::importpb::import_client::ImportClient;
use store_api::importpb::step::Action;
use store_api::importpb::{self as pb};
use store_api::mvccpb::{Event, KeyValue};
use store_api::verdict::Proposed;
use store_server::{HistoryLimits, Limits, import_warning};
use store_sim::until;
use tonic::{Code, Status};

use crate::harness::{Mesh, Node, get, put};
use crate::watching::{next, watch};

const SESSION: u64 = 7;
const BEGIN: Action = Action::Begin(pb::Begin {
    source_id: 1,
    base_revision: 100,
});

async fn write(node: &Node, action: Action) -> Result<pb::ImportStatus, Status> {
    let step = pb::Step {
        session: SESSION,
        action: Some(action),
    };
    let response = ImportClient::new(node.channel()).write(step).await?;
    Ok(response.into_inner())
}

fn created(key: &str, revision: i64, bytes: usize) -> KeyValue {
    KeyValue {
        key: key.to_owned().into(),
        value: vec![b'v'; bytes].into(),
        create_revision: revision,
        mod_revision: revision,
        version: 1,
        lease: 0,
    }
}

fn keys(kv: KeyValue) -> Action {
    Action::Keys(pb::Keys { kvs: vec![kv] })
}

fn change(kv: KeyValue) -> Action {
    Action::Changes(pb::Changes {
        after: kv.mod_revision - 1,
        through: kv.mod_revision,
        events: vec![Event {
            kv: Some(kv),
            ..Event::default()
        }],
    })
}

fn everything(start_revision: i64) -> WatchCreateRequest {
    WatchCreateRequest {
        key: "\0".into(),
        range_end: "\0".into(),
        start_revision,
        ..Default::default()
    }
}

#[track_caller]
fn assert_importing<T: std::fmt::Debug>(result: Result<T, Status>) {
    let status = result.unwrap_err();
    assert_eq!(status.code(), Code::Unavailable);
    assert_eq!(Proposed::of(&status), Some(Proposed::No));
    assert!(status.message().contains("import from etcd"), "{status}");
}

async fn assert_closed(node: &Node) {
    assert_importing(node.kv().put(put("a", "1")).await);
    assert_importing(node.kv().put(put("/skein/config/a", "1")).await);
    assert_importing(node.kv().range(get("a")).await);
    node.kv().range(get("/skein/config/a")).await.unwrap();
    let mut leases = LeaseClient::new(node.channel());
    let request = LeaseTimeToLiveRequest { id: 9, keys: false };
    assert_importing(leases.lease_time_to_live(request).await);
    let requests = tokio_stream::once(LeaseKeepAliveRequest { id: 9 });
    let renewals = leases.lease_keep_alive(requests).await;
    assert_importing(async { renewals?.into_inner().message().await }.await);
    assert!(import_warning(&node.store).is_some());
}

async fn read_copy(node: &Node) -> Vec<Vec<KeyValue>> {
    let (mut pages, mut after) = (Vec::new(), bytes::Bytes::new());
    loop {
        let session = SESSION;
        let request = pb::ReadKeysRequest { session, after };
        let page = ImportClient::new(node.channel()).read_keys(request).await;
        let page = page.unwrap().into_inner();
        after = page.kvs.last().unwrap().key.clone();
        pages.push(page.kvs);
        if !page.more {
            return pages;
        }
    }
}

#[test]
fn clients_wait_for_the_cut_over_and_no_watcher_misses_an_event() {
    store_sim::test(async {
        let mesh = Mesh::form(3).await;
        let node = mesh.node(mesh.follower().await);
        node.kv().put(put("/skein/config/a", "1")).await.unwrap();
        let mut from_now = watch(node, everything(0)).await;
        write(node, BEGIN).await.unwrap();
        let mut early = watch(node, everything(102)).await;
        let (a, b) = (created("a", 2, 600_000), created("b", 50, 600_000));
        let (c, d) = (created("c", 101, 1), created("d", 102, 1));
        write(node, keys(a.clone())).await.unwrap();
        let progress = write(node, keys(b.clone())).await.unwrap().progress;
        assert_eq!(progress.unwrap().last_key, "b");
        write(node, change(c.clone())).await.unwrap();
        write(node, change(d.clone())).await.unwrap();
        for node in mesh.running() {
            assert_closed(node).await;
        }
        let client = mesh.client(0);
        let refused =
            client.write(|channel| async { KvClient::new(channel).put(put("a", "1")).await });
        let refused = refused.await.unwrap_err().to_string();
        assert!(refused.starts_with("an import from etcd"), "{refused}");
        let pages = [vec![a.clone()], vec![b, c.clone(), d.clone()]];
        assert!(read_copy(node).await == pages);

        let status = write(node, Action::Finish(pb::Finish { revision: 102 })).await;
        let expected = pb::ImportStatus {
            progress: None,
            store_revision: 103,
            compact_revision: 101,
            finished_session: SESSION,
        };
        assert_eq!(status.unwrap(), expected);
        let ended = write(node, change(d.clone())).await.unwrap_err();
        assert_eq!(ended.code(), Code::Aborted);
        assert_eq!(next(&mut from_now).await.compact_revision, 101);
        let mut late = watch(node, everything(100)).await;
        assert_eq!(next(&mut late).await.compact_revision, 101);
        let events = next(&mut early).await.events.into_iter();
        assert_eq!(events.map(|it| it.kv).collect::<Vec<_>>(), [Some(d)]);
        for node in mesh.running() {
            let read = node.kv().range(get("a")).await.unwrap().into_inner();
            assert!(read.kvs == std::slice::from_ref(&a));
            assert_eq!(import_warning(&node.store), None);
        }
        let all = RangeRequest {
            range_end: "\0".into(),
            count_only: true,
            ..get("\0")
        };
        assert_eq!(node.kv().range(all).await.unwrap().into_inner().count, 5);
        node.kv().put(put("e", "1")).await.unwrap();
        let events = next(&mut early).await.events;
        assert_eq!(events[0].kv.as_ref().unwrap().mod_revision, 104);
    });
}

#[test]
fn the_copy_is_compacted_counts_against_the_quota_and_is_not_backed_up() {
    store_sim::test(async {
        let limits = Limits {
            quota_bytes: 1 << 20,
            history: HistoryLimits {
                retention: Duration::from_secs(3_600),
                min_revisions: 1_000,
                max_bytes: 1_000,
            },
            ..Limits::default()
        };
        let mesh = Mesh::form_with(1, limits).await;
        let node = mesh.node(0);
        write(node, BEGIN).await.unwrap();
        for version in 1..=5 {
            let kv = KeyValue {
                create_revision: 101,
                version,
                ..created("a", 100 + version, 10_000)
            };
            write(node, change(kv)).await.unwrap();
        }
        until("the copy to be compacted", async || {
            let compacted = node.store.image().import()?.copy().compact_revision();
            (compacted == 105).then_some(())
        })
        .await;
        write(node, change(created("b", 106, 1 << 20)))
            .await
            .unwrap();
        let full = write(node, change(created("c", 107, 1))).await.unwrap_err();
        assert_eq!(full.message(), errors::no_space().message());
        assert!(node.store.archive().await.bytes() < 10_000);

        let status = write(node, Action::Abort(pb::Abort {})).await.unwrap();
        assert_eq!((status.progress, status.store_revision), (None, 1));
        node.kv().put(put("a", "1")).await.unwrap();
        let refused = write(node, BEGIN).await.unwrap_err();
        assert_eq!(refused.code(), Code::FailedPrecondition);
        assert!(refused.message().contains("such as `a`"), "{refused}");
    });
}
