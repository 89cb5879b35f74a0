//! Streams outlive the default timeout, and tunnels do not use up the default limits.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use proxy_config::compiled::CompiledConfig;
use tokio::io::AsyncWriteExt;
use tokio::sync::watch;

use crate::harness::{Backend, Client, TestProxy, compiled, config, fast_forward, ok, read_head};
use crate::http2;

/// An upstream that sends a head and one event at once, and the rest when `done` is set. It never
/// responds to `/silent`.
async fn events(done: watch::Receiver<bool>) -> Backend {
    http2::upstream(
        h2::server::Builder::new(),
        move |(request, mut respond), _| {
            let mut done = done.clone();
            async move {
                if request.uri().path() == "/silent" {
                    return std::future::pending().await;
                }
                let mut stream = respond
                    .send_response(http::Response::new(()), false)
                    .unwrap();
                stream
                    .send_data(Bytes::from_static(b"first "), false)
                    .unwrap();
                done.wait_for(|done| *done).await.unwrap();
                let _ = stream.send_data(Bytes::from_static(b"last"), true);
            }
        },
    )
    .await
}

/// A gRPC call waits for its own deadline instead.
#[tokio::test(flavor = "local", start_paused = true)]
async fn the_default_timeout_limits_only_the_wait_for_the_response_head() {
    let (finish, done) = watch::channel(false);
    let backend = events(done).await;
    let explicit = "routes:\n  - { match: { path: /explicit }, to: web, timeout: 15s }\n";
    let proxy = TestProxy::start(
        &config("", "http: h2", &[backend.address]).replace("routes:\n", explicit),
    )
    .await;
    let client = http2::Client::connect(proxy.address("edge")).await;
    let call = |path, timeout| {
        let request = http2::request_to("POST", path).header("content-type", "application/grpc");
        request.header("grpc-timeout", timeout)
    };
    let mut started = Vec::new();
    for request in [
        http2::request_to("GET", "/"),
        call("/", "1H"),
        http2::request_to("GET", "/explicit"),
    ] {
        started.push(
            client
                .start(request, true)
                .await
                .0
                .await
                .unwrap()
                .into_body(),
        );
    }
    let silent = client
        .start(http2::request_to("GET", "/silent"), true)
        .await
        .0;
    let silent_call = client.start(call("/silent", "10M"), true).await.0;
    fast_forward(Duration::from_secs(600)).await;
    let late = async { (silent.await.unwrap(), silent_call.await.unwrap()) };
    let (silent, silent_call) = tokio::time::timeout(Duration::from_secs(100), late)
        .await
        .unwrap();
    assert_eq!(silent.status(), 504);
    assert_eq!(silent_call.headers()["grpc-status"], "4");
    assert!(http2::read_all(&mut started.pop().unwrap()).await.is_err());
    finish.send(true).unwrap();
    for mut stream in started {
        assert_eq!(http2::read_all(&mut stream).await.unwrap().0, b"first last");
    }
}

/// An upstream that accepts every upgrade, and responds to everything else with `hi`.
async fn websockets() -> Backend {
    Backend::raw(|mut stream, _| async move {
        let mut buffer = Vec::new();
        while let Some(head) = read_head(&mut stream, &mut buffer).await {
            let response = match head.contains("upgrade: websocket") {
                true => {
                    b"HTTP/1.1 101 OK\r\nconnection: upgrade\r\nupgrade: websocket\r\n\r\n".to_vec()
                }
                false => ok("hi"),
            };
            stream.write_all(&response).await.unwrap();
        }
    })
    .await
}

async fn upgrade(proxy: &TestProxy) -> (u16, Client) {
    let mut client = proxy.connect().await;
    let request = "GET / HTTP/1.1\r\nhost: a\r\nconnection: upgrade\r\nupgrade: websocket\r\n\r\n";
    client.send(request).await;
    (client.response().await.status, client)
}

#[tokio::test]
async fn tunnels_have_their_own_limit() {
    let backend = websockets().await;
    let limits = "limits: { connections: 1, requests: 1, tunnels: 3 }";
    let proxy =
        TestProxy::start(&config("upgrades: [websocket]", limits, &[backend.address])).await;
    let tunnels = [
        upgrade(&proxy).await,
        upgrade(&proxy).await,
        upgrade(&proxy).await,
    ];
    assert_eq!(tunnels.each_ref().map(|tunnel| tunnel.0), [101; 3]);
    assert_eq!(upgrade(&proxy).await.0, 503);
    assert_eq!(proxy.get("/").await.text(), "hi");
    drop(tunnels);
    proxy
        .wait_for_metric("http_downstream_rq_active", "", 0.0)
        .await;
    assert_eq!(upgrade(&proxy).await.0, 101);
}

#[tokio::test]
async fn tunnels_count_only_against_limits_that_are_set() {
    let backend = websockets().await;
    let yaml = |limits| config("upgrades: [websocket]", limits, &[backend.address]);
    let counts = |config: Arc<CompiledConfig>| {
        let tunnels = config.clusters.values().next().unwrap().tunnels;
        [tunnels.count_as_connections, tunnels.count_as_requests]
    };
    assert_eq!(counts(compiled(&yaml(""))), [false, false]);
    assert_eq!(
        counts(compiled(&yaml("limits: { requests: 5 }"))),
        [false, true]
    );
    let proxy = TestProxy::start(&yaml("limits: { connections: 1, pending: 0 }")).await;
    let tunnel = upgrade(&proxy).await;
    assert_eq!((tunnel.0, proxy.get("/").await.status), (101, 503));
}
