//! A write whose response is lost is applied once, and its client gets that response.

use std::time::Duration;

use store_api::etcdserverpb::{PutRequest, PutResponse};
use store_api::write_id::{self, ID_KEY, WriteId};
use store_sim::{Flow, network, until};
use tokio::time::sleep;
use tonic::{Code, Request, Status};

use crate::auth::{enable_auth, with_token};
use crate::harness::{Mesh, Node, put};

async fn new_id(node: &Node) -> WriteId {
    let position = until("write ids", async || node.store.write_position()).await;
    WriteId {
        position,
        nonce: rand::random(),
        settles: false,
    }
}

fn settling(id: WriteId) -> WriteId {
    WriteId {
        settles: true,
        ..id
    }
}

async fn send(node: &Node, id: impl ToString, token: Option<&str>) -> Result<PutResponse, Status> {
    let put = PutRequest {
        prev_kv: true,
        ..put("b/k", "v")
    };
    let mut request = match token {
        Some(token) => with_token(token, put),
        None => Request::new(put),
    };
    request
        .metadata_mut()
        .insert(ID_KEY, id.to_string().parse().unwrap());
    Ok(node.kv().put(request).await?.into_inner())
}

async fn version(node: &Node) -> i64 {
    let read = node.kv().range(crate::harness::get("b/k")).await.unwrap();
    read.into_inner().kvs.first().map_or(0, |kv| kv.version)
}

fn set_peer_flows(mesh: &Mesh, index: usize, flow: Flow) {
    for other in (0..3).filter(|other| *other != index) {
        let (here, there) = (mesh.machine(index).ip(), mesh.machine(other).ip());
        network().set_flow(here, there, flow);
        network().set_flow(there, here, flow);
    }
}

#[test]
fn a_repeated_id_gets_the_first_response_on_every_node() {
    store_sim::test(async {
        let mesh = Mesh::form(3).await;
        mesh.client(0).put(put("b/k", "before")).await.unwrap();
        let id = new_id(mesh.node(0)).await;
        let first = send(mesh.node(0), id, None).await.unwrap();
        mesh.client(0).put(put("b/k", "after")).await.unwrap();
        mesh.settle().await;
        for node in mesh.running() {
            for id in [id, settling(id)] {
                let again = send(node, id, None).await.unwrap();
                assert_eq!(again.prev_kv, first.prev_kv);
                assert_eq!(
                    again.header.unwrap().revision,
                    first.header.unwrap().revision
                );
            }
        }
        assert_eq!(version(mesh.node(0)).await, 3);
    });
}

#[test]
fn a_cancelled_expired_or_malformed_id_writes_nothing() {
    store_sim::test(async {
        let mesh = Mesh::form(1).await;
        let node = mesh.node(0);
        let id = new_id(node).await;
        for expected in [write_id::cancelled(), write_id::expired()] {
            for id in [settling(id), id] {
                assert_eq!(
                    send(node, id, None).await.unwrap_err().message(),
                    expected.message()
                );
            }
            sleep(Duration::from_secs(340)).await;
            mesh.client(0).put(put("other", "")).await.unwrap();
        }
        for id in ["", "7", "7-", "7-x", "7-7-7", "-settle"] {
            assert_eq!(
                send(node, id, None).await.unwrap_err().code(),
                Code::InvalidArgument
            );
        }
        assert_eq!(version(node).await, 0);
    });
}

#[test]
fn an_id_belongs_to_its_user() {
    store_sim::test(async {
        let mesh = Mesh::form(1).await;
        let node = mesh.node(0);
        let (root, ann) = enable_auth(node).await;
        let id = new_id(node).await;
        send(node, id, Some(&root)).await.unwrap();
        for id in [id, settling(id)] {
            assert_eq!(
                send(node, id, Some(&ann)).await.unwrap_err().code(),
                Code::PermissionDenied
            );
            send(node, id, Some(&root)).await.unwrap();
        }
    });
}

#[test]
fn a_follower_retries_for_a_plain_client() {
    for was_applied in [false, true] {
        store_sim::test(async {
            let mut mesh = Mesh::form(3).await;
            let (leader, follower) = (mesh.leader().await, mesh.follower().await);
            new_id(mesh.node(follower)).await;
            let mut kv = mesh.node(follower).kv();
            kv.put(put("b/k", "first")).await.unwrap();
            let written = tokio::spawn(async move { kv.put(put("b/k", "second")).await });
            if was_applied {
                network().change(
                    mesh.machine(follower).ip(),
                    mesh.machine(leader).ip(),
                    |link| link.responses = Flow::Held,
                );
                until("the write", async || {
                    mesh.node(leader).value("b/k").filter(|it| it == "second")
                })
                .await;
                mesh.kill(leader);
            } else {
                set_peer_flows(&mesh, leader, Flow::Held);
            }
            written.await.unwrap().unwrap();
            set_peer_flows(&mesh, leader, Flow::Free);
            mesh.settle().await;
            assert_eq!(version(mesh.node(follower)).await, 2);
        });
    }
}

#[test]
fn the_client_leaves_a_frozen_or_isolated_leader_within_a_commands_timeout() {
    for is_frozen in [false, true] {
        store_sim::test(async {
            let mesh = Mesh::form(3).await;
            let leader = mesh.leader().await;
            new_id(mesh.node(leader)).await;
            let client = mesh.client(leader).with_deadline(Duration::from_secs(5));
            client.put(put("b/k", "first")).await.unwrap();
            mesh.machine(leader).set_paused(is_frozen);
            set_peer_flows(&mesh, leader, Flow::Held);
            client.put(put("b/k", "second")).await.unwrap();
            // The first attempt arrives after all.
            mesh.machine(leader).set_paused(false);
            set_peer_flows(&mesh, leader, Flow::Free);
            sleep(Duration::from_secs(10)).await;
            assert_eq!(version(mesh.node(leader)).await, 2);
        });
    }
}
