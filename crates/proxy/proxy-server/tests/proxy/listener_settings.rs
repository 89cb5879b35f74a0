//! Listener settings that override the mesh-wide defaults.

use std::time::Duration;

use bytes::Bytes;
use testkit::eventually;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{Instant, sleep, timeout};

use crate::harness::{
    Backend, Client, TestProxy, config, connect_tcp, fresh_address, ok, read_request,
};
use crate::http2::{self, Frame, Raw, WINDOW_UPDATE};

/// Much shorter than any default timeout.
const SOON: Duration = Duration::from_secs(5);

fn listener_config(settings: &str, backend: &Backend) -> String {
    let settings = format!("protocol: http\n{settings}\n");
    config("", "", &[backend.address]).replace("protocol: http\n", &settings)
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_listener_has_its_own_timeouts() {
    let backend = Backend::with_body("ok").await;
    let yaml = listener_config("idle_timeout: 100ms\nhead_timeout: 100ms", &backend);
    let defaults = "---\n{kind: Defaults, idle_timeout: 1h, head_timeout: 1h}\n";
    let proxy = TestProxy::start(&(yaml + defaults)).await;
    let mut client = proxy.connect().await;
    client.send("GET / HTTP/1.1\r\nhost: a\r\n\r\n").await;
    assert_eq!(client.response().await.text(), "ok");
    assert!(
        client.is_closed().await,
        "the idle timeout closes the connection"
    );
    let mut client = proxy.connect().await;
    client.send("GET / HT").await;
    assert_eq!(client.response().await.status, 408);
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn closes_an_http2_connection_after_a_ping_timeout() {
    let backend = Backend::with_body("ok").await;
    let keepalive = "connection_keepalive: { interval: 20ms, timeout: 200ms }";
    let proxy = TestProxy::start(&listener_config(keepalive, &backend)).await;
    let stream = connect_tcp(proxy.address("edge")).await;
    let (send, mut connection) = h2::client::handshake(stream).await.unwrap();
    let _send: h2::client::SendRequest<Bytes> = send;
    let responding = timeout(Duration::from_millis(600), &mut connection);
    assert!(
        responding.await.is_err(),
        "the connection stays open while PINGs are acknowledged"
    );
    let active = || proxy.metric("http_downstream_cx_active", "");
    assert_eq!(active(), 1.0);
    eventually("the connection to close", || active() == 0.0).await;
}

/// On a slow link a PING waits behind a large response, while the client keeps sending
/// WINDOW_UPDATE.
#[tokio::test(flavor = "local", start_paused = true)]
async fn any_http2_frame_postpones_the_ping_timeout() {
    let backend = Backend::with_body("ok").await;
    let keepalive = "connection_keepalive: { interval: 20ms, timeout: 1s }";
    let proxy = TestProxy::start(&listener_config(keepalive, &backend)).await;
    let mut client = Raw::connect(proxy.address("edge")).await;
    let window_update = Frame::new(WINDOW_UPDATE, 0, 0, &1_u32.to_be_bytes());
    let started = Instant::now();
    while started.elapsed() < Duration::from_millis(1500) {
        client.send(std::slice::from_ref(&window_update)).await;
        sleep(Duration::from_millis(20)).await;
    }
    let active = || proxy.metric("http_downstream_cx_active", "");
    assert_eq!(active(), 1.0, "the connection is open");
    eventually("the silent connection to close", || active() == 0.0).await;
}

/// Occasional bytes defeat the idle timeout, so only `request_timeout` can end the request.
#[tokio::test(flavor = "local", start_paused = true)]
async fn a_slowly_sent_request_times_out() {
    let backend = Backend::raw(|mut stream, connection| async move {
        let mut buffer = Vec::new();
        let request = read_request(&mut stream, &mut buffer, connection).await;
        if request.is_some() {
            sleep(Duration::from_millis(400)).await;
            stream.write_all(&ok("ok")).await.unwrap();
        }
    })
    .await;
    let yaml = listener_config("request_timeout: 200ms", &backend);
    let proxy = TestProxy::start(&(yaml + "---\nkind: Defaults\naccess_log: json\n")).await;
    // The timeout does not apply once the request has arrived.
    assert_eq!(proxy.get("/").await.text(), "ok");
    let mut client = proxy.connect().await;
    client
        .send("POST / HTTP/1.1\r\nhost: a\r\ncontent-length: 1000\r\n\r\n")
        .await;
    let started = Instant::now();
    let responded = async {
        let Client { stream, buffer } = &mut client;
        while buffer.is_empty() {
            assert!(started.elapsed() < SOON, "the request did not time out");
            let _ = stream.write_all(b"x").await;
            let _ = timeout(Duration::from_millis(20), stream.read_buf(buffer)).await;
        }
    };
    responded.await;
    assert_eq!(client.response().await.status, 408);

    let client = http2::Client::connect(proxy.address("edge")).await;
    let (response, mut stream) = client.start(http2::request_to("POST", "/"), false).await;
    let trickling = async {
        while stream.send_data("x".into(), false).is_ok() {
            sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::select! {
        reply = http2::read_response(response) => assert_eq!(reply.unwrap().status, 408),
        () = trickling => panic!("the stream was reset without a response"),
        () = sleep(SOON) => panic!("the request did not time out"),
    }
    eventually("three lines", || proxy.log.lines().len() == 3).await;
    for line in &proxy.log.lines()[1..] {
        assert_eq!(line["flags"], "RT", "{line}");
    }
}

/// The client would send more if it could, so the timeout is not its failure.
#[tokio::test(flavor = "local", start_paused = true)]
async fn an_upstream_that_stops_reading_causes_a_504_not_a_408() {
    let backend = Backend::raw(|stream, _| async move {
        sleep(SOON).await;
        drop(stream);
    })
    .await;
    let times = "request_timeout: 100ms\nstream_idle_timeout: 500ms";
    let proxy = TestProxy::start(&listener_config(times, &backend)).await;
    let mut client = proxy.connect().await;
    client
        .send("POST / HTTP/1.1\r\nhost: a\r\ncontent-length: 100000000\r\n\r\n")
        .await;
    let (mut reader, mut writer) = client.stream.into_split();
    let sending =
        tokio::spawn(async move { while writer.write_all(&[b'x'; 1 << 16]).await.is_ok() {} });
    let mut response = [0; 12];
    reader.read_exact(&mut response).await.unwrap();
    assert_eq!(&response, b"HTTP/1.1 504");
    sending.abort();
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_listener_has_its_own_trust_and_url_settings() {
    let backend = Backend::with_body("ok").await;
    let own = "trusted_hops: 1\nescaped_slashes: decode";
    let inner = format!(
        "---\nkind: Listener\nname: inner\nbind: \"{}\"\nprotocol: http\n",
        fresh_address()
    );
    let defaults = "---\nkind: Defaults\naccess_log: json\nescaped_slashes: refuse\n";
    let proxy = TestProxy::start(&(listener_config(own, &backend) + &inner + defaults)).await;
    for (listener, status, scheme) in [("edge", 200, "https"), ("inner", 400, "http")] {
        let mut client = Client::connect(proxy.address(listener)).await;
        let head = "host: a\r\nx-forwarded-for: 7.7.7.7\r\nx-forwarded-proto: https\r\n";
        client.send(&format!("GET / HTTP/1.1\r\n{head}\r\n")).await;
        assert_eq!(client.response().await.text(), "ok");
        let seen = backend.seen().pop().unwrap();
        assert_eq!(seen.header("x-forwarded-proto"), [scheme], "{listener}");
        client
            .send(&format!("GET /a%2Fb HTTP/1.1\r\n{head}\r\n"))
            .await;
        assert_eq!(client.response().await.status, status, "{listener}");
    }
    let seen = backend.seen();
    assert!(seen.iter().any(|seen| seen.head.starts_with("GET /a/b ")));
    eventually("four lines", || proxy.log.lines().len() == 4).await;
    for line in proxy.log.lines() {
        let client = match line["listener"] == "edge" {
            true => "7.7.7.7",
            false => "127.0.0.1",
        };
        assert_eq!(line["client"], client, "{line}");
    }
}

#[tokio::test]
async fn max_head_size_limits_the_request_head() {
    let backend = Backend::with_body("ok").await;
    let yaml = listener_config("", &backend) + "---\nkind: Defaults\nmax_head_size: 2KiB\n";
    let proxy = TestProxy::start(&yaml).await;
    for (bytes, status) in [(1900, 200), (2100, 431)] {
        let mut client = proxy.connect().await;
        let value = "x".repeat(bytes);
        client
            .send(&format!("GET / HTTP/1.1\r\nhost: a\r\nx: {value}\r\n\r\n"))
            .await;
        assert_eq!(client.response().await.status, status);
    }
}
