//! Retry conditions, `Retry-After`, and a route's stream timeouts.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use testkit::eventually;
use tokio::io::AsyncWriteExt;

use crate::harness::{Backend, TestProxy, config, ok, read_request};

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
    for (retry, method, reply, is_retried) in [
        (codes, "GET", "429 Reason", true),
        (codes, "GET", "503 Reason", false),
        (codes, "POST", "429 Reason", false),
        (
            "when: [5xx], non_idempotent: true",
            "POST",
            "503 Reason",
            true,
        ),
        (headers, "GET", "200 Reason\r\nx-again: yes", true),
        (headers, "GET", "200 Reason\r\nx-again: no", false),
        (
            "when: [envoy-ratelimited]",
            "GET",
            "429 Reason\r\nx-envoy-ratelimited: 1",
            true,
        ),
        (
            "when: [unavailable]",
            "POST",
            "200 Reason\r\ngrpc-status: 14",
            true,
        ),
        (
            "when: [unavailable]",
            "POST",
            "200 Reason\r\ngrpc-status: 4",
            false,
        ),
        (
            "when: [deadline-exceeded]",
            "POST",
            "200 Reason\r\ngrpc-status: 4",
            true,
        ),
    ] {
        let backend = first_responding_with(reply).await;
        let route = format!("retry: {{ {retry} }}");
        let proxy = TestProxy::start(&config(&route, "", &[backend.address])).await;
        let mut client = proxy.connect().await;
        client
            .send(&format!(
                "{method} / HTTP/1.1\r\nhost: a\r\ncontent-length: 2\r\n\r\nhi"
            ))
            .await;
        let response = client.response().await;
        let expected = if is_retried { "again" } else { "" };
        assert_eq!(response.text(), expected, "{retry} {reply}");
        let seen = backend.seen();
        assert_eq!(seen.len(), 1 + usize::from(is_retried), "{retry} {reply}");
        assert!(seen.iter().all(|seen| seen.body == b"hi"));
    }
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn honours_retry_after_if_the_timeout_allows() {
    for (reply, is_retried) in [
        // The configured back-off would outlast the test.
        ("503 Reason\r\nretry-after: 0", true),
        // The wait exceeds the timeout, so this response is forwarded.
        ("503 Reason\r\nretry-after: 3600", false),
    ] {
        let backend = first_responding_with(reply).await;
        let route =
            "timeout: 1m\n    retry: { when: [5xx], back_off: { base: 1h }, retry_after: 1h }";
        let proxy = TestProxy::start(&config(route, "", &[backend.address])).await;
        let response = proxy.get("/").await;
        assert_eq!(
            response.status,
            if is_retried { 200 } else { 503 },
            "{reply}"
        );
        assert_eq!(backend.seen().len(), 1 + usize::from(is_retried));
    }
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_route_has_its_own_stream_timeouts() {
    // This upstream sends at most the start of a response, and then stalls.
    let backend = Backend::raw(|mut stream, connection| async move {
        let mut buffer = Vec::new();
        let read = read_request(&mut stream, &mut buffer, connection).await;
        if read.is_some_and(|seen| seen.head.starts_with("GET /started")) {
            let head = b"HTTP/1.1 200 Reason\r\ncontent-length: 9\r\n\r\nab";
            stream.write_all(head).await.unwrap();
        }
        let _ = read_request(&mut stream, &mut buffer, connection).await;
    })
    .await;
    for (limit, flag, details) in [
        ("idle_timeout: 50ms", "SI", "the response stalled"),
        (
            "max_stream_duration: 50ms",
            "UMSDR",
            "the route's max_stream_duration expired",
        ),
    ] {
        let route = format!("timeout: 0s\n    {limit}");
        let yaml =
            config(&route, "", &[backend.address]) + "---\nkind: Defaults\naccess_log: json\n";
        let proxy = TestProxy::start(&yaml).await;
        assert_eq!(proxy.get("/none").await.status, 504, "{limit}");
        let mut client = proxy.connect().await;
        client
            .send("GET /started HTTP/1.1\r\nhost: a\r\n\r\n")
            .await;
        assert!(client.try_response().await.is_none(), "{limit}");
        eventually(details, || proxy.log.lines().len() == 2).await;
        let lines = proxy.log.lines();
        let started = lines
            .iter()
            .find(|line| line["path"] == "/started")
            .unwrap();
        assert_eq!(
            (&started["flags"], &started["details"]),
            (&flag.into(), &details.into())
        );
    }
}
