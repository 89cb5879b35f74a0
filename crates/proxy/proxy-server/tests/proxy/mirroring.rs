//! Request mirroring: what the mirror receives, and that it never affects the original request.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use testkit::eventually;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::harness::{Backend, TestProxy, ok, read_request};
use crate::http2;

/// A listener whose only route goes to `web` and is mirrored to `copies`.
fn config(route: &str, cluster: &str, web: &Backend, copies: &Backend) -> String {
    format!(
        "kind: Listener\nname: edge\nbind: \"EDGE\"\nprotocol: http\n\
         ---\nkind: Defaults\naccess_log: json\n\
         ---\nkind: VirtualHost\nname: all\ndomains: [\"*\"]\nroutes:\n- to: web\n  {route}\n\
         ---\nkind: Cluster\nname: web\nendpoints: [\"{}\"]\n\
         ---\nkind: Cluster\nname: copies\nendpoints: [\"{}\"]\n{cluster}\n",
        web.address, copies.address
    )
}

async fn wait_for_requests(backend: &Backend, count: usize) {
    eventually("the copies", || backend.seen().len() == count).await;
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_mirrored_request_differs_only_in_its_host() {
    let (web, copies) = (
        Backend::with_body("ok").await,
        Backend::with_body("no").await,
    );
    let route = "mirror: [{ to: copies }]\n  rewrite: { path_prefix: /in }\n  \
                 headers: { request: { set: { x-a: '%UPSTREAM_CLUSTER%' } } }";
    let proxy = TestProxy::start(&config(route, "", &web, &copies)).await;
    let mut client = proxy.connect().await;
    client
        .send("GET /a?b HTTP/1.1\r\nhost: Shop.test:81\r\nx-request-id: me\r\n\r\n")
        .await;
    assert_eq!(client.response().await.text(), "ok");
    // The copy is detached, and keeps its connection until it has its own response.
    wait_for_requests(&copies, 1).await;
    proxy
        .wait_for_metric("cluster_upstream_rq_active", "copies", 0.0)
        .await;
    client
        .send(
            "POST /p HTTP/1.1\r\nhost: h\r\ntransfer-encoding: chunked\r\n\r\n\
             3\r\nabc\r\n2\r\nde\r\n0\r\n\r\n",
        )
        .await;
    assert_eq!(client.response().await.text(), "ok");
    wait_for_requests(&copies, 2).await;
    // An IPv6 literal cannot take the `-shadow` suffix.
    client
        .send("GET / HTTP/1.1\r\nhost: [::1]:81\r\n\r\n")
        .await;
    assert_eq!(client.response().await.text(), "ok");
    wait_for_requests(&copies, 3).await;
    assert_eq!(copies.seen()[2].header("host"), ["[::1]:81"]);
    let copied = copies.seen();
    assert!(
        copied[0]
            .head
            .starts_with("GET /in/a?b HTTP/1.1\r\nhost: Shop.test-shadow:81\r\n"),
        "{}",
        copied[0].head
    );
    assert_eq!(copied[0].header("x-request-id"), ["me"]);
    assert_eq!(copied[0].header("x-a"), ["copies"]);
    assert_eq!(copied[0].header("x-envoy-original-path"), ["/a?b"]);
    assert_eq!(web.seen()[0].header("x-envoy-original-path"), ["/a?b"]);
    assert_eq!(web.seen()[0].header("x-a"), ["web"]);
    assert_eq!(copied[1].header("host"), ["h-shadow"]);
    assert_eq!(copied[1].body, b"abcde");
    // The connection is reused, so the first response was read completely.
    assert_eq!((copied[0].connection, copied[1].connection), (0, 0));
    proxy
        .wait_for_metric("cluster_upstream_rq_mirror_total", "copies", 3.0)
        .await;
    proxy
        .wait_for_metric("http_downstream_rq_total", "edge", 3.0)
        .await;
    eventually("the log", || proxy.log.lines().len() == 3).await;
    assert!(
        proxy
            .log
            .lines()
            .iter()
            .all(|line| line["cluster"] == "web")
    );
}

#[tokio::test]
async fn a_mirror_never_slows_or_fails_the_request() {
    let web = Backend::with_body("ok").await;
    // The first mirrored request gets no response until the test allows it.
    let (open, received) = (
        Arc::new(AtomicBool::new(true)),
        Arc::new(AtomicBool::new(false)),
    );
    let (still_open, was_received) = (open.clone(), received.clone());
    let copies = Backend::raw(move |mut stream, connection| {
        let (open, received) = (still_open.clone(), was_received.clone());
        async move {
            let _ = read_request(&mut stream, &mut Vec::new(), connection).await;
            received.store(true, Ordering::Relaxed);
            let mut rest = [0; 1];
            while open.load(Ordering::Relaxed) && !matches!(stream.read(&mut rest).await, Ok(0)) {}
        }
    })
    .await;
    let route = "mirror: [{ to: copies, keep_host: true }]\n  timeout: 0s";
    let limits = "limits: { connections: 1, pending: 0 }";
    let proxy = TestProxy::start(&config(route, limits, &web, &copies)).await;
    let mut client = proxy.connect().await;
    for _ in 0..2 {
        client.send("GET / HTTP/1.1\r\nhost: h\r\n\r\n").await;
        assert_eq!(client.response().await.text(), "ok");
    }
    eventually("the copy", || received.load(Ordering::Relaxed)).await;
    // The second one hit the cluster's limit.
    proxy
        .wait_for_metric("cluster_upstream_rq_pending_overflow_total", "copies", 1.0)
        .await;
    open.store(false, Ordering::Relaxed);
}

#[tokio::test]
async fn mirrored_requests_without_a_response_do_not_accumulate() {
    let web = Backend::with_body("ok").await;
    let copies = Backend::raw(|stream, _| async move {
        let _open = stream;
        std::future::pending::<()>().await;
    })
    .await;
    let route = "mirror: [{ to: copies }]\n  timeout: 0s";
    let proxy = TestProxy::start(&config(route, "", &web, &copies)).await;
    let mut client = proxy.connect().await;
    for _ in 0..130 {
        client.send("GET / HTTP/1.1\r\nhost: h\r\n\r\n").await;
        assert_eq!(client.response().await.text(), "ok");
    }
    proxy
        .wait_for_metric("cluster_upstream_rq_mirror_total", "copies", 128.0)
        .await;
    proxy
        .wait_for_metric("cluster_upstream_rq_mirror_overflow_total", "copies", 2.0)
        .await;
}

#[tokio::test]
async fn a_request_with_a_body_is_mirrored_before_its_response() {
    let copies = Backend::with_body("no").await;
    // The response waits for the mirrored request.
    let (sender, received) = tokio::sync::watch::channel(false);
    let web = Backend::raw(move |mut stream, connection| {
        let mut received = received.clone();
        async move {
            let _ = read_request(&mut stream, &mut Vec::new(), connection).await;
            received.wait_for(|received| *received).await.unwrap();
            stream.write_all(&ok("late")).await.unwrap();
        }
    })
    .await;
    let proxy = TestProxy::start(&config("mirror: [{ to: copies }]", "", &web, &copies)).await;
    let mut client = proxy.connect().await;
    client
        .send("POST / HTTP/1.1\r\nhost: h\r\ncontent-length: 3\r\n\r\nabc")
        .await;
    wait_for_requests(&copies, 1).await;
    assert_eq!(copies.seen()[0].body, b"abc");
    sender.send_replace(true);
    assert_eq!(client.response().await.text(), "late");
    proxy
        .wait_for_metric("cluster_upstream_rq_mirror_total", "copies", 1.0)
        .await;
}

#[tokio::test]
async fn mirrors_a_percentage_of_requests() {
    let (web, copies) = (
        Backend::with_body("ok").await,
        Backend::with_body("no").await,
    );
    let half = "mirror: [{ to: copies, percent: 50 }]";
    let proxy = TestProxy::start(&config(half, "", &web, &copies)).await;
    let mut client = proxy.connect().await;
    for _ in 0..400 {
        client.send("GET / HTTP/1.1\r\nhost: a\r\n\r\n").await;
        assert_eq!(client.response().await.text(), "ok");
    }
    let copied = || proxy.metric("cluster_upstream_rq_mirror_total", "copies");
    // Eight standard deviations either way.
    eventually("copies", || copied() >= 120.0).await;
    assert!(copied() <= 280.0, "{}", copied());
}

#[tokio::test]
async fn mirrors_nothing_for_an_oversized_body_or_at_zero_percent() {
    let (web, copies) = (
        Backend::http(|_| ok("ok")).await,
        Backend::with_body("no").await,
    );
    let route = "mirror: [{ to: copies }]";
    let mut proxy = TestProxy::start(&config(route, "", &web, &copies)).await;
    let mut client = proxy.connect().await;
    let body = "a".repeat(64 * 1024 + 1);
    let request = format!(
        "POST / HTTP/1.1\r\nhost: h\r\ncontent-length: {}\r\n\r\n{body}",
        body.len()
    );
    client.send(&request).await;
    assert_eq!(client.response().await.text(), "ok");
    proxy
        .wait_for_metric("cluster_upstream_rq_mirror_overflow_total", "copies", 1.0)
        .await;
    let none = route.replace("copies", "copies, percent: 0");
    proxy.apply(&config(&none, "", &web, &copies)).await;
    assert_eq!(proxy.get("/").await.text(), "ok");
    proxy.apply(&config(route, "", &web, &copies)).await;
    assert_eq!(proxy.get("/last").await.text(), "ok");
    wait_for_requests(&copies, 1).await;
    assert!(copies.seen()[0].head.starts_with("GET /last "));
    proxy
        .wait_for_metric("cluster_upstream_rq_mirror_total", "copies", 1.0)
        .await;
}

#[tokio::test]
async fn mirrors_http2_requests_to_both_versions() {
    let web = Backend::with_body("ok").await;
    let (sender, mut received) = tokio::sync::mpsc::channel(4);
    let new = http2::upstream(h2::server::Builder::new(), move |(request, respond), _| {
        let sender = sender.clone();
        async move {
            let (parts, mut body) = request.into_parts();
            let (body, trailers) = http2::read_all(&mut body).await.unwrap();
            http2::send_text(respond, "no");
            sender.send((parts, body, trailers)).await.unwrap();
        }
    })
    .await;
    let old = Backend::with_body("no").await;
    let trailers = http2::fields(&[("x-sum", "7")]);
    for (copies, cluster) in [(&new, "http: h2"), (&old, "")] {
        let proxy =
            TestProxy::start(&config("mirror: [{ to: copies }]", cluster, &web, copies)).await;
        let client = http2::Client::connect(proxy.address("edge")).await;
        let request = http2::request_to("POST", "/p?q");
        let response = client.post(request, b"abc", Some(trailers.clone())).await;
        assert_eq!(response.unwrap().text(), "ok");
        proxy
            .wait_for_metric("cluster_upstream_rq_mirror_total", "copies", 1.0)
            .await;
        proxy
            .wait_for_metric("cluster_upstream_rq_active", "copies", 0.0)
            .await;
    }
    let (parts, body, sent) = received.recv().await.unwrap();
    assert_eq!(parts.uri, "http://a-shadow/p?q");
    assert_eq!((body, sent), (b"abc".to_vec(), Some(trailers)));
    wait_for_requests(&old, 1).await;
    assert_eq!(old.seen()[0].body, b"abc");
    assert_eq!(old.seen()[0].header("host"), ["a-shadow"]);
}
