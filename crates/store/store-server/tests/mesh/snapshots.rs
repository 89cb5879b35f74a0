//! Snapshot downloads: complete and consistent during writes, and bounded when clients stall.

use serde_json::json;
use store_api::etcdserverpb::lease_client::LeaseClient;
use store_api::etcdserverpb::maintenance_client::MaintenanceClient;
use store_api::etcdserverpb::*;
use store_raft::read_archive;
use store_sim::until;
use tonic::transport::Channel;
use tonic::{Code, Status, Streaming};

use crate::harness::{Mesh, Node, put};

/// MiB of data: more than all windows and buffers on the way can hold.
const LARGE: usize = 12;

async fn fill(node: &Node) {
    for at in 0..LARGE {
        let value = "x".repeat(1 << 20);
        let request = put(&format!("large/{at}"), &value);
        node.kv().put(request).await.unwrap();
    }
}

async fn open(channel: Channel) -> Result<Streaming<SnapshotResponse>, Status> {
    let mut maintenance = MaintenanceClient::new(channel);
    let responses = maintenance.snapshot(SnapshotRequest {}).await?;
    Ok(responses.into_inner())
}

/// Reads the rest of a stream and appends it to `taken`.
async fn rest(
    mut taken: Vec<u8>,
    mut responses: Streaming<SnapshotResponse>,
) -> Result<Vec<u8>, Status> {
    while let Some(response) = responses.message().await? {
        taken.extend_from_slice(&response.blob);
    }
    Ok(taken)
}

fn read(bytes: &[u8]) -> (store_raft::ArchiveInfo, store_mvcc::Image) {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("s");
    std::fs::write(&path, bytes).unwrap();
    read_archive(&path).unwrap()
}

#[test]
fn a_snapshot_is_complete_and_reports_its_length() {
    store_sim::test(async {
        let mesh = Mesh::form(1).await;
        let node = mesh.node(0);
        let grant = LeaseGrantRequest { ttl: 600, id: 77 };
        let mut leases = LeaseClient::new(node.channel());
        leases.lease_grant(grant).await.unwrap();
        let leased = PutRequest {
            lease: 77,
            ..put("a", "1")
        };
        node.kv().put(leased).await.unwrap();
        node.kv().put(put("a", "2")).await.unwrap();
        let mut responses = open(node.channel()).await.unwrap();
        let first = responses.message().await.unwrap().unwrap();
        assert_eq!(first.header.unwrap().member_id, node.store.id().0);
        assert_eq!(first.version, "3.7.0");
        let all = first.remaining_bytes + first.blob.len() as u64;
        let bytes = rest(first.blob.to_vec(), responses).await.unwrap();
        assert_eq!(bytes.len() as u64, all);
        // etcd's clients check this to detect a truncated file.
        assert_eq!(bytes.len() % 512, 32);
        let (info, image) = read(&bytes);
        assert_eq!((info.node_id, info.bytes), (node.store.id(), all));
        assert_eq!(info.mesh_id, node.store.mesh_id());
        let now = node.store.image();
        assert_eq!(image.revision(), first.header.unwrap().revision);
        assert!(image.key_values().eq(now.key_values()));
        assert_eq!(image.lease_count(), 1);
        assert_eq!(image.hash(3), now.hash(3));
    });
}

#[tokio::test(flavor = "multi_thread")]
async fn writes_continue_during_a_slow_download_and_are_not_in_it() {
    let mesh = Mesh::form(1).await;
    let node = mesh.node(0);
    fill(node).await;
    let mut responses = open(node.channel()).await.unwrap();
    let first = responses.message().await.unwrap().unwrap();
    let revision = first.header.unwrap().revision;
    for at in 0..50 {
        let written = node.kv().put(put("later", &at.to_string())).await;
        assert!(written.unwrap().into_inner().header.unwrap().revision > revision);
    }
    let (_, image) = read(&rest(first.blob.to_vec(), responses).await.unwrap());
    assert_eq!(image.revision(), revision);
    assert_eq!(image.len(), LARGE);
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_downloads_are_limited_and_a_dropped_one_frees_its_permit() {
    let mesh = Mesh::form(1).await;
    let node = mesh.node(0);
    fill(node).await;
    let mut readers = Vec::new();
    // Each uses its own connection.
    let refused = loop {
        match open(node.channel()).await {
            Ok(reader) => readers.push(reader),
            Err(refused) => break refused,
        }
        assert!(readers.len() < 100, "there is no limit");
    };
    assert_eq!(refused.code(), Code::ResourceExhausted);
    drop(readers.pop());
    let next = until("a free permit", async || open(node.channel()).await.ok()).await;
    readers.push(next);
}

#[test]
fn shutdown_during_a_download_is_an_error() {
    store_sim::test(async {
        let mesh = Mesh::form(1).await;
        let node = mesh.node(0);
        fill(node).await;
        let mut responses = open(node.channel()).await.unwrap();
        let first = responses.message().await.unwrap().unwrap();
        let stopping = node.stop();
        let reading = rest(first.blob.to_vec(), responses);
        let (_, read) = tokio::join!(stopping, reading);
        assert_eq!(read.unwrap_err().code(), Code::Unavailable);
    });
}

#[test]
fn the_json_gateway_streams_a_snapshot_as_lines() {
    store_sim::test(async {
        use base64::Engine;
        let mesh = Mesh::form(1).await;
        let node = mesh.node(0);
        node.kv().put(put("a", "1")).await.unwrap();
        let reply = crate::gateway::post(node, "/v3/maintenance/snapshot", &json!({})).await;
        assert_eq!(reply.status, 200);
        let lines = reply.body.lines().filter(|line| line.starts_with('{'));
        let mut bytes = Vec::new();
        for line in lines {
            let line: serde_json::Value = serde_json::from_str(line).unwrap();
            let blob = line["result"]["blob"].as_str().unwrap();
            let blob = base64::engine::general_purpose::STANDARD.decode(blob);
            bytes.extend(blob.unwrap());
        }
        assert_eq!(read(&bytes).1.len(), 1);
    });
}
