//! etcd's API on a single node: responses, limits, exact error messages and malformed input.

use bytes::Bytes;
use http::uri::PathAndQuery;
use store_api::errors;
use store_api::etcdserverpb::cluster_client::ClusterClient;
use store_api::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use store_api::etcdserverpb::maintenance_client::MaintenanceClient;
use store_api::etcdserverpb::request_op::Request as Op;
use store_api::etcdserverpb::response_op::Response as Part;
use store_api::etcdserverpb::*;
use store_api::verdict::Proposed;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tonic::{Code, Status};

use crate::harness::{MESH, Mesh, delete, get, put};

fn all() -> RangeRequest {
    let zero = Bytes::from_static(b"\0");
    RangeRequest {
        key: zero.clone(),
        range_end: zero,
        ..Default::default()
    }
}

fn op(request: Op) -> RequestOp {
    RequestOp {
        request: Some(request),
    }
}

#[track_caller]
fn assert_same(got: &Status, expected: &Status) {
    assert_eq!(
        (got.code(), got.message()),
        (expected.code(), expected.message())
    );
}

#[test]
fn put_get_delete_and_their_headers() {
    store_sim::test(async {
        let mesh = Mesh::form(1).await;
        let node = mesh.node(0);
        let mut kv = node.kv();
        let response = kv.put(put("a", "1")).await.unwrap().into_inner();
        let header = response.header.unwrap();
        assert_eq!(
            (header.cluster_id, header.member_id),
            (MESH.0, node.store.id().0)
        );
        assert_eq!(header.revision, 2);
        assert!(header.raft_term > 0);

        let again = PutRequest {
            prev_kv: true,
            ..put("a", "2")
        };
        let response = kv.put(again).await.unwrap().into_inner();
        assert_eq!(response.prev_kv.unwrap().value, "1");
        kv.put(put("b", "1")).await.unwrap();

        let page = RangeRequest { limit: 1, ..all() };
        let response = kv.range(page).await.unwrap().into_inner();
        assert!(response.more);
        assert_eq!((response.count, response.kvs.len()), (2, 1));
        let row = &response.kvs[0];
        assert_eq!(
            (row.create_revision, row.mod_revision, row.version),
            (2, 3, 2)
        );

        let past = RangeRequest {
            revision: 2,
            ..get("a")
        };
        let response = kv.range(past).await.unwrap().into_inner();
        assert_eq!(response.kvs[0].value, "1");
        assert_eq!(
            response.header.unwrap().revision,
            4,
            "the header has the current revision"
        );

        let response = kv.delete_range(delete("a")).await.unwrap().into_inner();
        assert_eq!(
            (response.deleted, response.header.unwrap().revision),
            (1, 5)
        );
        let response = kv.delete_range(delete("a")).await.unwrap().into_inner();
        assert_eq!(
            (response.deleted, response.header.unwrap().revision),
            (0, 5)
        );
    });
}

#[test]
fn transactions_compare_and_nest() {
    store_sim::test(async {
        let mesh = Mesh::form(1).await;
        let mut kv = mesh.node(0).kv();
        let absent = Compare {
            key: "lock".into(),
            result: CompareResult::Equal.into(),
            target: CompareTarget::Create.into(),
            target_union: Some(TargetUnion::CreateRevision(0)),
            ..Default::default()
        };
        let inner = TxnRequest {
            success: vec![op(Op::RequestPut(put("in", "1")))],
            ..Default::default()
        };
        let take = TxnRequest {
            compare: vec![absent],
            success: vec![
                op(Op::RequestPut(put("lock", "me"))),
                op(Op::RequestTxn(inner)),
                op(Op::RequestRange(get("lock"))),
            ],
            failure: vec![op(Op::RequestRange(RangeRequest {
                serializable: true,
                ..get("lock")
            }))],
        };
        let first = kv.txn(take.clone()).await.unwrap().into_inner();
        assert!(first.succeeded);
        assert_eq!(first.header.unwrap().revision, 2);
        let Some(Part::ResponseRange(read)) = &first.responses[2].response else {
            panic!("a range")
        };
        assert_eq!(
            read.kvs[0].value, "me",
            "a read sees the transaction's own write"
        );
        assert_eq!(read.header.unwrap().revision, 2);
        let second = kv.txn(take).await.unwrap().into_inner();
        assert!(!second.succeeded);
        assert_eq!(second.header.unwrap().revision, 2, "it changed nothing");

        let reading = TxnRequest {
            success: vec![op(Op::RequestRange(all()))],
            ..Default::default()
        };
        let read = kv.txn(reading).await.unwrap().into_inner();
        let Some(Part::ResponseRange(read)) = &read.responses[0].response else {
            panic!("a range")
        };
        assert_eq!(read.count, 2);
    });
}

#[test]
fn invalid_puts_get_etcds_errors_and_are_not_proposed() {
    store_sim::test(async {
        let mesh = Mesh::form(1).await;
        let mut kv = mesh.node(0).kv();
        let puts = [
            (put("", "v"), errors::empty_key()),
            (
                PutRequest {
                    ignore_value: true,
                    ..put("a", "v")
                },
                errors::value_provided(),
            ),
            (
                PutRequest {
                    ignore_lease: true,
                    lease: 1,
                    ..put("a", "v")
                },
                errors::lease_provided(),
            ),
            (
                put("a", &"x".repeat(1536 * 1024)),
                errors::request_too_large(),
            ),
        ];
        for (request, expected) in puts {
            let error = kv.put(request).await.unwrap_err();
            assert_same(&error, &expected);
            assert_eq!(Proposed::of(&error), Some(Proposed::No), "{expected}");
        }
    });
}

#[test]
fn invalid_transactions_and_unknown_keys_get_etcds_errors() {
    store_sim::test(async {
        let mesh = Mesh::form(1).await;
        let mut kv = mesh.node(0).kv();
        let twice = vec![
            op(Op::RequestPut(put("a", "1"))),
            op(Op::RequestPut(put("a", "2"))),
        ];
        let many = |count: usize| TxnRequest {
            success: (0..count)
                .map(|n| op(Op::RequestPut(put(&n.to_string(), ""))))
                .collect(),
            ..Default::default()
        };
        let error = kv.txn(many(129)).await.unwrap_err();
        assert_same(&error, &errors::too_many_ops());
        kv.txn(many(128)).await.unwrap();
        let error = kv
            .txn(TxnRequest {
                success: twice,
                ..Default::default()
            })
            .await
            .unwrap_err();
        assert_same(&error, &errors::duplicate_key());

        let error = kv
            .put(PutRequest {
                lease: 5,
                ..put("a", "v")
            })
            .await
            .unwrap_err();
        assert_same(&error, &errors::lease_not_found());
        let error = kv
            .put(PutRequest {
                ignore_value: true,
                ..put("no", "")
            })
            .await
            .unwrap_err();
        assert_same(&error, &errors::key_not_found());
        assert_same(&kv.range(get("")).await.unwrap_err(), &errors::empty_key());
        assert_same(
            &kv.delete_range(delete("")).await.unwrap_err(),
            &errors::empty_key(),
        );
        let order = RangeRequest {
            sort_order: 9,
            ..get("a")
        };
        assert_same(
            &kv.range(order).await.unwrap_err(),
            &errors::invalid_sort_option(),
        );
    });
}

#[test]
fn compacted_and_future_revisions_are_errors() {
    store_sim::test(async {
        let mesh = Mesh::form(1).await;
        let mut kv = mesh.node(0).kv();
        for _ in 0..4 {
            kv.put(put("a", "v")).await.unwrap();
        }
        let at = |revision| RangeRequest {
            revision,
            ..get("a")
        };
        let compact = |revision| CompactionRequest {
            revision,
            physical: true,
        };
        assert_same(
            &kv.range(at(6)).await.unwrap_err(),
            &errors::future_revision(),
        );
        assert_same(
            &kv.compact(compact(6)).await.unwrap_err(),
            &errors::future_revision(),
        );
        kv.compact(compact(4)).await.unwrap();
        assert_same(&kv.range(at(3)).await.unwrap_err(), &errors::compacted());
        assert_same(
            &kv.compact(compact(4)).await.unwrap_err(),
            &errors::compacted(),
        );
        kv.range(at(4)).await.unwrap();
    });
}

#[test]
fn a_streamed_range_returns_the_range_in_chunks() {
    store_sim::test(async {
        let mesh = Mesh::form(1).await;
        let mut kv = mesh.node(0).kv();
        let value = "x".repeat(20_000);
        for n in 0..120 {
            kv.put(put(&format!("k{n:03}"), &value)).await.unwrap();
        }
        let mut stream = kv.range_stream(all()).await.unwrap().into_inner();
        let mut chunks = Vec::new();
        while let Some(chunk) = stream.message().await.unwrap() {
            chunks.push(chunk.range_response.unwrap());
        }
        assert_eq!(chunks[0].kvs.len(), 10);
        assert!(chunks.len() > 3, "{}", chunks.len());
        let last = chunks.pop().unwrap();
        assert_eq!((last.count, last.header.unwrap().revision), (120, 121));
        assert!(
            chunks
                .iter()
                .all(|chunk| chunk.header.is_none() && chunk.count == 0)
        );
        let keys: Vec<_> = chunks
            .iter()
            .chain([&last])
            .flat_map(|chunk| &chunk.kvs)
            .collect();
        assert!(keys.len() == 120 && keys.is_sorted_by_key(|row| &row.key));

        let nothing = kv
            .range_stream(get("none"))
            .await
            .unwrap()
            .into_inner()
            .message()
            .await;
        let nothing = nothing.unwrap().unwrap().range_response.unwrap();
        assert!(nothing.header.is_some() && nothing.kvs.is_empty());
        let by_key = RangeRequest {
            sort_order: 1,
            ..all()
        };
        let first = kv
            .range_stream(by_key)
            .await
            .unwrap()
            .into_inner()
            .message()
            .await;
        assert_eq!(
            first.unwrap().unwrap().range_response.unwrap().kvs,
            chunks[0].kvs
        );
        let sorted = RangeRequest {
            sort_target: 3,
            sort_order: 1,
            ..all()
        };
        assert_eq!(
            kv.range_stream(sorted).await.unwrap_err().code(),
            Code::Unimplemented
        );
    });
}

#[test]
fn member_list_status_and_hashes() {
    store_sim::test(async {
        let mesh = Mesh::form(1).await;
        let node = mesh.node(0);
        node.kv().put(put("a", "v")).await.unwrap();
        let request = MemberListRequest { linearizable: true };
        let members = ClusterClient::new(node.channel())
            .member_list(request)
            .await
            .unwrap();
        let member = members.into_inner().members.remove(0);
        assert_eq!((member.id, member.is_learner), (node.store.id().0, false));
        assert_eq!(member.client_ur_ls, [format!("http://{}", node.client)]);

        let mut maintenance = MaintenanceClient::new(node.channel());
        let status = maintenance
            .status(StatusRequest {})
            .await
            .unwrap()
            .into_inner();
        assert_eq!(
            (status.leader, status.is_learner),
            (node.store.id().0, false)
        );
        assert!(status.db_size > 0 && status.raft_index > 0 && status.errors.is_empty());
        assert!(
            maintenance
                .alarm(AlarmRequest::default())
                .await
                .unwrap()
                .into_inner()
                .alarms
                .is_empty()
        );
        maintenance.defragment(DefragmentRequest {}).await.unwrap();

        let at = |revision| HashKvRequest { revision };
        let before = maintenance.hash_kv(at(0)).await.unwrap().into_inner();
        node.kv().put(put("b", "v")).await.unwrap();
        assert_eq!(
            maintenance.hash_kv(at(2)).await.unwrap().into_inner().hash,
            before.hash
        );
        assert_ne!(
            maintenance.hash_kv(at(0)).await.unwrap().into_inner().hash,
            before.hash
        );
        assert_same(
            &maintenance.hash_kv(at(9)).await.unwrap_err(),
            &errors::future_revision(),
        );

        // A later write does not change the hash at a compacted revision either.
        node.kv().put(put("c", "v")).await.unwrap();
        let compaction = CompactionRequest {
            revision: 4,
            ..Default::default()
        };
        node.kv().compact(compaction).await.unwrap();
        let before = maintenance.hash_kv(at(4)).await.unwrap().into_inner();
        node.kv().put(put("a", "w")).await.unwrap();
        let after = maintenance.hash_kv(at(4)).await.unwrap().into_inner();
        assert_eq!(after.hash, before.hash);
    });
}

#[test]
fn the_health_service_follows_the_grpc_protocol() {
    store_sim::test(async {
        let mesh = Mesh::form(1).await;
        let mut raw = tonic::client::Grpc::new(mesh.node(0).channel());
        // These types have the same encoding as the health messages: a string and a number in field 1.
        let codec = tonic_prost::ProstCodec::<AuthRoleAddRequest, LeaseGrantRequest>::default;
        let of = |name: &str| tonic::Request::new(AuthRoleAddRequest { name: name.into() });
        let path = PathAndQuery::from_static("/grpc.health.v1.Health/Check");
        raw.ready().await.unwrap();
        let checked = raw.unary(of(""), path.clone(), codec()).await;
        let serving = 1;
        assert_eq!(checked.unwrap().into_inner().ttl, serving);
        raw.ready().await.unwrap();
        let unknown = raw.unary(of("foo"), path, codec()).await.unwrap_err();
        assert_eq!(
            (unknown.code(), unknown.message()),
            (Code::NotFound, "unknown service")
        );

        let path = PathAndQuery::from_static("/grpc.health.v1.Health/Watch");
        raw.ready().await.unwrap();
        let watched = raw.server_streaming(of(""), path.clone(), codec()).await;
        let mut watched = watched.unwrap().into_inner();
        assert_eq!(watched.message().await.unwrap().unwrap().ttl, serving);
        raw.ready().await.unwrap();
        let unknown = raw.server_streaming(of("foo"), path, codec()).await;
        let response = unknown.unwrap().into_inner().message().await;
        assert_eq!(response.unwrap().unwrap().ttl, 3, "unknown");
        mesh.node(0).store.shutdown().await;
        assert_eq!(
            watched.message().await.unwrap().unwrap().ttl,
            2,
            "not serving"
        );
    });
}

#[test]
fn a_health_watch_does_not_delay_shutdown() {
    store_sim::test(async {
        let mesh = Mesh::form(1).await;
        let mut raw = tonic::client::Grpc::new(mesh.node(0).channel());
        let codec = tonic_prost::ProstCodec::<AuthRoleAddRequest, LeaseGrantRequest>::default();
        let path = PathAndQuery::from_static("/grpc.health.v1.Health/Watch");
        raw.ready().await.unwrap();
        let request = tonic::Request::new(AuthRoleAddRequest::default());
        let watched = raw.server_streaming(request, path, codec).await;
        let mut watched = watched.unwrap().into_inner();
        assert_eq!(watched.message().await.unwrap().unwrap().ttl, 1, "serving");
        assert!(mesh.node(0).stop().await);
        assert_eq!(
            watched.message().await.unwrap().unwrap().ttl,
            2,
            "not serving"
        );
        assert!(watched.message().await.unwrap().is_none(), "it ends");
    });
}

#[test]
fn garbage_fails_only_its_own_request_or_connection() {
    store_sim::test(async {
        let mesh = Mesh::form(1).await;
        let node = mesh.node(0);
        let mut kv = node.kv();
        kv.put(put("a", "1")).await.unwrap();

        // Not HTTP/2 at all.
        let mut socket = node.connect().await.unwrap();
        socket
            .write_all(b"\x16\x03\x01 this is no preface \r\n\r\n")
            .await
            .unwrap();
        let mut rest = Vec::new();
        let closed = socket.read_to_end(&mut rest);
        let _ = tokio::time::timeout(std::time::Duration::from_secs(10), closed)
            .await
            .unwrap();

        // Valid gRPC framing around an invalid `PutRequest`: field 1 has the wrong wire type.
        let mut raw = tonic::client::Grpc::new(node.channel());
        raw.ready().await.unwrap();
        let codec = tonic_prost::ProstCodec::<MemberListRequest, PutResponse>::default();
        let request = tonic::Request::new(MemberListRequest { linearizable: true });
        let path = PathAndQuery::from_static("/etcdserverpb.KV/Put");
        let error = raw.unary(request, path, codec).await.unwrap_err();
        assert_eq!(error.code(), Code::Internal, "{error}");

        // Far too large: the transport's error, on this request only.
        let error = kv.put(put("a", &"x".repeat(5 << 20))).await.unwrap_err();
        assert!(
            matches!(error.code(), Code::OutOfRange | Code::ResourceExhausted),
            "{error}"
        );

        let response = kv.range(get("a")).await.unwrap().into_inner();
        assert_eq!(response.kvs[0].value, "1", "the connection still works");
    });
}
