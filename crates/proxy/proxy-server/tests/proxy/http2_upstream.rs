//! HTTP/2 upstreams, with clients of both versions.

mod services;
mod sharing;
mod transparency;

use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use h2::{Reason, server};
use http::Response;
use testkit::eventually;
use tokio::io::AsyncReadExt;
use tokio::sync::{Barrier, Semaphore, mpsc};

use crate::harness::{Backend, TestProxy, config, pattern, wait_for_backpressure};
use crate::http2::{
    Call, Client, DATA, END_HEADERS, END_STREAM, Frame, GOAWAY, HEADERS, RST_STREAM, Raw, block,
    echo, fields, read_all, read_response, request_to, send_text, upstream,
};

/// More than all flow-control windows and buffers on the path can hold.
const LARGE: usize = 3 * 1024 * 1024;

/// A proxy in front of this upstream, with extra route and cluster settings.
async fn start_proxy(backend: &Backend, route: &str, cluster: &str) -> TestProxy {
    let cluster = format!("http: h2\n{cluster}");
    let config = config(route, &cluster, &[backend.address]);
    let defaults = "---\nkind: Defaults\nname: default\naccess_log: json\n";
    TestProxy::start(&format!("{config}{defaults}")).await
}

#[tokio::test]
async fn bodies_of_all_sizes_pass_from_both_versions() {
    let backend = upstream(server::Builder::new(), echo).await;
    let proxy = start_proxy(&backend, "", "").await;
    let client = Client::connect(proxy.address("edge")).await;
    let mut old = proxy.connect().await;
    for size in [0, 1, 16_384, 65_536, LARGE] {
        let body = pattern(size);
        let response = client
            .post(request_to("POST", "/"), &body, None)
            .await
            .unwrap();
        assert!(response.body == body, "{size}");
        let text = "y".repeat(size);
        let head = format!("POST / HTTP/1.1\r\nhost: a\r\ncontent-length: {size}\r\n\r\n");
        old.send(&(head + &text)).await;
        let response = old.response().await;
        assert!(response.body == text.as_bytes(), "{size}");
        let head = "POST / HTTP/1.1\r\nhost: a\r\ntransfer-encoding: chunked\r\n\r\n";
        let chunk = if size > 0 {
            format!("{size:x}\r\n{text}\r\n")
        } else {
            String::new()
        };
        old.send(&format!("{head}{chunk}0\r\n\r\n")).await;
        let response = old.response().await;
        assert!(response.body == text.as_bytes(), "{size}");
    }
    proxy
        .wait_for_metric("cluster_upstream_rq_active", "", 0.0)
        .await;
}

#[tokio::test]
async fn translates_an_http1_request_to_http2() {
    let backend = upstream(
        server::Builder::new(),
        |(request, mut respond): Call, _| async move {
            let (parts, _) = request.into_parts();
            let mut seen = format!("{} {}\n", parts.method, parts.uri);
            for (name, value) in &parts.headers {
                seen += &format!("{name}: {}\n", value.to_str().unwrap());
            }
            let mut response = Response::new(());
            *response.headers_mut() =
                fields(&[("x-a", "1"), ("content-length", &seen.len().to_string())]);
            let mut stream = respond.send_response(response, false).unwrap();
            stream.send_data(seen.into(), true).unwrap();
        },
    )
    .await;
    let proxy = start_proxy(&backend, "", "").await;
    let mut old = proxy.connect().await;
    old.send(
        "GET /p?q HTTP/1.1\r\nhost: shop:8\r\nconnection: x-hop, te\r\nx-hop: 1\r\nte: trailers\r\n\
         keep-alive: 5\r\nupgrade: h2c\r\nx-b: 2\r\n\r\n",
    )
    .await;
    let reply = old.response().await;
    assert!(
        reply.head.starts_with("HTTP/1.1 200 OK\r\n"),
        "{}",
        reply.head
    );
    assert_eq!(reply.header("x-a"), ["1"]);
    assert_eq!(
        reply.header("content-length"),
        [reply.body.len().to_string()]
    );
    let seen: Vec<_> = reply
        .text()
        .lines()
        .filter(|line| !line.starts_with("x-request-id"))
        .collect();
    let expected = [
        "GET http://shop:8/p?q",
        "x-b: 2",
        "x-forwarded-for: 127.0.0.1",
        "x-forwarded-proto: http",
        "te: trailers",
    ];
    assert_eq!(seen, expected);
}

#[tokio::test]
async fn trailers_pass_in_both_directions_for_both_versions() {
    let backend = upstream(server::Builder::new(), echo).await;
    let proxy = start_proxy(&backend, "", "").await;
    let client = Client::connect(proxy.address("edge")).await;
    let trailers = fields(&[("x-sum", "7")]);
    let with_host = fields(&[("x-sum", "7"), ("host", "evil")]);
    let response = client
        .post(request_to("POST", "/"), b"abc", Some(with_host))
        .await;
    let response = response.unwrap();
    assert_eq!(response.text(), "abc");
    assert_eq!(response.trailers, Some(trailers));

    let mut old = proxy.connect().await;
    old.send(
        "POST / HTTP/1.1\r\nhost: a\r\nte: trailers\r\ntransfer-encoding: chunked\r\n\r\n\
         3\r\nabc\r\n0\r\nx-sum: 7\r\n\r\n",
    )
    .await;
    let head = old.head().await.unwrap();
    assert!(head.contains("transfer-encoding: chunked"), "{head}");
    let mut rest = std::mem::take(&mut old.buffer);
    while !rest.ends_with(b"\r\n\r\n") {
        old.stream.read_buf(&mut rest).await.unwrap();
    }
    assert_eq!(rest, b"3\r\nabc\r\n0\r\nx-sum: 7\r\n\r\n");
}

#[tokio::test]
async fn a_connection_is_shared_up_to_the_lower_stream_limit() {
    for (ours, theirs, requests, connections) in
        [(100, 250, 150, 2), (1000, 250, 150, 1), (100, 3, 8, 3)]
    {
        let all = Arc::new(Barrier::new(requests));
        let opened = Arc::new(AtomicUsize::new(0));
        let mut builder = server::Builder::new();
        builder.max_concurrent_streams(theirs);
        let highest = opened.clone();
        let backend = upstream(builder, move |(request, respond): Call, number| {
            let (all, highest) = (all.clone(), highest.clone());
            async move {
                highest.fetch_max(number + 1, Ordering::Relaxed);
                if request.uri().path() != "/first" {
                    all.wait().await;
                }
                send_text(respond, "x");
            }
        })
        .await;
        let limit = format!("http2: {{ max_concurrent_streams: {ours} }}");
        let proxy = start_proxy(&backend, "", &limit).await;
        // One downstream connection means one worker, and so one pool. The upstream's limit is
        // known once it has responded.
        let client = Client::connect(proxy.address("edge")).await;
        let first = client.start(request_to("GET", "/first"), true).await.0;
        read_response(first).await.unwrap();
        let mut responses = Vec::new();
        for _ in 0..requests {
            responses.push(client.start(request_to("GET", "/"), true).await.0);
        }
        for response in responses {
            assert_eq!(read_response(response).await.unwrap().text(), "x");
        }
        let seen = opened.load(Ordering::Relaxed);
        assert_eq!(seen, connections, "ours {ours}, theirs {theirs}");
    }
}

/// An upstream that responds with "x" to as many requests as the gate allows, initially `first`.
async fn gated(builder: server::Builder, first: usize) -> (Backend, Arc<Semaphore>) {
    let gate = Arc::new(Semaphore::new(first));
    let entry = gate.clone();
    let backend = upstream(builder, move |(_request, respond): Call, _| {
        let entry = entry.clone();
        async move {
            entry.acquire().await.unwrap().forget();
            send_text(respond, "x");
        }
    });
    (backend.await, gate)
}

#[tokio::test]
async fn at_the_connection_limit_requests_wait_for_a_stream() {
    let mut builder = server::Builder::new();
    builder.max_concurrent_streams(1);
    let (backend, gate) = gated(builder, 1).await;
    let proxy = start_proxy(&backend, "", "limits: { connections: 1 }").await;
    let client = Client::connect(proxy.address("edge")).await;
    assert_eq!(client.get("/").await.text(), "x");
    let mut responses = Vec::new();
    for _ in 0..5 {
        responses.push(client.start(request_to("GET", "/"), true).await.0);
    }
    gate.add_permits(5);
    for response in responses {
        assert_eq!(read_response(response).await.unwrap().text(), "x");
    }
    proxy
        .wait_for_metric("cluster_upstream_cx_total", "", 1.0)
        .await;
}

#[tokio::test]
async fn the_request_limit_applies_to_http2_clusters() {
    let (backend, gate) = gated(server::Builder::new(), 0).await;
    let proxy = start_proxy(&backend, "", "limits: { requests: 2 }").await;
    let client = Client::connect(proxy.address("edge")).await;
    let mut responses = Vec::new();
    for _ in 0..2 {
        responses.push(client.start(request_to("GET", "/"), true).await.0);
    }
    proxy
        .wait_for_metric("cluster_upstream_rq_active", "", 2.0)
        .await;
    let refused = client.get("/").await;
    assert_eq!(refused.status, 503);
    proxy
        .wait_for_metric("http_downstream_rq_flags_total", "\"UO\"", 1.0)
        .await;
    gate.add_permits(3);
    for response in responses {
        assert_eq!(read_response(response).await.unwrap().text(), "x");
    }
    proxy
        .wait_for_metric("cluster_upstream_rq_active", "", 0.0)
        .await;
    assert_eq!(client.get("/").await.text(), "x");
}

/// An upstream that responds to the very first request with the frames `first`, and to all others
/// with "x".
async fn once(first: Vec<Frame>) -> Backend {
    let first = Arc::new(first);
    let fresh = Arc::new(AtomicUsize::new(0));
    Backend::raw(move |stream, _| {
        let (first, fresh) = (first.clone(), fresh.clone());
        async move {
            let mut raw = Raw::accept(stream).await;
            while let Some(request) = raw.until(HEADERS).await {
                if fresh.fetch_add(1, Ordering::Relaxed) == 0 {
                    raw.send(&first).await;
                    continue;
                }
                let status = block(&[(":status", "200")]);
                raw.send(&[
                    Frame::new(HEADERS, END_HEADERS, request.stream, &status),
                    Frame::new(DATA, END_STREAM, request.stream, b"x"),
                ])
                .await;
            }
        }
    })
    .await
}

fn reset(code: u8) -> Frame {
    Frame::new(RST_STREAM, 0, 1, &[0, 0, 0, code])
}

#[tokio::test]
async fn retries_a_request_that_was_certainly_not_processed() {
    let goaway = |code| Frame::new(GOAWAY, 0, 0, &[0, 0, 0, 0, 0, 0, 0, code]);
    for first in [reset(7), goaway(0), goaway(11)] {
        let backend = once(vec![first.clone()]).await;
        let proxy = start_proxy(&backend, "", "").await;
        let client = Client::connect(proxy.address("edge")).await;
        let response = client
            .post(request_to("POST", "/"), b"body", None)
            .await
            .unwrap();
        assert_eq!(
            (response.status.as_u16(), response.text()),
            (200, "x"),
            "{first:?}"
        );
        proxy
            .wait_for_metric("cluster_upstream_rq_retry_success_total", "", 1.0)
            .await;
        // Either this connection or a new one serves the next request.
        assert_eq!(client.get("/").await.text(), "x");
    }
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn retries_a_request_that_may_have_been_processed_only_if_it_is_idempotent() {
    for (method, status) in [("GET", 200), ("POST", 502)] {
        let backend = once(vec![reset(2)]).await;
        let proxy = start_proxy(&backend, "", "").await;
        let client = Client::connect(proxy.address("edge")).await;
        let (response, _) = client.start(request_to(method, "/"), true).await;
        let reply = read_response(response).await.unwrap();
        assert_eq!(reply.status.as_u16(), status, "{method}");
        let flag = if status == 502 { "UR" } else { "-" };
        eventually("a line", || proxy.log.lines().len() == 1).await;
        assert_eq!(proxy.log.lines()[0]["flags"], flag, "{method}");
    }
}

#[tokio::test]
async fn a_refused_stream_without_retries_is_a_503() {
    let backend = once(vec![reset(7)]).await;
    let proxy = start_proxy(&backend, "retry: { times: 0 }", "").await;
    let response = proxy.get("/").await;
    assert_eq!(response.status, 503);
    assert_eq!(response.text(), "the upstream refused the request\n");
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn an_upstream_reset_aborts_the_clients_response() {
    let half = vec![
        Frame::new(HEADERS, END_HEADERS, 1, &block(&[(":status", "200")])),
        Frame::new(DATA, 0, 1, b"half"),
        reset(2),
    ];
    let backend = once(half.clone()).await;
    let proxy2 = start_proxy(&backend, "", "").await;
    let client = Client::connect(proxy2.address("edge")).await;
    let (response, _) = client.start(request_to("GET", "/"), true).await;
    let cut = read_response(response).await.unwrap_err();
    assert_eq!(cut.reason(), Some(Reason::INTERNAL_ERROR));
    assert_eq!(client.get("/").await.text(), "x");

    let backend = once(half).await;
    let proxy1 = start_proxy(&backend, "", "").await;
    let mut old = proxy1.connect().await;
    old.send("GET / HTTP/1.1\r\nhost: a\r\n\r\n").await;
    assert!(old.try_response().await.is_none());
    eventually("a line", || proxy1.log.lines().len() == 1).await;
    assert_eq!(proxy1.log.lines()[0]["flags"], "UR");
}

#[tokio::test]
async fn the_body_of_a_204_is_never_forwarded() {
    let evil = vec![
        Frame::new(HEADERS, END_HEADERS, 1, &block(&[(":status", "204")])),
        Frame::new(DATA, END_STREAM, 1, b"HTTP/1.1 200 OK\r\n\r\n"),
    ];
    let backend = once(evil).await;
    let proxy = start_proxy(&backend, "", "").await;
    let mut old = proxy.connect().await;
    for (status, body) in [(204, ""), (200, "x")] {
        old.send("GET / HTTP/1.1\r\nhost: a\r\n\r\n").await;
        let response = old.response().await;
        assert_eq!((response.status, response.text()), (status, body));
    }
}

#[tokio::test]
async fn an_http1_upstream_in_an_http2_cluster_is_a_bad_gateway() {
    let backend = Backend::with_body("x").await;
    let proxy = start_proxy(&backend, "retry: { times: 0 }", "").await;
    let response = proxy.get("/").await;
    assert_eq!(response.status, 502);
    assert!(
        response.head.contains("http_protocol_error"),
        "{}",
        response.head
    );
}

#[tokio::test]
async fn a_client_disconnect_cancels_the_upstream_stream() {
    let (sender, mut resets) = mpsc::channel(8);
    let backend = upstream(
        server::Builder::new(),
        move |(request, mut respond): Call, _| {
            let sender = sender.clone();
            async move {
                let _body = request.into_body();
                sender.send(None).await.unwrap();
                let reset = poll_fn(|cx| respond.poll_reset(cx)).await;
                sender.send(Some(reset.unwrap())).await.unwrap();
            }
        },
    )
    .await;
    let proxy = start_proxy(&backend, "", "").await;
    let client = Client::connect(proxy.address("edge")).await;
    let (response, mut stream) = client.start(request_to("POST", "/"), false).await;
    assert_eq!(resets.recv().await, Some(None));
    stream.send_reset(Reason::CANCEL);
    assert_eq!(resets.recv().await, Some(Some(Reason::CANCEL)));
    drop(response);

    let mut old = proxy.connect().await;
    old.send("GET / HTTP/1.1\r\nhost: a\r\n\r\n").await;
    assert_eq!(resets.recv().await, Some(None));
    drop(old);
    assert_eq!(resets.recv().await, Some(Some(Reason::CANCEL)));
    // One connection carried both, unless they were on different workers.
    assert!(proxy.metric("cluster_upstream_cx_total", "") <= 2.0);
}

#[tokio::test]
async fn a_stalled_client_blocks_only_its_own_stream() {
    let backend = upstream(
        server::Builder::new(),
        |(request, mut respond): Call, _| async move {
            if request.uri().path() == "/large" {
                let stream = respond.send_response(Response::new(()), false).unwrap();
                crate::http2::send_all(stream, pattern(LARGE).into(), None).await;
            } else {
                send_text(respond, "x");
            }
        },
    )
    .await;
    let proxy = start_proxy(&backend, "", "").await;
    let client = Client::connect(proxy.address("edge")).await;
    let mut stuck = Vec::new();
    for _ in 0..3 {
        let (response, _) = client.start(request_to("GET", "/large"), true).await;
        stuck.push(response.await.unwrap().into_body());
    }
    // These exhaust their own connection's window. Another client shares only the upstream
    // connection.
    let other = Client::connect(proxy.address("edge")).await;
    for _ in 0..5 {
        assert_eq!(other.get("/").await.text(), "x");
    }
    let mut slow = stuck.pop().unwrap();
    drop(stuck);
    let (body, _) = read_all(&mut slow).await.unwrap();
    assert!(body == pattern(LARGE));
}

#[tokio::test]
async fn unread_short_messages_do_not_affect_other_streams() {
    let sent = Arc::new(AtomicUsize::new(0));
    let counted = sent.clone();
    let backend = upstream(
        server::Builder::new(),
        move |(request, mut respond): Call, _| {
            let counted = counted.clone();
            async move {
                if request.uri().path() != "/many" {
                    return send_text(respond, "x");
                }
                let mut stream = respond.send_response(Response::new(()), false).unwrap();
                for message in pattern(400_000).chunks(20) {
                    stream.reserve_capacity(20);
                    let capacity = poll_fn(|cx| stream.poll_capacity(cx)).await;
                    let message = Bytes::copy_from_slice(message);
                    if !matches!(capacity, Some(Ok(_))) || stream.send_data(message, false).is_err()
                    {
                        return;
                    }
                    counted.fetch_add(1, Ordering::Relaxed);
                }
                let _ = stream.send_data(Bytes::new(), true);
            }
        },
    )
    .await;
    let proxy = start_proxy(&backend, "", "").await;
    let client = Client::connect(proxy.address("edge")).await;
    let mut stuck = Vec::new();
    for _ in 0..90 {
        let (response, _) = client.start(request_to("GET", "/many"), true).await;
        stuck.push(response.await.unwrap().into_body());
    }
    wait_for_backpressure(&sent).await;
    let other = Client::connect(proxy.address("edge")).await;
    for _ in 0..5 {
        assert_eq!(other.get("/").await.text(), "x");
    }
    let mut slow = stuck.pop().unwrap();
    drop(stuck);
    let (body, _) = read_all(&mut slow).await.unwrap();
    assert!(body == pattern(400_000));
}

#[tokio::test]
async fn coalesces_short_chunks() {
    let backend = upstream(
        server::Builder::new(),
        |(request, respond): Call, _| async move {
            let uri = request.uri().to_string();
            let (mut body, mut frames) = (request.into_body(), 0);
            while let Some(Ok(data)) = body.data().await {
                let _ = body.flow_control().release_capacity(data.len());
                frames += usize::from(!data.is_empty());
            }
            send_text(respond, format!("{frames} {uri}"));
        },
    )
    .await;
    let proxy = start_proxy(&backend, "", "").await;
    let mut client = proxy.connect().await;
    // Many clients send such a query, but HTTP/2 needs it percent-encoded.
    let head =
        "POST /x?f={\"a\":\"<b>\"} HTTP/1.1\r\nhost: a\r\ntransfer-encoding: chunked\r\n\r\n";
    client
        .send(&format!("{head}{}0\r\n\r\n", "1\r\na\r\n".repeat(2_100)))
        .await;
    let response = client.response().await;
    let (frames, uri) = response.text().split_once(' ').unwrap();
    assert!(frames.parse::<u32>().unwrap() <= 10, "{frames}");
    assert_eq!(uri, "http://a/x?f={%22a%22:%22%3Cb%3E%22}");
}

#[tokio::test]
async fn streams_messages_in_both_directions_concurrently() {
    let backend = upstream(
        server::Builder::new(),
        |(request, mut respond): Call, _| async move {
            let mut body = request.into_body();
            let mut stream = respond.send_response(Response::new(()), false).unwrap();
            while let Some(Ok(data)) = body.data().await {
                let _ = body.flow_control().release_capacity(data.len());
                stream.send_data(data, false).unwrap();
            }
            stream.send_trailers(fields(&[("x-end", "1")])).unwrap();
        },
    )
    .await;
    let proxy = start_proxy(&backend, "", "").await;
    let client = Client::connect(proxy.address("edge")).await;
    let (response, mut stream) = client.start(request_to("POST", "/"), false).await;
    let mut body = response.await.unwrap().into_body();
    for n in 0..5 {
        let message = Bytes::from(format!("message {n}"));
        stream.send_data(message.clone(), false).unwrap();
        assert_eq!(body.data().await.unwrap().unwrap(), message);
    }
    stream.send_data(Bytes::new(), true).unwrap();
    let (rest, trailers) = read_all(&mut body).await.unwrap();
    assert_eq!((rest.len(), trailers), (0, Some(fields(&[("x-end", "1")]))));
}

#[tokio::test]
async fn forwards_interim_and_early_responses() {
    let backend = upstream(
        server::Builder::new(),
        |(request, mut respond): Call, _| async move {
            let mut hints = Response::new(());
            *hints.status_mut() = http::StatusCode::EARLY_HINTS;
            *hints.headers_mut() = fields(&[("link", "</a>")]);
            respond.send_informational(hints).unwrap();
            // Respond without reading the body.
            let _unread = request;
            send_text(respond, "early");
        },
    )
    .await;
    let proxy = start_proxy(&backend, "", "").await;
    let client = Client::connect(proxy.address("edge")).await;
    let (mut response, mut stream) = client.start(request_to("POST", "/"), false).await;
    let interim = poll_fn(|cx| response.poll_informational(cx)).await;
    assert_eq!(interim.unwrap().unwrap().status().as_u16(), 103);
    assert_eq!(read_response(response).await.unwrap().text(), "early");
    let reset = poll_fn(|cx| stream.poll_reset(cx)).await.unwrap();
    assert_eq!(reset, Reason::NO_ERROR);
    let mut old = proxy.connect().await;
    old.send("GET / HTTP/1.1\r\nhost: a\r\n\r\n").await;
    assert!(
        old.head()
            .await
            .unwrap()
            .starts_with("HTTP/1.1 103 Early Hints")
    );
    assert_eq!(old.response().await.text(), "early");
}
