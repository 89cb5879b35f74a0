//! HTTP/2 clients with an HTTP/1.1 upstream.

mod uploads;

use std::future::poll_fn;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use h2::Reason;
use testkit::eventually;
use tokio::io::AsyncWriteExt;
use tokio::sync::Semaphore;

use crate::harness::{Backend, TestProxy, config, ok, pattern, read_head, read_request, status};
use crate::http2::{Client, FullResponse, Raw, fields, read_response, request_to, send_all};

/// More than all flow-control windows and buffers on the path can hold.
const LARGE: usize = 3 * 1024 * 1024;

async fn start_proxy(backend: &Backend) -> TestProxy {
    let config = config("", "", &[backend.address]);
    TestProxy::start(&format!(
        "{config}---\nkind: Defaults\nname: default\naccess_log: json\n"
    ))
    .await
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn streams_share_a_connection_and_are_logged_as_http2() {
    let backend = Backend::http(|seen| ok(seen.head.split(' ').nth(1).unwrap())).await;
    let proxy = start_proxy(&backend).await;
    let client = Client::connect(proxy.address("edge")).await;
    let mut responses = Vec::new();
    for n in 0..50 {
        let request = request_to("GET", &format!("/{n}?q")).header("cookie", "a=1");
        let request = request.header("cookie", "b=2").header("te", "trailers");
        responses.push(client.start(request, true).await.0);
    }
    for (n, response) in responses.into_iter().enumerate() {
        let reply = read_response(response).await.unwrap();
        assert_eq!(
            (reply.status.as_u16(), reply.text()),
            (200, &*format!("/{n}?q"))
        );
        assert_eq!(reply.header("content-length"), reply.body.len().to_string());
        assert!(!reply.header("date").is_empty());
    }
    let seen = &backend.seen()[0];
    assert_eq!(seen.header("host"), ["a"]);
    assert_eq!(seen.header("cookie"), ["a=1; b=2"]);
    assert_eq!(seen.header("te"), ["trailers"]);
    assert_eq!(seen.header("x-forwarded-for"), ["127.0.0.1"]);
    eventually("50 lines", || proxy.log.lines().len() == 50).await;
    assert_eq!(proxy.log.lines()[0]["protocol"], "HTTP/2");
    assert_eq!(proxy.log.lines()[0]["host"], "a");
    proxy
        .wait_for_metric("http_downstream_cx_total", "", 1.0)
        .await;
    proxy
        .wait_for_metric("http_downstream_rq_active", "", 0.0)
        .await;
}

/// An upstream that responds with the complete request body.
async fn echo() -> Backend {
    Backend::http(|seen| {
        let mut response = ok("");
        response.clear();
        response.extend(
            format!(
                "HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n",
                seen.body.len()
            )
            .bytes(),
        );
        response.extend(&seen.body);
        response
    })
    .await
}

#[tokio::test]
async fn bodies_of_all_sizes_pass_in_both_directions() {
    let backend = echo().await;
    let proxy = start_proxy(&backend).await;
    let client = Client::connect(proxy.address("edge")).await;
    for size in [0, 1, 16_384, 65_536, LARGE] {
        let body = pattern(size);
        for sized in [true, false] {
            let mut request = request_to("POST", "/");
            if sized {
                request = request.header("content-length", size);
            }
            let response = client.post(request, &body, None).await.unwrap();
            assert!(response.body == body, "{size} {sized}");
        }
    }
    let seen = backend.seen();
    assert_eq!(seen[2].header("content-length"), ["1"]);
    assert_eq!(seen[3].header("transfer-encoding"), ["chunked"]);
}

#[tokio::test]
async fn trailers_pass_in_both_directions() {
    let backend = Backend::raw(|mut stream, _| async move {
        let mut buffer = Vec::new();
        read_head(&mut stream, &mut buffer).await.unwrap();
        let trailers = loop {
            match read_head(&mut stream, &mut buffer).await {
                Some(text) if text.contains("x-sum") => break text,
                Some(_) => {}
                None => return,
            }
        };
        let sum = trailers.rsplit(": ").next().unwrap();
        let response = format!(
            "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n\
             2\r\nhi\r\n0\r\nx-back: {sum}\r\nhost: evil\r\n\r\n"
        );
        stream.write_all(response.as_bytes()).await.unwrap();
    })
    .await;
    let proxy = start_proxy(&backend).await;
    let client = Client::connect(proxy.address("edge")).await;
    let trailers = Some(fields(&[("x-sum", "7")]));
    let response = client.post(request_to("POST", "/"), b"abc", trailers).await;
    let response = response.unwrap();
    assert_eq!(response.text(), "hi");
    assert_eq!(response.trailers, Some(fields(&[("x-back", "7")])));
}

#[tokio::test]
async fn local_replies_give_their_reason() {
    let backend = Backend::with_body("x").await;
    let yaml = config("", "", &[backend.address]).replace("\"*\"", "shop.example");
    let proxy = TestProxy::start(&yaml).await;
    let client = Client::connect(proxy.address("edge")).await;
    let assert_local_reply = |response: &FullResponse, status: u16, details: &str| {
        assert_eq!(response.status.as_u16(), status);
        let proxy_status = response.header("proxy-status");
        assert!(
            proxy_status.contains(&format!("details=\"{details}\"")),
            "{proxy_status}"
        );
        assert_eq!(response.text(), format!("{details}\n"));
        assert!(!response.header("x-request-id").is_empty());
        assert_eq!(response.header("connection"), "");
    };
    assert_local_reply(&client.get("/").await, 404, "no route matches");
    assert_local_reply(&client.get("/%00").await, 400, "the path is malformed");
    let request = request_to("GET", "/").header("host", "b");
    let refused = read_response(client.start(request, true).await.0)
        .await
        .unwrap();
    assert_local_reply(&refused, 400, "the host header differs from :authority");
    let request = request_to("GET", "/").header("a", "v".repeat(61 * 1024));
    let refused = read_response(client.start(request, true).await.0)
        .await
        .unwrap();
    assert_local_reply(
        &refused,
        431,
        "the header section is too large (see max_head_size; at most 100 fields)",
    );
    let mut connect = request_to("CONNECT", "/");
    connect = connect.uri("shop.example:80");
    let refused = read_response(client.start(connect, false).await.0)
        .await
        .unwrap();
    assert_local_reply(
        &refused,
        405,
        "CONNECT is not enabled on this route (see upgrades)",
    );
    let head = read_response(client.start(request_to("HEAD", "/"), true).await.0)
        .await
        .unwrap();
    assert_eq!((head.status.as_u16(), head.text()), (404, ""));
    proxy
        .wait_for_metric("http_downstream_rq_refused_total", "", 4.0)
        .await;
}

#[tokio::test]
async fn interim_responses_precede_the_final_one() {
    let backend = Backend::http(|_| {
        let mut bytes = b"HTTP/1.1 103 Early Hints\r\nlink: </a>\r\nconnection: x\r\n\r\n".to_vec();
        bytes.extend(ok("x"));
        bytes
    })
    .await;
    let proxy = start_proxy(&backend).await;
    let client = Client::connect(proxy.address("edge")).await;
    let (mut response, _) = client.start(request_to("GET", "/"), true).await;
    let interim = poll_fn(|cx| response.poll_informational(cx)).await;
    let interim = interim.unwrap().unwrap();
    assert_eq!(interim.status().as_u16(), 103);
    assert_eq!(interim.headers(), &fields(&[("link", "</a>")]));
    assert_eq!(read_response(response).await.unwrap().text(), "x");
}

#[tokio::test]
async fn expect_continue_gets_a_100() {
    let backend = echo().await;
    let proxy = start_proxy(&backend).await;
    let client = Client::connect(proxy.address("edge")).await;
    let request = request_to("POST", "/").header("expect", "100-continue");
    let (mut response, stream) = client.start(request, false).await;
    let interim = poll_fn(|cx| response.poll_informational(cx)).await;
    assert_eq!(interim.unwrap().unwrap().status().as_u16(), 100);
    send_all(stream, Bytes::from_static(b"now"), None).await;
    assert_eq!(read_response(response).await.unwrap().text(), "now");
}

#[tokio::test]
async fn an_early_response_ends_the_upload_with_no_error() {
    let backend = Backend::raw(|mut stream, _| async move {
        read_head(&mut stream, &mut Vec::new()).await;
        let _ = stream.write_all(&status(413, "no")).await;
        let mut rest = Vec::new();
        let _ = tokio::io::AsyncReadExt::read_to_end(&mut stream, &mut rest).await;
    })
    .await;
    let proxy = start_proxy(&backend).await;
    let client = Client::connect(proxy.address("edge")).await;
    let (response, mut stream) = client.start(request_to("POST", "/"), false).await;
    stream
        .send_data(Bytes::from_static(b"first"), false)
        .unwrap();
    let early = read_response(response).await.unwrap();
    assert_eq!((early.status.as_u16(), early.text()), (413, "no"));
    let reset = poll_fn(|cx| stream.poll_reset(cx)).await.unwrap();
    assert_eq!(reset, Reason::NO_ERROR);
    // The connection stays open.
    let (response, _) = client.start(request_to("POST", "/"), true).await;
    assert_eq!(read_response(response).await.unwrap().status.as_u16(), 413);
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_client_reset_cancels_the_upstream_request() {
    // Once before the response, and once in the middle of it.
    let ended = Arc::new(Semaphore::new(0));
    let notify = ended.clone();
    let backend = Backend::raw(move |mut stream, _| {
        let signal = notify.clone();
        async move {
            let mut buffer = Vec::new();
            let head = read_head(&mut stream, &mut buffer).await.unwrap();
            if head.starts_with("GET /midst") {
                let started = b"HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\nhalf";
                stream.write_all(started).await.unwrap();
            }
            if tokio::io::AsyncReadExt::read_buf(&mut stream, &mut buffer)
                .await
                .unwrap_or(0)
                == 0
            {
                signal.add_permits(1);
            }
        }
    })
    .await;
    let proxy = start_proxy(&backend).await;
    let client = Client::connect(proxy.address("edge")).await;
    let (response, mut stream) = client.start(request_to("GET", "/before"), true).await;
    proxy
        .wait_for_metric("cluster_upstream_rq_total", "", 1.0)
        .await;
    stream.send_reset(Reason::CANCEL);
    assert!(read_response(response).await.is_err());
    ended.acquire().await.unwrap().forget();

    let (response, mut stream) = client.start(request_to("GET", "/midst"), true).await;
    let mut started = response.await.unwrap().into_body();
    assert_eq!(started.data().await.unwrap().unwrap(), "half");
    stream.send_reset(Reason::CANCEL);
    ended.acquire().await.unwrap().forget();
    eventually("two lines", || proxy.log.lines().len() == 2).await;
    for line in proxy.log.lines() {
        assert_eq!(line["flags"], "DR", "{line}");
    }
    proxy
        .wait_for_metric("http_downstream_rq_active", "", 0.0)
        .await;
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_truncated_upstream_response_resets_only_its_stream() {
    let backend = Backend::raw(|mut stream, _| async move {
        let mut buffer = Vec::new();
        while let Some(seen) = read_request(&mut stream, &mut buffer, 0).await {
            if seen.head.starts_with("GET /cut") {
                let started = b"HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\nhalf";
                stream.write_all(started).await.unwrap();
                return;
            }
            stream.write_all(&ok("whole")).await.unwrap();
        }
    })
    .await;
    let proxy = start_proxy(&backend).await;
    let client = Client::connect(proxy.address("edge")).await;
    let (response, _) = client.start(request_to("GET", "/cut"), true).await;
    let cut = read_response(response).await.unwrap_err();
    assert_eq!(cut.reason(), Some(Reason::INTERNAL_ERROR));
    assert_eq!(client.get("/").await.text(), "whole");
}

#[tokio::test]
async fn a_stalled_stream_does_not_block_the_others() {
    let backend = Backend::http(|seen| {
        let size = if seen.head.starts_with("GET /large") {
            LARGE
        } else {
            5
        };
        ok(&"x".repeat(size))
    })
    .await;
    let proxy = start_proxy(&backend).await;
    let client = Client::connect(proxy.address("edge")).await;
    let (response, _) = client.start(request_to("GET", "/large"), true).await;
    let stuck = response.await.unwrap().into_body();
    // The stalled stream's 64 KiB window is never released; only the connection's window is.
    for _ in 0..20 {
        let (response, _) = client.start(request_to("HEAD", "/"), true).await;
        assert_eq!(read_response(response).await.unwrap().status.as_u16(), 200);
    }
    drop(stuck);
    assert_eq!(client.get("/").await.text(), "xxxxx");
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_drain_finishes_open_streams_and_refuses_new_ones() {
    let gate = Arc::new(Semaphore::new(0));
    let open = gate.clone();
    let backend = Backend::raw(move |mut stream, _| {
        let gate = gate.clone();
        async move {
            read_head(&mut stream, &mut Vec::new()).await;
            gate.acquire().await.unwrap().forget();
            let _ = stream.write_all(&ok("late")).await;
        }
    })
    .await;
    let mut proxy = start_proxy(&backend).await;
    let mut client = Client::connect(proxy.address("edge")).await;
    let (response, _) = client.start(request_to("GET", "/"), true).await;
    proxy
        .wait_for_metric("cluster_upstream_rq_total", "", 1.0)
        .await;
    proxy.apply("kind: Defaults\nname: default\n").await;
    // After GOAWAY arrives, no new stream can be opened.
    eventually("no new streams", || {
        let mut cx = std::task::Context::from_waker(std::task::Waker::noop());
        matches!(
            client.send.poll_ready(&mut cx),
            std::task::Poll::Ready(Err(_))
        ) || client
            .send
            .clone()
            .send_request(request_to("GET", "/").body(()).unwrap(), true)
            .is_err()
    })
    .await;
    open.add_permits(8);
    assert_eq!(read_response(response).await.unwrap().text(), "late");
    client.end().await.unwrap();
}

#[tokio::test]
async fn each_stream_uses_the_latest_config() {
    let (old, new) = (
        Backend::with_body("old").await,
        Backend::with_body("new").await,
    );
    let mut proxy = start_proxy(&old).await;
    let client = Client::connect(proxy.address("edge")).await;
    assert_eq!(client.get("/").await.text(), "old");
    proxy.apply(&config("", "", &[new.address])).await;
    assert_eq!(client.get("/").await.text(), "new");
    proxy
        .wait_for_metric("http_downstream_cx_total", "", 1.0)
        .await;
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn direct_responses_reset_the_idle_timeout() {
    let yaml = "kind: Listener\nname: edge\nbind: \"EDGE\"\nprotocol: http\nhead_timeout: 2s\nidle_timeout: 2s\n---\n\
                kind: VirtualHost\nname: all\ndomains: [\"*\"]\nroutes:\n- respond: { status: 200, body: own }\n";
    let proxy = TestProxy::start(yaml).await;
    let client = Client::connect(proxy.address("edge")).await;
    let started = tokio::time::Instant::now();
    while started.elapsed() < Duration::from_secs(3) {
        assert_eq!(client.get("/").await.text(), "own");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

#[tokio::test]
async fn detects_a_fragmented_preface() {
    let backend = Backend::with_body("x").await;
    let proxy = start_proxy(&backend).await;
    let mut stream = tokio::net::TcpStream::connect(proxy.address("edge"))
        .await
        .unwrap();
    for piece in ["P", "RI * HTTP/2.0\r\n\r\n", "SM\r\n\r", "\n"] {
        stream.write_all(piece.as_bytes()).await.unwrap();
        tokio::task::yield_now().await;
    }
    let mut raw = Raw { stream };
    raw.send(&[crate::http2::Frame::new(crate::http2::SETTINGS, 0, 0, &[])])
        .await;
    raw.get(1, &crate::http2::GET).await;
    assert!(raw.until(crate::http2::DATA).await.is_some());
    // An HTTP/1.1 request that starts like the preface is still HTTP/1.1.
    let mut client = proxy.connect().await;
    client.send("PROPFIND / HTTP/1.1\r\nhost: a\r\n\r\n").await;
    assert_eq!(client.response().await.status, 200);
}

/// Starts a request over each HTTP version, awaits `ready`, disconnects, and checks the access log.
async fn disconnect_and_check_log(
    proxy: &TestProxy,
    description: &str,
    ready: impl AsyncFn(&TestProxy),
) {
    let client = Client::connect(proxy.address("edge")).await;
    let (_response, mut stream) = client.start(request_to("GET", "/"), true).await;
    ready(proxy).await;
    stream.send_reset(Reason::CANCEL);
    eventually(description, || proxy.log.lines().len() == 1).await;
    proxy
        .wait_for_metric("http_downstream_rq_active", "", 0.0)
        .await;
    let mut old = proxy.connect().await;
    old.send("GET / HTTP/1.1\r\nhost: a\r\n\r\n").await;
    ready(proxy).await;
    drop(old);
    eventually(description, || proxy.log.lines().len() == 2).await;
    for (line, flag) in proxy.log.lines().iter().zip(["DR", "DC"]) {
        assert_eq!(
            (&line["flags"], &line["status"]),
            (&flag.into(), &0.into()),
            "{description}"
        );
    }
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn detects_a_client_disconnect_before_the_request_is_forwarded() {
    let backend = Backend::http(|_| {
        b"HTTP/1.1 503 Later\r\nretry-after: 60\r\ncontent-length: 0\r\n\r\n".into()
    })
    .await;
    let defaults = "---\nkind: Defaults\nname: default\naccess_log: json\n";
    // During the retry back-off.
    let retry = "retry: { when: [5xx], times: 1, retry_after: 60s }\n    timeout: 0s";
    let yaml = config(retry, "", &[backend.address]);
    let proxy = TestProxy::start(&format!("{yaml}{defaults}")).await;
    disconnect_and_check_log(&proxy, "pauses", async |proxy| {
        let paused = proxy.log.lines().len() + 1;
        proxy
            .wait_for_metric("cluster_upstream_rq_retry_total", "", paused as f64)
            .await;
    })
    .await;
    // While connecting to the upstream.
    let stuck = Backend::raw(|stream, _| async move {
        let _stream = stream;
        std::future::pending::<()>().await;
    })
    .await;
    for http in ["", "http: h2\n"] {
        let cluster = format!("{http}tls: {{ sni: a }}\nconnect_timeout: 60s");
        let yaml = config("timeout: 0s", &cluster, &[stuck.address]);
        let proxy = TestProxy::start(&format!("{yaml}{defaults}")).await;
        disconnect_and_check_log(&proxy, "connects", async |proxy| {
            let started = proxy.log.lines().len() + 1;
            proxy
                .wait_for_metric("cluster_upstream_cx_total", "", started as f64)
                .await;
        })
        .await;
    }
}
