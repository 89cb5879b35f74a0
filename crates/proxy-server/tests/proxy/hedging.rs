//! Two tries at a time, where the first one is slow.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use h2::server;
use http::Response;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{sleep, timeout};

use crate::harness::{Backend, TIMEOUT, TestProxy, config, eventually, ok, read_request, status};
use crate::http2::{self, Call, ask, upstream};

const ENFORCED: &str = "cluster_outlier_detection_ejections_enforced_total";

/// What an upstream saw.
#[derive(Default)]
struct Stats {
    requests: AtomicUsize,
    /// Requests whose connection was closed before they were answered.
    abandoned: AtomicUsize,
}

/// Answers each request after so many milliseconds, if the proxy still waits then.
async fn slow(milliseconds: u64, response: Vec<u8>) -> (Backend, Arc<Stats>) {
    responding(move || (milliseconds, response.clone())).await
}

/// The same with what `next` says for each request.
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

#[tokio::test]
async fn a_try_whose_time_is_over_may_still_answer() {
    let (first, a) = slow(400, ok("late")).await;
    let (second, b) = slow(400, ok("late")).await;
    let endpoints = [first.address, second.address];
    let mut rig = TestProxy::start(&config(&hedged(""), "", &endpoints)).await;
    assert_eq!(rig.get("/").await.text(), "late");
    let requests = |seen: &Stats| seen.requests.load(Ordering::Relaxed);
    assert_eq!((requests(&a), requests(&b)), (1, 1), "both were asked");
    eventually("the other one is given up", || {
        let given_up = [&a, &b].map(|seen| seen.abandoned.load(Ordering::Relaxed));
        given_up.iter().sum::<usize>() == 1
    })
    .await;
    rig.wait_for_metric("cluster_upstream_rq_retry_total", "", 1.0)
        .await;
    // The same without it: both run out of time.
    let plain = hedged("").replace(", hedge: true", "");
    rig.apply(&config(&plain, "", &endpoints)).await;
    assert_eq!(rig.get("/").await.status, 504);
}

#[tokio::test]
async fn a_bad_answer_waits_for_a_better_one() {
    let (bad, _) = slow(200, status(503, "bad")).await;
    let (good, _) = slow(500, ok("good")).await;
    let endpoints = [bad.address, good.address];
    let rig = TestProxy::start(&config(&hedged(""), "balance: round_robin", &endpoints)).await;
    let mut client = rig.connect().await;
    // Whichever is asked first.
    for _ in 0..4 {
        client
            .send("PUT / HTTP/1.1\r\nhost: a\r\ncontent-length: 4\r\n\r\nbody")
            .await;
        let response = client.response().await;
        assert_eq!((response.status, response.text()), (200, "good"));
    }
    let (bad, _) = slow(200, status(503, "first")).await;
    let (worse, _) = slow(400, status(503, "last")).await;
    let endpoints = [bad.address, worse.address];
    let rig = TestProxy::start(&config(&hedged(""), "", &endpoints)).await;
    let response = rig.get("/").await;
    assert_eq!(response.status, 503, "the last one is relayed");
    assert!(!response.text().is_empty());
}

#[tokio::test]
async fn only_what_may_be_sent_again_is_sent_twice() {
    let (first, a) = slow(300, ok("late")).await;
    let (second, b) = slow(300, ok("late")).await;
    let endpoints = [first.address, second.address];
    let mut rig = TestProxy::start(&config(&hedged(""), "", &endpoints)).await;
    let post = "POST / HTTP/1.1\r\nhost: a\r\ncontent-length: 4\r\n\r\nbody";
    let mut client = rig.connect().await;
    // It goes on beyond the time of a try, alone.
    client.send(post).await;
    assert_eq!(client.response().await.text(), "late");
    let requests = || a.requests.load(Ordering::Relaxed) + b.requests.load(Ordering::Relaxed);
    assert_eq!(requests(), 1);
    rig.apply(&config(&hedged(", non_idempotent: true"), "", &endpoints))
        .await;
    client.send(post).await;
    assert_eq!(client.response().await.text(), "late");
    assert_eq!(requests(), 3);
    // Nobody waits for an answer whose client is gone.
    client.send("GET / HTTP/1.1\r\nhost: a\r\n\r\n").await;
    eventually("it arrives", || requests() >= 4).await;
    let given_up = || a.abandoned.load(Ordering::Relaxed) + b.abandoned.load(Ordering::Relaxed);
    let before = given_up();
    drop(client);
    eventually("both are given up", || given_up() > before).await;
}

/// Upstreams whose requests are counted together.
struct ScriptedUpstreams(Vec<(Backend, Arc<Stats>)>);

impl ScriptedUpstreams {
    /// So many that answer the first requests after these milliseconds with this status, and those that
    /// follow with 200 at once.
    async fn new(count: usize, script: &'static [(u64, u16)]) -> Self {
        let requests = Arc::new(AtomicUsize::new(0));
        let mut all = Vec::new();
        for _ in 0..count {
            let requests = requests.clone();
            let next = move || {
                let at = requests.fetch_add(1, Ordering::Relaxed);
                let (milliseconds, code) = script.get(at).copied().unwrap_or((0, 200));
                (milliseconds, status(code, "said"))
            };
            all.push(responding(next).await);
        }
        Self(all)
    }

    fn addresses(&self) -> Vec<SocketAddr> {
        self.0.iter().map(|(backend, _)| backend.address).collect()
    }

    /// How many requests each of them got.
    fn requests(&self) -> Vec<usize> {
        let count = |(_, seen): &(_, Arc<Stats>)| seen.requests.load(Ordering::Relaxed);
        self.0.iter().map(count).collect()
    }
}

#[tokio::test]
async fn a_second_try_that_finds_no_room_leaves_the_first_one_alone() {
    let (first, _) = slow(400, ok("late")).await;
    let (second, _) = slow(400, ok("late")).await;
    let endpoints = [first.address, second.address];
    let narrow = "limits: { connections: 1 }\nconnect_timeout: 50ms";
    let rig = TestProxy::start(&config(&hedged(""), narrow, &endpoints)).await;
    let response = rig.get("/").await;
    assert_eq!((response.status, response.text()), (200, "late"));
    rig.wait_for_metric("cluster_upstream_rq_retry_total", "", 1.0)
        .await;
}

#[tokio::test]
async fn who_waits_for_an_answer_before_the_body_is_over_gets_it() {
    let respond_first = |(request, mut respond): Call, _| async move {
        let mut answer = respond.send_response(Response::new(()), false).unwrap();
        let (body, _) = http2::read_all(&mut request.into_body()).await.unwrap();
        answer.send_data(body.into(), true).unwrap();
    };
    let backend = upstream(server::Builder::new(), respond_first).await;
    let route = hedged(", non_idempotent: true");
    let rig = TestProxy::start(&config(&route, "http: h2", &[backend.address])).await;
    let client = http2::Client::connect(rig.address("edge")).await;
    let (response, mut sending) = client.start(ask("POST", "/"), false).await;
    sending
        .send_data(Bytes::from_static(b"one, "), false)
        .unwrap();
    let response = timeout(TIMEOUT, response).await.expect("a head in time");
    sending.send_data(Bytes::from_static(b"two"), true).unwrap();
    let (body, _) = http2::read_all(response.unwrap().body_mut()).await.unwrap();
    assert_eq!(body, b"one, two");
}

#[tokio::test]
async fn each_try_holds_one_place_in_the_budget() {
    let route = hedged("").replace("times: 1", "times: 2");
    let one = "limits: { retries: 1 }";
    // Both are bad: by then there is room for a third one.
    let backends = ScriptedUpstreams::new(2, &[(200, 503), (200, 503)]).await;
    let rig = TestProxy::start(&config(&route, one, &backends.addresses())).await;
    assert_eq!(rig.get("/").await.status, 200);
    assert_eq!(backends.requests().iter().sum::<usize>(), 3);
    // The slow one is a retry itself, and goes on: there is no room for another one beside it.
    let backends = ScriptedUpstreams::new(2, &[(0, 503), (300, 200)]).await;
    let rig = TestProxy::start(&config(&route, one, &backends.addresses())).await;
    assert_eq!(rig.get("/").await.status, 200);
    assert_eq!(backends.requests().iter().sum::<usize>(), 2);
}

#[tokio::test]
async fn a_slow_request_counts_once_against_its_endpoint() {
    let backends = ScriptedUpstreams::new(2, &[(200, 503); 6]).await;
    let outlier = "outlier: { consecutive_5xx: 3 }";
    let rig = TestProxy::start(&config(&hedged(""), outlier, &backends.addresses())).await;
    for _ in 0..2 {
        assert_eq!(rig.get("/").await.status, 503);
    }
    assert_eq!(rig.metric(ENFORCED, ""), 0.0);
    assert_eq!(rig.get("/").await.status, 503);
    eventually("the third one ejects", || rig.metric(ENFORCED, "") > 0.0).await;
}

#[tokio::test]
async fn no_try_goes_where_another_one_failed() {
    // Its client leads all tries of a request to the same endpoint, but for those to avoid.
    let route = hedged("").replace("times: 1", "times: 3");
    let backends = ScriptedUpstreams::new(4, &[(0, 503), (300, 503), (300, 503)]).await;
    let hashing = "balance: ip_hash";
    let rig = TestProxy::start(&config(&route, hashing, &backends.addresses())).await;
    assert_eq!(rig.get("/").await.status, 200);
    assert_eq!(backends.requests(), [1; 4]);
}

#[tokio::test]
async fn a_second_try_that_fails_makes_room_for_a_third() {
    let route = hedged("").replace("times: 1", "times: 2") + "\n    timeout: 1h";
    let backends = ScriptedUpstreams::new(3, &[(3_600_000, 200), (0, 503)]).await;
    let rig = TestProxy::start(&config(&route, "", &backends.addresses())).await;
    assert_eq!(rig.get("/").await.status, 200);
    assert_eq!(backends.requests(), [1; 3]);
}

#[tokio::test]
async fn a_second_try_that_is_left_alone_and_slow_gets_another_beside_it() {
    let route = hedged("").replace("times: 1", "times: 2") + "\n    timeout: 1h";
    let backends = ScriptedUpstreams::new(3, &[(150, 503), (3_600_000, 200)]).await;
    let rig = TestProxy::start(&config(&route, "", &backends.addresses())).await;
    assert_eq!(rig.get("/").await.status, 200);
    assert_eq!(backends.requests(), [1; 3]);
}

#[tokio::test]
async fn the_wait_at_a_limit_of_connections_counts_against_no_endpoint() {
    let backends = ScriptedUpstreams::new(2, &[(3_600_000, 200)]).await;
    let narrow = "limits: { connections: 1 }\nconnect_timeout: 1h\noutlier: { consecutive_5xx: 1 }";
    let route = hedged("") + "\n    timeout: 1h";
    let mut rig = TestProxy::start(&config("timeout: 1h", narrow, &backends.addresses())).await;
    let mut holder = rig.connect().await;
    holder.send("GET / HTTP/1.1\r\nhost: a\r\n\r\n").await;
    eventually("it arrives", || backends.requests().contains(&1)).await;
    rig.apply(&config(&route, narrow, &backends.addresses()))
        .await;
    let mut client = rig.connect().await;
    client.send("GET / HTTP/1.1\r\nhost: a\r\n\r\n").await;
    rig.wait_for_metric("cluster_upstream_rq_retry_total", "", 1.0)
        .await;
    drop(holder);
    assert_eq!(client.response().await.status, 200);
    assert_eq!(
        rig.metric("cluster_upstream_rq_per_try_timeout_total", ""),
        0.0
    );
    assert_eq!(rig.metric(ENFORCED, ""), 0.0);
}

#[tokio::test]
async fn the_next_try_beside_a_slow_one_waits_as_long_as_the_last_answer_asks() {
    let received = Arc::new(AtomicUsize::new(0));
    let mut backends = Vec::new();
    for _ in 0..3 {
        let asked = received.clone();
        let busy = b"HTTP/1.1 503 Busy\r\nretry-after: 600\r\ncontent-length: 0\r\n\r\n";
        let next = move || match asked.fetch_add(1, Ordering::Relaxed) {
            0 => (500, ok("late")),
            _ => (0, busy.to_vec()),
        };
        backends.push(responding(next).await.0);
    }
    let endpoints: Vec<_> = backends.iter().map(|backend| backend.address).collect();
    let route = hedged(", retry_after: 10m").replace("times: 1", "times: 2") + "\n    timeout: 1h";
    let rig = TestProxy::start(&config(&route, "", &endpoints)).await;
    assert_eq!(rig.get("/").await.text(), "late");
    assert_eq!(received.load(Ordering::Relaxed), 2);
}

#[tokio::test]
async fn beside_a_slow_one_the_only_other_endpoint_is_asked_again() {
    let route = hedged("").replace("times: 1", "times: 2") + "\n    timeout: 1h";
    let backends = ScriptedUpstreams::new(2, &[(3_600_000, 200), (0, 503)]).await;
    let rig = TestProxy::start(&config(&route, "", &backends.addresses())).await;
    assert_eq!(rig.get("/").await.status, 200);
    let mut requests = backends.requests();
    requests.sort_unstable();
    assert_eq!(requests, [1, 2]);
}

#[tokio::test]
async fn a_second_try_that_is_lost_on_an_idle_connection_goes_again() {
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
    let rig = TestProxy::start(&config(&route, "balance: round_robin", &endpoints)).await;
    // One worker has them all. Some go to the slow one first, and find an idle connection to the other.
    let mut client = rig.connect().await;
    for _ in 0..4 {
        client.send("GET / HTTP/1.1\r\nhost: a\r\n\r\n").await;
        assert_eq!(client.response().await.text(), "once");
    }
}
