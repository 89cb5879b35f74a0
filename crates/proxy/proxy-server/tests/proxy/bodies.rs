//! Large, slow, truncated and endless bodies.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::TryStreamExt as _;
use http_body_util::combinators::BoxBody;
use http_body_util::{BodyExt, Full, StreamBody};
use hyper::body::{Bytes, Frame, Incoming};
use hyper::{Request, Response, header};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use crate::harness::{
    Backend, TIMEOUT, TestProxy, config, ok, pattern, read_head, read_request,
    wait_for_backpressure,
};
use crate::http2;

const LARGE: usize = 10 * 1024 * 1024;

/// An echo upstream built on hyper, an independent HTTP implementation. `/whole` responds with a
/// length; `/stream` responds in chunks while the request is still arriving.
async fn echo() -> Backend {
    async fn respond(
        request: Request<Incoming>,
    ) -> Result<Response<BoxBody<Bytes, hyper::Error>>, hyper::Error> {
        if request.uri().path() == "/stream" {
            // The response has no length, even if the request has one.
            let body = request.into_body().into_data_stream();
            let frames = body.map_ok(Frame::data);
            return Ok(Response::new(BodyExt::boxed(StreamBody::new(frames))));
        }
        let body = request.into_body().collect().await?.to_bytes();
        let body = Full::new(body).map_err(|never| match never {});
        Ok(Response::new(BodyExt::boxed(body)))
    }
    Backend::raw(|stream, _| async move {
        let service = hyper::service::service_fn(respond);
        let _ = hyper::server::conn::http1::Builder::new()
            .serve_connection(TokioIo::new(stream), service)
            .await;
    })
    .await
}

#[tokio::test]
async fn large_bodies_pass_in_both_directions_and_framings() {
    let backend = echo().await;
    let proxy = TestProxy::start(&config("", "", &[backend.address])).await;
    let sent = pattern(LARGE);
    for (chunked, path) in [
        (false, "/whole"),
        (true, "/whole"),
        (false, "/stream"),
        (true, "/stream"),
    ] {
        let stream = TcpStream::connect(proxy.address("edge")).await.unwrap();
        let handshake = hyper::client::conn::http1::handshake(TokioIo::new(stream));
        let (mut sender, connection) = handshake.await.unwrap();
        tokio::spawn(connection);
        let pieces = sent.chunks(if chunked { 70_001 } else { LARGE });
        let frame = |piece| Ok::<_, Infallible>(Frame::data(Bytes::copy_from_slice(piece)));
        let frames: Vec<_> = pieces.map(frame).collect();
        let body = StreamBody::new(futures_util::stream::iter(frames));
        let mut request = Request::post(path).header(header::HOST, "a");
        if !chunked {
            request = request.header(header::CONTENT_LENGTH, LARGE);
        }
        let response = sender
            .send_request(request.body(body).unwrap())
            .await
            .unwrap();
        assert_eq!(response.status(), 200);
        let by_length = response.headers().contains_key(header::CONTENT_LENGTH);
        assert_eq!(by_length, path == "/whole");
        let received = response.into_body().collect().await.unwrap().to_bytes();
        assert!(
            received == sent,
            "{path} {chunked}: {} bytes",
            received.len()
        );
    }
}

#[tokio::test]
async fn trailers_reach_only_clients_that_accept_them() {
    let backend = Backend::http(|_| {
        b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\ntrailer: x-sum\r\n\r\n\
          2\r\nhi\r\n0\r\nx-sum: 7\r\n\r\n"
            .to_vec()
    })
    .await;
    let proxy = TestProxy::start(&config("", "", &[backend.address])).await;
    for (te, expected) in [
        ("te: trailers\r\n", "2\r\nhi\r\n0\r\nx-sum: 7\r\n\r\n"),
        ("", "2\r\nhi\r\n0\r\n\r\n"),
    ] {
        let mut client = proxy.connect().await;
        client
            .send(&format!(
                "GET / HTTP/1.1\r\nhost: a\r\n{te}connection: close\r\n\r\n"
            ))
            .await;
        client.head().await.unwrap();
        client.stream.read_to_end(&mut client.buffer).await.unwrap();
        assert_eq!(String::from_utf8_lossy(&client.buffer), expected);
    }
}

#[tokio::test]
async fn a_slow_client_applies_backpressure_to_the_upstream() {
    let sent = Arc::new(AtomicUsize::new(0));
    let count = sent.clone();
    let backend = Backend::raw(move |mut stream, _| {
        let count = count.clone();
        async move {
            read_head(&mut stream, &mut Vec::new()).await;
            let total = 200 * 1024 * 1024;
            let head = format!("HTTP/1.1 200 OK\r\ncontent-length: {total}\r\n\r\n");
            stream.write_all(head.as_bytes()).await.unwrap();
            let piece = vec![b'a'; 64 * 1024];
            while count.load(Ordering::Relaxed) < total && stream.write_all(&piece).await.is_ok() {
                count.fetch_add(piece.len(), Ordering::Relaxed);
            }
        }
    })
    .await;
    let proxy = TestProxy::start(&config("", "", &[backend.address])).await;
    let mut client = proxy.connect().await;
    client.send("GET / HTTP/1.1\r\nhost: a\r\n\r\n").await;
    client.head().await.unwrap();
    // The client stops reading, so only a fraction of the body is accepted.
    let stalled = wait_for_backpressure(&sent).await;
    assert!(stalled < 50 * 1024 * 1024, "{stalled} bytes are buffered");
}

#[tokio::test]
async fn the_client_detects_an_upstream_that_dies_mid_body() {
    for head in [
        "content-length: 100",
        "transfer-encoding: chunked",
        "connection: close",
    ] {
        let passed_on = Arc::new(Notify::new());
        let notified = passed_on.clone();
        let backend = Backend::raw(move |mut stream, _| {
            let signal = notified.clone();
            async move {
                read_head(&mut stream, &mut Vec::new()).await;
                let bytes = format!("HTTP/1.1 200 OK\r\n{head}\r\n\r\n5\r\nhello\r\n");
                stream.write_all(bytes.as_bytes()).await.unwrap();
                if head == "connection: close" {
                    // Only a reset distinguishes this from a complete response, and it could
                    // overtake the data.
                    signal.notified().await;
                    socket2::SockRef::from(&stream)
                        .set_linger(Some(Duration::ZERO))
                        .unwrap();
                }
            }
        })
        .await;
        let proxy = TestProxy::start(&config("", "", &[backend.address])).await;
        let mut client = proxy.connect().await;
        client.send("GET / HTTP/1.1\r\nhost: a\r\n\r\n").await;
        let first_bytes = timeout(TIMEOUT, client.stream.readable()).await;
        first_bytes.expect("a response in time").unwrap();
        passed_on.notify_one();
        assert!(client.try_response().await.is_none(), "{head}");
        proxy
            .wait_for_metric("http_downstream_rq_flags_total", "\"UC\"", 1.0)
            .await;
    }
}

#[tokio::test]
async fn a_close_delimited_body_is_sent_chunked() {
    let backend = Backend::raw(|mut stream, _| async move {
        read_head(&mut stream, &mut Vec::new()).await;
        stream
            .write_all(b"HTTP/1.1 200 OK\r\n\r\nhello")
            .await
            .unwrap();
    })
    .await;
    let proxy = TestProxy::start(&config("", "", &[backend.address])).await;
    let mut client = proxy.connect().await;
    for _ in 0..2 {
        client.send("GET / HTTP/1.1\r\nhost: a\r\n\r\n").await;
        let response = client.response().await;
        assert_eq!(response.header("transfer-encoding"), ["chunked"]);
        assert_eq!(response.text(), "hello");
    }
}

#[tokio::test]
async fn request_and_response_bodies_stream_concurrently() {
    // The upstream echoes each piece as it arrives, so neither side waits for the other to finish.
    let backend = Backend::raw(|mut stream, _| async move {
        let mut buffer = Vec::new();
        read_head(&mut stream, &mut buffer).await;
        stream
            .write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 6\r\n\r\n")
            .await
            .unwrap();
        let mut piece = buffer;
        let mut echoed = 0;
        while echoed < 6 {
            if piece.is_empty() {
                stream.read_buf(&mut piece).await.unwrap();
            }
            stream.write_all(&piece).await.unwrap();
            echoed += piece.len();
            piece.clear();
        }
    })
    .await;
    let proxy = TestProxy::start(&config("", "", &[backend.address])).await;
    let mut client = proxy.connect().await;
    client
        .send("POST / HTTP/1.1\r\nhost: a\r\ncontent-length: 6\r\n\r\n")
        .await;
    client.head().await.unwrap();
    for piece in ["ab", "cd", "ef"] {
        client.send(piece).await;
        let mut echo = [0; 2];
        let read = timeout(TIMEOUT, client.stream.read_exact(&mut echo)).await;
        read.expect("an echo in time").unwrap();
        assert_eq!(echo, piece.as_bytes());
    }
}

#[tokio::test]
async fn a_client_disconnect_closes_the_upstream_connection() {
    let (closed, mut closes) = tokio::sync::mpsc::channel(1);
    let backend = Backend::raw(move |mut stream, _| {
        let left = closed.clone();
        async move {
            let mut buffer = Vec::new();
            read_request(&mut stream, &mut buffer, 0).await;
            // Never respond, and wait for the close.
            while let Ok(1..) = stream.read_buf(&mut buffer).await {}
            left.send(()).await.unwrap();
        }
    })
    .await;
    let proxy = TestProxy::start(&config("", "", &[backend.address])).await;
    let mut client = proxy.connect().await;
    client.send("GET / HTTP/1.1\r\nhost: a\r\n\r\n").await;
    testkit::eventually("a request upstream", || {
        proxy.metric("cluster_upstream_rq_total", "") == 1.0
    })
    .await;
    drop(client);
    timeout(TIMEOUT, closes.recv())
        .await
        .expect("the upstream connection to close")
        .unwrap();
    testkit::eventually("the flag", || {
        proxy.metric("http_downstream_rq_flags_total", "\"DC\"") == 1.0
    })
    .await;
    proxy
        .wait_for_metric("cluster_upstream_rq_active", "", 0.0)
        .await;
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn stalled_bodies_time_out() {
    let backend = Backend::raw(|mut stream, connection| async move {
        let mut buffer = Vec::new();
        read_head(&mut stream, &mut buffer).await;
        if connection == 0 {
            // Wait for a body that never arrives.
            while let Ok(1..) = stream.read_buf(&mut buffer).await {}
        } else {
            let mut bytes = ok("hello");
            bytes.truncate(bytes.len() - 2);
            stream.write_all(&bytes).await.unwrap();
            sleep(TIMEOUT).await;
        }
    })
    .await;
    let yaml = config("", "", &[backend.address])
        + "---\nkind: Defaults\nname: default\nstream_idle_timeout: 150ms\n";
    let proxy = TestProxy::start(&yaml).await;
    let mut client = proxy.connect().await;
    client
        .send("POST / HTTP/1.1\r\nhost: a\r\ncontent-length: 5\r\n\r\nab")
        .await;
    let response = client.response().await;
    assert_eq!(response.status, 408);
    let mut client = proxy.connect().await;
    client.send("GET / HTTP/1.1\r\nhost: a\r\n\r\n").await;
    assert!(client.try_response().await.is_none());
    proxy
        .wait_for_metric("http_downstream_rq_flags_total", "\"SI\"", 2.0)
        .await;
}

/// A listener with a receive buffer too small for a request body.
fn narrow_listener() -> TcpListener {
    let socket = socket2::Socket::new(socket2::Domain::IPV4, socket2::Type::STREAM, None).unwrap();
    socket.set_recv_buffer_size(2048).unwrap();
    socket.set_tcp_mss(536).unwrap();
    socket.set_nonblocking(true).unwrap();
    let any: SocketAddr = ([127, 0, 0, 1], 0).into();
    socket.bind(&any.into()).unwrap();
    socket.listen(16).unwrap();
    TcpListener::from_std(socket.into()).unwrap()
}

#[tokio::test]
async fn a_connection_with_an_incomplete_request_is_not_reused() {
    const BODY: usize = 60_000;
    let listener = narrow_listener();
    let address = listener.local_addr().unwrap();
    let heads: Arc<Mutex<Vec<(usize, String)>>> = Arc::default();
    let seen = heads.clone();
    let (responded, has_responded) = tokio::sync::watch::channel(false);
    let active = tokio::spawn(async move {
        let mut open = tokio::task::JoinSet::new();
        for connection in 0..=usize::MAX {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut buffer = Vec::new();
            let head = read_head(&mut stream, &mut buffer).await.unwrap();
            seen.lock().push((connection, head));
            if connection == 0 {
                // Read the whole request and close without a response, which causes a retry.
                while buffer.len() < BODY {
                    stream.read_buf(&mut buffer).await.unwrap();
                }
                continue;
            }
            // Respond early, and do not read the rest of the body until the client has the
            // response.
            stream.write_all(&ok("early")).await.unwrap();
            let (seen, mut has_responded) = (seen.clone(), has_responded.clone());
            open.spawn(async move {
                has_responded.wait_for(|is| *is).await.ok()?;
                while buffer.len() < BODY {
                    stream.read_buf(&mut buffer).await.ok().filter(|n| *n > 0)?;
                }
                // The whole body fit in the kernel's buffers after all, so the connection is
                // reusable.
                let head = read_head(&mut stream, &mut buffer.split_off(BODY)).await?;
                seen.lock().push((connection, head));
                stream.write_all(&ok("early")).await.ok()
            });
        }
    });
    let proxy = TestProxy::start(&config("", "", &[address])).await;
    let mut client = proxy.connect().await;
    let put = format!("PUT / HTTP/1.1\r\nhost: a\r\ncontent-length: {BODY}\r\n\r\n");
    client.send(&(put + &"x".repeat(BODY))).await;
    assert_eq!(client.response().await.text(), "early");
    responded.send_replace(true);
    // On the same upstream connection, this would be read as the rest of the body.
    let mut other = proxy.connect().await;
    other.send("GET /next HTTP/1.1\r\nhost: a\r\n\r\n").await;
    assert_eq!(other.response().await.text(), "early");
    let heads = heads.lock().clone();
    assert_eq!(heads.len(), 3, "{heads:?}");
    assert!(heads[2].1.starts_with("GET /next"), "{heads:?}");
    active.abort();
}

#[tokio::test]
async fn rejects_a_body_above_the_route_limit() {
    let backend = echo().await;
    let plain = "upgrades: [websocket]\n    max_request_body: 1KiB";
    let hedge = "retry: { when: [gateway-error], times: 1, hedge: true, per_try_timeout: 5s }";
    for route in [plain, &format!("{plain}\n    {hedge}")] {
        let proxy = TestProxy::start(&config(route, "", &[backend.address])).await;
        let (fits, more) = ("x".repeat(1024), "x".repeat(1025));
        for (framing, body, status) in [
            ("content-length: 1024", fits.clone(), 200),
            // Rejected before any of the body arrives.
            ("content-length: 1025", String::new(), 413),
            (
                "transfer-encoding: chunked",
                format!("400\r\n{fits}\r\n0\r\n\r\n"),
                200,
            ),
            // The limit also applies to the body of an upgrade request.
            (
                "content-length: 1025\r\nconnection: upgrade\r\nupgrade: websocket",
                String::new(),
                413,
            ),
            // Rejected before the last chunk.
            (
                "transfer-encoding: chunked",
                format!("401\r\n{more}\r\n"),
                413,
            ),
        ] {
            let mut client = proxy.connect().await;
            let head = format!("PUT /whole HTTP/1.1\r\nhost: a\r\n{framing}\r\n\r\n");
            client.send(&(head + &body)).await;
            let response = client.response().await;
            assert_eq!(
                response.status, status,
                "{route}, {framing}: {}",
                response.head
            );
        }
        let client = http2::Client::connect(proxy.address("edge")).await;
        let put = || http2::request_to("PUT", "/whole");
        let response = client.post(put(), fits.as_bytes(), None).await.unwrap();
        assert_eq!(response.status, 200);
        let response = client.post(put(), more.as_bytes(), None).await.unwrap();
        assert_eq!(response.status, 413);
        proxy
            .wait_for_metric("http_downstream_rq_refused_total", "body_too_large", 4.0)
            .await;
    }
}

#[tokio::test]
async fn a_route_may_override_the_default_body_limit() {
    let backend = echo().await;
    let all = "---\nkind: Defaults\nmax_request_body: 1KiB\n";
    let body = "x".repeat(2000);
    let request = format!("PUT /whole HTTP/1.1\r\nhost: a\r\ncontent-length: 2000\r\n\r\n{body}");
    for (route, status) in [("", 413), ("max_request_body: 0B", 200)] {
        let text = config(route, "", &[backend.address]) + all;
        let proxy = TestProxy::start(&text).await;
        let mut client = proxy.connect().await;
        client.send(&request).await;
        assert_eq!(client.response().await.status, status, "{route}");
    }
}

#[tokio::test]
async fn a_route_that_does_not_forward_enforces_only_its_own_body_limit() {
    let text = "
{kind: Listener, name: edge, bind: 'EDGE', protocol: http}
---
{kind: Defaults, max_request_body: 1B}
---
kind: VirtualHost
name: site
domains: ['*']
routes:
  - {match: {path: /small}, respond: {status: 200}, max_request_body: 1B}
  - {match: {path: /large}, respond: {status: 200}, max_request_body: 2B}
  - {respond: {status: 200}}";
    let proxy = TestProxy::start(text).await;
    for (path, status) in [("/small", 413), ("/large", 200), ("/", 200)] {
        let mut client = proxy.connect().await;
        let request = format!("PUT {path} HTTP/1.1\r\nhost: a\r\ncontent-length: 2\r\n\r\nab");
        client.send(&request).await;
        assert_eq!(client.response().await.status, status, "{path}");
    }
}

#[tokio::test]
async fn an_upload_that_exceeds_the_limit_after_the_response_started_is_aborted() {
    let backend = Backend::raw(|mut stream, _| async move {
        read_head(&mut stream, &mut Vec::new()).await.unwrap();
        // The start of a response that never ends.
        let started = b"HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\nfirst";
        stream.write_all(started).await.unwrap();
        while stream
            .read(&mut [0; 4096])
            .await
            .is_ok_and(|count| count > 0)
        {}
    })
    .await;
    let proxy = TestProxy::start(&config("max_request_body: 1KiB", "", &[backend.address])).await;
    let mut client = proxy.connect().await;
    client
        .send("PUT / HTTP/1.1\r\nhost: a\r\ntransfer-encoding: chunked\r\n\r\n1\r\nx\r\n")
        .await;
    let mut response = vec![0; 512];
    let mut seen = 0;
    while !response[..seen].ends_with(b"first") {
        seen += client.stream.read(&mut response[seen..]).await.unwrap();
    }
    client
        .send(&format!("401\r\n{}\r\n", "x".repeat(1025)))
        .await;
    proxy
        .wait_for_metric("http_downstream_rq_refused_total", "body_too_large", 1.0)
        .await;
    proxy
        .wait_for_metric("http_downstream_rq_flags_total", "\"DPE\"", 1.0)
        .await;
}
