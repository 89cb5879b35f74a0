//! The defaults: an application works as it does without a proxy.

use std::net::SocketAddr;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{advance, sleep, timeout};

use crate::harness::{Backend, Client, TIMEOUT, TestProxy, config, fresh_address, ok, read_head};
use crate::http2;

const HOUR: Duration = Duration::from_secs(3600);

/// Responds as the path specifies, and then echoes what it receives.
async fn application() -> Backend {
    Backend::raw(|mut stream, _| async move {
        let head = read_head(&mut stream, &mut Vec::new()).await.unwrap();
        let response = match head.split(' ').nth(1).unwrap() {
            "/silent" => Vec::new(),
            "/events" => b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n".to_vec(),
            "/download" => b"HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\n".to_vec(),
            _ if head.contains("upgrade: tcp") => {
                b"HTTP/1.1 101 OK\r\nconnection: upgrade\r\nupgrade: tcp\r\n\r\n".to_vec()
            }
            path => ok(path),
        };
        stream.write_all(&response).await.unwrap();
        let (mut reader, mut writer) = stream.split();
        let _ = tokio::io::copy(&mut reader, &mut writer).await;
    })
    .await
}

async fn start(route: &str, backend: &Backend) -> TestProxy {
    TestProxy::start(&config(route, "", &[backend.address])).await
}

/// Returns when the response head has arrived.
async fn open(address: SocketAddr, path: &str, fields: &str) -> Client {
    let mut client = Client::connect(address).await;
    let request = format!("GET {path} HTTP/1.1\r\nhost: a\r\n{fields}\r\n");
    client.send(&request).await;
    client.head().await.unwrap();
    client
}

async fn tunnel(address: SocketAddr) -> Client {
    open(address, "/", "connection: upgrade\r\nupgrade: tcp\r\n").await
}

async fn echoes(client: &mut Client) -> bool {
    let _ = client.stream.write_all(b"x").await;
    let read = timeout(TIMEOUT, client.stream.read_u8()).await;
    read.unwrap().is_ok()
}

async fn pass(time: Duration) {
    sleep(Duration::from_millis(20)).await;
    advance(time).await;
    sleep(Duration::from_millis(20)).await;
}

fn active(proxy: &TestProxy) -> f64 {
    proxy.metric("http_downstream_rq_active", "")
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn quiet_streams_stay_open_but_stalled_requests_time_out() {
    let backend = application().await;
    let proxy = start("", &backend).await;
    let edge = proxy.address("edge");
    let (mut quiet, _events) = (tunnel(edge).await, open(edge, "/events", "").await);
    let mut download = open(edge, "/download", "").await;
    let mut silent = proxy.connect().await;
    silent.send("GET /silent HTTP/1.1\r\nhost: a\r\n\r\n").await;
    pass(Duration::from_secs(290)).await;
    assert_eq!(active(&proxy), 4.0);
    pass(HOUR).await;
    assert_eq!(silent.response().await.status, 504);
    assert!(download.is_closed().await);
    assert_eq!(active(&proxy), 2.0);
    assert!(echoes(&mut quiet).await);
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn an_explicit_idle_timeout_ends_a_quiet_stream() {
    let backend = application().await;
    let route = |route| config(route, "", &[backend.address]);
    for yaml in [
        route("idle_timeout: 5m"),
        route("") + "---\nkind: Defaults\nstream_idle_timeout: 5m",
        route("").replace("protocol: http", "protocol: http\nstream_idle_timeout: 5m"),
    ] {
        let proxy = TestProxy::start(&yaml).await;
        let mut events = open(proxy.address("edge"), "/events", "").await;
        pass(HOUR).await;
        assert!(events.is_closed().await, "{yaml}");
    }
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_grpc_call_uses_http2_and_waits_for_as_long_as_its_caller() {
    let backend = http2::upstream(h2::server::Builder::new(), |call, _| async move {
        let _unanswered = call;
        std::future::pending().await
    })
    .await;
    let proxy = start("", &backend).await;
    let client = http2::Client::connect(proxy.address("edge")).await;
    let call = || http2::request_to("POST", "/a.B/C").header("content-type", "application/grpc");
    let _watch = client.start(call(), true).await;
    let (limited, _) = client
        .start(call().header("grpc-timeout", "2H"), true)
        .await;
    pass(HOUR).await;
    assert_eq!(active(&proxy), 2.0);
    pass(HOUR).await;
    assert_eq!(limited.await.unwrap().headers()["grpc-status"], "4");
    assert_eq!(active(&proxy), 1.0);
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn an_escaped_slash_is_forwarded_unless_it_could_evade_a_route() {
    let backend = application().await;
    let denial = "routes:\n  - { match: { path_prefix: /admin }, respond: { status: 403 } }\n";
    let yaml = config("", "", &[backend.address]).replace("routes:\n", denial);
    let mut proxy = TestProxy::start(&yaml).await;
    assert_eq!(proxy.get("/@scope%2fname").await.text(), "/@scope%2fname");
    for path in ["/admin%2Fusers", "/%5Cadmin", "/a%2F..%2Fadmin"] {
        assert_eq!(proxy.get(path).await.status, 400, "{path}");
    }
    let refusing = yaml.replace("protocol: http", "protocol: http\nescaped_slashes: refuse");
    let by_default = yaml + "---\n{kind: Defaults, escaped_slashes: refuse}";
    for yaml in [refusing, by_default] {
        proxy.apply(&yaml).await;
        assert_eq!(proxy.get("/@scope%2fname").await.status, 400);
    }
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn the_built_in_upgrades_give_way_to_a_list_and_to_the_request_buffer() {
    let backend = application().await;
    for (route, body, status) in [
        ("", "x", 101),
        ("upgrades: []", "", 200),
        ("buffering: { request: 1KiB }", "", 101),
        ("buffering: { request: 1KiB }", "x", 200),
    ] {
        let proxy = start(route, &backend).await;
        let mut client = proxy.connect().await;
        let fields = format!(
            "connection: upgrade\r\nupgrade: tcp\r\ncontent-length: {}",
            body.len()
        );
        client
            .send(&format!(
                "POST / HTTP/1.1\r\nhost: a\r\n{fields}\r\n\r\n{body}"
            ))
            .await;
        assert_eq!(client.response().await.status, status, "{route} {body}");
    }
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_built_in_upgrade_that_http2_cannot_carry_is_ignored() {
    let backend = http2::upstream(
        h2::server::Builder::new(),
        |(_, mut respond), _| async move {
            respond
                .send_response(http::Response::new(()), true)
                .unwrap();
        },
    )
    .await;
    let proxy = TestProxy::start(&config("", "http: h2", &[backend.address])).await;
    let mut client = proxy.connect().await;
    let request = "DELETE / HTTP/1.1\r\nhost: a\r\nconnection: upgrade\r\nupgrade: tcp\r\n\r\n";
    client.send(request).await;
    assert_eq!(client.response().await.status, 200);
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_client_that_reads_only_after_its_upload_gets_an_early_error() {
    let backend = application().await;
    let proxy = start("max_request_body: 4B", &backend).await;
    let mut client = proxy.connect().await;
    client
        .send("PUT / HTTP/1.1\r\nhost: a\r\ncontent-length: 20\r\n\r\n")
        .await;
    for _ in 0..20 {
        pass(Duration::from_secs(1)).await;
        client.send("x").await;
    }
    assert_eq!(client.response().await.status, 413);
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn replacing_an_address_with_its_cluster_or_back_ends_nothing() {
    let backend = application().await;
    let address = backend.address;
    let yaml = |to: &str, raw: SocketAddr| {
        let tcp =
            format!("---\n{{kind: Listener, name: raw, bind: '{raw}', protocol: tcp, to: web}}\n");
        (config("", "", &[address]) + &tcp).replace("to: web", &format!("to: '{to}'"))
    };
    let direct = address.to_string();
    for (before, after) in [(&*direct, "web"), ("web", &*direct)] {
        let raw = fresh_address();
        let mut proxy = TestProxy::start(&yaml(before, raw)).await;
        let edge = proxy.address("edge");
        let _events = open(edge, "/events", "").await;
        let mut sessions = [tunnel(edge).await, tunnel(raw).await];
        // Sessions drain once their route leads elsewhere, but a request in flight does not.
        let elsewhere = fresh_address().to_string();
        for (to, stays_open, requests) in [(after, true, 2.0), (&*elsewhere, false, 1.0)] {
            proxy.apply(&yaml(to, raw)).await;
            // Sessions learn of a change with the worker's next tick.
            pass(Duration::from_secs(5)).await;
            pass(Duration::from_secs(60)).await;
            for session in &mut sessions {
                assert_eq!(echoes(session).await, stays_open);
            }
            assert_eq!(active(&proxy), requests);
        }
    }
}
