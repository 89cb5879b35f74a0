//! Every node serves requests: followers forward writes, and report whether a failed one was
//! proposed.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::FutureExt;
use model::ConfigRevision;
use store_api::etcdserverpb::{MemberListRequest, RangeRequest, RequestOp, TxnRequest, request_op};
use store_api::skeinpb::forward_client::ForwardClient;
use store_api::verdict::Proposed;
use store_api::{errors, skeinpb as pb};
use store_client::ClientError;
use store_mvcc::{Caller, Command, Proposal, PutOp};
use store_server::{LeaderDeadline, Limits, Writer};
use store_sim::until;
use tonic::Code;
use tonic::metadata::MetadataMap;

use crate::harness::{Mesh, channel_to, get, put};

#[test]
fn a_write_on_any_node_is_immediately_readable_on_every_node() {
    store_sim::test(async {
        let mesh = Mesh::form(3).await;
        for (round, writer) in mesh.running().enumerate() {
            for n in 0..20 {
                let (key, value) = (format!("k{n}"), format!("{round}-{n}"));
                let written = writer
                    .kv()
                    .put(put(&key, &value))
                    .await
                    .unwrap()
                    .into_inner();
                assert_eq!(written.header.unwrap().member_id, writer.store.id().0);
                for reader in mesh.running() {
                    let read = reader.kv().range(get(&key)).await.unwrap().into_inner();
                    assert_eq!(read.kvs[0].value, value);
                }
            }
        }
        let list = mesh
            .client(0)
            .member_list(MemberListRequest { linearizable: true })
            .await
            .unwrap();
        assert_eq!(list.members.len(), 3);
    });
}

#[test]
fn concurrent_clients_of_a_follower_read_their_own_writes() {
    store_sim::test(async {
        let mesh = Mesh::form(3).await;
        let follower = mesh.node(mesh.follower().await);
        let mut clients = tokio::task::JoinSet::new();
        for client in 0..32 {
            let mut kv = follower.kv();
            clients.spawn(async move {
                for n in 0..20 {
                    let (key, value) = (format!("c{client}"), n.to_string());
                    kv.put(put(&key, &value)).await.unwrap();
                    let read = kv.range(get(&key)).await.unwrap().into_inner();
                    assert_eq!(read.kvs[0].value, value);
                }
            });
        }
        while let Some(client) = clients.join_next().await {
            client.unwrap();
        }
    });
}

#[test]
fn a_follower_applies_a_forwarded_write_before_it_responds() {
    store_sim::test(async {
        let mesh = Mesh::form(3).await;
        let follower = mesh.node(mesh.follower().await);
        let mut kv = follower.kv();
        let mut missed = 0;
        for n in 0..200 {
            let value = n.to_string();
            kv.put(put("k", &value)).await.unwrap();
            missed += usize::from(follower.value("k").is_none_or(|here| here != value));
        }
        // The wait is bounded, so a stalled follower may miss a few.
        assert!(missed < 4, "{missed}");
    });
}

#[test]
fn a_lagging_node_waits_for_the_requested_revision() {
    store_sim::test(async {
        let mut mesh = Mesh::form(3).await;
        let (late, revision) = mesh.lagging_follower().await;
        let mut kv = mesh.node(late).kv();
        let there = RangeRequest {
            serializable: true,
            revision,
            ..get("much")
        };
        let reading = TxnRequest {
            success: vec![RequestOp {
                request: Some(request_op::Request::RequestRange(there.clone())),
            }],
            ..TxnRequest::default()
        };
        kv.txn(reading).await.unwrap();
        assert_eq!(kv.range(there.clone()).await.unwrap().into_inner().count, 1);
        let to_come = RangeRequest {
            revision: revision + 1,
            ..there
        };
        let error = kv.range(to_come).await.unwrap_err();
        assert_eq!(error.message(), errors::future_revision().message());
    });
}

#[test]
fn the_leader_admits_forwarded_config_changes() {
    store_sim::test(async {
        let mesh = Mesh::form(3).await;
        let (leader, follower) = (
            mesh.node(mesh.leader().await),
            mesh.node(mesh.follower().await),
        );
        let key = "/skein/config/default/Cluster/web";
        let mut kv = follower.kv();
        let error = kv.put(put(key, "bad")).await.unwrap_err();
        assert_eq!(error.code(), Code::InvalidArgument);
        assert!(
            error
                .message()
                .starts_with("skein: config refused: Cluster/web"),
            "{error}"
        );
        assert_eq!(Proposed::of(&error), Some(Proposed::No));
        kv.put(put(key, "good")).await.unwrap();
        assert_eq!(
            (leader.admission.checks(), follower.admission.checks()),
            (2, 0)
        );
        assert_eq!(leader.store.image().config_revision(), ConfigRevision(1));

        // Secrets are sealed before they are forwarded, but not when the leader receives them directly.
        kv.put(put(key, "private")).await.unwrap();
        assert_eq!(leader.value(key).unwrap(), "concealed");
        leader.kv().put(put(key, "private")).await.unwrap();
        assert_eq!(leader.value(key).unwrap(), "private");

        let error = kv
            .put(store_api::etcdserverpb::PutRequest {
                lease: 1,
                ..put("a", "v")
            })
            .await;
        let error = error.unwrap_err();
        assert_eq!(error.message(), errors::lease_not_found().message());
        assert_eq!(error.code(), Code::NotFound);
    });
}

#[test]
fn writes_continue_after_the_leader_is_killed_and_none_is_lost() {
    store_sim::test(async {
        let mut mesh = Mesh::form(3).await;
        let leader = mesh.leader().await;
        let client = mesh.client((leader + 1) % 3);
        let stop = Arc::new(AtomicBool::new(false));
        let writing = tokio::spawn({
            let stop = stop.clone();
            async move {
                let mut acknowledged = Vec::new();
                while !stop.load(Ordering::SeqCst) {
                    let key = format!("k{}", acknowledged.len());
                    match client.put(put(&key, "v")).await {
                        Ok(_) => acknowledged.push(key),
                        // The put is idempotent, so it can be retried.
                        Err(ClientError::OutcomeUnknown { .. }) => {}
                        Err(error) => panic!("{error}"),
                    }
                }
                acknowledged
            }
        });
        tokio::time::sleep(Duration::from_millis(300)).await;
        mesh.kill(leader);
        let survivor = mesh.node(mesh.leader().await);
        survivor.kv().put(put("after", "v")).await.unwrap();
        stop.store(true, Ordering::SeqCst);
        let acknowledged = writing.await.unwrap();
        assert!(!acknowledged.is_empty());
        for node in mesh.running() {
            for key in &acknowledged {
                let read = node.kv().range(get(key)).await.unwrap().into_inner();
                assert_eq!(read.count, 1, "{key}");
            }
        }
    });
}

#[test]
fn without_quorum_requests_fail_in_time_as_not_proposed() {
    store_sim::test(async {
        let limits = Limits {
            request_deadline: Duration::from_secs(1),
            leader_wait: Duration::from_secs(1),
            ..Limits::default()
        };
        let mut mesh = Mesh::form_with(3, limits).await;
        let alone = mesh.follower().await;
        // Only the node that takes a write is certain to have applied it.
        mesh.node(alone).kv().put(put("a", "1")).await.unwrap();
        for index in (0..3).filter(|place| *place != alone) {
            mesh.kill(index);
        }
        let node = mesh.node(alone);
        let mut status = node.store.status_watch();
        status
            .wait_for(|status| status.leader.is_none())
            .await
            .unwrap();
        let error = node.kv().put(put("a", "2")).await.unwrap_err();
        assert_eq!(error.message(), errors::no_leader().message());
        assert_eq!(Proposed::of(&error), Some(Proposed::No));
        let error = node.kv().range(get("a")).await.unwrap_err();
        assert_eq!(error.code(), Code::Unavailable);
        // Clients treat even a read-only transaction as a write.
        let reading = TxnRequest {
            success: vec![RequestOp {
                request: Some(request_op::Request::RequestRange(get("a"))),
            }],
            ..TxnRequest::default()
        };
        let error = node.kv().txn(reading).await.unwrap_err();
        assert_eq!(error.code(), Code::Unavailable);
        assert_eq!(Proposed::of(&error), Some(Proposed::No));
        // One that only compares is linearizable, because it may check a fencing token.
        let comparing = TxnRequest::default();
        let error = node.kv().txn(comparing).await.unwrap_err();
        assert_eq!(error.code(), Code::Unavailable);
        let stale = RangeRequest {
            serializable: true,
            ..get("a")
        };
        let read = node.kv().range(stale).await.unwrap().into_inner();
        assert_eq!(read.kvs[0].value, "1");
    });
}

#[test]
fn the_forward_service_checks_the_mesh_and_redirects_to_the_leader() {
    store_sim::test(async {
        let mesh = Mesh::form(3).await;
        let (leader, follower) = (
            mesh.node(mesh.leader().await),
            mesh.node(mesh.follower().await),
        );
        let mut forward = ForwardClient::new(channel_to(follower.peer));
        let error = forward
            .read_index(pb::ReadIndexRequest {})
            .await
            .unwrap_err();
        assert!(error.message().contains("mesh"), "{error}");

        let message = pb::ProposeManyRequest {
            proposals: vec![pb::NumberedProposal {
                number: 7,
                proposal: None,
            }],
        };
        let outsider = tonic::Request::new(tokio_stream::iter([message.clone()]));
        let error = forward.propose_many(outsider).await.unwrap_err();
        assert!(error.message().contains("mesh"), "{error}");
        assert_eq!(Proposed::of(&error), Some(Proposed::No));
        let mut request = tonic::Request::new(tokio_stream::iter([message]));
        request
            .metadata_mut()
            .insert("skein-mesh-id", "00000000000005ee".parse().unwrap());
        let mut replies = forward.propose_many(request).await.unwrap().into_inner();
        let mut reply = replies.message().await.unwrap().unwrap().replies;
        let reply = reply.pop().unwrap();
        assert_eq!(reply.number, 7);
        let Some(pb::propose_reply::Result::Failure(failure)) = reply.reply.unwrap().result else {
            panic!("expected a failure")
        };
        assert_eq!(failure.proposed(), pb::failure::Proposed::No);
        assert_eq!(replies.message().await.unwrap(), None);

        let mut request = tonic::Request::new(pb::ReadIndexRequest {});
        request
            .metadata_mut()
            .insert("skein-mesh-id", "00000000000005ee".parse().unwrap());
        let reply = forward.read_index(request).await.unwrap().into_inner();
        let Some(pb::read_index_reply::Result::Failure(failure)) = reply.result else {
            panic!("expected a failure")
        };
        assert_eq!(failure.leader_id, leader.store.id().0);
        assert_eq!(failure.leader_peer_addr, leader.peer.to_string());
    });
}

#[test]
fn every_node_rejects_an_oversized_proposal_immediately() {
    store_sim::test(async {
        let mesh = Mesh::form(2).await;
        let put = PutOp::new("k", vec![0; store_raft::PROPOSAL_BYTES_MAX]);
        for node in mesh.running() {
            let leader_deadline = node.server.leader_deadline(&MetadataMap::new());
            let written = node.server.writer();
            let command = Command::Put(put.clone());
            let refused = written
                .submit(&Caller::Anonymous, command, leader_deadline)
                .await;
            let refused = refused.unwrap_err();
            assert_eq!(refused.code(), Code::InvalidArgument, "{refused:?}");
            assert_eq!(refused.message(), "etcdserver: request is too large");
            assert_eq!(Proposed::of(&refused), Some(Proposed::No));
        }
    });
}

/// Reads share a call to the leader, which must be dropped with the last of them.
#[test]
fn a_cancelled_read_does_not_keep_the_store_open() {
    store_sim::test(async {
        let mut mesh = Mesh::form(2).await;
        let follower = mesh.follower().await;
        let server = &mesh.node(follower).server;
        let read = server.linearizable_image(server.leader_deadline(&MetadataMap::new()));
        assert!(read.now_or_never().is_none(), "the read must be pending");
        // The restart waits until the data directory is unlocked.
        mesh.restart(follower).await;
    });
}

/// Kills the follower of two nodes and waits until the leader has lost quorum. Returns both
/// indexes.
async fn lose_quorum(mesh: &mut Mesh) -> (usize, usize) {
    let (leader, follower) = (mesh.leader().await, mesh.follower().await);
    mesh.kill(follower);
    let store = &mesh.node(leader).store;
    let put = Proposal::new(Command::Put(PutOp::new("k", "v")));
    until("the leader to lose quorum", async || {
        let refused = !store.status().quorum && store.propose(&put).await.is_err();
        refused.then_some(())
    })
    .await;
    (leader, follower)
}

/// The `skein-proposed` value of a write that fails with this `leader_wait`.
async fn proposed_of(writes: &Writer, command: Command, leader_wait: Duration) -> Option<Proposed> {
    let limits = Limits {
        leader_wait,
        ..Limits::default()
    };
    let leader_deadline = LeaderDeadline::internal(&limits);
    let written = writes
        .submit(&Caller::Anonymous, command, leader_deadline)
        .await;
    Proposed::of(&written.expect_err("no leader accepts the write"))
}

/// A compaction runs in steps, and the leader may have committed some before it failed.
#[test]
fn an_interrupted_compaction_is_never_reported_as_not_proposed() {
    store_sim::test(async {
        let (soon, late) = (Duration::from_millis(10), Duration::from_secs(30));
        let mut mesh = Mesh::form(2).await;
        let (leader, follower) = lose_quorum(&mut mesh).await;
        let (store, writes) = {
            let node = mesh.node(leader);
            (node.store.clone(), node.server.writer())
        };
        let put = Command::Put(PutOp::new("k", "v"));
        assert_eq!(proposed_of(&writes, put, soon).await, Some(Proposed::No));
        let compact = Command::Compact { revision: 1 };
        assert_eq!(
            proposed_of(&writes, compact, soon).await,
            Some(Proposed::Unknown)
        );

        // The same holds if it is rejected once the quorum is back.
        let failed = store.counters().failed;
        let come_back = async {
            until("an attempt", async || {
                (store.counters().failed > failed).then_some(())
            })
            .await;
            mesh.start_again(follower).await;
            let node = mesh.node(follower);
            store.set_gossiped_addresses([(node.store.id(), node.peer.to_string())].into());
        };
        let future = Command::Compact {
            revision: 1_000_000,
        };
        let (proposed, ()) = tokio::join!(proposed_of(&writes, future, late), come_back);
        assert_eq!(proposed, Some(Proposed::Unknown));
    });
}

#[test]
fn an_interrupted_compaction_is_unknown_when_the_node_stops() {
    store_sim::test(async {
        let late = Duration::from_secs(30);
        let mut mesh = Mesh::form(2).await;
        let (leader, _) = lose_quorum(&mut mesh).await;
        let (store, writes) = (&mesh.node(leader).store, mesh.node(leader).server.writer());
        let failed = store.counters().failed;
        let stop = async {
            until("an attempt", async || {
                (store.counters().failed > failed).then_some(())
            })
            .await;
            store.shutdown().await;
        };
        let compact = Command::Compact { revision: 1 };
        let (proposed, ()) = tokio::join!(proposed_of(&writes, compact, late), stop);
        assert_eq!(proposed, Some(Proposed::Unknown));
        let put = Command::Put(PutOp::new("k", "v"));
        assert_eq!(proposed_of(&writes, put, late).await, Some(Proposed::No));
    });
}
