//! The lifetime and reuse of pooled upstream connections.

use std::future::pending;
use std::time::Duration;

use bytes::Bytes;
use h2::server;
use http::Response;
use tokio::io::AsyncWriteExt;
use tokio::time::sleep;

use crate::harness::{Backend, Client, TestProxy, config, ok, read_request};
use crate::http2::{
    self, ACK, Call, END_HEADERS, END_STREAM, Frame, HEADERS, PING, Raw, block, upstream,
};

async fn get(client: &mut Client) {
    client.send("GET / HTTP/1.1\r\nhost: a\r\n\r\n").await;
    assert_eq!(client.response().await.status, 200);
}

/// The connection on which each request arrived.
fn connections(backend: &Backend) -> Vec<usize> {
    backend.seen().iter().map(|seen| seen.connection).collect()
}

#[tokio::test]
async fn max_requests_per_connection_limits_reuse() {
    let backend = Backend::with_body("hi").await;
    let limit = "connections: { max_requests_per_connection: 2 }";
    let proxy = TestProxy::start(&config("", limit, &[backend.address])).await;
    // One client is served by one worker, and so by one pool.
    let mut client = proxy.connect().await;
    for _ in 0..5 {
        get(&mut client).await;
    }
    assert_eq!(connections(&backend), [0, 0, 1, 1, 2]);
    proxy
        .wait_for_metric("cluster_upstream_cx_total", "", 3.0)
        .await;
    proxy
        .wait_for_metric("cluster_upstream_cx_active", "", 1.0)
        .await;
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn an_expired_connection_is_closed_instead_of_reused() {
    let backend = Backend::with_body("hi").await;
    let limit = "connections: { max_connection_duration: 20ms }";
    let proxy = TestProxy::start(&config("", limit, &[backend.address])).await;
    let mut client = proxy.connect().await;
    get(&mut client).await;
    // After this the connection has certainly expired.
    sleep(Duration::from_millis(25)).await;
    get(&mut client).await;
    assert_eq!(connections(&backend), [0, 1]);
    proxy
        .wait_for_metric("cluster_upstream_cx_active", "", 0.0)
        .await;
}

/// An HTTP/2 upstream that responds with the connection's number.
async fn connection_numbering_upstream() -> Backend {
    upstream(
        server::Builder::new(),
        |(_request, mut respond): Call, number| async move {
            let mut stream = respond.send_response(Response::new(()), false).unwrap();
            let number = Bytes::from(number.to_string());
            stream.send_data(number, true).unwrap();
        },
    )
    .await
}

/// The number of the connection that serves a request.
async fn connection_number(client: &mut Client) -> String {
    client.send("GET / HTTP/1.1\r\nhost: a\r\n\r\n").await;
    client.response().await.text().to_owned()
}

#[tokio::test]
async fn max_requests_per_connection_limits_http2_streams() {
    for (max_requests, expected) in [(2, "00112"), (1, "01234")] {
        let backend = connection_numbering_upstream().await;
        let limit =
            format!("http: h2\nconnections: {{ max_requests_per_connection: {max_requests} }}");
        let proxy = TestProxy::start(&config("", &limit, &[backend.address])).await;
        let mut client = proxy.connect().await;
        let mut numbers = String::new();
        for _ in 0..5 {
            numbers += &connection_number(&mut client).await;
        }
        assert_eq!(numbers, expected);
        // Exhausted connections are closed.
        let left = if max_requests == 2 { 1.0 } else { 0.0 };
        proxy
            .wait_for_metric("cluster_upstream_cx_active", "", left)
            .await;
    }
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn an_expired_http2_connection_is_closed_instead_of_reused() {
    let backend = connection_numbering_upstream().await;
    let limit = "http: h2\nconnections: { max_connection_duration: 20ms }";
    let proxy = TestProxy::start(&config("", limit, &[backend.address])).await;
    let mut client = proxy.connect().await;
    assert_eq!(connection_number(&mut client).await, "0");
    sleep(Duration::from_millis(25)).await;
    assert_eq!(connection_number(&mut client).await, "1");
    proxy
        .wait_for_metric("cluster_upstream_cx_active", "", 0.0)
        .await;
}

const PINGS: &str =
    "http: h2\nconnections: { connection_keepalive: { interval: 5ms, timeout: 50ms } }";

#[tokio::test(flavor = "local", start_paused = true)]
async fn an_upstream_that_acknowledges_pings_keeps_its_connection() {
    let backend = Backend::raw(|stream, _| async move {
        let mut raw = Raw::accept(stream).await;
        let request = raw.until(HEADERS).await.unwrap();
        for _ in 0..3 {
            let ping = raw.until(PING).await.unwrap();
            raw.send(&[Frame::new(PING, ACK, 0, &ping.payload)]).await;
        }
        let status = block(&[(":status", "204")]);
        let flags = END_HEADERS | END_STREAM;
        raw.send(&[Frame::new(HEADERS, flags, request.stream, &status)])
            .await;
        while raw.next().await.is_some() {}
    })
    .await;
    let proxy = TestProxy::start(&config("", PINGS, &[backend.address])).await;
    assert_eq!(proxy.get("/").await.status, 204);
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn an_upstream_that_ignores_pings_loses_its_connection() {
    let backend = Backend::raw(|stream, _| async move {
        let mut raw = Raw::accept(stream).await;
        while raw.next().await.is_some() {}
    })
    .await;
    let route = "retry: { times: 0 }";
    let proxy = TestProxy::start(&config(route, PINGS, &[backend.address])).await;
    let response = proxy.get("/").await;
    assert_eq!(response.status, 502);
    assert!(
        response.head.contains("connection_terminated"),
        "{}",
        response.head
    );
    proxy
        .wait_for_metric("cluster_upstream_cx_active", "", 0.0)
        .await;
}

/// The path whose response never ends. All other paths get "x".
const NEVER_ENDS: &str = "/long";

#[tokio::test]
async fn closes_idle_connections_to_a_removed_endpoint_despite_an_in_flight_request() {
    let backend = Backend::raw(|mut stream, number| async move {
        let mut buffer = Vec::new();
        while let Some(request) = read_request(&mut stream, &mut buffer, number).await {
            let mut reply = ok("x");
            let is_long = request.head.contains(NEVER_ENDS);
            reply.truncate(reply.len() - usize::from(is_long));
            stream.write_all(&reply).await.unwrap();
        }
    })
    .await;
    let mut proxy = TestProxy::start(&config("", "", &[backend.address])).await;
    // One connection stays on one worker.
    let client = http2::Client::connect(proxy.address("edge")).await;
    let (response, _) = client
        .start(http2::request_to("GET", NEVER_ENDS), true)
        .await;
    let mut long = response.await.unwrap();
    assert_eq!(client.get("/").await.text(), "x");
    proxy
        .wait_for_metric("cluster_upstream_cx_active", "", 2.0)
        .await;
    let next = Backend::with_body("next").await;
    proxy.apply(&config("", "", &[next.address])).await;
    assert_eq!(client.get("/").await.text(), "next");
    // The connection of the long response, and the new one.
    proxy
        .wait_for_metric("cluster_upstream_cx_active", "", 2.0)
        .await;
    assert!(!long.body_mut().is_end_stream());
}

/// An HTTP/2 upstream that responds with "x", except to [`NEVER_ENDS`].
async fn responding_or_hanging(builder: server::Builder) -> Backend {
    upstream(builder, |(request, respond): Call, _| async move {
        if request.uri().path() == NEVER_ENDS {
            pending::<()>().await;
        }
        http2::send_text(respond, "x");
    })
    .await
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn at_the_limit_an_idle_connection_to_another_endpoint_is_closed() {
    let mut builder = server::Builder::new();
    builder.max_concurrent_streams(1);
    let backends = [
        responding_or_hanging(builder.clone()).await,
        responding_or_hanging(builder).await,
    ];
    let limit = "http: h2\nbalance: round_robin\nlimits: { connections: 2 }\nconnect_timeout: 1m";
    let endpoints = backends.each_ref().map(|backend| backend.address);
    let proxy = TestProxy::start(&config("", limit, &endpoints)).await;
    let client = http2::Client::connect(proxy.address("edge")).await;
    let _long = client
        .start(http2::request_to("GET", NEVER_ENDS), true)
        .await;
    // Every other request goes to the endpoint whose only stream is taken.
    for _ in 0..4 {
        assert_eq!(client.get("/").await.text(), "x");
    }
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_starved_worker_does_not_take_a_connection_that_is_in_use() {
    let backend = responding_or_hanging(server::Builder::new()).await;
    let limit = "http: h2\nlimits: { connections: 1 }\nconnect_timeout: 1m";
    let proxy = TestProxy::start(&config("", limit, &[backend.address])).await;
    let first = http2::Client::connect(proxy.address("edge")).await;
    let _long = first
        .start(http2::request_to("GET", NEVER_ENDS), true)
        .await;
    proxy
        .wait_for_metric("cluster_upstream_cx_active", "", 1.0)
        .await;
    // Connect until a client lands on the other worker.
    let mut others = Vec::new();
    while proxy.metric("cluster_upstream_rq_pending_active", "") == 0.0 {
        assert!(others.len() < 100, "all clients landed on the same worker");
        let other = http2::Client::connect(proxy.address("edge")).await;
        let request = other.start(http2::request_to("GET", "/"), true).await;
        others.push((other, request));
        sleep(Duration::from_millis(10)).await;
    }
    // Workers sweep their pools twice a second.
    for _ in 0..12 {
        assert_eq!(first.get("/").await.text(), "x");
        sleep(Duration::from_millis(100)).await;
    }
}

#[tokio::test]
async fn at_the_limit_only_as_many_idle_connections_close_as_needed() {
    let mut backends = Vec::new();
    for _ in 0..4 {
        backends.push(connection_numbering_upstream().await);
    }
    let limit = "http: h2\nbalance: round_robin\nlimits: { connections: 3 }";
    let endpoints: Vec<_> = backends.iter().map(|backend| backend.address).collect();
    let proxy = TestProxy::start(&config("", limit, &endpoints)).await;
    let mut client = proxy.connect().await;
    for _ in &backends {
        connection_number(&mut client).await;
    }
    proxy
        .wait_for_metric("cluster_upstream_cx_active", "", 3.0)
        .await;
}

#[tokio::test]
async fn a_connection_whose_204_announces_a_body_is_not_reused() {
    for (field, expected) in [
        ("content-length: 42", [0, 1]),
        ("transfer-encoding: chunked", [0, 1]),
        ("content-length: 0", [0, 0]),
    ] {
        let response = format!("HTTP/1.1 204 No Content\r\n{field}\r\n\r\n");
        let backend = Backend::http(move |_| response.clone().into_bytes()).await;
        let proxy = TestProxy::start(&config("", "", &[backend.address])).await;
        let mut client = proxy.connect().await;
        for _ in 0..2 {
            client.send("GET / HTTP/1.1\r\nhost: a\r\n\r\n").await;
            assert!(client.head().await.unwrap().starts_with("HTTP/1.1 204"));
        }
        assert_eq!(connections(&backend), expected, "{field}");
    }
}
