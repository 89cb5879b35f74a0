//! The fuzz target for watch requests.

use std::sync::{Arc, LazyLock};

use prost::Message;
use store_api::etcdserverpb::watch_create_request::FilterType;
use store_api::etcdserverpb::watch_request::RequestUnion;
use store_api::etcdserverpb::{WatchCreateRequest, WatchRequest, WatchResponse};
use store_mvcc::{Command, DeleteOp, Image, KeyRange, Machine, Op, Proposal, PutOp, TxnOp};

use super::mailbox::Serial;
use super::watcher::Watcher;

/// A watcher that starts in the past receives exactly the events that it requested.
pub(crate) fn requests(bytes: &[u8]) {
    static IMAGE: LazyLock<Image> = LazyLock::new(image);
    let Ok(WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(request)),
    }) = WatchRequest::decode(bytes)
    else {
        return;
    };
    let newest = IMAGE.revision();
    let Ok(mut watcher) = Watcher::new(request.clone(), Serial(1), newest, Arc::default()) else {
        return;
    };
    let from = watcher.next;
    let Ok(batch) = watcher.read_history(&IMAGE) else {
        return;
    };
    let sent = batch.map_or_else(WatchResponse::default, |batch| {
        WatchResponse::decode(batch.events().clone()).expect("the batch was just encoded")
    });
    let sent = sent.events.into_iter().map(|event| {
        let kv = event.kv.expect("every event has a key-value");
        (kv.mod_revision, kv.key, event.prev_kv.is_some())
    });
    let changes = IMAGE.changes_since(from);
    let kvs = changes
        .expect("the watcher read this history")
        .flat_map(|change| change.events.iter());
    let wanted =
        kvs.filter(|changed| is_wanted(&request, changed.kv.key(), changed.kv.is_tombstone()));
    let wanted = wanted.map(|changed| {
        let kv = &changed.kv;
        (
            kv.mod_revision,
            kv.shared_key(),
            request.prev_kv && changed.prev.is_some(),
        )
    });
    assert!(sent.eq(wanted), "{request:?}");
}

/// A literal implementation of etcd's range and filter semantics.
fn is_wanted(request: &WatchCreateRequest, key: &[u8], is_delete: bool) -> bool {
    let first: &[u8] = if request.key.is_empty() {
        b"\0"
    } else {
        &request.key
    };
    let is_within = match &*request.range_end {
        b"" => key == first,
        b"\0" => key >= first,
        end => (first..end).contains(&key),
    };
    let without = if is_delete {
        FilterType::Nodelete
    } else {
        FilterType::Noput
    };
    is_within && !request.filters.contains(&without.into())
}

/// An image whose keys were put, updated, deleted and put again, some in the same revision.
fn image() -> Image {
    let mut machine = Machine::new();
    let put = |key: &'static str| Op::Put(PutOp::new(key, "v"));
    let delete = |key: &'static str| {
        Op::Delete(DeleteOp {
            range: KeyRange::from_etcd(key.into(), "".into()),
            prev_kv: false,
        })
    };
    for success in [
        vec![put("a")],
        vec![put("b"), put("a"), put("ab")],
        vec![delete("a"), put("c")],
        vec![put("a"), delete("b")],
    ] {
        let txn = TxnOp {
            success,
            ..TxnOp::default()
        };
        machine.apply(&Proposal::new(Command::Txn(txn)));
    }
    machine.image()
}
