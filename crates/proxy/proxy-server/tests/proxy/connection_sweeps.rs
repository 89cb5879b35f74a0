//! A worker skips idle clusters when it sweeps. Their connections must still close in time.

use std::sync::Arc;
use std::time::Duration;

use h2::server;
use tokio::io::AsyncWriteExt;
use tokio::sync::Notify;
use tokio::time::sleep;

use crate::harness::{Backend, TestProxy, config, ok, read_request};
use crate::http2::{self, Call, END_HEADERS, END_STREAM, Frame, GOAWAY, HEADERS, Raw, block};

/// Long enough for one sweep.
const TICK: Duration = Duration::from_millis(550);

fn open_connections(proxy: &TestProxy) -> usize {
    proxy.metric("cluster_upstream_cx_active", "") as usize
}

/// Starts a proxy with one connection, which has been idle for two sweeps.
async fn idle_proxy(cluster: &str, backend: &Backend) -> TestProxy {
    let proxy = TestProxy::start(&config("", cluster, &[backend.address])).await;
    assert_eq!(proxy.get("/").await.status, 200);
    sleep(2 * TICK).await;
    assert_eq!(open_connections(&proxy), 1);
    proxy
}

async fn backends() -> [(&'static str, Backend); 2] {
    let respond = |(_, respond): Call, _| async move { http2::send_text(respond, "x") };
    let http2 = http2::upstream(server::Builder::new(), respond).await;
    [("", Backend::with_body("x").await), ("http: h2\n", http2)]
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn an_idle_connection_closes_when_it_expires() {
    for (protocol, backend) in backends().await {
        for limit in [
            "idle_timeout: 1500ms",
            "connections: { max_connection_duration: 1500ms }",
        ] {
            let proxy = idle_proxy(&format!("{protocol}{limit}"), &backend).await;
            sleep(2 * TICK).await;
            assert_eq!(open_connections(&proxy), 0, "{protocol}{limit}");
        }
    }
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_shorter_idle_timeout_applies_to_idle_connections() {
    for (protocol, backend) in backends().await {
        let mut proxy = idle_proxy(protocol, &backend).await;
        let shorter = format!("{protocol}idle_timeout: 1s");
        proxy.apply(&config("", &shorter, &[backend.address])).await;
        sleep(TICK).await;
        assert_eq!(open_connections(&proxy), 0, "{protocol}");
    }
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_cluster_without_connections_is_swept_again_after_its_next_request() {
    for (protocol, backend) in backends().await {
        let cluster = format!("{protocol}idle_timeout: 100ms");
        let proxy = TestProxy::start(&config("", &cluster, &[backend.address])).await;
        // One client stays on one worker.
        let client = http2::Client::connect(proxy.address("edge")).await;
        for _ in 0..2 {
            assert_eq!(client.get("/").await.text(), "x");
            assert_eq!(open_connections(&proxy), 1, "{protocol}");
            sleep(2 * TICK).await;
            assert_eq!(open_connections(&proxy), 0, "{protocol}");
        }
    }
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn an_idle_connection_is_reused_after_each_sweep_and_closes_when_the_endpoint_closes_it() {
    let close = Arc::new(Notify::new());
    let closed = close.clone();
    let backend = Backend::raw(move |mut stream, number| {
        let closed = closed.clone();
        async move {
            let mut buffer = Vec::new();
            for _ in 0..3 {
                read_request(&mut stream, &mut buffer, number).await;
                stream.write_all(&ok(&number.to_string())).await.unwrap();
            }
            closed.notified().await;
        }
    })
    .await;
    let proxy = TestProxy::start(&config("", "", &[backend.address])).await;
    let mut client = proxy.connect().await;
    for _ in 0..3 {
        client.send("GET / HTTP/1.1\r\nhost: a\r\n\r\n").await;
        assert_eq!(client.response().await.text(), "0");
        sleep(2 * TICK).await;
    }
    assert_eq!(open_connections(&proxy), 1);
    close.notify_one();
    sleep(TICK).await;
    assert_eq!(open_connections(&proxy), 0);
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn an_idle_http2_connection_closes_after_goaway() {
    let backend = Backend::raw(|stream, _| async move {
        let mut raw = Raw::accept(stream).await;
        let id = raw.until(HEADERS).await.unwrap().stream;
        let status = block(&[(":status", "200")]);
        raw.send(&[Frame::new(HEADERS, END_HEADERS | END_STREAM, id, &status)])
            .await;
        sleep(3 * TICK).await;
        let payload = [id.to_be_bytes(), [0; 4]].concat();
        raw.send(&[Frame::new(GOAWAY, 0, 0, &payload)]).await;
        while raw.next().await.is_some() {}
    })
    .await;
    let proxy = idle_proxy("http: h2", &backend).await;
    sleep(2 * TICK).await;
    assert_eq!(open_connections(&proxy), 0);
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn an_idle_connection_closes_for_a_worker_that_waits_at_the_limit() {
    for (protocol, backend) in backends().await {
        let cluster = format!("{protocol}limits: {{ connections: 1 }}\nconnect_timeout: 600ms");
        let proxy = idle_proxy(&cluster, &backend).await;
        let mut clients = 0;
        while proxy.metric("cluster_upstream_cx_total", "") < 2.0 {
            clients += 1;
            assert!(clients < 100, "all clients landed on the same worker");
            sleep(2 * TICK).await;
            assert_eq!(proxy.get("/").await.status, 200, "{protocol}");
        }
    }
}
