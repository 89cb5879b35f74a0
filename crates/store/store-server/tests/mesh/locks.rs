//! Locks and elections over gRPC: their order, and waiters that fail or give up.

use std::time::Duration;

use bytes::Bytes;
use store_api::etcdserverpb::lease_client::LeaseClient;
use store_api::etcdserverpb::{
    LeaseGrantRequest, LeaseRevokeRequest, LeaseTimeToLiveRequest, PutRequest,
};
use store_api::v3electionpb::election_client::ElectionClient;
use store_api::v3electionpb::*;
use store_api::v3lockpb::lock_client::LockClient;
use store_api::v3lockpb::{LockRequest, UnlockRequest};
use store_sim::until;
use tokio::task::JoinHandle;
use tonic::transport::Channel;
use tonic::{Status, Streaming};

use crate::harness::{Mesh, Node, delete, put};

fn lock(node: &Node) -> LockClient<Channel> {
    LockClient::new(node.channel())
}

fn election(node: &Node) -> ElectionClient<Channel> {
    ElectionClient::new(node.channel())
}

async fn lease(node: &Node, id: i64) {
    let request = LeaseGrantRequest { id, ttl: 600 };
    LeaseClient::new(node.channel())
        .lease_grant(request)
        .await
        .unwrap();
}

async fn revoke(node: &Node, id: i64) {
    let request = LeaseRevokeRequest { id };
    LeaseClient::new(node.channel())
        .lease_revoke(request)
        .await
        .unwrap();
}

/// Waits for the lock `door` in a background task.
fn wait_for_lock(node: &Node, lease: i64) -> JoinHandle<Result<Bytes, Status>> {
    let (mut client, name) = (lock(node), Bytes::from("door"));
    tokio::spawn(async move {
        let locked = client.lock(LockRequest { name, lease }).await?;
        Ok(locked.into_inner().key)
    })
}

async fn wait_until_queued(node: &Node, key: &str) {
    until("the key to be queued", async || node.value(key).map(drop)).await;
}

async fn finished<T>(task: JoinHandle<Result<T, Status>>) -> Result<T, Status> {
    tokio::time::timeout(Duration::from_secs(20), task)
        .await
        .unwrap()
        .unwrap()
}

#[test]
fn a_lock_is_granted_in_queue_order() {
    store_sim::test(async {
        let mesh = Mesh::form(3).await;
        let node = mesh.node(0);
        for id in [0xa1, 0xb2, 0xc3] {
            lease(node, id).await;
        }
        let first = finished(wait_for_lock(mesh.node(0), 0xa1)).await.unwrap();
        assert_eq!(first, "door/a1");
        // The holder can acquire it again.
        assert_eq!(
            finished(wait_for_lock(mesh.node(1), 0xa1)).await.unwrap(),
            first
        );
        let second = wait_for_lock(mesh.node(1), 0xb2);
        wait_until_queued(node, "door/b2").await;
        let third = wait_for_lock(mesh.node(2), 0xc3);
        wait_until_queued(node, "door/c3").await;
        assert!(!second.is_finished() && !third.is_finished());

        let request = UnlockRequest { key: first };
        let unlocked = lock(mesh.node(2))
            .unlock(request)
            .await
            .unwrap()
            .into_inner();
        assert!(unlocked.header.unwrap().revision > 0);
        assert_eq!(finished(second).await.unwrap(), "door/b2");
        assert!(!third.is_finished());
        // Revoking the holder's lease releases the lock.
        revoke(node, 0xb2).await;
        assert_eq!(finished(third).await.unwrap(), "door/c3");
    });
}

#[test]
fn a_cancelled_waiter_leaves_the_queue() {
    store_sim::test(async {
        let mesh = Mesh::form(3).await;
        let node = mesh.node(0);
        for id in [0xa1, 0xb2, 0xc3] {
            lease(node, id).await;
        }
        let first = finished(wait_for_lock(node, 0xa1)).await.unwrap();
        let second = wait_for_lock(mesh.node(1), 0xb2);
        wait_until_queued(node, "door/b2").await;
        let third = wait_for_lock(mesh.node(2), 0xc3);
        wait_until_queued(node, "door/c3").await;
        second.abort();
        until("its key to be deleted", async || {
            node.value("door/b2").is_none().then_some(())
        })
        .await;
        assert!(!third.is_finished(), "the first still holds it");
        lock(node)
            .unlock(UnlockRequest { key: first })
            .await
            .unwrap();
        assert_eq!(finished(third).await.unwrap(), "door/c3");
    });
}

#[test]
fn cancelling_a_second_call_of_a_lease_keeps_the_entry_of_the_first() {
    store_sim::test(async {
        let mesh = Mesh::form(1).await;
        let node = mesh.node(0);
        for id in [0xa1, 0xb2] {
            lease(node, id).await;
        }
        let holder = finished(wait_for_lock(node, 0xa1)).await.unwrap();
        let first = wait_for_lock(node, 0xb2);
        wait_until_queued(node, "door/b2").await;
        let (name, lease) = (Bytes::from("door"), 0xb2);
        let mut again = tonic::Request::new(LockRequest { name, lease });
        again.set_timeout(Duration::from_secs(1));
        lock(node).lock(again).await.unwrap_err();
        let request = UnlockRequest { key: holder };
        lock(node).unlock(request).await.unwrap();
        assert_eq!(finished(first).await.unwrap(), "door/b2");
    });
}

#[test]
fn an_orphaned_entry_is_deleted_when_the_next_call_is_cancelled() {
    store_sim::test(async {
        let mesh = Mesh::form(1).await;
        let node = mesh.node(0);
        for id in [0xa1, 0xb2] {
            lease(node, id).await;
        }
        finished(wait_for_lock(node, 0xa1)).await.unwrap();
        // A node that is killed while its client waits leaves such a key behind.
        let left = PutRequest {
            lease: 0xb2,
            ..put("door/b2", "")
        };
        node.kv().put(left).await.unwrap();
        let (name, lease) = (Bytes::from("door"), 0xb2);
        let mut again = tonic::Request::new(LockRequest { name, lease });
        again.set_timeout(Duration::from_secs(1));
        lock(node).lock(again).await.unwrap_err();
        until("its key to be deleted", async || {
            node.value("door/b2").is_none().then_some(())
        })
        .await;
        assert!(node.value("door/a1").is_some());
    });
}

#[test]
fn a_late_cleanup_does_not_delete_an_entry_that_was_reused() {
    store_sim::test(async {
        let mesh = Mesh::form(2).await;
        let (slow, node) = (mesh.node(0), mesh.node(1));
        for id in [0xa1, 0xb2, 0xc3] {
            lease(node, id).await;
        }
        let holder = finished(wait_for_lock(node, 0xa1)).await.unwrap();
        let first = wait_for_lock(slow, 0xb2);
        wait_until_queued(node, "door/b2").await;
        let created = node.store.image().get(b"door/b2").unwrap().create_revision;
        // The client times out and retries on another node.
        let again = wait_for_lock(node, 0xb2);
        until("the key to be rewritten", async || {
            let image = node.store.image();
            let kv = image.get(b"door/b2").unwrap();
            (kv.version > 1).then_some(())
        })
        .await;
        // Only now does the first node see the cancellation. Its cleanup is done once a later waiter
        // has left.
        let later = wait_for_lock(slow, 0xc3);
        wait_until_queued(node, "door/c3").await;
        for call in [first, later] {
            call.abort();
            let _ = call.await;
        }
        until("the later key to be deleted", async || {
            node.value("door/c3").is_none().then_some(())
        })
        .await;
        let request = UnlockRequest { key: holder };
        lock(node).unlock(request).await.unwrap();
        assert_eq!(finished(again).await.unwrap(), "door/b2");
        let kv = node.store.image().get(b"door/b2").cloned().unwrap();
        assert_eq!(kv.create_revision, created, "the fencing token stays");
    });
}

#[test]
fn a_waiter_fails_if_its_lease_ends_and_gets_a_lease_if_it_has_none() {
    store_sim::test(async {
        let mesh = Mesh::form(1).await;
        let node = mesh.node(0);
        let unknown = finished(wait_for_lock(node, 0xdead)).await.unwrap_err();
        assert_eq!(unknown.message(), "etcdserver: requested lease not found");
        let first = finished(wait_for_lock(node, 0)).await.unwrap();
        let id = std::str::from_utf8(&first)
            .unwrap()
            .strip_prefix("door/")
            .unwrap();
        let id = i64::from_str_radix(id, 16).unwrap();
        let request = LeaseTimeToLiveRequest { id, keys: false };
        let mut leases = LeaseClient::new(node.channel());
        let response = leases
            .lease_time_to_live(request)
            .await
            .unwrap()
            .into_inner();
        assert_eq!(response.granted_ttl, 60);

        lease(node, 0xb2).await;
        let second = wait_for_lock(node, 0xb2);
        wait_until_queued(node, "door/b2").await;
        revoke(node, 0xb2).await;
        node.kv()
            .delete_range(delete(&format!("door/{id:x}")))
            .await
            .unwrap();
        let error = finished(second).await.unwrap_err();
        assert_eq!(error.message(), "mutex: session is expired");
    });
}

#[test]
fn waiting_locks_fail_when_the_node_stops() {
    store_sim::test(async {
        let mesh = Mesh::form(1).await;
        let node = mesh.node(0);
        lease(node, 0xa1).await;
        lease(node, 0xb2).await;
        finished(wait_for_lock(node, 0xa1)).await.unwrap();
        let second = wait_for_lock(node, 0xb2);
        wait_until_queued(node, "door/b2").await;
        assert!(node.stop().await);
        finished(second).await.unwrap_err();
    });
}

async fn campaign(node: &Node, lease: i64, value: &'static str) -> Result<LeaderKey, Status> {
    let request = CampaignRequest {
        name: "chair".into(),
        lease,
        value: value.into(),
    };
    let won = election(node).campaign(request).await?.into_inner();
    assert!(won.header.unwrap().revision > 0);
    Ok(won.leader.unwrap())
}

async fn leader(node: &Node) -> Result<Bytes, Status> {
    let name = "chair".into();
    let response = election(node).leader(LeaderRequest { name }).await?;
    Ok(response.into_inner().kv.unwrap().value)
}

async fn next_value(responses: &mut Streaming<LeaderResponse>) -> Bytes {
    let message = tokio::time::timeout(Duration::from_secs(20), responses.message());
    message.await.unwrap().unwrap().unwrap().kv.unwrap().value
}

#[test]
fn campaign_proclaim_observe_and_resign() {
    store_sim::test(async {
        let mesh = Mesh::form(3).await;
        let node = mesh.node(0);
        lease(node, 0xa1).await;
        lease(node, 0xb2).await;
        assert_eq!(
            leader(node).await.unwrap_err().message(),
            "election: no leader"
        );
        let name = Bytes::from("chair");
        let observing = election(mesh.node(2)).observe(LeaderRequest { name }).await;
        let mut observing = observing.unwrap().into_inner();

        let first = campaign(mesh.node(0), 0xa1, "anna").await.unwrap();
        assert_eq!(
            (&first.name[..], &first.key[..]),
            (&b"chair"[..], &b"chair/a1"[..])
        );
        assert_eq!(first.lease, 0xa1);
        assert_eq!(next_value(&mut observing).await, "anna");
        for node in mesh.running() {
            assert_eq!(leader(node).await.unwrap(), "anna");
        }
        // The same lease again, with another value.
        let again = campaign(mesh.node(1), 0xa1, "anna II").await.unwrap();
        assert_eq!(again, first);
        assert_eq!(next_value(&mut observing).await, "anna II");
        let proclaim = |leader: &LeaderKey, value: &'static str| ProclaimRequest {
            leader: Some(leader.clone()),
            value: value.into(),
        };
        election(mesh.node(2))
            .proclaim(proclaim(&first, "anna III"))
            .await
            .unwrap();
        assert_eq!(next_value(&mut observing).await, "anna III");

        let second = tokio::spawn({
            let mut client = election(mesh.node(1));
            let (name, value) = (Bytes::from("chair"), Bytes::from("berta"));
            let lease = 0xb2;
            async move {
                client
                    .campaign(CampaignRequest { name, lease, value })
                    .await
            }
        });
        wait_until_queued(node, "chair/b2").await;
        let resign = |leader: &LeaderKey| ResignRequest {
            leader: Some(leader.clone()),
        };
        election(node).resign(resign(&first)).await.unwrap();
        let second = finished(second).await.unwrap().into_inner().leader.unwrap();
        assert_eq!(next_value(&mut observing).await, "berta");
        let late = election(node)
            .proclaim(proclaim(&first, "x"))
            .await
            .unwrap_err();
        assert_eq!(late.message(), "election: not leader");
        // Resigning twice is not an error, and does not affect the next leader.
        election(node).resign(resign(&first)).await.unwrap();
        assert_eq!(leader(node).await.unwrap(), "berta");
        assert_eq!(
            second.rev,
            node.store.image().get(b"chair/b2").unwrap().create_revision
        );
        let missing = election(node).resign(ResignRequest { leader: None }).await;
        assert!(missing.unwrap_err().message().contains("must be provided"));
    });
}

#[test]
fn proclaim_without_a_lease_keeps_the_key_on_its_lease() {
    store_sim::test(async {
        let mesh = Mesh::form(1).await;
        let node = mesh.node(0);
        lease(node, 0xa1).await;
        let won = campaign(node, 0xa1, "anna").await.unwrap();
        let proclaim = ProclaimRequest {
            leader: Some(LeaderKey { lease: 0, ..won }),
            value: "anna II".into(),
        };
        election(node).proclaim(proclaim).await.unwrap();
        assert_eq!(leader(node).await.unwrap(), "anna II");
        revoke(node, 0xa1).await;
        let missing = leader(node).await.unwrap_err();
        assert_eq!(missing.message(), "election: no leader");
    });
}

#[test]
fn a_negative_lease_id_is_spelled_as_in_etcd() {
    store_sim::test(async {
        let mesh = Mesh::form(1).await;
        lease(mesh.node(0), -0xa1).await;
        let key = finished(wait_for_lock(mesh.node(0), -0xa1)).await;
        assert_eq!(key.unwrap(), "door/-a1");
    });
}
