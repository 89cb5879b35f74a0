//! Retry conditions, `Retry-After`, and a route's stream timeouts.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::io::AsyncWriteExt;

use crate::harness::{Backend, TestProxy, config, eventually, ok, read_request};

/// An upstream that sends this response first, and 200 afterwards.
async fn first_responding_with(response: &'static str) -> Backend {
    let seen = Arc::new(AtomicUsize::new(0));
    Backend::http(move |_| match seen.fetch_add(1, Ordering::Relaxed) {
        0 => format!("HTTP/1.1 {response}\r\ncontent-length: 0\r\n\r\n").into(),
        _ => ok("again"),
    })
    .await
}

#[tokio::test]
async fn retries_by_status_header_and_grpc_status() {
    let codes = "when: [retriable-status-codes], status_codes: [429, 200]";
    let headers = "when: [retriable-headers], headers: [{ name: x-again, prefix: y }]";
    for (retry, method, answer, again) in [
        (codes, "GET", "429 Said", true),
        (codes, "GET", "503 Said", false),
        (codes, "POST", "429 Said", false),
        (
            "when: [5xx], non_idempotent: true",
            "POST",
            "503 Said",
            true,
        ),
        (headers, "GET", "200 Said\r\nx-again: yes", true),
        (headers, "GET", "200 Said\r\nx-again: no", false),
        (
            "when: [envoy-ratelimited]",
            "GET",
            "429 Said\r\nx-envoy-ratelimited: 1",
            true,
        ),
        (
            "when: [unavailable]",
            "POST",
            "200 Said\r\ngrpc-status: 14",
            true,
        ),
        (
            "when: [unavailable]",
            "POST",
            "200 Said\r\ngrpc-status: 4",
            false,
        ),
        (
            "when: [deadline-exceeded]",
            "POST",
            "200 Said\r\ngrpc-status: 4",
            true,
        ),
    ] {
        let backend = first_responding_with(answer).await;
        let route = format!("retry: {{ {retry} }}");
        let rig = TestProxy::start(&config(&route, "", &[backend.address])).await;
        let mut client = rig.connect().await;
        client
            .send(&format!(
                "{method} / HTTP/1.1\r\nhost: a\r\ncontent-length: 2\r\n\r\nhi"
            ))
            .await;
        let response = client.response().await;
        let wanted = if again { "again" } else { "" };
        assert_eq!(response.text(), wanted, "{retry} {answer}");
        let seen = backend.seen();
        assert_eq!(seen.len(), 1 + usize::from(again), "{retry} {answer}");
        assert!(seen.iter().all(|seen| seen.body == b"hi"));
    }
}

#[tokio::test]
async fn honours_retry_after_if_the_timeout_allows() {
    for (answer, again) in [
        // The configured back-off would outlast the test.
        ("503 Said\r\nretry-after: 0", true),
        // The wait exceeds the timeout, so this response is forwarded.
        ("503 Said\r\nretry-after: 3600", false),
    ] {
        let backend = first_responding_with(answer).await;
        let route =
            "timeout: 1m\n    retry: { when: [5xx], back_off: { base: 1h }, retry_after: 1h }";
        let rig = TestProxy::start(&config(route, "", &[backend.address])).await;
        let response = rig.get("/").await;
        assert_eq!(response.status, if again { 200 } else { 503 }, "{answer}");
        assert_eq!(backend.seen().len(), 1 + usize::from(again));
    }
}

#[tokio::test]
async fn a_route_has_its_own_stream_timeouts() {
    // This upstream sends at most the start of a response, and then stalls.
    let backend = Backend::raw(|mut stream, connection| async move {
        let mut buffer = Vec::new();
        let read = read_request(&mut stream, &mut buffer, connection).await;
        if read.is_some_and(|seen| seen.head.starts_with("GET /begun")) {
            let head = b"HTTP/1.1 200 Said\r\ncontent-length: 9\r\n\r\nab";
            stream.write_all(head).await.unwrap();
        }
        let _ = read_request(&mut stream, &mut buffer, connection).await;
    })
    .await;
    for (limit, flag, details) in [
        ("idle_timeout: 50ms", "SI", "the answer stood still"),
        (
            "max_stream_duration: 50ms",
            "UMSDR",
            "the route's max_stream_duration was over",
        ),
    ] {
        let route = format!("timeout: 0s\n    {limit}");
        let yaml =
            config(&route, "", &[backend.address]) + "---\nkind: Defaults\naccess_log: json\n";
        let rig = TestProxy::start(&yaml).await;
        assert_eq!(rig.get("/none").await.status, 504, "{limit}");
        let mut client = rig.connect().await;
        client.send("GET /begun HTTP/1.1\r\nhost: a\r\n\r\n").await;
        assert!(client.try_response().await.is_none(), "{limit}");
        eventually(details, || rig.log.lines().len() == 2).await;
        let lines = rig.log.lines();
        let started = lines.iter().find(|line| line["path"] == "/begun").unwrap();
        assert_eq!(
            (&started["flags"], &started["details"]),
            (&flag.into(), &details.into())
        );
    }
}
