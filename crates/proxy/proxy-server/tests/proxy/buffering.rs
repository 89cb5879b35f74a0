//! Request, response and retry buffers, and the memory that they share.

use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use h2::Reason;
use h2::server::Builder;
use testkit::eventually;
use tokio::io::AsyncWriteExt as _;

use crate::harness::{Backend, Client, TestProxy, config, ok, read_request, status};
use crate::http2::{self, Call, fields, read_all, read_response, request_to, upstream};

const BUFFERED: &str = "skein_http_buffered_bytes";
const OVERFLOWS: &str = "skein_http_buffer_overflows_total";
const ACTIVE: &str = "cluster_upstream_rq_active";
const CHUNKED: &str = "PUT / HTTP/1.1\r\nhost: a\r\ntransfer-encoding: chunked\r\n";
const LITTLE_MEMORY: &str = "---\n{kind: Defaults, max_buffer_memory: 1MiB, access_log: json}";

/// Text whose period divides no buffer size, so that misplaced blocks show.
fn text(length: usize) -> String {
    "abcdefg".repeat(length / 7 + 1)[..length].to_owned()
}

async fn start_upload(proxy: &TestProxy, data: &str) -> Client {
    let mut client = proxy.connect().await;
    client
        .send(&format!("{CHUNKED}\r\n{:x}\r\n{data}\r\n", data.len()))
        .await;
    client
}

async fn finish_upload(mut client: Client) -> u16 {
    client.send("0\r\n\r\n").await;
    client.response().await.status
}

/// Responds with as many bytes as the path specifies.
async fn sized_backend() -> Backend {
    Backend::http(|request| {
        let path = request.head.split(' ').nth(1).unwrap();
        ok(&text(path[1..].parse().unwrap_or(0)))
    })
    .await
}

#[tokio::test]
async fn a_request_is_complete_before_its_endpoint_is_chosen() {
    let (old, new) = (sized_backend().await, sized_backend().await);
    let route = "buffering: {request: 200KiB}\n    max_request_body: 400KiB";
    let to = |backend: &Backend| config(route, "forward_expect: true", &[backend.address]);
    let mut proxy = TestProxy::start(&to(&old)).await;
    let (mut client, body) = (proxy.connect().await, text(200 << 10));
    client
        .send(&format!("{CHUNKED}expect: 100-continue\r\n\r\n"))
        .await;
    assert_eq!(client.response().await.status, 100);
    client.send(&format!("32000\r\n{body}\r\n")).await;
    proxy.wait_for_metric(BUFFERED, "", 136.0 * 1024.0).await;
    assert_eq!(proxy.metric("cluster_upstream_cx_total", ""), 0.0);
    proxy.apply(&to(&new)).await;
    assert_eq!(finish_upload(client).await, 200);
    let seen = &new.seen()[0];
    assert_eq!(seen.header("content-length"), ["204800"]);
    assert!(seen.body == body.as_bytes() && seen.header("expect").is_empty());

    let client = http2::Client::connect(proxy.address("edge")).await;
    for (length, trailers, has_length) in [
        (0, None, true),
        (100_000, None, true),
        (5, Some(fields(&[("x-sum", "1")])), false),
        (300_000, None, false),
    ] {
        let body = text(length).into_bytes();
        let response = client.post(request_to("POST", "/"), &body, trailers).await;
        assert_eq!(response.unwrap().status, 200);
        let seen = new.seen().pop().unwrap();
        assert_eq!(seen.header("content-length").len() == 1, has_length);
        assert!(seen.body == body, "{length}");
    }
    let mut malformed = start_upload(&proxy, "a").await;
    malformed.send("x\r\n").await;
    assert_eq!(malformed.response().await.status, 400);
    proxy.wait_for_metric(BUFFERED, "", 0.0).await;
    assert_eq!((old.seen().len(), new.seen().len()), (0, 5));
}

#[tokio::test]
async fn the_route_timeout_starts_after_the_upload() {
    let silent = Backend::raw(|stream, _| async move {
        let _open = stream;
        pending::<()>().await;
    })
    .await;
    let route = |more| {
        config(
            &format!("buffering: {{request: 1KiB}}\n    {more}"),
            "",
            &[silent.address],
        )
    };
    let mut proxy = TestProxy::start(&route("timeout: 0.05s")).await;
    let slow = start_upload(&proxy, "a").await;
    assert_eq!(proxy.get("/").await.status, 504);
    // A timeout during the upload would be a 408.
    assert_eq!(finish_upload(slow).await, 504);
    proxy.apply(&route("idle_timeout: 0.05s")).await;
    assert_eq!(start_upload(&proxy, "a").await.response().await.status, 408);
}

#[tokio::test]
async fn retries_hedging_and_mirrors_use_the_configured_buffer() {
    let backend = Backend::http(|_| status(503, "")).await;
    let mut proxy = TestProxy::start(&config("", "", &[backend.address])).await;
    let (body, mut total) = (text(150_000), 0);
    for (buffering, copies) in [
        ("", 1),
        ("retry: 150000B", 3),
        ("retry: 149999B", 1),
        ("request: 1MiB, retry: 0B", 3),
    ] {
        for hedge in [false, true] {
            let route = format!(
                "buffering: {{{buffering}}}\n    mirror: [{{to: web}}]\n    \
                 retry: {{when: [5xx], per_try_timeout: 10s, hedge: {hedge}}}"
            );
            proxy.apply(&config(&route, "", &[backend.address])).await;
            assert_eq!(finish_upload(start_upload(&proxy, &body).await).await, 503);
            total += copies;
            eventually(&route, || backend.seen().len() == total).await;
        }
    }
    assert!(backend.seen().iter().all(|it| it.body == body.as_bytes()));
    proxy.wait_for_metric(BUFFERED, "", 0.0).await;
}

#[tokio::test]
async fn a_refused_post_is_resent_by_default() {
    let count = Arc::new(AtomicUsize::new(0));
    let backend = upstream(Builder::new(), move |mut call: Call, _| {
        let is_first = count.fetch_add(1, Ordering::Relaxed) == 0;
        async move {
            if !is_first {
                return http2::echo(call, 0).await;
            }
            read_all(call.0.body_mut()).await.unwrap();
            call.1.send_reset(Reason::REFUSED_STREAM);
        }
    })
    .await;
    let proxy = TestProxy::start(&config("", "http: h2", &[backend.address])).await;
    let (client, body) = (
        http2::Client::connect(proxy.address("edge")).await,
        text(1 << 20),
    );
    let response = client.post(request_to("POST", "/"), body.as_bytes(), None);
    assert!(response.await.unwrap().text() == body);
    proxy.wait_for_metric(BUFFERED, "", 0.0).await;
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_slow_reader_frees_the_upstream() {
    let backend = sized_backend().await;
    let to = |route| config(route, LITTLE_MEMORY, &[backend.address]);
    let mut proxy = TestProxy::start(&to("buffering: {response: 300KiB}")).await;
    let client = http2::Client::connect(proxy.address("edge")).await;
    let get = async |path| {
        let (response, _) = client.start(request_to("GET", path), true).await;
        response.await.unwrap().into_body()
    };
    let mut body = get("/300000").await;
    proxy.wait_for_metric(ACTIVE, "", 0.0).await;
    assert!(proxy.metric(BUFFERED, "") > 0.0);
    assert!(read_all(&mut body).await.unwrap().0 == text(300_000).as_bytes());

    let mut body = get("/1000000").await;
    eventually("a full buffer", || proxy.metric(BUFFERED, "") > 230_000.0).await;
    assert_eq!(proxy.metric(ACTIVE, ""), 1.0);
    assert!(read_all(&mut body).await.unwrap().0 == text(1_000_000).as_bytes());
    assert_eq!(proxy.metric(OVERFLOWS, ""), 0.0);
    assert!(backend.seen().iter().all(|it| it.connection == 0));

    // The client leaves after and before the upstream has finished.
    for (path, active) in [("/300000", 0.0), ("/1000000", 1.0)] {
        let _body = get(path).await;
        proxy.wait_for_metric(ACTIVE, "", active).await;
    }
    eventually("the log lines", || proxy.log.lines().len() == 4).await;
    let lines = proxy.log.lines();
    assert_eq!(lines[0]["bytes_sent"], 300_000);
    assert!(lines[2..].iter().all(|it| it["flags"] == "DR"), "{lines:?}");
    assert!(proxy.get("/1000000").await.text() == text(1_000_000));

    proxy
        .apply(&to("buffering: {response: 1MiB}\n    idle_timeout: 0.2s"))
        .await;
    let _stalled = client.start(request_to("GET", "/300000"), true).await;
    eventually("the idle timeout", || {
        proxy.log.lines().iter().any(|it| it["flags"] == "SI")
    })
    .await;
    proxy.wait_for_metric(BUFFERED, "", 0.0).await;
}

#[tokio::test]
async fn only_large_buffered_requests_fail_at_the_memory_limit() {
    let backend = sized_backend().await;
    let to = |route| config(route, LITTLE_MEMORY, &[backend.address]);
    let mut proxy = TestProxy::start(&to("buffering: {request: 1MiB, response: 1MiB}")).await;
    let large = start_upload(&proxy, &text(600_000)).await;
    proxy.wait_for_metric(BUFFERED, "", 960.0 * 1024.0).await;
    let body = text((128 << 10) + 1);
    let refused = start_upload(&proxy, &body).await.response().await;
    assert_eq!(refused.status, 503);
    assert!(refused.text().contains("max_buffer_memory"));
    assert_eq!(finish_upload(start_upload(&proxy, "a").await).await, 200);

    let client = http2::Client::connect(proxy.address("edge")).await;
    let (response, _) = client.start(request_to("GET", "/500000"), true).await;
    proxy.wait_for_metric(OVERFLOWS, "response", 1.0).await;
    assert!(read_response(response).await.unwrap().text() == text(500_000));

    proxy.apply(&to("buffering: {retry: 1MiB}")).await;
    assert_eq!(finish_upload(start_upload(&proxy, &body).await).await, 200);
    assert_eq!(proxy.metric(OVERFLOWS, ""), 3.0);
    drop(large);
    proxy.wait_for_metric(BUFFERED, "", 0.0).await;
}

#[tokio::test]
async fn with_require_length_a_body_arrives_with_its_length_or_not_at_all() {
    let backend = sized_backend().await;
    let to = |route| config(route, LITTLE_MEMORY, &[backend.address]);
    let mut proxy = TestProxy::start(&to("buffering: {request: 1MiB, require_length: true}")).await;
    let body = text(600_000);
    let chunked = start_upload(&proxy, &body).await;
    proxy.wait_for_metric(BUFFERED, "", 960.0 * 1024.0).await;
    let mut sized = proxy.connect().await;
    let head = "PUT / HTTP/1.1\r\nhost: a\r\ncontent-length: 600000\r\n\r\n";
    sized.send(&format!("{head}{body}")).await;
    assert_eq!(sized.response().await.status, 200);
    assert_eq!(finish_upload(chunked).await, 200);
    proxy.wait_for_metric(BUFFERED, "", 0.0).await;
    let mut with_trailer = start_upload(&proxy, &body).await;
    with_trailer.send("0\r\nx-sum: 1\r\n\r\n").await;
    assert_eq!(with_trailer.response().await.status, 200);

    proxy
        .apply(&to("buffering: {request: 1B, require_length: true}"))
        .await;
    assert_eq!(
        start_upload(&proxy, "ab").await.response().await.status,
        411
    );
    assert_eq!(backend.seen().len(), 3);
    for seen in backend.seen() {
        assert_eq!(seen.header("content-length"), ["600000"]);
        assert!(seen.body == body.as_bytes());
    }
}

#[tokio::test]
async fn streams_flow_through_a_buffering_route() {
    let backend = Backend::raw(|mut stream, _| async move {
        let request = read_request(&mut stream, &mut Vec::new(), 0).await.unwrap();
        let head = match request.header("accept")[..] {
            [kind] => format!("200 OK\r\ncontent-type: {kind}\r\ncontent-length: 99"),
            _ => "101 OK\r\nconnection: upgrade\r\nupgrade: chat".to_owned(),
        };
        let start = format!("HTTP/1.1 {head}\r\n\r\ndata: 1\r\n\r\n");
        stream.write_all(start.as_bytes()).await.unwrap();
        if request.header("accept") != ["cut/off"] {
            pending::<()>().await;
        }
    })
    .await;
    let route = "buffering: {request: 1MiB, response: 1MiB}\n    upgrades: [chat]";
    let mut proxy = TestProxy::start(&config(route, "", &[backend.address])).await;
    for fields in [
        "accept: text/event-stream",
        "accept: application/x-ndjson",
        "connection: upgrade\r\nupgrade: chat",
        "accept: cut/off",
    ] {
        let mut client = proxy.connect().await;
        client
            .send(&format!("GET / HTTP/1.1\r\nhost: a\r\n{fields}\r\n\r\n"))
            .await;
        if fields.ends_with("off") {
            assert!(client.try_response().await.is_none());
        } else {
            client.head().await.unwrap();
            assert_eq!(client.head().await.unwrap(), "data: 1");
        }
    }

    let backend = upstream(Builder::new(), |mut call: Call, _| async move {
        if call.0.uri().path() == "/echo" {
            return http2::echo(call, 0).await;
        }
        let mut output = call
            .1
            .send_response(http::Response::new(()), false)
            .unwrap();
        while let Some(Ok(data)) = call.0.body_mut().data().await {
            output.send_data(data, false).unwrap();
        }
    })
    .await;
    proxy
        .apply(&config(route, "http: h2", &[backend.address]))
        .await;
    let client = http2::Client::connect(proxy.address("edge")).await;
    let call = request_to("POST", "/a.B/C").header("content-type", "application/grpc");
    let (response, mut input) = client.start(call, false).await;
    let mut output = response.await.unwrap().into_body();
    input.send_data(Bytes::from("ping"), false).unwrap();
    assert_eq!(output.data().await.unwrap().unwrap(), "ping");

    let (body, trailers) = (text(200_000), Some(fields(&[("x-sum", "1")])));
    let echoed = client.post(
        request_to("POST", "/echo"),
        body.as_bytes(),
        trailers.clone(),
    );
    let echoed = echoed.await.unwrap();
    assert!(echoed.text() == body && echoed.trailers == trailers);
}
