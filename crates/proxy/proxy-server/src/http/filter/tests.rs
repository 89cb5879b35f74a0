//! End-to-end tests of the filter chain, over every pairing of HTTP/1.1 and HTTP/2.

mod filters;
mod setup;

use std::time::Duration;

use tokio::time::Instant;

use self::filters::{WAIT, dropped_waits};
use self::setup::{Setup, eventually, for_each_pairing};

pub(super) use self::filters::requested_filters;

#[tokio::test(flavor = "local", start_paused = true)]
async fn request_hooks_run_in_order_and_response_hooks_in_reverse() {
    for_each_pairing(async |setup: Setup| {
        let response = setup.post("/", "tag-a tag-b", "").await;
        assert_eq!(response.status, 200);
        assert_eq!(setup.upstream_requests()[0].values("x-tag"), ["a", "b"]);
        assert_eq!(response.values("x-tag"), ["edits", "b", "a"]);
    })
    .await;
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn request_filters_run_once_for_all_retries_and_mirrors() {
    for_each_pairing(async |setup: Setup| {
        for (path, requests) in [("/retry", 2), ("/hedge", 4), ("/mirror", 6)] {
            let response = setup.post(path, "tag-a double-request", "ab").await;
            assert_eq!((response.status, &*response.body), (200, "aabb"));
            assert_eq!(response.values("x-tag"), ["edits", "a"]);
            eventually(|| setup.upstream_requests().len() == requests).await;
        }
        for request in setup.upstream_requests() {
            assert_eq!(
                (request.values("x-tag"), &*request.body),
                (vec!["a"], "aabb")
            );
        }
    })
    .await;
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn reply_stops_the_request_and_passes_through_the_response_filters() {
    for_each_pairing(async |setup: Setup| {
        for path in ["/", "/direct"] {
            let response = setup.post(path, "tag-a deny tag-b", "").await;
            assert_eq!((response.status, &*response.body), (429, "slow down"));
            assert_eq!(response.values("retry-after"), ["7"]);
            assert_eq!(response.values("x-tag"), ["edits", "b", "a"]);
            assert_eq!(response.values("x-request-id").len(), 1);
        }
        assert!(setup.upstream_requests().is_empty());
        assert_eq!(setup.log_line().await["details"], "denied by rule 7");
    })
    .await;
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn reply_to_a_grpc_call_is_trailers_only() {
    let setup = Setup::start(true, true).await;
    let grpc = [("content-type", "application/grpc")];
    let response = setup.send("/", "deny", &grpc, "").await;
    assert_eq!((response.status, &*response.body), (200, ""));
    assert_eq!(response.values("grpc-status"), ["14"]);
    assert_eq!(response.values("grpc-message"), ["slow down"]);
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn filter_can_wait_and_then_continue_or_reply() {
    for_each_pairing(async |setup: Setup| {
        let started = Instant::now();
        let response = setup.post("/", "wait", "hello").await;
        assert!(started.elapsed() >= 2 * WAIT);
        assert_eq!((response.status, &*response.body), (200, "hello"));
        assert_eq!(setup.upstream_requests()[0].values("x-waited"), ["yes"]);
        assert_eq!(response.values("x-waited"), ["yes"]);

        let response = setup.post("/", "wait-then-deny", "").await;
        assert_eq!(response.status, 429);
        assert_eq!(setup.upstream_requests().len(), 1);
    })
    .await;
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn route_timeout_ends_a_wait() {
    for_each_pairing(async |setup: Setup| {
        for filters in ["tag-a hang", "tag-a hang-on-response"] {
            let response = setup.post("/short", filters, "").await;
            assert_eq!(response.status, 504, "{filters}");
            assert!(response.body.contains("filter"), "{}", response.body);
            assert_eq!(response.values("x-tag").last(), Some(&"a"));
        }
    })
    .await;
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn disconnect_cancels_a_wait() {
    for_each_pairing(async |setup: Setup| {
        let before = dropped_waits();
        let request = setup.post("/", "hang-and-count", "");
        let timed_out = tokio::time::timeout(Duration::from_millis(500), request).await;
        assert!(timed_out.is_err());
        eventually(|| dropped_waits() > before).await;
        assert!(setup.upstream_requests().is_empty());
    })
    .await;
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn response_filter_can_replace_the_response() {
    for_each_pairing(async |setup: Setup| {
        let response = setup.post("/", "tag-a replace tag-b", "secret").await;
        assert_eq!((response.status, &*response.body), (429, "slow down"));
        // Only the filters that had not run yet see the replacement.
        assert_eq!(response.values("x-tag"), ["a"]);
    })
    .await;
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn request_body_transform_changes_the_framing() {
    for_each_pairing(async |setup: Setup| {
        let response = setup.post("/", "double-request", "abc").await;
        assert_eq!(response.body, "aabbcc");
        assert!(
            setup.upstream_requests()[0]
                .values("content-length")
                .is_empty()
        );
        assert_eq!(setup.log_line().await["bytes_received"], 3);

        setup.post("/", "uppercase", "abc").await;
        let request = &setup.upstream_requests()[1];
        assert_eq!(
            (request.values("content-length"), &*request.body),
            (vec!["3"], "ABC")
        );
    })
    .await;
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn response_body_transform_changes_the_framing() {
    for_each_pairing(async |setup: Setup| {
        let plain = setup.post("/", "", "abc").await;
        assert_eq!(plain.values("content-length"), ["3"]);

        let response = setup.post("/", "double-response", "abc").await;
        assert_eq!(response.body, "aabbcc");
        assert!(response.values("content-length").is_empty());
        let is_chunked = response.values("transfer-encoding") == ["chunked"];
        assert_eq!(is_chunked, !setup.is_http2_client);
    })
    .await;
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn large_bodies_stream_through_several_transforms() {
    for_each_pairing(async |setup: Setup| {
        let filters = "double-request double-response uppercase";
        let response = setup.post("/", filters, &"ab".repeat(200_000)).await;
        assert!(response.body == "AAAABBBB".repeat(200_000));
    })
    .await;
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn body_filter_can_buffer_wait_and_add_trailers() {
    for_each_pairing(async |setup: Setup| {
        let text = "abc".repeat(30_000);
        let response = setup
            .send("/", "reverse", &[("te", "trailers")], &text)
            .await;
        assert!(setup.upstream_requests()[0].body == "cba".repeat(30_000));
        assert!(response.body == text);
        assert_eq!(response.values("x-length"), ["90000"]);
    })
    .await;
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn local_reply_body_is_transformed_and_gets_its_new_length() {
    for_each_pairing(async |setup: Setup| {
        let response = setup.post("/direct", "double-response", "").await;
        assert_eq!(response.body, "ookk");
        assert_eq!(response.values("content-length"), ["4"]);
    })
    .await;
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn body_filter_rejection_is_a_reply_or_aborts_the_response() {
    for_each_pairing(async |setup: Setup| {
        let aborted = setup.try_send("/", "reject-response", &[], "abc").await;
        assert!(aborted.is_err());
        assert_eq!(setup.log_line().await["details"], "denied by rule 7");

        let response = setup.post("/", "reject-request", "abc").await;
        assert_eq!((response.status, &*response.body), (429, "slow down"));
    })
    .await;
}
