//! Calls while an instance is away, and while a node stops.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use testkit::eventually;
use tokio::sync::watch;

use crate::harness::{Backend, TIMEOUT, read_request};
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

#[tokio::test(flavor = "local", start_paused = true)]
async fn gets_outlast_the_stop_of_a_withdrawn_instance_that_hangs_and_a_post_is_not_repeated() {
    const GETS: usize = 30;
    for is_withdrawn in [true, false] {
        let ((stop, is_stopped), received) = (watch::channel(false), Arc::new(AtomicUsize::new(0)));
        let count = received.clone();
        let hung = Backend::raw(move |mut stream, _| {
            let (mut is_stopped, count) = (is_stopped.clone(), count.clone());
            async move {
                if read_request(&mut stream, &mut Vec::new(), 0)
                    .await
                    .is_some()
                {
                    count.fetch_add(1, Ordering::Relaxed);
                    let _ = is_stopped.wait_for(|it| *it).await;
                }
            }
        });
        let (hung, previous) = (hung.await, Backend::with_body("api").await);
        let mut mesh = Mesh::start("").await;
        mesh.register("api", &[&hung]).await;
        let mut clients = Vec::new();
        for method in std::iter::once("POST").chain(["GET"; GETS]) {
            let mut client = mesh.dial("api").await;
            let request = format!("{method} / HTTP/1.1\r\nhost: api\r\n\r\n");
            client.send(&request).await;
            clients.push(client);
        }
        let have_arrived = || received.load(Ordering::Relaxed) > GETS;
        eventually("the requests to arrive", have_arrived).await;
        if is_withdrawn {
            mesh.withdraw("api").await;
        }
        stop.send_replace(true);
        assert_eq!(clients[0].response().await.status, 502);
        let metric = |name| mesh.caller.metric(name, "service:api");
        if !is_withdrawn {
            let is_limited = || metric("cluster_upstream_rq_retry_overflow_total") > 0.0;
            eventually("the budget to limit retries", is_limited).await;
            continue;
        }
        let are_waiting = || metric("cluster_upstream_rq_pending_active") >= GETS as f64;
        eventually("the GETs to wait for an instance", are_waiting).await;
        mesh.register("api", &[&previous]).await;
        for client in &mut clients[1..] {
            assert_eq!(client.response().await.text(), "api");
        }
        assert_eq!(previous.seen().len(), GETS);
    }
}
