//! When a request is retried, and when it must not be.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use proxy_server::ProxyOptions;
use testkit::eventually;
use tokio::io::AsyncWriteExt;
use tokio::sync::{Barrier, mpsc};
use tokio::time::{Instant, sleep, timeout};

use crate::harness::{
    Backend, Blackhole, TIMEOUT, TestProxy, config, fresh_address, ok, read_request, status,
};
use crate::http2;
use crate::pki::Authority;

/// An upstream that reads each request and closes without a response.
async fn closing() -> (Backend, Arc<AtomicUsize>) {
    let count = Arc::new(AtomicUsize::new(0));
    let seen = count.clone();
    let backend = Backend::raw(move |mut stream, _| {
        let seen = seen.clone();
        async move {
            if read_request(&mut stream, &mut Vec::new(), 0)
                .await
                .is_some()
            {
                seen.fetch_add(1, Ordering::Relaxed);
            }
        }
    });
    (backend.await, count)
}

#[tokio::test]
async fn a_dead_endpoint_fails_no_request() {
    let alive = Backend::with_body("alive").await;
    let dead = fresh_address();
    let proxy = TestProxy::start(&config("", "balance: round_robin", &[dead, alive.address])).await;
    let mut client = proxy.connect().await;
    for method in ["GET", "POST"] {
        for _ in 0..10 {
            client
                .send(&format!(
                    "{method} / HTTP/1.1\r\nhost: a\r\ncontent-length: 2\r\n\r\nhi"
                ))
                .await;
            assert_eq!(client.response().await.text(), "alive");
        }
    }
    assert!(alive.seen().iter().all(|seen| seen.body == b"hi"));
    // After the first connect failure, a worker skips the endpoint for a while.
    assert!(proxy.metric("cluster_upstream_rq_retry_success_total", "") >= 1.0);
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_refusing_endpoint_is_not_preferred_for_being_idle() {
    let alive = Backend::raw(|mut stream, _| async move {
        let mut buffer = Vec::new();
        while read_request(&mut stream, &mut buffer, 0).await.is_some() {
            sleep(Duration::from_millis(5)).await;
            stream.write_all(&ok("alive")).await.unwrap();
        }
    })
    .await;
    // This retry budget would not cover half of the requests.
    let cluster = "limits: { retries: 1, retry_budget: 1 }";
    let proxy = TestProxy::start(&config("", cluster, &[fresh_address(), alive.address])).await;
    // Wait until both workers have seen the failure.
    while proxy.metric("cluster_upstream_cx_connect_fail_total", "") < 2.0 {
        proxy.get("/").await;
    }
    let mut clients = Vec::new();
    for _ in 0..20 {
        clients.push(proxy.connect().await);
    }
    let requests = clients.into_iter().map(|mut client| async move {
        for _ in 0..5 {
            client.send("GET / HTTP/1.1\r\nhost: a\r\n\r\n").await;
            assert_eq!(client.response().await.text(), "alive");
        }
    });
    join_all(requests).await;
}

#[tokio::test]
async fn the_local_reply_reports_a_refused_connection() {
    let proxy = TestProxy::start(&config("", "", &[fresh_address()])).await;
    let response = proxy.get("/").await;
    assert_eq!(response.status, 503);
    assert!(response.header("proxy-status")[0].contains("error=connection_refused"));
    proxy
        .wait_for_metric("http_downstream_rq_flags_total", "\"UF\"", 1.0)
        .await;
    proxy
        .wait_for_metric("cluster_upstream_rq_retry_limit_exceeded_total", "", 1.0)
        .await;
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn flags_a_request_that_exhausts_its_retries() {
    let busy = Backend::http(|_| b"HTTP/1.1 503 Busy\r\ncontent-length: 0\r\n\r\n".to_vec()).await;
    for (address, flags) in [(busy.address, "URX"), (fresh_address(), "UF,URX")] {
        let route = "retry: { when: [5xx], times: 1 }";
        let log = "---\nkind: Defaults\naccess_log: json\n";
        let proxy = TestProxy::start(&(config(route, "", &[address]) + log)).await;
        assert_eq!(proxy.get("/").await.status, 503, "{flags}");
        eventually(flags, || {
            proxy.log.lines().iter().any(|line| line["flags"] == flags)
        })
        .await;
        proxy
            .wait_for_metric("http_downstream_rq_flags_total", "\"URX\"", 1.0)
            .await;
        assert_eq!(
            proxy.metric("cluster_upstream_rq_retry_success_total", ""),
            0.0
        );
    }
}

#[tokio::test]
async fn zero_times_disables_retries() {
    let off = "retry: { times: 0 }";
    let proxy = TestProxy::start(&config(off, "", &[fresh_address()])).await;
    let response = proxy.get("/").await;
    assert_eq!(response.status, 503);
    assert!(response.header("proxy-status")[0].contains("error=connection_refused"));
    proxy
        .wait_for_metric("cluster_upstream_cx_connect_fail_total", "", 1.0)
        .await;
    // No retry was requested, so no retry limit was exceeded.
    assert_eq!(
        proxy.metric("cluster_upstream_rq_retry_limit_exceeded_total", ""),
        0.0
    );

    let (backend, count) = closing().await;
    let proxy = TestProxy::start(&config(off, "", &[backend.address])).await;
    assert_eq!(proxy.get("/").await.status, 502);
    assert_eq!(count.load(Ordering::Relaxed), 1);
}

#[tokio::test]
async fn a_request_lost_on_an_idle_connection_is_resent_unless_retries_are_off() {
    // This upstream responds to a connection's first request, and closes after reading the second.
    let count = Arc::new(AtomicUsize::new(0));
    let seen = count.clone();
    let backend = Backend::raw(move |mut stream, _| {
        let seen = seen.clone();
        async move {
            let mut buffer = Vec::new();
            for response in [Some(ok("first")), None] {
                if read_request(&mut stream, &mut buffer, 0).await.is_none() {
                    return;
                }
                seen.fetch_add(1, Ordering::Relaxed);
                if let Some(response) = response {
                    stream.write_all(&response).await.unwrap();
                }
            }
        }
    })
    .await;
    let policy = "retry: { when: [connect-failure], times: 1 }";
    for (policy, status, requests) in [(policy, 200, 3), ("retry: { times: 0 }", 502, 2)] {
        let proxy = TestProxy::start(&config(policy, "", &[backend.address])).await;
        let mut client = proxy.connect().await;
        for status in [200, status] {
            client.send("PUT / HTTP/1.1\r\nhost: a\r\n\r\n").await;
            assert_eq!(client.response().await.status, status);
        }
        assert_eq!(count.swap(0, Ordering::Relaxed), requests);
    }
}

/// The request itself may be what crashes the upstream.
#[tokio::test]
async fn a_lost_request_is_resent_only_once_on_a_new_connection() {
    const IDLE: usize = 5;
    let ca = Authority::new();
    let acceptor = ca.server(&ca.issue("own", &["a.example"]), false);
    let (count, all) = (Arc::new(AtomicUsize::new(0)), Arc::new(Barrier::new(IDLE)));
    let seen = count.clone();
    let backend = Backend::raw(move |stream, _| {
        let (seen, all, accept) = (seen.clone(), all.clone(), acceptor.accept(stream));
        async move {
            let (mut stream, mut buffer) = (accept.await.unwrap(), Vec::new());
            while let Some(request) = read_request(&mut stream, &mut buffer, 0).await {
                if request.head.starts_with("GET /deadly ") {
                    seen.fetch_add(1, Ordering::Relaxed);
                    return;
                }
                all.wait().await;
                stream.write_all(&ok("")).await.unwrap();
                stream.flush().await.unwrap();
            }
        }
    })
    .await;
    for http in ["h1", "auto"] {
        let options = ProxyOptions {
            workers: 1,
            ..ProxyOptions::default()
        };
        let policy = "retry: { when: [connect-failure], times: 1 }";
        let tls = format!(
            "tls: {{ sni: a.example, trusted_ca: {} }}",
            ca.ca().display()
        );
        let cluster = format!("http: {http}\n{tls}\noutlier: {{ consecutive_5xx: 1 }}");
        let proxy =
            TestProxy::start_with(options, &config(policy, &cluster, &[backend.address])).await;
        join_all((0..IDLE).map(|_| proxy.get("/"))).await;
        assert_eq!(proxy.get("/deadly").await.status, 502);
        assert_eq!(count.swap(0, Ordering::Relaxed), 2, "{http}");
        // The second attempt used a new connection, so its failure counts against the endpoint.
        let detected = "cluster_outlier_detection_ejections_overflow_total";
        proxy.wait_for_metric(detected, "", 1.0).await;
    }
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_clients_pauses_in_its_body_do_not_count_against_a_retry() {
    let (gave_up, mut given_up) = mpsc::channel(1);
    let backend = Backend::raw(move |mut stream, connection| {
        let gave_up = gave_up.clone();
        async move {
            let mut buffer = Vec::new();
            let request = read_request(&mut stream, &mut buffer, connection);
            if connection == 0 {
                // Longer than the route's timeout.
                let _ = timeout(Duration::from_millis(1_200), request).await;
                return;
            }
            gave_up.send(()).await.unwrap();
            request.await.unwrap();
            stream.write_all(&ok("")).await.unwrap();
        }
    })
    .await;
    let proxy = TestProxy::start(&config("timeout: 1s", "", &[backend.address])).await;
    let mut client = proxy.connect().await;
    client
        .send("PUT / HTTP/1.1\r\nhost: a\r\ncontent-length: 2\r\n\r\nx")
        .await;
    let again = timeout(TIMEOUT, given_up.recv()).await;
    again.expect("a second attempt");
    client.send("y").await;
    assert_eq!(client.response().await.status, 200);
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn the_route_timeout_bounds_the_connect_of_a_request_with_a_body() {
    let gone = Blackhole::new().await;
    let patient = "connect_timeout: 1h";
    let proxy = TestProxy::start(&config("timeout: 50ms", patient, &[gone.address])).await;
    let mut client = proxy.connect().await;
    let post = "POST / HTTP/1.1\r\nhost: a\r\ncontent-length: 1\r\n\r\nx";
    client.send(post).await;
    assert_eq!(client.response().await.status, 504);

    // It also bounds the back-off between attempts.
    let route =
        "timeout: 50ms\n    retry: { when: [connect-failure], back_off: { base: 1h, max: 1h } }";
    let proxy = TestProxy::start(&config(route, "", &[fresh_address()])).await;
    let mut client = proxy.connect().await;
    client.send(post).await;
    assert_eq!(client.response().await.status, 504);
}

#[tokio::test]
async fn a_post_that_was_sent_is_never_retried() {
    let (backend, count) = closing().await;
    let spare = Backend::with_body("spare").await;
    let policy = "retry: { when: [connect-failure, reset, 5xx], times: 3 }";
    let endpoints = [backend.address, spare.address];
    let proxy = TestProxy::start(&config(policy, "balance: round_robin", &endpoints)).await;
    let mut responses = Vec::new();
    for _ in 0..6 {
        let mut client = proxy.connect().await;
        client
            .send("POST / HTTP/1.1\r\nhost: a\r\ncontent-length: 1\r\n\r\nx")
            .await;
        responses.push(client.response().await.status);
    }
    let failed = responses.iter().filter(|status| **status == 502).count();
    assert_eq!(failed, count.load(Ordering::Relaxed));
    assert!(failed >= 2, "{responses:?}");
    assert_eq!(spare.seen().len() + failed, 6);
    // The same request with an idempotent method reaches the spare endpoint.
    for _ in 0..6 {
        let mut client = proxy.connect().await;
        client
            .send("PUT / HTTP/1.1\r\nhost: a\r\ncontent-length: 1\r\n\r\nx")
            .await;
        assert_eq!(client.response().await.text(), "spare");
    }
}

#[tokio::test]
async fn a_body_too_large_to_buffer_is_not_retried() {
    let (backend, count) = closing().await;
    let proxy = TestProxy::start(&config("", "", &[backend.address])).await;
    let body = "x".repeat(100_000);
    let mut client = proxy.connect().await;
    client
        .send(&format!(
            "PUT / HTTP/1.1\r\nhost: a\r\ncontent-length: 100000\r\n\r\n{body}"
        ))
        .await;
    assert_eq!(client.response().await.status, 502);
    assert_eq!(count.load(Ordering::Relaxed), 1);
    // A short body is buffered, even if it is chunked.
    let mut client = proxy.connect().await;
    client
        .send("PUT / HTTP/1.1\r\nhost: a\r\ntransfer-encoding: chunked\r\n\r\n2\r\nab\r\n0\r\n\r\n")
        .await;
    assert_eq!(client.response().await.status, 502);
    assert_eq!(count.load(Ordering::Relaxed), 4);
}

#[tokio::test]
async fn retries_statuses_by_policy_and_forwards_the_last_response() {
    let count = Arc::new(AtomicUsize::new(0));
    let attempts = count.clone();
    let backend = Backend::http(move |seen| {
        let number = attempts.fetch_add(1, Ordering::Relaxed);
        if seen.head.starts_with("GET /never") || number == 0 {
            status(503, "busy")
        } else {
            ok(&String::from_utf8_lossy(&seen.body))
        }
    })
    .await;
    let policy = "retry: { when: [gateway-error], times: 2 }";
    let proxy = TestProxy::start(&config(policy, "", &[backend.address])).await;
    let mut client = proxy.connect().await;
    client
        .send("PUT / HTTP/1.1\r\nhost: a\r\ncontent-length: 4\r\n\r\nbody")
        .await;
    let response = client.response().await;
    assert_eq!((response.status, response.text()), (200, "body"));
    assert_eq!(count.swap(0, Ordering::Relaxed), 2);

    let response = proxy.get("/never").await;
    assert_eq!((response.status, response.text()), (503, "busy"));
    assert_eq!(count.load(Ordering::Relaxed), 3);
    proxy
        .wait_for_metric("cluster_upstream_rq_xx_total", "class=\"5\"", 4.0)
        .await;
}

#[tokio::test]
async fn the_retry_budget_limits_retries() {
    let backend = Backend::http(|_| status(503, "busy")).await;
    let policy = "retry: { when: [5xx], times: 1 }";
    let limits = "limits: { retries: 0 }";
    let proxy = TestProxy::start(&config(policy, limits, &[backend.address])).await;
    // With one request in flight, a 20 % budget rounds down to no retries.
    assert_eq!(proxy.get("/").await.status, 503);
    assert_eq!(backend.seen().len(), 1);
    proxy
        .wait_for_metric("cluster_upstream_rq_retry_overflow_total", "", 1.0)
        .await;
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_long_response_does_not_hold_its_retry_permit() {
    // Every other connection closes without a response.
    let backend = Backend::raw(|mut stream, number| async move {
        read_request(&mut stream, &mut Vec::new(), 0).await;
        if number % 2 == 1 {
            let started = b"HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\nfirst";
            stream.write_all(started).await.unwrap();
            sleep(TIMEOUT).await;
        }
    })
    .await;
    let limits = "limits: { retries: 1 }";
    let proxy = TestProxy::start(&config("", limits, &[backend.address])).await;
    let mut clients = Vec::new();
    for _ in 0..3 {
        let mut client = proxy.connect().await;
        client.send("GET / HTTP/1.1\r\nhost: a\r\n\r\n").await;
        let head = client.head().await.unwrap();
        assert!(head.starts_with("HTTP/1.1 200"), "{head}");
        clients.push(client);
    }
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_slow_response_becomes_504_with_its_reason() {
    let backend = Backend::raw(|mut stream, _| async move {
        read_request(&mut stream, &mut Vec::new(), 0).await;
        sleep(TIMEOUT).await;
    })
    .await;
    let proxy = TestProxy::start(&config("timeout: 100ms", "", &[backend.address])).await;
    let before = Instant::now();
    let response = proxy.get("/").await;
    assert_eq!(response.status, 504);
    assert!(response.header("proxy-status")[0].contains("error=http_response_timeout"));
    assert!(before.elapsed() >= Duration::from_millis(100));
    proxy
        .wait_for_metric("cluster_upstream_rq_timeout_total", "", 1.0)
        .await;
    proxy
        .wait_for_metric("http_downstream_rq_flags_total", "\"UT\"", 1.0)
        .await;
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_per_try_timeout_retries_on_another_endpoint() {
    let slow = Backend::raw(|mut stream, _| async move {
        read_request(&mut stream, &mut Vec::new(), 0).await;
        sleep(TIMEOUT).await;
    })
    .await;
    let quick = Backend::with_body("quick").await;
    let policy = "retry: { when: [reset], times: 1, per_try_timeout: 100ms }";
    let endpoints: [SocketAddr; 2] = [slow.address, quick.address];
    let proxy = TestProxy::start(&config(policy, "balance: round_robin", &endpoints)).await;
    for _ in 0..4 {
        assert_eq!(proxy.get("/").await.text(), "quick");
    }
    assert!(proxy.metric("cluster_upstream_rq_per_try_timeout_total", "") >= 1.0);
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn the_route_timeout_aborts_a_slow_response_body() {
    let backend = Backend::raw(|mut stream, _| async move {
        read_request(&mut stream, &mut Vec::new(), 0).await;
        let _ = stream
            .write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 1000\r\n\r\n")
            .await;
        while stream.write_all(b"x").await.is_ok() {
            sleep(Duration::from_millis(10)).await;
        }
    })
    .await;
    let proxy = TestProxy::start(&config("timeout: 150ms", "", &[backend.address])).await;
    let mut client = proxy.connect().await;
    client.send("GET / HTTP/1.1\r\nhost: a\r\n\r\n").await;
    assert!(client.try_response().await.is_none());
    proxy
        .wait_for_metric("http_downstream_rq_flags_total", "\"UT\"", 1.0)
        .await;
}

#[tokio::test]
async fn an_upstream_that_closes_idle_connections_fails_no_request() {
    let backend = Backend::raw(|mut stream, _| async move {
        // Close after each response, without `Connection: close`.
        if read_request(&mut stream, &mut Vec::new(), 0)
            .await
            .is_some()
        {
            stream.write_all(&ok("once")).await.unwrap();
        }
    })
    .await;
    let policy = "retry: { when: [connect-failure], times: 1 }";
    let proxy = TestProxy::start(&config(policy, "", &[backend.address])).await;
    let mut client = proxy.connect().await;
    for _ in 0..50 {
        client.send("GET / HTTP/1.1\r\nhost: a\r\n\r\n").await;
        assert_eq!(client.response().await.text(), "once");
    }
    eventually("no request is active", || {
        proxy.metric("cluster_upstream_rq_active", "") == 0.0
    })
    .await;
}

#[tokio::test]
async fn reaches_a_standby_behind_many_refusing_endpoints() {
    let standby = Backend::with_body("standby").await;
    let dead: Vec<_> = (0..16).map(|_| fresh_address()).collect();
    let last = format!(", {{ address: '{}', priority: 1 }}]\n", standby.address);
    let yaml = config("", "", &dead).replace("\"]\n\n", &format!("\"{last}"));
    let options = ProxyOptions {
        workers: 1,
        ..ProxyOptions::default()
    };
    let proxy = TestProxy::start_with(options, &yaml).await;
    let deadline = Instant::now() + TIMEOUT;
    while proxy.get("/").await.text() != "standby" {
        assert!(Instant::now() < deadline, "the standby was never reached");
    }
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_retry_backs_off_if_the_other_endpoints_are_outside_its_subset() {
    let endpoint = |version| {
        format!(
            "{{ address: '{}', labels: {{ v: {version} }} }}",
            fresh_address()
        )
    };
    let route = "subset: { v: a }\n    timeout: 1s\n    \
                 retry: { when: [connect-failure], times: 3, back_off: { base: 1h, max: 1h } }";
    let endpoints = format!("endpoints: [{}, {}]", endpoint("a"), endpoint("b"));
    let yaml = config(route, "subsets: { keys: [[v]] }", &[]).replace("endpoints: []", &endpoints);
    let proxy = TestProxy::start(&yaml).await;
    // The back-off is longer than the route's timeout.
    assert_eq!(proxy.get("/").await.status, 504);
}

#[tokio::test]
async fn a_lost_request_is_not_resent_on_another_idle_http2_connection() {
    let mut backends = Vec::new();
    let lost = Arc::new(AtomicUsize::new(0));
    for _ in 0..3 {
        let lost = lost.clone();
        // Each connection responds once, and closes at the next request.
        let backend = Backend::raw(move |stream, _| {
            let lost = lost.clone();
            async move {
                let mut connection = h2::server::handshake(stream).await.unwrap();
                http2::send_text(connection.accept().await.unwrap().unwrap().1, "");
                if let Some(Ok(_call)) = connection.accept().await {
                    lost.fetch_add(1, Ordering::Relaxed);
                    drop(connection);
                }
            }
        });
        backends.push(backend.await);
    }
    let addresses: Vec<_> = backends.iter().map(|item| item.address).collect();
    let route = "retry: { when: [connect-failure], times: 1 }";
    let proxy =
        TestProxy::start(&config(route, "http: h2\nbalance: round_robin", &addresses)).await;
    let mut client = proxy.connect().await;
    for _ in 0..4 {
        client.send("GET / HTTP/1.1\r\nhost: a\r\n\r\n").await;
        assert_eq!(client.response().await.status, 200);
    }
    assert_eq!(lost.load(Ordering::Relaxed), 1);
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn buffering_a_body_for_hedging_does_not_count_against_the_connect() {
    let backend = Backend::with_body("ok").await;
    let route = "timeout: 1s\n    retry: { when: [5xx], hedge: true, per_try_timeout: 1100ms }";
    let proxy = TestProxy::start(&config(route, "", &[backend.address])).await;
    let mut client = proxy.connect().await;
    client
        .send("PUT / HTTP/1.1\r\nhost: a\r\ncontent-length: 2\r\n\r\nx")
        .await;
    proxy
        .wait_for_metric("cluster_upstream_rq_total", "", 1.0)
        .await;
    client.send("y").await;
    assert_eq!(client.response().await.status, 200);
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn the_per_try_timeout_does_not_run_while_a_large_body_is_blocked() {
    const LENGTH: usize = 32 << 20;
    let backend = Backend::raw(|mut stream, _| async move {
        // Longer than the per-try timeout.
        sleep(Duration::from_millis(1500)).await;
        read_request(&mut stream, &mut Vec::new(), 0).await;
        let _ = stream.write_all(&ok("all")).await;
    })
    .await;
    let route = "timeout: 1h\n    retry: { when: [reset], per_try_timeout: 1s }";
    let proxy = TestProxy::start(&config(route, "", &[backend.address])).await;
    let mut client = proxy.connect().await;
    let head = format!("PUT / HTTP/1.1\r\nhost: a\r\ncontent-length: {LENGTH}\r\n\r\n");
    client.send(&(head + &"x".repeat(LENGTH))).await;
    assert_eq!(client.response().await.text(), "all");
}
