//! Leases over gRPC: on any node, across leader changes, and with slow clients.

mod leader_loss;

use std::collections::HashSet;
use std::time::Duration;

use futures_util::stream::{self, StreamExt};
use store_api::errors;
use store_api::etcdserverpb::lease_client::LeaseClient;
use store_api::etcdserverpb::*;
use store_api::verdict::Proposed;
use store_client::ClientError;
use store_server::Limits;
use store_sim::until;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Code, Status, Streaming};

use crate::harness::{Mesh, Node, get, put};

fn lease(node: &Node) -> LeaseClient<Channel> {
    LeaseClient::new(node.channel())
}

pub(crate) async fn grant(node: &Node, id: i64, ttl: i64) -> Result<LeaseGrantResponse, Status> {
    let request = LeaseGrantRequest { id, ttl };
    Ok(lease(node).lease_grant(request).await?.into_inner())
}

async fn revoke(node: &Node, id: i64) -> Result<LeaseRevokeResponse, Status> {
    let request = LeaseRevokeRequest { id };
    Ok(lease(node).lease_revoke(request).await?.into_inner())
}

async fn time_to_live(node: &Node, id: i64) -> LeaseTimeToLiveResponse {
    let request = LeaseTimeToLiveRequest { id, keys: true };
    let response = lease(node).lease_time_to_live(request).await.unwrap();
    response.into_inner()
}

async fn leases(node: &Node) -> HashSet<i64> {
    let response = lease(node)
        .lease_leases(LeaseLeasesRequest {})
        .await
        .unwrap();
    let leases = response.into_inner().leases;
    leases.into_iter().map(|lease| lease.id).collect()
}

fn leased(key: &str, lease: i64) -> PutRequest {
    PutRequest {
        lease,
        ..put(key, "v")
    }
}

/// Opens a keep-alive stream and returns both halves.
pub(crate) async fn keep_alive(
    node: &Node,
) -> (
    mpsc::Sender<LeaseKeepAliveRequest>,
    Streaming<LeaseKeepAliveResponse>,
) {
    let (sender, requests) = mpsc::channel(64);
    let requests = ReceiverStream::new(requests);
    let responses = lease(node).lease_keep_alive(requests).await;
    (sender, responses.unwrap().into_inner())
}

pub(crate) async fn next(
    responses: &mut Streaming<LeaseKeepAliveResponse>,
) -> LeaseKeepAliveResponse {
    let message = tokio::time::timeout(Duration::from_secs(20), responses.message());
    message.await.unwrap().unwrap().unwrap()
}

#[track_caller]
fn assert_same(got: &Status, expected: &Status) {
    assert_eq!(
        (got.code(), got.message()),
        (expected.code(), expected.message())
    );
}

#[test]
fn any_node_grants_reports_and_revokes_leases() {
    store_sim::test(async {
        let mesh = Mesh::form(3).await;
        for (n, node) in mesh.running().enumerate() {
            let started = Instant::now();
            let granted = grant(node, 0, 60).await.unwrap();
            let id = granted.id;
            assert!(id > 0 && granted.ttl == 60, "{granted:?}");
            let header = granted.header.unwrap();
            assert_eq!(header.member_id, node.store.id().0);
            assert!(header.revision > 0 && header.raft_term > 0);
            let keys = [format!("{n}/b"), format!("{n}/a")];
            for key in &keys {
                node.kv().put(leased(key, id)).await.unwrap();
            }
            for other in mesh.running() {
                let response = time_to_live(other, id).await;
                let least = 58 - started.elapsed().as_secs().cast_signed();
                assert!((least..=60).contains(&response.ttl), "{response:?}");
                assert_eq!((response.id, response.granted_ttl), (id, 60));
                assert_eq!(response.keys, [keys[1].clone(), keys[0].clone()]);
                assert_eq!(leases(other).await, HashSet::from([id]));
            }
            let before = current_revision(node).await;
            let revoked = revoke(node, id).await.unwrap();
            assert_eq!(revoked.header.unwrap().revision, before + 1, "one revision");
            let gone = node.kv().range(get(&keys[0])).await.unwrap().into_inner();
            assert_eq!(gone.count, 0);
            let response = time_to_live(node, id).await;
            assert_eq!(
                (response.id, response.ttl, response.granted_ttl),
                (id, -1, 0)
            );
            assert!(response.keys.is_empty() && leases(node).await.is_empty());
        }
    });
}

async fn current_revision(node: &Node) -> i64 {
    let read = node.kv().range(get("x")).await.unwrap().into_inner();
    read.header.unwrap().revision
}

#[test]
fn invalid_lease_requests_get_etcds_errors() {
    store_sim::test(async {
        let mesh = Mesh::form(3).await;
        for node in mesh.running() {
            let too_long = grant(node, 0, 9_000_000_001).await.unwrap_err();
            assert_same(&too_long, &errors::lease_ttl_too_large());
            assert_eq!(Proposed::of(&too_long), Some(Proposed::No));
            assert_same(
                &revoke(node, 77).await.unwrap_err(),
                &errors::lease_not_found(),
            );
            let put = node.kv().put(leased("a", 77)).await.unwrap_err();
            assert_same(&put, &errors::lease_not_found());
            let short = grant(node, 0, -5).await.unwrap();
            assert_eq!(short.ttl, Limits::default().lease_ttl_min);
        }
        let named = grant(mesh.node(0), 7, 9_000_000_000).await.unwrap();
        assert_eq!((named.id, named.ttl), (7, 9_000_000_000));
        for node in mesh.running() {
            assert_same(
                &grant(node, 7, 5).await.unwrap_err(),
                &errors::lease_exists(),
            );
        }
    });
}

#[test]
fn an_endpoint_key_can_have_a_lease_but_a_config_key_cannot() {
    store_sim::test(async {
        let mesh = Mesh::form(1).await;
        let node = mesh.node(0);
        grant(node, 7, 60).await.unwrap();
        let key = "/skein/config/default/Cluster/web";
        let refused = node.kv().put(leased(key, 7)).await.unwrap_err();
        assert_eq!(refused.code(), Code::InvalidArgument);
        assert!(
            refused.message().contains("cannot have a lease"),
            "{refused}"
        );
        let key = "/skein/endpoints/default/web/1";
        node.kv().put(leased(key, 7)).await.unwrap();
        assert_eq!(time_to_live(node, 7).await.keys, [key]);
    });
}

#[test]
fn an_unrenewed_lease_expires_and_watchers_see_its_keys_deleted() {
    store_sim::test(async {
        let mesh = Mesh::form(3).await;
        let node = mesh.node(mesh.follower().await);
        grant(node, 7, 2).await.unwrap();
        let started = Instant::now();
        for key in ["a", "b"] {
            node.kv().put(leased(key, 7)).await.unwrap();
        }
        let create = WatchCreateRequest {
            key: "a".into(),
            range_end: "c".into(),
            prev_kv: true,
            ..Default::default()
        };
        let mut events = crate::watching::watch(node, create).await;
        let response = crate::watching::next(&mut events).await;
        assert!(
            started.elapsed() >= Duration::from_secs(2),
            "the lease expired early"
        );
        let gone = response.events.iter().map(|event| {
            assert_eq!(event.r#type, 1, "a delete");
            assert_eq!(event.prev_kv.as_ref().unwrap().lease, 7);
            event.kv.as_ref().unwrap().key.clone()
        });
        assert_eq!(gone.collect::<Vec<_>>(), ["a", "b"], "one revision");
        assert_eq!(time_to_live(node, 7).await.ttl, -1);
    });
}

#[test]
fn one_stream_keeps_many_leases_alive_and_reports_missing_ones() {
    store_sim::test(async {
        let mesh = Mesh::form(3).await;
        let node = mesh.node(mesh.follower().await);
        let (count, ttl) = (100, 4);
        let granting = (1..=count).map(|id| grant(node, id, ttl));
        for granted in futures_util::future::join_all(granting).await {
            granted.unwrap();
        }
        let clock = || node.store.image().meta().lease_clock_ms;
        let started = clock();
        let (requests, mut responses) = keep_alive(node).await;
        while clock() < started + 6_000 {
            let sending = async {
                for id in 1..=count + 1 {
                    requests.send(LeaseKeepAliveRequest { id }).await.unwrap();
                }
            };
            let reading = async {
                for id in 1..=count + 1 {
                    let response = next(&mut responses).await;
                    assert_eq!(
                        (response.id, response.ttl),
                        (id, if id > count { 0 } else { ttl })
                    );
                    assert!(response.header.unwrap().revision > 0);
                }
            };
            tokio::join!(sending, reading);
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        assert_eq!(leases(node).await.len(), 100);
        drop(requests);
        assert!(
            responses.message().await.unwrap().is_none(),
            "the stream ends"
        );
        until("the leases to expire", async || {
            leases(node).await.is_empty().then_some(())
        })
        .await;
    });
}

/// Even when they arrive slowly: a proposal for each would cost every member as much as a put.
#[test]
fn keep_alives_within_an_interval_share_a_proposal() {
    store_sim::test(async {
        let mesh = Mesh::form(1).await;
        let node = mesh.node(0);
        grant(node, 7, 600).await.unwrap();
        let (before, started) = (node.store.status().last_log, Instant::now());
        let mut streams = Vec::new();
        for _ in 0..40 {
            let (requests, responses) = keep_alive(node).await;
            requests
                .send(LeaseKeepAliveRequest { id: 7 })
                .await
                .unwrap();
            streams.push((requests, responses));
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        for (_, responses) in &mut streams {
            assert_eq!(next(responses).await.ttl, 600);
        }
        let entries = u128::from(node.store.status().last_log - before);
        // Four rounds and two clock ticks per second, plus the first and the last.
        let most = started.elapsed().as_millis() * 6 / 1000 + 4;
        assert!(
            entries <= most,
            "{entries} entries for 40 keep-alives, not {most}"
        );
    });
}

#[test]
fn an_expiring_lease_does_not_wait_for_the_next_round() {
    store_sim::test(async {
        let mesh = Mesh::form(1).await;
        let node = mesh.node(0);
        grant(node, 7, 600).await.unwrap();
        let (requests, mut responses) = keep_alive(node).await;
        let mut renew = async |id| {
            requests.send(LeaseKeepAliveRequest { id }).await.unwrap();
            next(&mut responses).await.ttl
        };
        let late = grant(node, 0, 2).await.unwrap().id;
        until("the lease to be about to expire", async || {
            (time_to_live(node, late).await.ttl < 1).then_some(())
        })
        .await;
        let sent_at = Instant::now();
        // The next regular round is half a second after this one.
        renew(7).await;
        assert_eq!(renew(late).await, 2);
        assert!(sent_at.elapsed() < Duration::from_millis(500));
    });
}

#[test]
fn a_client_that_does_not_read_its_keep_alives_blocks_only_itself() {
    store_sim::test(async {
        let mesh = Mesh::form(1).await;
        let node = mesh.node(0);
        grant(node, 7, 60).await.unwrap();
        let (requests, _unread) = keep_alive(node).await;
        // Sending blocks once the connection's buffers are full.
        let send = || {
            let sending = requests.send(LeaseKeepAliveRequest { id: 7 });
            tokio::time::timeout(Duration::from_secs(2), sending)
        };
        while let Ok(sent) = send().await {
            sent.unwrap();
        }
        let (others, mut responses) = keep_alive(node).await;
        others.send(LeaseKeepAliveRequest { id: 7 }).await.unwrap();
        assert_eq!(next(&mut responses).await.ttl, 60);
    });
}

#[test]
fn keep_alive_streams_fail_when_the_node_stops() {
    store_sim::test(async {
        let mesh = Mesh::form(1).await;
        let node = mesh.node(0);
        let (_requests, mut responses) = keep_alive(node).await;
        assert!(node.stop().await);
        let end = tokio::time::timeout(Duration::from_secs(20), responses.message()).await;
        assert!(end.unwrap().is_err(), "the stream must end with an error");
    });
}

#[test]
fn the_lease_clock_continues_under_a_new_leader() {
    store_sim::test(async {
        let mut mesh = Mesh::form(3).await;
        let leader = mesh.leader().await;
        grant(mesh.node(leader), 7, 3_600).await.unwrap();
        grant(mesh.node(leader), 8, 12).await.unwrap();
        let started = Instant::now();
        let clock = |mesh: &Mesh, index| mesh.node(index).store.image().meta().lease_clock_ms;
        until("time to pass", async || {
            (clock(&mesh, leader) > 3_000).then_some(())
        })
        .await;
        let before = clock(&mesh, leader);
        let expiry = |mesh: &Mesh, index: usize, id| {
            mesh.node(index)
                .store
                .image()
                .lease(id)
                .map(|lease| lease.expires_at_ms)
        };
        let (seven, eight) = (expiry(&mesh, leader, 7), expiry(&mesh, leader, 8));
        mesh.kill(leader);
        let successor = mesh.leader().await;
        until("the clock to advance", async || {
            (clock(&mesh, successor) > before).then_some(())
        })
        .await;
        assert_eq!(expiry(&mesh, successor, 7), seven, "no silent reset");
        assert_eq!(expiry(&mesh, successor, 8), eight);
        until("the shorter lease to expire", async || {
            expiry(&mesh, successor, 8).is_none().then_some(())
        })
        .await;
        assert!(
            started.elapsed() >= Duration::from_secs(12),
            "the lease expired early"
        );
        assert!(expiry(&mesh, successor, 7).is_some());
    });
}

#[test]
fn the_lease_clock_pauses_without_quorum() {
    store_sim::test(async {
        let limits = Limits {
            request_deadline: Duration::from_secs(1),
            leader_wait: Duration::from_secs(1),
            ..Limits::default()
        };
        let mut mesh = Mesh::form_with(3, limits).await;
        let leader = mesh.leader().await;
        grant(mesh.node(leader), 7, 2).await.unwrap();
        mesh.node(leader).kv().put(leased("a", 7)).await.unwrap();
        for index in (0..3).filter(|place| *place != leader) {
            mesh.kill(index);
        }
        let node = mesh.node(leader);
        tokio::time::sleep(Duration::from_secs(5)).await;
        assert!(
            node.value("a").is_some(),
            "its owner could not have renewed it"
        );
        let (requests, mut responses) = keep_alive(node).await;
        requests
            .send(LeaseKeepAliveRequest { id: 7 })
            .await
            .unwrap();
        let error = tokio::time::timeout(Duration::from_secs(20), responses.message()).await;
        assert_eq!(error.unwrap().unwrap_err().code(), Code::Unavailable);
    });
}

#[test]
fn no_ticks_are_proposed_without_leases() {
    store_sim::test(async {
        let mesh = Mesh::form(1).await;
        let store = &mesh.node(0).store;
        grant(mesh.node(0), 7, 60).await.unwrap();
        let clock = || store.image().meta().lease_clock_ms;
        until("ticks", async || (clock() > 0).then_some(())).await;
        revoke(mesh.node(0), 7).await.unwrap();
        // One tick may be in flight.
        until("quiet", async || {
            let before = store.status().last_log;
            tokio::time::sleep(Duration::from_secs(2)).await;
            (store.status().last_log == before).then_some(())
        })
        .await;
    });
}

#[test]
fn the_client_keeps_a_lease_alive_across_a_leader_failure() {
    store_sim::test(async {
        let mut mesh = Mesh::form(3).await;
        let leader = mesh.leader().await;
        let client = mesh.client(leader);
        let request = LeaseGrantRequest { id: 0, ttl: 4 };
        let id = client.lease_grant(request).await.unwrap().id;
        let keeping = tokio::spawn({
            let client = client.clone();
            async move { client.keep_lease(id).await }
        });
        mesh.kill(leader);
        let survivor = mesh.node(mesh.leader().await);
        let clock = || survivor.store.image().meta().lease_clock_ms;
        let started = clock();
        until("twice the TTL", async || {
            (clock() > started + 8_000).then_some(())
        })
        .await;
        assert_eq!(client.lease_leases().await.unwrap().leases.len(), 1);
        client.lease_revoke(id).await.unwrap();
        let end = keeping.await.unwrap();
        assert!(matches!(end, ClientError::NotFound { .. }), "{end}");
        let request = LeaseTimeToLiveRequest { id, keys: false };
        assert_eq!(client.lease_time_to_live(request).await.unwrap().ttl, -1);
    });
}

/// Like etcd's Go client: one stream, and one DATA frame per keep-alive. The frames exceed the
/// stream's window. With `SKEIN_LEASES=100000`, each has its own lease.
#[test]
fn acknowledges_a_hundred_thousand_keep_alives_in_short_frames_on_one_stream() {
    store_sim::test(async {
        const KEEP_ALIVES: i64 = 100_000;
        let count = std::env::var("SKEIN_LEASES").map_or(500, |count| count.parse().unwrap());
        let mesh = Mesh::form(1).await;
        let mut client = lease(mesh.node(0));
        let id_of = move |number: i64| i64::MAX - number % count;
        let granting = stream::iter(0..count).for_each_concurrent(256, |number| {
            let (mut client, id) = (client.clone(), id_of(number));
            async move {
                let request = LeaseGrantRequest { id, ttl: 600 };
                client.lease_grant(request).await.unwrap();
            }
        });
        granting.await;
        // tonic ends a frame when the next message is not ready.
        let requests = stream::iter(0..KEEP_ALIVES).then(move |number| async move {
            tokio::task::yield_now().await;
            LeaseKeepAliveRequest { id: id_of(number) }
        });
        let responses = client.lease_keep_alive(requests).await;
        let mut responses = responses.unwrap().into_inner();
        for number in 0..KEEP_ALIVES {
            let response = next(&mut responses).await;
            assert_eq!((response.id, response.ttl), (id_of(number), 600));
        }
        assert_eq!(responses.message().await.unwrap(), None);
    });
}
