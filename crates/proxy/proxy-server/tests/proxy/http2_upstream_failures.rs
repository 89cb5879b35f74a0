//! HTTP/2 upstreams that fail, stall or flood the proxy.

use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use h2::server;
use proxy_server::ProxyOptions;
use socket2::SockRef;
use tokio::io::AsyncWriteExt as _;
use tokio::task::JoinSet;

use crate::harness::{Backend, TestProxy, config, ok, wait_for_backpressure};
use crate::http2::{
    CONTINUATION, Call, Client, DATA, END_HEADERS, END_STREAM, Frame, GET, HEADERS, Raw, SETTINGS,
    block, packed, read_response, request_to, send_text, upstream,
};

/// More than all buffers between two sockets can hold.
const FLOOD_BYTES: usize = 64 << 20;

/// An upstream that responds to a connection's first request with `first`, then sends `more`
/// repeatedly without reading. The counter has the bytes sent on all connections.
async fn flooding(first: Frame, more: Frame) -> (Backend, Arc<AtomicUsize>) {
    let sent = Arc::new(AtomicUsize::new(0));
    let counted = sent.clone();
    let flood = more.bytes().repeat(1000);
    let backend = Backend::raw(move |stream, _| {
        let (first, flood, sent) = (first.clone(), flood.clone(), counted.clone());
        async move {
            SockRef::from(&stream).set_recv_buffer_size(4096).unwrap();
            let mut raw = Raw::accept(stream).await;
            raw.until(HEADERS).await;
            raw.send(&[first]).await;
            while raw.stream.write_all(&flood).await.is_ok() {
                sent.fetch_add(flood.len(), Ordering::Relaxed);
            }
        }
    })
    .await;
    (backend, sent)
}

/// Asserts that every request succeeds when a healthy upstream is added beside the flooding one.
async fn assert_serves_despite(flooding: &Backend, route: &str) -> TestProxy {
    let good = upstream(server::Builder::new(), |(_, respond): Call, _| async move {
        send_text(respond, "x")
    })
    .await;
    let cluster = "http: h2\nbalance: round_robin";
    let endpoints = [flooding.address, good.address];
    let proxy = TestProxy::start(&config(route, cluster, &endpoints)).await;
    for _ in 0..6 {
        assert_eq!(proxy.get("/").await.text(), "x");
    }
    proxy
}

#[tokio::test]
async fn an_endless_response_head_closes_its_connection() {
    let status = [(":status", "200")];
    let started = Frame::new(HEADERS, 0, 1, &block(&status));
    let more = Frame::new(CONTINUATION, 0, 1, &block(&[("a", "b")]));
    let bomb = [block(&status), packed(12_000)].concat();
    let bomb = Frame::new(HEADERS, END_STREAM | END_HEADERS, 1, &bomb);
    for first in [started, bomb] {
        let (backend, sent) = flooding(first, more.clone()).await;
        let proxy = TestProxy::start(&config("", "http: h2", &[backend.address])).await;
        let client = Client::connect(proxy.address("edge")).await;
        let refused = client
            .post(request_to("POST", "/"), b"", None)
            .await
            .unwrap();
        assert_eq!(refused.status.as_u16(), 502);
        proxy
            .wait_for_metric("cluster_upstream_cx_active", "", 0.0)
            .await;
        assert!(sent.load(Ordering::Relaxed) < FLOOD_BYTES);
        assert_serves_despite(&backend, "").await;
    }
}

/// Each SETTINGS frame needs an acknowledgement, and the proxy stops reading while it cannot write.
#[tokio::test(flavor = "local", start_paused = true)]
async fn a_settings_flood_is_throttled() {
    let settings = Frame::new(SETTINGS, 0, 0, &[]);
    let (backend, sent) = flooding(settings.clone(), settings).await;
    let retry = "retry: { when: [reset], times: 1, per_try_timeout: 100ms }";
    let _proxy = assert_serves_despite(&backend, retry).await;
    assert!(wait_for_backpressure(&sent).await < FLOOD_BYTES);
}

#[tokio::test]
async fn a_request_that_may_have_been_processed_is_not_retried() {
    let received = Arc::new(AtomicUsize::new(0));
    let seen = received.clone();
    // Every second request closes its connection.
    let backend = Backend::raw(move |stream, _| {
        let seen = seen.clone();
        async move {
            let mut connection = server::handshake(stream).await.unwrap();
            while let Some(Ok((_, respond))) = connection.accept().await {
                if seen.fetch_add(1, Ordering::Relaxed) % 2 == 1 {
                    return;
                }
                send_text(respond, "x");
            }
        }
    })
    .await;
    let proxy = TestProxy::start(&config("", "http: h2", &[backend.address])).await;
    let client = Client::connect(proxy.address("edge")).await;
    let post = async || {
        let (response, _) = client.start(request_to("POST", "/"), true).await;
        read_response(response).await.unwrap().status.as_u16()
    };
    assert_eq!((post().await, post().await), (200, 502));
    assert_eq!(received.load(Ordering::Relaxed), 2);
    // Idempotent requests are retried: the third request succeeds, and the fourth on its second
    // attempt.
    let get = async || client.get("/").await.status.as_u16();
    assert_eq!((get().await, get().await), (200, 200));
    assert_eq!(received.load(Ordering::Relaxed), 5);
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn requests_waiting_for_a_stalled_connection_move_to_another_endpoint() {
    let silent = Backend::raw(|stream, _| async move {
        let _open = stream;
        pending::<()>().await;
    })
    .await;
    let good = upstream(server::Builder::new(), |(_, respond): Call, _| async move {
        send_text(respond, "x")
    })
    .await;
    let cluster = "http: h2\nbalance: round_robin\nconnect_timeout: 300ms";
    let endpoints = [silent.address, good.address];
    let proxy = TestProxy::start(&config("", cluster, &endpoints)).await;
    let client = Client::connect(proxy.address("edge")).await;
    let mut responses = JoinSet::new();
    for _ in 0..6 {
        let (response, _) = client.start(request_to("GET", "/"), true).await;
        responses.spawn(read_response(response));
    }
    // One request was sent on the silent upstream's connection, and still waits for its response.
    for _ in 0..5 {
        let reply = responses.join_next().await.unwrap().unwrap().unwrap();
        assert_eq!((reply.status.as_u16(), reply.text()), (200, "x"));
    }
}

/// An upstream that sends its SETTINGS and then stalls, as after SIGSTOP.
async fn frozen() -> Backend {
    Backend::raw(|stream, _| async move {
        let _raw = Raw::accept(stream).await;
        pending::<()>().await;
    })
    .await
}

/// Sends a PUT with a body of this length and returns the response status.
async fn put(proxy: &TestProxy, length: usize) -> u16 {
    let mut client = proxy.connect().await;
    let body = "x".repeat(length);
    let head = format!("PUT / HTTP/1.1\r\nhost: a\r\ncontent-length: {length}\r\n\r\n");
    client.send(&(head + &body)).await;
    client.response().await.status
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_body_that_the_upstream_does_not_accept_times_out() {
    let backend = frozen().await;
    let per_try = "timeout: 1h\n    retry: { when: [reset], per_try_timeout: 100ms }";
    for (route, max) in [("timeout: 100ms", 70_000), (per_try, 60_000)] {
        let options = ProxyOptions {
            workers: 1,
            ..ProxyOptions::default()
        };
        let proxy =
            TestProxy::start_with(options, &config(route, "http: h2", &[backend.address])).await;
        // The first two bodies exhaust the connection's window, which leaves none for the third.
        for length in [max, 10_000, 10] {
            assert_eq!(put(&proxy, length).await, 504, "{route}: {length}");
        }
        proxy
            .wait_for_metric("cluster_upstream_rq_active", "", 0.0)
            .await;
    }
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn the_route_timeout_bounds_the_retries_of_a_blocked_body() {
    let mut closed = server::Builder::new();
    closed.initial_window_size(0);
    let backend = upstream(closed, |(request, respond): Call, _| async move {
        if request.method() == "GET" {
            return send_text(respond, "");
        }
        let _open = (request, respond);
        pending::<()>().await;
    })
    .await;
    let options = ProxyOptions {
        workers: 1,
        ..ProxyOptions::default()
    };
    let route = "timeout: 500ms\n    retry: { when: [reset], times: 5, per_try_timeout: 400ms }";
    let proxy =
        TestProxy::start_with(options, &config(route, "http: h2", &[backend.address])).await;
    // After this request the proxy knows the upstream's window.
    assert_eq!(proxy.get("/").await.status, 200);
    assert_eq!(put(&proxy, 10).await, 504);
    assert!(proxy.metric("cluster_upstream_rq_retry_total", "") <= 1.0);
}

#[tokio::test]
async fn limits_the_interim_responses_queued_for_a_client() {
    const HINTS: usize = 200;
    let backend = Backend::http(|_| {
        let link = "x".repeat(8000);
        let hint = format!("HTTP/1.1 103 Early Hints\r\nlink: {link}\r\n\r\n");
        [hint.repeat(HINTS).into_bytes(), ok("x")].concat()
    })
    .await;
    let proxy = TestProxy::start(&config("", "", &[backend.address])).await;
    let mut client = Raw::connect(proxy.address("edge")).await;
    client.get(1, &GET).await;
    let mut heads = 0;
    loop {
        match client.next().await.expect("a response").kind {
            HEADERS => heads += 1,
            DATA => break,
            _ => {}
        }
    }
    assert!((10..HINTS / 4).contains(&heads), "{heads}");
}
