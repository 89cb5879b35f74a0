//! What one client does must not end the upstream connection that it shares with others.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use proxy_server::ProxyOptions;
use tokio::io::{AsyncWriteExt as _, BufStream};
use tokio::net::TcpStream;

use crate::harness::{Backend, TestProxy, config, eventually};
use crate::http2::{
    ACK, Client, DATA, END_HEADERS, END_STREAM, Frame, GET, HEADERS, RST_STREAM, Raw, SETTINGS,
    WINDOW_UPDATE, block, cancel, read_all, request_to,
};

/// A proxy with one worker, so that all clients share its connections.
async fn start_proxy(backend: &Backend) -> TestProxy {
    let options = ProxyOptions {
        workers: 1,
        ..ProxyOptions::default()
    };
    TestProxy::start_with(options, &config("", "http: h2", &[backend.address])).await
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
    let proxy = start_proxy(&backend).await;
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
    let proxy = start_proxy(&backend).await;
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
    let proxy = start_proxy(&backend).await;
    let stalled = Client::connect(proxy.address("edge")).await;
    let (response, _) = stalled.start(request_to("GET", "/"), true).await;
    let mut body = response.await.unwrap().into_body();
    // This response is queued after all of those frames.
    assert_eq!(proxy.get("/").await.text(), "x");
    let (read, _) = read_all(&mut body).await.unwrap();
    assert!(read == [&super::pattern(BYTES - 1)[..], b"x"].concat());
    assert_eq!(proxy.metric("cluster_upstream_cx_total", ""), 1.0);
}
