//! Watches over gRPC.

use std::time::Duration;

use store_api::etcdserverpb::watch_client::WatchClient;
use store_api::etcdserverpb::watch_request::RequestUnion;
use store_api::etcdserverpb::{
    WatchCancelRequest, WatchCreateRequest, WatchRequest, WatchResponse,
};
use store_sim::until;
use tls::ClientStream;
use tokio::io::AsyncWriteExt;
use tokio_stream::StreamExt;
use tonic::{Code, Streaming};

use crate::harness::{Mesh, Node, put};
use crate::limits::metrics;

fn all(start_revision: i64) -> WatchCreateRequest {
    let zero = bytes::Bytes::from_static(b"\0");
    WatchCreateRequest {
        key: zero.clone(),
        range_end: zero,
        start_revision,
        ..Default::default()
    }
}

/// A watch on a connection of its own, whose client reads only when the test does.
pub(crate) async fn watch(node: &Node, create: WatchCreateRequest) -> Streaming<WatchResponse> {
    let create = WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(create)),
    };
    // The stream is half-closed after this request, which must not end the watch.
    let requests = tokio_stream::once(create);
    let mut client = WatchClient::new(node.channel());
    let mut responses = client.watch(requests).await.unwrap().into_inner();
    assert!(responses.message().await.unwrap().unwrap().created);
    responses
}

pub(crate) async fn next(responses: &mut Streaming<WatchResponse>) -> WatchResponse {
    let message = tokio::time::timeout(Duration::from_secs(20), responses.message());
    message.await.unwrap().unwrap().unwrap()
}

fn revisions(response: &WatchResponse) -> Vec<i64> {
    response
        .events
        .iter()
        .map(|event| event.kv.as_ref().unwrap().mod_revision)
        .collect()
}

#[test]
fn a_watch_on_any_node_sees_writes_by_any_node() {
    store_sim::test(async {
        let mesh = Mesh::form(3).await;
        let mut watches = Vec::new();
        for node in mesh.running() {
            watches.push(watch(node, all(2)).await);
        }
        for (n, node) in mesh.running().enumerate() {
            node.kv().put(put("a", &n.to_string())).await.unwrap();
        }
        for responses in &mut watches {
            let mut seen = Vec::new();
            while seen.len() < 3 {
                seen.extend(revisions(&next(responses).await));
            }
            assert_eq!(seen, [2, 3, 4]);
        }
    });
}

#[test]
fn a_client_that_does_not_read_delays_no_other_and_misses_nothing() {
    store_sim::test(async {
        let mesh = Mesh::form(1).await;
        let node = mesh.node(0);
        let mut idle = watch(node, all(2)).await;
        let mut active = watch(node, all(2)).await;
        // Far more than the sockets, windows and mailbox hold together.
        let value = "x".repeat(200_000);
        let mut kv = node.kv();
        for n in 0..100 {
            kv.put(put("a", &value)).await.unwrap();
            assert_eq!(revisions(&next(&mut active).await), [n + 2]);
        }
        let mut seen = Vec::new();
        while seen.len() < 100 {
            seen.extend(revisions(&next(&mut idle).await));
        }
        assert_eq!(seen, (2..=101).collect::<Vec<i64>>());
    });
}

#[test]
fn a_resuming_watcher_misses_nothing_when_its_node_dies() {
    store_sim::test(async {
        let mut mesh = Mesh::form(3).await;
        let watched = mesh.follower().await;
        let mut watcher = mesh.client(watched).watch(all(2));
        let mut seen = Vec::new();
        for n in 0..60 {
            mesh.node(mesh.leader().await)
                .kv()
                .put(put("a", &n.to_string()))
                .await
                .unwrap();
            if n == 20 {
                mesh.kill(watched);
            }
            if n % 3 == 0 {
                let batch = watcher.next().await.unwrap();
                seen.extend(
                    batch
                        .events
                        .into_iter()
                        .map(|event| event.kv.unwrap().mod_revision),
                );
            }
        }
        while seen.len() < 60 {
            let batch = tokio::time::timeout(Duration::from_secs(20), watcher.next()).await;
            let events = batch.unwrap().unwrap().events;
            seen.extend(
                events
                    .into_iter()
                    .map(|event| event.kv.unwrap().mod_revision),
            );
        }
        assert_eq!(seen, (2..=61).collect::<Vec<i64>>());
    });
}

#[test]
fn garbage_on_a_watch_ends_that_stream_only() {
    store_sim::test(async {
        let mesh = Mesh::form(1).await;
        let node = mesh.node(0);
        let mut good = watch(node, all(0)).await;
        // A request of an unknown kind is ignored. One that does not decode ends its stream.
        let requests = tokio_stream::iter([WatchRequest {
            request_union: None,
        }]);
        let requests = requests.chain(tokio_stream::pending());
        let mut quiet = WatchClient::new(node.channel())
            .watch(requests)
            .await
            .unwrap()
            .into_inner();
        let short = tokio::time::timeout(Duration::from_millis(100), quiet.message());
        assert!(
            short.await.is_err(),
            "the stream stays open without a response"
        );

        let mut raw = tonic::client::Grpc::new(node.channel());
        raw.ready().await.unwrap();
        let codec = tonic_prost::ProstCodec::<
            store_api::etcdserverpb::MemberListRequest,
            WatchResponse,
        >::default();
        let garbage = store_api::etcdserverpb::MemberListRequest { linearizable: true };
        let request = tonic::Request::new(tokio_stream::once(garbage));
        let path = http::uri::PathAndQuery::from_static("/etcdserverpb.Watch/Watch");
        let mut ended = raw
            .streaming(request, path, codec)
            .await
            .unwrap()
            .into_inner();
        let error = ended.message().await.unwrap_err();
        assert_eq!(error.code(), Code::Internal, "{error}");

        node.kv().put(put("a", "v")).await.unwrap();
        assert_eq!(next(&mut good).await.events.len(), 1);
    });
}

#[test]
fn a_node_that_stops_does_not_wait_for_its_watchers() {
    store_sim::test(async {
        let mesh = Mesh::form(1).await;
        let node = mesh.node(0);
        let mut open = watch(node, all(0)).await;
        assert!(node.stop().await, "the client port is free again");
        let error = open.message().await.unwrap_err();
        assert_eq!(error.code(), Code::Unavailable, "{error}");
    });
}

#[test]
fn disconnected_watchers_do_not_affect_later_ones() {
    store_sim::test(async {
        let mesh = Mesh::form(1).await;
        let node = mesh.node(0);
        for _ in 0..20 {
            drop(watch(node, all(2)).await);
        }
        node.kv().put(put("a", "v")).await.unwrap();
        until("the write to be there", async || node.value("a")).await;
        assert_eq!(next(&mut watch(node, all(2)).await).await.events.len(), 1);
    });
}

#[test]
fn a_watch_from_now_on_a_lagging_node_gets_no_older_events() {
    store_sim::test(async {
        let mut mesh = Mesh::form(3).await;
        let (late, newest) = mesh.lagging_follower().await;
        let mut watching = watch(mesh.node(late), all(0)).await;
        let mut kv = mesh.node(mesh.leader().await).kv();
        kv.put(put("a", "now")).await.unwrap();
        assert_eq!(revisions(&next(&mut watching).await), [newest + 1]);

        // Without a leader, the watch starts at the node's current revision.
        for index in (0..3).filter(|place| *place != late) {
            mesh.kill(index);
        }
        watch(mesh.node(late), all(0)).await;
    });
}

#[test]
fn requests_on_one_stream_are_handled_in_order() {
    store_sim::test(async {
        let mesh = Mesh::form(2).await;
        let node = mesh.node(mesh.follower().await);
        node.kv().put(put("a", "v")).await.unwrap();
        let create = |watch_id| {
            RequestUnion::CreateRequest(WatchCreateRequest {
                watch_id,
                // Every other request has a start revision, so it would not need to be deferred.
                ..all(watch_id % 2 * 1_000_000)
            })
        };
        let cancel = |watch_id| RequestUnion::CancelRequest(WatchCancelRequest { watch_id });
        let ids = 1..=3000;
        let requests = ids.clone().flat_map(|id| [create(id), cancel(id)]);
        let requests = requests.map(|request| WatchRequest {
            request_union: Some(request),
        });
        let requests = tokio_stream::iter(requests.collect::<Vec<_>>());
        let responses = WatchClient::new(node.channel()).watch(requests).await;
        let mut responses = responses.unwrap().into_inner();
        for id in ids {
            let (created, canceled) = (next(&mut responses).await, next(&mut responses).await);
            assert!(created.created && canceled.canceled, "{id}");
            assert_eq!((created.watch_id, canceled.watch_id), (id, id));
        }
    });
}

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const SETTINGS: u8 = 4;
const WINDOW_UPDATE: u8 = 8;
const END_HEADERS: u8 = 4;

fn frame(kind: u8, flags: u8, stream: u8, payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len()).unwrap().to_be_bytes();
    [&length[1..], &[kind, flags, 0, 0, 0, stream], payload].concat()
}

/// Opens a watch stream, and sends each of `messages` in a DATA frame of its own, all in one write.
async fn send_at_once(node: &Node, encoding: &str, messages: &[Vec<u8>]) -> ClientStream {
    let mut block = Vec::new();
    for (name, value) in [
        (":method", "POST"),
        (":scheme", "http"),
        (":path", "/etcdserverpb.Watch/Watch"),
        ("content-type", "application/grpc"),
        ("grpc-encoding", encoding),
    ] {
        block.push(0);
        for text in [name, value] {
            block.push(u8::try_from(text.len()).unwrap());
            block.extend(text.as_bytes());
        }
    }
    let mut sent = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
    sent.extend(frame(SETTINGS, 0, 0, &[]));
    sent.extend(frame(HEADERS, END_HEADERS, 1, &block));
    // Enough window for all responses, on the connection and on the stream.
    for stream in [0, 1] {
        sent.extend(frame(WINDOW_UPDATE, 0, stream, &[1, 0, 0, 0]));
    }
    sent.extend(messages.iter().flat_map(|it| frame(DATA, 0, 1, it)));
    let mut socket = node.connect().await.unwrap();
    socket.write_all(&sent).await.unwrap();
    socket
}

async fn until_watchers(node: &Node, count: usize) {
    until("all watchers to exist", async || {
        let watchers = metrics(node)("etcd_debugging_mvcc_watcher_total");
        (watchers as usize == count).then_some(())
    })
    .await;
}

/// A request to watch the key `a`.
const CREATE: [u8; 5] = [0x0a, 3, 0x0a, 1, b'a'];

#[test]
fn thousands_of_watches_are_created_at_once_on_one_stream() {
    store_sim::test(async {
        let mesh = Mesh::form(1).await;
        let create = [&[0, 0, 0, 0, 5], &CREATE[..]].concat();
        let mut socket = send_at_once(mesh.node(0), "identity", &vec![create; 3_000]).await;
        tokio::spawn(async move { tokio::io::copy(&mut socket, &mut tokio::io::sink()).await });
        until_watchers(mesh.node(0), 3_000).await;
    });
}

#[test]
fn a_watch_request_may_be_compressed() {
    store_sim::test(async {
        let mesh = Mesh::form(1).await;
        // gzip's header, one stored block, and the CRC-32 and length of its content.
        let header = [0x1f, 0x8b, 8, 0, 0, 0, 0, 0, 0, 0xff, 1, 5, 0, 0xfa, 0xff];
        let trailer = [0xb, 0xa5, 0x1e, 0xb0, 5, 0, 0, 0];
        let create = [&[1, 0, 0, 0, 28], &header[..], &CREATE, &trailer].concat();
        let _socket = send_at_once(mesh.node(0), "gzip", &[create]).await;
        until_watchers(mesh.node(0), 1).await;
    });
}
