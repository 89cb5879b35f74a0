//! What one client does must not end the upstream connection that it shares with others.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use proxy_server::ProxyOptions;
use testkit::eventually;
use tokio::io::{AsyncWriteExt as _, BufStream};
use tokio::net::TcpStream;

use crate::harness::{Backend, TestProxy, config};
use crate::http2::{
    ACK, Client, DATA, END_HEADERS, END_STREAM, Frame, GET, GOAWAY, HEADERS, RST_STREAM, Raw,
    SETTINGS, WINDOW_UPDATE, block, cancel, read_all, read_response, request_to,
};

/// A proxy with one worker, so that all clients share its connections.
async fn start_proxy(backend: &Backend, cluster: &str) -> TestProxy {
    let options = ProxyOptions {
        workers: 1,
        ..ProxyOptions::default()
    };
    let cluster = format!("http: h2\n{cluster}");
    TestProxy::start_with(options, &config("", &cluster, &[backend.address])).await
}

fn ok(stream: u32) -> Frame {
    Frame::new(HEADERS, END_HEADERS, stream, &block(&[(":status", "200")]))
}

fn buffered(raw: Raw) -> Raw<BufStream<TcpStream>> {
    raw.stream.set_nodelay(true).unwrap();
    let stream = BufStream::new(raw.stream);
    Raw { stream }
}

/// An upstream that sends one message for each call, and `late` when the call is cancelled, as if
/// those frames had been in transit. It counts the cancellations.
async fn streaming(late: fn(u32) -> Vec<Frame>) -> (Backend, Arc<AtomicUsize>) {
    let cancelled = Arc::new(AtomicUsize::new(0));
    let count = cancelled.clone();
    let backend = Backend::raw(move |stream, _| {
        let count = count.clone();
        async move {
            let mut raw = buffered(Raw::accept(stream).await);
            while let Some(Frame { kind, stream, .. }) = raw.read().await {
                match kind {
                    HEADERS => {
                        raw.send(&[ok(stream), Frame::new(DATA, 0, stream, b"x")])
                            .await
                    }
                    RST_STREAM => {
                        raw.send(&late(stream)).await;
                        count.fetch_add(1, Ordering::Relaxed);
                    }
                    _ => {}
                }
                let _ = raw.stream.flush().await;
            }
        }
    });
    (backend.await, cancelled)
}

/// Makes calls on one connection, 40 at a time, and cancels each after its first message.
async fn cancel_calls(proxy: &TestProxy, calls: u32) {
    let mut raw = buffered(Raw::connect(proxy.address("edge")).await);
    raw.send(&[Frame::new(WINDOW_UPDATE, 0, 0, &calls.to_be_bytes())])
        .await;
    for done in (0..calls).step_by(40) {
        let streams = (done..done + 40).map(|call| 2 * call + 1);
        for stream in streams.clone() {
            raw.get(stream, &GET).await;
        }
        raw.stream.flush().await.unwrap();
        for _ in streams.clone() {
            let message = raw.until(DATA).await.expect("the connection to stay open");
            assert_eq!(message.payload, b"x", "after {done} calls");
        }
        raw.send(&streams.map(cancel).collect::<Vec<_>>()).await;
    }
    raw.stream.flush().await.unwrap();
    proxy
        .wait_for_metric("http_downstream_rq_active", "", 0.0)
        .await;
}

/// `SKEIN_CANCELLED_CALLS=1000000` is the full size. At any size there are at least 240,000 late
/// frames, which cost more than a budget of twice the connection window.
#[tokio::test]
async fn cancelled_calls_never_end_the_connection() {
    fn calls() -> u32 {
        let calls = std::env::var("SKEIN_CANCELLED_CALLS");
        calls.map_or(4000, |calls| {
            calls.parse::<u32>().unwrap().next_multiple_of(40)
        })
    }
    let (backend, cancelled) = streaming(|stream| {
        let mut late =
            vec![Frame::new(DATA, 0, stream, b"y"); 240_000_u32.div_ceil(calls()) as usize];
        late.push(Frame::new(DATA, 0, stream, &[]));
        late
    })
    .await;
    // With this limit, resets do not have the connection replaced.
    let proxy = start_proxy(&backend, "limits: { connections: 10 }").await;
    cancel_calls(&proxy, calls()).await;
    let all = || cancelled.load(Ordering::Relaxed) == calls() as usize;
    eventually("all cancellations", all).await;
    // These responses follow the last late frames.
    cancel_calls(&proxy, 40).await;
    assert_eq!(proxy.metric("cluster_upstream_cx_total", ""), 1.0);
}

/// DATA after the end of a stream is a stream error, and those are counted over the connection's
/// lifetime.
#[tokio::test]
async fn a_connection_with_many_stream_errors_is_replaced_gracefully() {
    let backend = Backend::raw(|stream, _| async move {
        stream.set_nodelay(true).unwrap();
        let mut raw = Raw::accept(stream).await;
        while let Some(Frame { stream, .. }) = raw.until(HEADERS).await {
            raw.send(&[ok(stream), Frame::new(DATA, END_STREAM, stream, b"x")])
                .await;
            // The client sends one request at a time, so the previous stream is gone.
            if stream > 1 {
                raw.send(&[Frame::new(DATA, 0, stream - 2, b"y")]).await;
            }
        }
    })
    .await;
    let proxy = start_proxy(&backend, "limits: { connections: 10 }").await;
    let mut client = proxy.connect().await;
    for _ in 0..4300 {
        // A POST is not retried.
        client.send("POST / HTTP/1.1\r\nhost: a\r\n\r\n").await;
        assert_eq!(client.response().await.text(), "x");
    }
    assert_eq!(proxy.metric("cluster_upstream_cx_total", ""), 3.0);
}

#[tokio::test]
async fn a_window_of_one_byte_frames_waits_for_a_stalled_client() {
    const BYTES: usize = 256 * 1024;
    let backend = Backend::raw(|stream, _| async move {
        let mut raw = Raw::accept(stream).await;
        while let Some(Frame { stream, .. }) = raw.until(HEADERS).await {
            let mut frames = vec![ok(stream)];
            if stream == 1 {
                // The proxy's window applies from here on.
                frames.insert(0, Frame::new(SETTINGS, ACK, 0, &[]));
                let bytes = super::pattern(BYTES - 1).into_iter();
                frames.extend(bytes.map(|byte| Frame::new(DATA, 0, 1, &[byte])));
            }
            frames.push(Frame::new(DATA, END_STREAM, stream, b"x"));
            raw.send(&frames).await;
        }
    })
    .await;
    let proxy = start_proxy(&backend, "").await;
    let stalled = Client::connect(proxy.address("edge")).await;
    let (response, _) = stalled.start(request_to("GET", "/"), true).await;
    let mut body = response.await.unwrap().into_body();
    // This response is queued after all of those frames.
    assert_eq!(proxy.get("/").await.text(), "x");
    let (read, _) = read_all(&mut body).await.unwrap();
    assert!(read == [&super::pattern(BYTES - 1)[..], b"x"].concat());
    assert_eq!(proxy.metric("cluster_upstream_cx_total", ""), 1.0);
}

#[tokio::test]
async fn a_connection_is_replaced_before_its_resets_look_like_an_attack() {
    let (backend, _) = streaming(|_| Vec::new()).await;
    let proxy = start_proxy(&backend, "").await;
    for _ in 0..7 {
        cancel_calls(&proxy, 40).await;
    }
    assert_eq!(proxy.metric("cluster_upstream_cx_total", ""), 3.0);
}

/// An upstream that responds at the end of each request, and ends the connection for a head that is
/// large or contains `fatal`. With `disowns`, its GOAWAY claims that no request was processed.
pub(super) async fn fragile(disowns: bool) -> Backend {
    Backend::raw(move |stream, _| async move {
        let mut raw = Raw::accept(stream).await;
        while let Some(Frame {
            kind,
            flags,
            stream,
            payload,
        }) = raw.next().await
        {
            if payload.len() > 8192 || payload.windows(5).any(|it| it == b"fatal") {
                if !disowns {
                    return;
                }
                raw.send(&[Frame::new(GOAWAY, 0, 0, &[0, 0, 0, 0, 0, 0, 0, 9])])
                    .await;
            } else if matches!(kind, HEADERS | DATA) && flags & END_STREAM != 0 {
                raw.send(&[ok(stream), Frame::new(DATA, END_STREAM, stream, b"x")])
                    .await;
            }
        }
    })
    .await
}

/// Sends a failing GET while each of three endpoints has a POST in flight. Returns how many of
/// those fail.
async fn posts_failed_by(path: &str, disowns: bool) -> usize {
    let backends = [
        fragile(disowns).await,
        fragile(disowns).await,
        fragile(disowns).await,
    ];
    let endpoints = backends.each_ref().map(|backend| backend.address);
    let proxy = TestProxy::start(&config("", "http: h2\nbalance: round_robin", &endpoints)).await;
    // One connection is served by one worker.
    let client = Client::connect(proxy.address("edge")).await;
    let mut posts = Vec::new();
    for _ in 0..3 {
        posts.push(client.start(request_to("POST", "/"), false).await);
    }
    proxy
        .wait_for_metric("cluster_upstream_rq_total", "", 3.0)
        .await;
    assert!(client.get(path).await.status.is_server_error());
    let mut failed = 0;
    for (response, mut body) in posts {
        let _ = body.send_data("a".into(), true);
        failed += usize::from(read_response(response).await.unwrap().status != 200);
    }
    failed
}

#[tokio::test]
async fn a_large_head_has_a_connection_to_itself() {
    assert_eq!(
        posts_failed_by(&format!("/?{}", "X".repeat(12_000)), false).await,
        0
    );
}

#[tokio::test]
async fn a_request_that_ended_a_connection_shares_no_other() {
    assert_eq!(posts_failed_by("/fatal", false).await, 1);
    // An unprocessed POST is sent again.
    assert_eq!(posts_failed_by("/fatal", true).await, 0);
}

#[tokio::test]
async fn the_resend_after_a_closed_connection_uses_up_a_retry() {
    let backend = fragile(false).await;
    let route = "retry: { when: [reset], times: 3 }";
    let proxy = TestProxy::start(&config(route, "http: h2", &[backend.address])).await;
    let client = Client::connect(proxy.address("edge")).await;
    assert_eq!(client.get("/").await.status, 200);
    assert_eq!(client.get("/fatal").await.status, 502);
    assert_eq!(proxy.metric("cluster_upstream_rq_total", ""), 1.0 + 4.0);
}

#[tokio::test]
async fn the_http2_blocks_limit_the_streams_of_both_sides() {
    let (backend, _) = streaming(|_| Vec::new()).await;
    let config = config(
        "",
        "http: h2\nhttp2: { max_concurrent_streams: 2 }",
        &[backend.address],
    );
    let listener =
        "protocol: http\nhttp2: { max_concurrent_streams: 5, max_stream_window_size: 64KiB }";
    let proxy = TestProxy::start(&config.replace("protocol: http", listener)).await;
    let mut raw = Raw::connect(proxy.address("edge")).await;
    let settings = raw.read().await.unwrap().payload;
    assert!(settings.chunks(6).any(|it| it == [0, 4, 0, 1, 0, 0]));
    for stream in [1, 3, 5, 7, 9] {
        raw.get(stream, &GET).await;
        raw.until(DATA).await.unwrap();
    }
    raw.get(11, &GET).await;
    assert_eq!(raw.next().await.unwrap().code(), h2::Reason::REFUSED_STREAM);
    assert_eq!(proxy.metric("cluster_upstream_cx_total", ""), 3.0);
}
