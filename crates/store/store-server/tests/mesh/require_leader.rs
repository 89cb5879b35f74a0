//! Calls that require a leader, on a node that has just started and on one that has long had none.

use std::time::Duration;

use store_api::errors;
use store_api::etcdserverpb::watch_client::WatchClient;
use store_api::etcdserverpb::watch_request::RequestUnion;
use store_api::etcdserverpb::{WatchCreateRequest, WatchRequest, WatchResponse};
use tokio::time::Instant;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::{Request, Status, Streaming};
use tonic_prost::ProstCodec;

use crate::harness::{Mesh, Node, put};
use crate::watching::next;

fn requiring_leader<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    let metadata = request.metadata_mut();
    metadata.insert("hasleader", "true".parse().unwrap());
    request
}

async fn watch(node: &Node) -> Result<Streaming<WatchResponse>, Status> {
    let create = WatchCreateRequest {
        key: "k".into(),
        ..Default::default()
    };
    let request_union = Some(RequestUnion::CreateRequest(create));
    let requests = requiring_leader(tokio_stream::once(WatchRequest { request_union }));
    let response = WatchClient::new(node.channel()).watch(requests).await?;
    Ok(response.into_inner())
}

async fn probe(node: &Node) -> Result<(), Status> {
    let mut grpc = tonic::client::Grpc::new(node.channel());
    grpc.ready().await.unwrap();
    let path = PathAndQuery::from_static("/grpc.health.v1.Health/Check");
    let call = grpc.unary(requiring_leader(()), path, ProstCodec::<(), ()>::default());
    call.await.map(drop)
}

/// The simulated time that `call` takes to be rejected.
async fn time_to_reject<T>(call: impl Future<Output = Result<T, Status>>) -> Duration {
    let started = Instant::now();
    let rejected = call.await.err().expect("there is no leader");
    assert_eq!(rejected.message(), errors::no_leader().message());
    assert_eq!(rejected.code(), errors::no_leader().code());
    started.elapsed()
}

async fn stopped_mesh() -> Mesh {
    let mut mesh = Mesh::form(3).await;
    mesh.settle().await;
    for index in 0..3 {
        mesh.kill(index);
    }
    mesh
}

#[test]
fn a_starting_node_holds_a_watch_until_it_has_a_leader() {
    store_sim::test(async {
        let mut mesh = stopped_mesh().await;
        for index in 0..3 {
            mesh.start_in_place(index).await;
        }
        let node = mesh.node(2);
        assert!(!node.store.status().is_progressing());
        let mut responses = watch(node).await.unwrap();
        assert!(next(&mut responses).await.created);
        node.kv().put(put("k", "v")).await.unwrap();
        assert_eq!(next(&mut responses).await.events.len(), 1);
    });
}

#[test]
fn only_the_first_grace_period_holds_calls_and_never_a_probe() {
    store_sim::test(async {
        let mut mesh = stopped_mesh().await;
        mesh.start_in_place(0).await;
        let node = mesh.node(0);
        let election = node.store.timings().election_min;
        assert!(time_to_reject(probe(node)).await < election / 2);
        let held = time_to_reject(watch(node)).await;
        assert!((election * 2..election * 4).contains(&held), "{held:?}");
        assert!(time_to_reject(watch(node)).await < election / 2);
    });
}
