//! Calls while an instance is away, and while a node stops.

use testkit::eventually;

use crate::harness::{Backend, TIMEOUT};
use crate::support::{Mesh, expect, get, greeter};

#[tokio::test]
async fn calls_wait_for_an_instance_to_return() {
    let (api, db) = (Backend::with_body("api").await, greeter().await);
    let mut mesh = Mesh::start("").await;
    for (service, backend) in [("api", &api), ("db", &db)] {
        mesh.register(service, &[backend]).await;
        mesh.register(service, &[]).await;
    }
    let (mut http, mut tcp) = (mesh.dial("api").await, mesh.dial("db").await);
    http.send("POST / HTTP/1.1\r\nhost: api\r\ncontent-length: 2\r\n\r\nhi")
        .await;
    for (service, backend) in [("api", &api), ("db", &db)] {
        let cluster = format!("service:{service}");
        let pending = || (mesh.caller).metric("cluster_upstream_rq_pending_active", &cluster);
        let is_waiting = || pending() > 0.0;
        eventually("the call to wait", is_waiting).await;
        mesh.register(service, &[backend]).await;
    }
    assert_eq!(http.response().await.text(), "api");
    expect(&mut tcp, "hello ").await;
    assert_eq!(api.seen().len(), 1);
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn new_calls_are_served_while_a_stream_delays_the_shutdown_of_both_nodes() {
    let (api, db) = (Backend::with_body("api").await, greeter().await);
    let mut mesh = Mesh::start("").await;
    mesh.register("api", &[&api]).await;
    mesh.register("db", &[&db]).await;
    let mut stream = mesh.dial("db").await;
    expect(&mut stream, "hello ").await;
    let mut idle = mesh.proxy().await;
    assert_eq!(get(&mut idle, "http://api.skein/").await.text(), "api");
    let calls = async {
        assert!(idle.head().await.is_none(), "the drain closes it");
        assert_eq!(mesh.get("http://api.skein/").await.text(), "api");
        // This address is bound only now.
        assert_eq!(get(&mut mesh.dial("api").await, "/").await.text(), "api");
        drop(stream);
    };
    let [caller, host] = [&mesh.caller, &mesh.host]
        .map(|node| tokio::time::timeout(2 * TIMEOUT, node.server.drain(6 * TIMEOUT)));
    let (caller, host, ()) = tokio::join!(caller, host, calls);
    caller.and(host).expect("the drains end with the stream");
}
