//! Hedging: a second attempt in parallel with a slow one.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use h2::server;
use http::Response;
use testkit::eventually;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{sleep, timeout};

use crate::harness::{Backend, TIMEOUT, TestProxy, config, ok, read_request, status};
use crate::http2::{self, Call, request_to, upstream};

const ENFORCED: &str = "cluster_outlier_detection_ejections_enforced_total";

/// What an upstream has counted.
#[derive(Default)]
struct Stats {
    requests: AtomicUsize,
    /// Requests whose connection closed before the response.
    abandoned: AtomicUsize,
}

/// An upstream that responds after this delay, unless the proxy closes the connection first.
async fn slow(milliseconds: u64, response: Vec<u8>) -> (Backend, Arc<Stats>) {
    responding(move || (milliseconds, response.clone())).await
}

/// Like [`slow`], with the delay and the response that `next` returns for each request.
async fn responding<N>(next: N) -> (Backend, Arc<Stats>)
where
    N: Fn() -> (u64, Vec<u8>) + Send + Sync + 'static,
{
    let (seen, next) = (Arc::new(Stats::default()), Arc::new(next));
    let count = seen.clone();
    let backend = Backend::raw(move |mut stream, _| {
        let (count, next) = (count.clone(), next.clone());
        async move {
            let mut buffer = Vec::new();
            while let Some(request) = read_request(&mut stream, &mut buffer, 0).await {
                assert!(request.body.is_empty() || request.body == b"body");
                count.requests.fetch_add(1, Ordering::Relaxed);
                let (milliseconds, response) = next();
                let mut rest = [0; 1];
                tokio::select! {
                    () = sleep(Duration::from_millis(milliseconds)) => {}
                    _ = stream.read(&mut rest) => {
                        count.abandoned.fetch_add(1, Ordering::Relaxed);
                        return;
                    }
                }
                if stream.write_all(&response).await.is_err() {
                    return;
                }
            }
        }
    });
    (backend.await, seen)
}

fn hedged(more: &str) -> String {
    format!("retry: {{ when: [5xx], times: 1, per_try_timeout: 100ms, hedge: true{more} }}")
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn an_attempt_past_its_per_try_timeout_may_still_win() {
    let (first, a) = slow(400, ok("late")).await;
    let (second, b) = slow(400, ok("late")).await;
    let endpoints = [first.address, second.address];
    let mut proxy = TestProxy::start(&config(&hedged(""), "", &endpoints)).await;
    assert_eq!(proxy.get("/").await.text(), "late");
    let requests = |seen: &Stats| seen.requests.load(Ordering::Relaxed);
    assert_eq!((requests(&a), requests(&b)), (1, 1), "both got the request");
    eventually("the losing attempt to be cancelled", || {
        let given_up = [&a, &b].map(|seen| seen.abandoned.load(Ordering::Relaxed));
        given_up.iter().sum::<usize>() == 1
    })
    .await;
    proxy
        .wait_for_metric("cluster_upstream_rq_retry_total", "", 1.0)
        .await;
    // Without hedging, both attempts time out.
    let plain = hedged("").replace(", hedge: true", "");
    proxy.apply(&config(&plain, "", &endpoints)).await;
    assert_eq!(proxy.get("/").await.status, 504);
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_retriable_response_waits_for_the_other_attempt() {
    let (bad, _) = slow(200, status(503, "bad")).await;
    let (good, _) = slow(500, ok("good")).await;
    let endpoints = [bad.address, good.address];
    let proxy = TestProxy::start(&config(&hedged(""), "balance: round_robin", &endpoints)).await;
    let mut client = proxy.connect().await;
    // The result is the same whichever endpoint is tried first.
    for _ in 0..4 {
        client
            .send("PUT / HTTP/1.1\r\nhost: a\r\ncontent-length: 4\r\n\r\nbody")
            .await;
        let response = client.response().await;
        assert_eq!((response.status, response.text()), (200, "good"));
    }
    let (bad, _) = slow(200, status(503, "first")).await;
    let (slower, _) = slow(400, status(503, "last")).await;
    let endpoints = [bad.address, slower.address];
    let proxy = TestProxy::start(&config(&hedged(""), "", &endpoints)).await;
    let response = proxy.get("/").await;
    assert_eq!(response.status, 503, "the last one is relayed");
    assert!(!response.text().is_empty());
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn hedges_only_requests_that_may_be_retried() {
    let (first, a) = slow(300, ok("late")).await;
    let (second, b) = slow(300, ok("late")).await;
    let endpoints = [first.address, second.address];
    let mut proxy = TestProxy::start(&config(&hedged(""), "", &endpoints)).await;
    let post = "POST / HTTP/1.1\r\nhost: a\r\ncontent-length: 4\r\n\r\nbody";
    let mut client = proxy.connect().await;
    // The POST outlives the per-try timeout without a second attempt.
    client.send(post).await;
    assert_eq!(client.response().await.text(), "late");
    let requests = || a.requests.load(Ordering::Relaxed) + b.requests.load(Ordering::Relaxed);
    assert_eq!(requests(), 1);
    proxy
        .apply(&config(&hedged(", non_idempotent: true"), "", &endpoints))
        .await;
    client.send(post).await;
    assert_eq!(client.response().await.text(), "late");
    assert_eq!(requests(), 3);
    // A client disconnect cancels the attempts.
    client.send("GET / HTTP/1.1\r\nhost: a\r\n\r\n").await;
    eventually("the request to arrive", || requests() >= 4).await;
    let given_up = || a.abandoned.load(Ordering::Relaxed) + b.abandoned.load(Ordering::Relaxed);
    let before = given_up();
    drop(client);
    eventually("the attempts to be cancelled", || given_up() > before).await;
}

/// Upstreams that follow one shared script.
struct ScriptedUpstreams(Vec<(Backend, Arc<Stats>)>);

impl ScriptedUpstreams {
    /// Starts `count` upstreams. Between them they respond to the first requests with the script's
    /// delays and statuses, and to later ones with an immediate 200.
    async fn new(count: usize, script: &'static [(u64, u16)]) -> Self {
        let requests = Arc::new(AtomicUsize::new(0));
        let mut all = Vec::new();
        for _ in 0..count {
            let requests = requests.clone();
            let next = move || {
                let at = requests.fetch_add(1, Ordering::Relaxed);
                let (milliseconds, code) = script.get(at).copied().unwrap_or((0, 200));
                (milliseconds, status(code, "body"))
            };
            all.push(responding(next).await);
        }
        Self(all)
    }

    fn addresses(&self) -> Vec<SocketAddr> {
        self.0.iter().map(|(backend, _)| backend.address).collect()
    }

    /// The number of requests that each has received.
    fn requests(&self) -> Vec<usize> {
        let count = |(_, seen): &(_, Arc<Stats>)| seen.requests.load(Ordering::Relaxed);
        self.0.iter().map(count).collect()
    }
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_hedge_that_gets_no_connection_leaves_the_first_attempt_running() {
    let (first, _) = slow(400, ok("late")).await;
    let (second, _) = slow(400, ok("late")).await;
    let endpoints = [first.address, second.address];
    let narrow = "limits: { connections: 1 }\nconnect_timeout: 50ms";
    let proxy = TestProxy::start(&config(&hedged(""), narrow, &endpoints)).await;
    let response = proxy.get("/").await;
    assert_eq!((response.status, response.text()), (200, "late"));
    proxy
        .wait_for_metric("cluster_upstream_rq_retry_total", "", 1.0)
        .await;
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_response_head_is_relayed_before_the_request_body_ends() {
    let respond_first = |(request, mut respond): Call, _| async move {
        let mut reply = respond.send_response(Response::new(()), false).unwrap();
        let (body, _) = http2::read_all(&mut request.into_body()).await.unwrap();
        reply.send_data(body.into(), true).unwrap();
    };
    let backend = upstream(server::Builder::new(), respond_first).await;
    let route = hedged(", non_idempotent: true");
    let proxy = TestProxy::start(&config(&route, "http: h2", &[backend.address])).await;
    let client = http2::Client::connect(proxy.address("edge")).await;
    let (response, mut sending) = client.start(request_to("POST", "/"), false).await;
    sending
        .send_data(Bytes::from_static(b"one, "), false)
        .unwrap();
    let response = timeout(TIMEOUT, response).await.expect("a head in time");
    sending.send_data(Bytes::from_static(b"two"), true).unwrap();
    let (body, _) = http2::read_all(response.unwrap().body_mut()).await.unwrap();
    assert_eq!(body, b"one, two");
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn each_attempt_holds_one_retry_permit() {
    let route = hedged("").replace("times: 1", "times: 2");
    let one_retry = "limits: { retries: 1 }";
    // Both attempts fail, which frees the permit for a third.
    let backends = ScriptedUpstreams::new(2, &[(200, 503), (200, 503)]).await;
    let proxy = TestProxy::start(&config(&route, one_retry, &backends.addresses())).await;
    assert_eq!(proxy.get("/").await.status, 200);
    assert_eq!(backends.requests().iter().sum::<usize>(), 3);
    // The slow attempt is itself a retry and holds the only permit, so it is not hedged.
    let backends = ScriptedUpstreams::new(2, &[(0, 503), (300, 200)]).await;
    let proxy = TestProxy::start(&config(&route, one_retry, &backends.addresses())).await;
    assert_eq!(proxy.get("/").await.status, 200);
    assert_eq!(backends.requests().iter().sum::<usize>(), 2);
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_slow_request_counts_once_against_its_endpoint() {
    let backends = ScriptedUpstreams::new(2, &[(200, 503); 6]).await;
    let outlier = "outlier: { consecutive_5xx: 3 }";
    let proxy = TestProxy::start(&config(&hedged(""), outlier, &backends.addresses())).await;
    for _ in 0..2 {
        assert_eq!(proxy.get("/").await.status, 503);
    }
    assert_eq!(proxy.metric(ENFORCED, ""), 0.0);
    assert_eq!(proxy.get("/").await.status, 503);
    eventually("the third request to cause an ejection", || {
        proxy.metric(ENFORCED, "") > 0.0
    })
    .await;
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn attempts_avoid_endpoints_that_have_failed() {
    // The client's hash sends every attempt to the same endpoint, unless that one is avoided.
    let route = hedged("").replace("times: 1", "times: 3");
    let backends = ScriptedUpstreams::new(4, &[(0, 503), (300, 503), (300, 503)]).await;
    let hashing = "balance: ip_hash";
    let proxy = TestProxy::start(&config(&route, hashing, &backends.addresses())).await;
    assert_eq!(proxy.get("/").await.status, 200);
    assert_eq!(backends.requests(), [1; 4]);
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_failed_hedge_is_replaced_by_a_third_attempt() {
    let route = hedged("").replace("times: 1", "times: 2") + "\n    timeout: 1h";
    let backends = ScriptedUpstreams::new(3, &[(3_600_000, 200), (0, 503)]).await;
    let proxy = TestProxy::start(&config(&route, "", &backends.addresses())).await;
    assert_eq!(proxy.get("/").await.status, 200);
    assert_eq!(backends.requests(), [1; 3]);
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_slow_hedge_is_hedged_after_the_first_attempt_fails() {
    let route = hedged("").replace("times: 1", "times: 2") + "\n    timeout: 1h";
    let backends = ScriptedUpstreams::new(3, &[(150, 503), (3_600_000, 200)]).await;
    let proxy = TestProxy::start(&config(&route, "", &backends.addresses())).await;
    assert_eq!(proxy.get("/").await.status, 200);
    assert_eq!(backends.requests(), [1; 3]);
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn waiting_at_the_connection_limit_counts_against_no_endpoint() {
    let backends = ScriptedUpstreams::new(2, &[(3_600_000, 200)]).await;
    let narrow = "limits: { connections: 1 }\nconnect_timeout: 1h\noutlier: { consecutive_5xx: 1 }";
    let route = hedged("") + "\n    timeout: 1h";
    let mut proxy = TestProxy::start(&config("timeout: 1h", narrow, &backends.addresses())).await;
    let mut holder = proxy.connect().await;
    holder.send("GET / HTTP/1.1\r\nhost: a\r\n\r\n").await;
    eventually("the request to arrive", || backends.requests().contains(&1)).await;
    proxy
        .apply(&config(&route, narrow, &backends.addresses()))
        .await;
    let mut client = proxy.connect().await;
    client.send("GET / HTTP/1.1\r\nhost: a\r\n\r\n").await;
    proxy
        .wait_for_metric("cluster_upstream_rq_retry_total", "", 1.0)
        .await;
    drop(holder);
    assert_eq!(client.response().await.status, 200);
    assert_eq!(
        proxy.metric("cluster_upstream_rq_per_try_timeout_total", ""),
        0.0
    );
    assert_eq!(proxy.metric(ENFORCED, ""), 0.0);
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn the_next_hedge_honours_retry_after() {
    let received = Arc::new(AtomicUsize::new(0));
    let mut backends = Vec::new();
    for _ in 0..3 {
        let request_count = received.clone();
        let busy = b"HTTP/1.1 503 Busy\r\nretry-after: 600\r\ncontent-length: 0\r\n\r\n";
        let next = move || match request_count.fetch_add(1, Ordering::Relaxed) {
            0 => (500, ok("late")),
            _ => (0, busy.to_vec()),
        };
        backends.push(responding(next).await.0);
    }
    let endpoints: Vec<_> = backends.iter().map(|backend| backend.address).collect();
    let route = hedged(", retry_after: 10m").replace("times: 1", "times: 2") + "\n    timeout: 1h";
    let proxy = TestProxy::start(&config(&route, "", &endpoints)).await;
    assert_eq!(proxy.get("/").await.text(), "late");
    assert_eq!(received.load(Ordering::Relaxed), 2);
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_hedge_retries_the_only_other_endpoint() {
    let route = hedged("").replace("times: 1", "times: 2") + "\n    timeout: 1h";
    let backends = ScriptedUpstreams::new(2, &[(3_600_000, 200), (0, 503)]).await;
    let proxy = TestProxy::start(&config(&route, "", &backends.addresses())).await;
    assert_eq!(proxy.get("/").await.status, 200);
    let mut requests = backends.requests();
    requests.sort_unstable();
    assert_eq!(requests, [1, 2]);
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_hedge_lost_on_an_idle_connection_is_resent() {
    let (first, _) = slow(3_600_000, ok("never")).await;
    let second = Backend::raw(|mut stream, _| async move {
        let mut buffer = Vec::new();
        read_request(&mut stream, &mut buffer, 0).await;
        let _ = stream.write_all(&ok("once")).await;
        read_request(&mut stream, &mut buffer, 0).await;
    })
    .await;
    let route = hedged("") + "\n    timeout: 1h";
    let endpoints = [first.address, second.address];
    let proxy = TestProxy::start(&config(&route, "balance: round_robin", &endpoints)).await;
    // One worker serves all requests. Some try the slow endpoint first, then find an idle
    // connection to the other.
    let mut client = proxy.connect().await;
    for _ in 0..4 {
        client.send("GET / HTTP/1.1\r\nhost: a\r\n\r\n").await;
        assert_eq!(client.response().await.text(), "once");
    }
}
