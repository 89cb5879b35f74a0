//! Outlier detection: failing endpoints are ejected for a while.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use h2::server;
use testkit::eventually;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, timeout};

use crate::harness::{
    Backend, Blackhole, TIMEOUT, TestProxy, config, fresh_address, ok, read_head, read_request,
    status,
};
use crate::http2::{self, Call};

const ACTIVE: &str = "cluster_outlier_detection_ejections_active";
const ENFORCED: &str = "cluster_outlier_detection_ejections_enforced_total";
const OVERFLOW: &str = "cluster_outlier_detection_ejections_overflow_total";

/// An upstream whose nth response, counting from 0, has the status `script(n)`.
async fn scripted(script: impl Fn(usize) -> u16 + Send + Sync + 'static) -> Backend {
    let count = AtomicUsize::new(0);
    Backend::http(move |_| status(script(count.fetch_add(1, Ordering::Relaxed)), "")).await
}

/// A config without retries or panic mode, so that an ejected endpoint gets no traffic.
fn yaml(outlier: &str, endpoints: &[std::net::SocketAddr]) -> String {
    let route = "retry: { when: [connect-failure], times: 0 }";
    let cluster = format!("balance: round_robin\npanic_threshold: 0\noutlier: {{ {outlier} }}");
    config(route, &cluster, endpoints)
}

/// Like [`yaml`], with a dead standby that gets traffic only once `endpoint` is ejected.
fn with_standby(outlier: &str, endpoint: std::net::SocketAddr) -> String {
    let standby = fresh_address();
    let entry = format!("{{ address: '{standby}', priority: 1 }}");
    yaml(outlier, &[endpoint, standby]).replace(&format!("\"{standby}\""), &entry)
}

/// Sends requests until the metric has this value.
async fn request_until(proxy: &TestProxy, name: &str, labels: &str, value: f64) {
    let deadline = Instant::now() + TIMEOUT;
    while proxy.metric(name, labels) != value {
        assert!(Instant::now() < deadline, "never: {name} {labels} {value}");
        proxy.get("/").await;
    }
}

#[tokio::test]
async fn consecutive_failures_count_across_workers_and_a_success_resets_them() {
    // Four failures, one success, five failures. Each uses a new connection, so both workers see
    // some.
    let backend = scripted(|n| if n == 4 { 200 } else { 500 }).await;
    let proxy = TestProxy::start(&with_standby("", backend.address)).await;
    for _ in 0..10 {
        assert_ne!(proxy.get("/").await.status, 503, "ejected too early");
    }
    proxy.wait_for_metric(ACTIVE, "", 1.0).await;
    proxy
        .wait_for_metric(ENFORCED, "consecutive_5xx", 1.0)
        .await;
    let (reason, left) = proxy
        .server
        .ejection("default/web", backend.address)
        .unwrap();
    assert_eq!(reason, "consecutive_5xx");
    assert!(left <= Duration::from_secs(30), "{left:?}");
    // Only the dead standby is left, which the workers pick up shortly.
    let deadline = Instant::now() + TIMEOUT;
    while proxy.get("/").await.status != 503 {
        assert!(
            Instant::now() < deadline,
            "the endpoint never left rotation"
        );
    }
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn an_ejected_endpoint_gets_no_traffic_until_it_returns() {
    let bad = Arc::new(AtomicBool::new(true));
    let is_bad = bad.clone();
    let failing = Backend::http(move |_| match is_bad.load(Ordering::Relaxed) {
        true => status(502, "sick"),
        false => ok("sick"),
    })
    .await;
    let healthy = Backend::with_body("well").await;
    let endpoints = [failing.address, healthy.address];
    let outlier = "consecutive_5xx: 0, consecutive_gateway_failure: 2";
    let mut proxy = TestProxy::start(&yaml(outlier, &endpoints)).await;
    request_until(&proxy, ENFORCED, "consecutive_gateway_failure", 1.0).await;
    let deadline = Instant::now() + TIMEOUT;
    let mut in_a_row = 0;
    while in_a_row < 20 {
        assert!(
            Instant::now() < deadline,
            "the endpoint never left rotation"
        );
        let is_healthy = proxy.get("/").await.text() == "well";
        in_a_row = if is_healthy { in_a_row + 1 } else { 0 };
    }
    // Removing the `outlier` block ends all ejections.
    proxy
        .apply(&config("", "balance: round_robin", &endpoints))
        .await;
    bad.store(false, Ordering::Relaxed);
    let before = failing.seen().len();
    for _ in 0..8 {
        proxy.get("/").await;
    }
    assert!(failing.seen().len() > before);
    assert_eq!(proxy.server.ejection("default/web", failing.address), None);

    // With a short ejection time, the endpoint returns by itself.
    bad.store(true, Ordering::Relaxed);
    let short = format!("{outlier}, interval: 10ms, base_ejection_time: 20ms");
    proxy.apply(&yaml(&short, &endpoints)).await;
    request_until(&proxy, ENFORCED, "consecutive_gateway_failure", 1.0).await;
    bad.store(false, Ordering::Relaxed);
    proxy.wait_for_metric(ACTIVE, "", 0.0).await;
    let deadline = Instant::now() + TIMEOUT;
    while proxy.get("/").await.text() != "sick" {
        assert!(Instant::now() < deadline, "the endpoint never returned");
    }
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn the_only_endpoint_is_not_ejected() {
    let backend = scripted(|n| if n < 5 { 500 } else { 200 }).await;
    let proxy = TestProxy::start(&yaml("", &[backend.address])).await;
    request_until(&proxy, OVERFLOW, "", 1.0).await;
    assert_eq!(proxy.get("/").await.status, 200);
    assert_eq!(proxy.metric(ENFORCED, ""), 0.0);
}

#[tokio::test]
async fn ejections_beyond_the_maximum_are_counted_as_overflow() {
    let (one, two) = (scripted(|_| 500).await, scripted(|_| 500).await);
    let proxy = TestProxy::start(&yaml("consecutive_5xx: 1", &[one.address, two.address])).await;
    request_until(&proxy, ENFORCED, "", 1.0).await;
    let deadline = Instant::now() + TIMEOUT;
    while proxy.metric(OVERFLOW, "") < 1.0 {
        assert!(Instant::now() < deadline, "no overflow was counted");
        proxy.get("/").await;
    }
    assert_eq!(
        (proxy.metric(ACTIVE, ""), proxy.metric(ENFORCED, "")),
        (1.0, 1.0)
    );
}

#[tokio::test]
async fn local_origin_failures_can_be_counted_separately() {
    // Nothing listens on this address.
    let dead = fresh_address();
    let split = "split_external_local_origin_errors: true, consecutive_local_origin_failure: 3";
    for (outlier, failures, kind) in [
        ("", 5, "consecutive_5xx"),
        (split, 3, "consecutive_local_origin_failure"),
    ] {
        let proxy = TestProxy::start(&yaml(outlier, &[dead])).await;
        for _ in 0..failures {
            proxy.get("/").await;
        }
        proxy.wait_for_metric(OVERFLOW, "", 1.0).await;

        let proxy = TestProxy::start(&with_standby(outlier, dead)).await;
        request_until(&proxy, ENFORCED, kind, 1.0).await;
        assert_eq!(proxy.metric(ENFORCED, ""), 1.0);
    }
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn ejects_for_broken_connections_and_for_failure_percentage() {
    let broken = Backend::raw(|_, _| async {}).await;
    for (outlier, kind) in [
        ("consecutive_5xx: 3", "consecutive_5xx"),
        (
            "consecutive_5xx: 0, consecutive_gateway_failure: 3",
            "consecutive_gateway_failure",
        ),
    ] {
        let proxy = TestProxy::start(&with_standby(outlier, broken.address)).await;
        for _ in 0..3 {
            proxy.get("/").await;
        }
        proxy.wait_for_metric(ENFORCED, kind, 1.0).await;
    }

    // Two in three requests fail, but never three consecutively.
    let flaky = scripted(|n| if n % 3 == 0 { 200 } else { 500 }).await;
    let outlier = "consecutive_5xx: 3, failure_percentage_threshold: 50, \
                   failure_percentage_minimum_hosts: 1, failure_percentage_request_volume: 3, \
                   interval: 500ms";
    let proxy = TestProxy::start(&with_standby(outlier, flaky.address)).await;
    request_until(&proxy, ENFORCED, "failure_percentage", 1.0).await;
    assert_eq!(proxy.metric(ENFORCED, "consecutive_5xx"), 0.0);
}

/// Otherwise any client could get healthy endpoints ejected.
#[tokio::test(flavor = "local", start_paused = true)]
async fn a_slow_client_or_a_short_deadline_does_not_count_against_the_endpoint() {
    let backend = Backend::with_body("ok").await;
    let cluster = "outlier: { consecutive_5xx: 1 }";
    let proxy = TestProxy::start(&config(
        "max_stream_duration: 250ms",
        cluster,
        &[backend.address],
    ))
    .await;
    for _ in 0..4 {
        let mut client = proxy.connect().await;
        client
            .send("POST / HTTP/1.1\r\nhost: a\r\ncontent-length: 10\r\n\r\nabc")
            .await;
        assert_eq!(client.response().await.status, 408);
        assert_eq!(proxy.get("/").await.status, 200);
    }
    assert_eq!(proxy.outliers_detected(), 0.0);

    let silent = http2::upstream(server::Builder::new(), |call: Call, _| async move {
        std::future::pending::<()>().await;
        drop(call);
    })
    .await;
    let cluster = format!("http: h2\n{cluster}");
    // In the first case the route's timeout expires, in the second the client's.
    for (route, is_blamed) in [("timeout: 20ms", true), ("timeout: 1h", false)] {
        let proxy = TestProxy::start(&config(route, &cluster, &[silent.address])).await;
        let client = http2::Client::connect(proxy.address("edge")).await;
        let call = async || {
            let call = http2::request_to("POST", "/a.B/C")
                .header("content-type", "application/grpc")
                .header("grpc-timeout", "40m");
            client.post(call, b"", None).await.unwrap()
        };
        assert_eq!(call().await.header("grpc-status"), "4", "{route}");
        for _ in 0..10 {
            call().await;
        }
        eventually(route, || (proxy.outliers_detected() > 0.0) == is_blamed).await;
    }
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_body_that_ends_just_before_the_deadline_does_not_count_against_the_endpoint() {
    let silent = http2::upstream(server::Builder::new(), |call: Call, _| async move {
        std::future::pending::<()>().await;
        drop(call);
    })
    .await;
    let cluster = "http: h2\npanic_threshold: 0\noutlier: { consecutive_5xx: 1 }";
    let upload_slowly = async |route: &str, header: (&str, &str)| {
        let proxy = TestProxy::start(&config(route, cluster, &[silent.address])).await;
        let client = http2::Client::connect(proxy.address("edge")).await;
        let call = http2::request_to("POST", "/a.B/C").header("content-type", "application/grpc");
        let (response, mut body) = client.start(call.header(header.0, header.1), false).await;
        proxy
            .wait_for_metric("cluster_upstream_rq_total", "", 1.0)
            .await;
        sleep(Duration::from_millis(1_200)).await;
        // On a slow machine the deadline may already have passed.
        let _ = body.send_data(Bytes::new(), true);
        http2::read_response(response).await.unwrap();
        // The outcome is recorded before the client gets its response, and an ejection follows
        // shortly.
        sleep(Duration::from_millis(100)).await;
        assert_eq!(proxy.outliers_detected(), 0.0, "{route}");
    };
    tokio::join!(
        upload_slowly("timeout: 1h", ("grpc-timeout", "1500m")),
        upload_slowly("max_stream_duration: 1500ms", ("te", "trailers")),
    );
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn an_unreachable_endpoint_is_blamed_even_if_the_route_times_out_first() {
    let gone = Blackhole::new().await;
    let cluster = "connect_timeout: 1h\noutlier: { consecutive_5xx: 1 }";
    for request in ["GET", "POST"].map(|method| {
        let length = usize::from(method == "POST");
        format!("{method} / HTTP/1.1\r\nhost: a\r\ncontent-length: {length}\r\n\r\n")
    }) {
        let proxy = TestProxy::start(&config("timeout: 1s", cluster, &[gone.address])).await;
        let mut client = proxy.connect().await;
        client.send(&request).await;
        assert_eq!(client.response().await.status, 504);
        proxy.wait_for_metric(OVERFLOW, "", 1.0).await;
        proxy
            .wait_for_metric("cluster_upstream_rq_timeout_total", "", 1.0)
            .await;
    }
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn an_endpoint_is_not_blamed_for_the_time_that_another_took() {
    let silent = Backend::raw(|stream, _| async move {
        std::future::pending::<()>().await;
        drop(stream);
    })
    .await;
    let gone = Blackhole::new().await;
    let route = "timeout: 1s\n    retry: { when: [5xx], times: 1, per_try_timeout: 800ms }";
    let standby = format!("{{ address: '{}', priority: 1 }}", gone.address);
    let yaml = config(
        route,
        "outlier: { consecutive_5xx: 1, max_ejection_percent: 100 }",
        &[silent.address, gone.address],
    );
    let proxy = TestProxy::start(&yaml.replace(&format!("\"{}\"", gone.address), &standby)).await;
    assert_eq!(proxy.get("/").await.status, 504);
    let is_ejected = |address| proxy.server.ejection("default/web", address).is_some();
    eventually("the slow endpoint to be ejected", || {
        is_ejected(silent.address)
    })
    .await;
    // An ejection follows shortly after its outcome is recorded.
    sleep(Duration::from_millis(100)).await;
    assert_eq!(proxy.outliers_detected(), 1.0);
}

/// Sends a request with half of its body, and returns the response status.
async fn stall_request(proxy: &TestProxy) -> u16 {
    let mut client = proxy.connect().await;
    client
        .send("POST / HTTP/1.1\r\nhost: a\r\ncontent-length: 10\r\n\r\nabc")
        .await;
    client.response().await.status
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_withheld_body_does_not_count_against_the_endpoint() {
    // This upstream closes without a response if a request takes longer than a second.
    let impatient = Backend::raw(|mut stream, _| async move {
        let mut buffer = Vec::new();
        let wait = Duration::from_millis(1_100);
        let request = read_request(&mut stream, &mut buffer, 0);
        if let Ok(Some(_)) = timeout(wait, request).await {
            stream.write_all(&ok("")).await.unwrap();
        }
    })
    .await;
    let proxy = TestProxy::start(&with_standby("consecutive_5xx: 1", impatient.address)).await;
    let (one, two, three) = tokio::join!(
        stall_request(&proxy),
        stall_request(&proxy),
        stall_request(&proxy)
    );
    assert_eq!([one, two, three], [502; 3]);
    for _ in 0..4 {
        assert_eq!(proxy.get("/").await.status, 200);
    }
    assert_eq!(proxy.metric(ENFORCED, ""), 0.0);

    // An upstream that closes without waiting at all is still blamed.
    let broken = Backend::raw(|mut stream, _| async move {
        read_head(&mut stream, &mut Vec::new()).await;
    })
    .await;
    let proxy = TestProxy::start(&with_standby("consecutive_5xx: 3", broken.address)).await;
    let deadline = Instant::now() + TIMEOUT;
    while proxy.metric(ENFORCED, "") < 1.0 {
        assert!(Instant::now() < deadline, "the endpoint was never ejected");
        stall_request(&proxy).await;
    }
}

#[tokio::test]
async fn grpc_failures_eject_despite_http_status_200() {
    let failing = http2::upstream(
        server::Builder::new(),
        |(_, mut respond): Call, _| async move {
            let mut response = http::Response::new(());
            *response.headers_mut() =
                http2::fields(&[("content-type", "application/grpc"), ("grpc-status", "14")]);
            let _ = respond.send_response(response, true);
        },
    )
    .await;
    let outlier = "consecutive_5xx: 0, consecutive_gateway_failure: 3";
    let yaml = format!("{}\nhttp: h2\n", with_standby(outlier, failing.address));
    let proxy = TestProxy::start(&yaml).await;
    let client = http2::Client::connect(proxy.address("edge")).await;
    for _ in 0..3 {
        let call = http2::request_to("POST", "/a.B/C").header("content-type", "application/grpc");
        client.post(call, b"", None).await.unwrap();
    }
    proxy
        .wait_for_metric(ENFORCED, "consecutive_gateway_failure", 1.0)
        .await;
}

#[tokio::test]
async fn ejects_a_tcp_endpoint_that_refuses_connections() {
    let (dead, standby) = (fresh_address(), fresh_address());
    let proxy = TestProxy::start(&format!(
        "kind: Listener\nname: edge\nbind: \"EDGE\"\nprotocol: tcp\nto: web\n\
         ---\nkind: Cluster\nname: web\noutlier: {{}}\n\
         endpoints: [\"{dead}\", {{ address: '{standby}', priority: 1 }}]\n"
    ))
    .await;
    for _ in 0..5 {
        // The reset may arrive before the connect completes.
        if let Ok(mut stream) = TcpStream::connect(proxy.address("edge")).await {
            let read = timeout(TIMEOUT, stream.read(&mut [0])).await;
            assert!(matches!(
                read.expect("the end of the stream in time"),
                Ok(0) | Err(_)
            ));
        }
    }
    proxy
        .wait_for_metric(ENFORCED, "consecutive_5xx", 1.0)
        .await;
}

#[tokio::test]
async fn ejects_http2_endpoints_for_error_statuses_and_resets() {
    let refusing = |(_request, mut respond): Call, _| async move {
        respond.send_reset(h2::Reason::INTERNAL_ERROR);
    };
    let failing = |(_request, mut respond): Call, _| async move {
        let mut response = http::Response::new(());
        *response.status_mut() = http::StatusCode::SERVICE_UNAVAILABLE;
        let _ = respond.send_response(response, true);
    };
    let builder = server::Builder::new;
    for unhealthy in [
        http2::upstream(builder(), refusing).await,
        http2::upstream(builder(), failing).await,
    ] {
        let healthy = http2::upstream(builder(), |(_request, respond): Call, _| async move {
            http2::send_text(respond, "well");
        })
        .await;
        let endpoints = [unhealthy.address, healthy.address];
        let outlier = "consecutive_5xx: 3, max_ejection_percent: 50";
        let yaml = format!("{}\nhttp: h2\n", yaml(outlier, &endpoints));
        let proxy = TestProxy::start(&yaml).await;
        request_until(&proxy, ACTIVE, "", 1.0).await;
        proxy
            .wait_for_metric(ENFORCED, "consecutive_5xx", 1.0)
            .await;
        assert!(
            proxy
                .server
                .ejection("default/web", unhealthy.address)
                .is_some()
        );
        // Both workers pick up the ejection shortly.
        let deadline = Instant::now() + TIMEOUT;
        let mut in_a_row = 0;
        while in_a_row < 10 {
            assert!(
                Instant::now() < deadline,
                "the endpoint never left rotation"
            );
            let is_healthy = proxy.get("/").await.status == 200;
            in_a_row = if is_healthy { in_a_row + 1 } else { 0 };
        }
    }
}
