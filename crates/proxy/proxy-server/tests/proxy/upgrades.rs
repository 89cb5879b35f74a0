//! Protocol upgrades and CONNECT, between all combinations of HTTP/1.1 and HTTP/2.

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use h2::ext::Protocol;
use h2::{Reason, RecvStream, SendStream, server};
use http::{Method, Request, Response, StatusCode, Version};
use sha1::{Digest as _, Sha1};
use socket2::SockRef;
use testkit::eventually;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio::time::timeout;

use crate::harness::{Backend, Client, TIMEOUT, TestProxy, config, ok, read_head, status};
use crate::http2::{
    self, Call, DATA, END_HEADERS, Frame, HEADERS, RST_STREAM, Raw, SETTINGS, fields, read_all,
    send_all, upstream,
};

/// The sample key of RFC 6455, 1.3, and its accept value.
const KEY: &str = "dGhlIHNhbXBsZSBub25jZQ==";
const ACCEPT: &str = "s3pPLMBiTxaQ9kYGzzhZRbK+xOo=";
const UPGRADE_REQUEST: &str = "GET /chat HTTP/1.1\r\nhost: a\r\nconnection: keep-alive, Upgrade\r\n\
                   upgrade: WebSocket\r\nsec-websocket-key: dGhlIHNhbXBsZSBub25jZQ==\r\n\
                   sec-websocket-protocol: chat\r\n\r\n";
/// The body limit must not apply to the bytes after an upgrade.
const WEBSOCKET: &str = "upgrades: [websocket]\n    max_request_body: 1B";

fn accept_value(key: &str) -> String {
    let mut hash = Sha1::new();
    hash.update(key);
    hash.update("258EAFA5-E914-47DA-95CA-C5AB0DC85B11");
    BASE64_STANDARD.encode(hash.finalize())
}

/// Reads a WebSocket request and accepts it.
async fn accept_upgrade(stream: &mut TcpStream) {
    let mut buffer = Vec::new();
    let head = read_head(stream, &mut buffer).await.unwrap();
    assert!(
        head.starts_with("GET /") && head.contains("/chat HTTP/1.1\r\n"),
        "{head}"
    );
    assert!(head.contains("connection: upgrade\r\nupgrade: websocket"));
    // No data may be sent before the upgrade is accepted.
    assert!(buffer.is_empty(), "{buffer:?}");
    let key = head.split("sec-websocket-key: ").nth(1).unwrap();
    let accept = accept_value(key.lines().next().unwrap());
    let response = format!(
        "HTTP/1.1 101 Switching Protocols\r\nupgrade: websocket\r\nconnection: Upgrade\r\n\
         sec-websocket-accept: {accept}\r\nsec-websocket-protocol: chat\r\n\r\nhello"
    );
    stream.write_all(response.as_bytes()).await.unwrap();
}

/// Accepts a WebSocket over HTTP/1.1, sends "hello", echoes until the end of the stream, then sends
/// "bye".
async fn http1_echo() -> Backend {
    Backend::raw(|mut stream, _| async move {
        accept_upgrade(&mut stream).await;
        let (mut read, mut write) = stream.into_split();
        if tokio::io::copy(&mut read, &mut write).await.is_ok() {
            let _ = write.write_all(b"bye").await;
        }
    })
    .await
}

fn extended() -> server::Builder {
    let mut builder = server::Builder::new();
    builder.enable_connect_protocol();
    builder
}

/// Like [`http1_echo`], over HTTP/2.
async fn http2_echo() -> Backend {
    upstream(extended(), |(request, mut respond): Call, _| async move {
        assert_eq!(request.method(), Method::CONNECT);
        assert_eq!(request.uri(), "http://a/chat");
        let protocol = request.extensions().get::<Protocol>().unwrap();
        assert_eq!(protocol.as_str(), "websocket");
        let headers = request.headers();
        assert!(!headers.contains_key("sec-websocket-key"));
        assert_eq!(headers["sec-websocket-protocol"], "chat");
        let mut response = Response::new(());
        *response.headers_mut() = fields(&[("sec-websocket-protocol", "chat")]);
        let mut to = respond.send_response(response, false).unwrap();
        to.send_data(Bytes::from_static(b"hello"), false).unwrap();
        let mut from = request.into_body();
        while let Some(Ok(data)) = from.data().await {
            let _ = from.flow_control().release_capacity(data.len());
            to.send_data(data, false).unwrap();
        }
        let _ = to.send_data(Bytes::from_static(b"bye"), true);
    })
    .await
}

/// A proxy in front of this upstream, with extra route and cluster settings.
async fn start_proxy(backend: &Backend, route: &str, cluster: &str) -> TestProxy {
    TestProxy::start(&yaml(backend, route, cluster)).await
}

fn yaml(backend: &Backend, route: &str, cluster: &str) -> String {
    let config = config(route, cluster, &[backend.address]);
    format!("{config}---\nkind: Defaults\nname: default\naccess_log: json\n")
}

/// The only line of the access log.
async fn line(proxy: &TestProxy) -> serde_json::Value {
    eventually("a line", || proxy.log.lines().len() == 1).await;
    proxy.log.lines().remove(0)
}

async fn expect_bytes(client: &mut Client, expected: &[u8]) {
    let read = async {
        while client.buffer.len() < expected.len() {
            assert_ne!(client.stream.read_buf(&mut client.buffer).await.unwrap(), 0);
        }
    };
    timeout(TIMEOUT, read).await.expect("bytes in time");
    assert!(client.buffer == expected, "{:?}", client.buffer);
    client.buffer.clear();
}

/// An HTTP/2 client's CONNECT stream, with its response head.
struct Http2Tunnel {
    response: Response<()>,
    to: SendStream<Bytes>,
    from: RecvStream,
    _client: http2::Client,
}

impl Http2Tunnel {
    /// Sends an extended CONNECT for this protocol, or a plain one, and `early` before the
    /// response.
    async fn new(proxy: &TestProxy, protocol: Option<&'static str>, early: &'static str) -> Self {
        let client = http2::Client::connect(proxy.address("edge")).await;
        let uri = protocol.map_or("a:443", |_| "http://a/chat");
        let mut request = Request::builder()
            .method("CONNECT")
            .uri(uri)
            .body(())
            .unwrap();
        if let Some(protocol) = protocol {
            request
                .extensions_mut()
                .insert(Protocol::from_static(protocol));
            let fields = fields(&[
                ("sec-websocket-protocol", "chat"),
                ("sec-websocket-key", "x"),
            ]);
            request.headers_mut().extend(fields);
        }
        let mut send = client.send.clone().ready().await.unwrap();
        let (response, mut to) = send.send_request(request, false).unwrap();
        to.send_data(Bytes::from_static(early.as_bytes()), false)
            .unwrap();
        let reply = timeout(TIMEOUT, response)
            .await
            .expect("a response in time");
        let (parts, from) = reply.unwrap().into_parts();
        Self {
            response: Response::from_parts(parts, ()),
            to,
            from,
            _client: client,
        }
    }

    async fn expect_bytes(&mut self, expected: &[u8]) {
        let mut read = Vec::new();
        while read.len() < expected.len() {
            let data = timeout(TIMEOUT, self.from.data()).await;
            let data = data.expect("bytes in time").unwrap().unwrap();
            read.extend_from_slice(&data);
            let _ = self.from.flow_control().release_capacity(data.len());
        }
        assert!(read == expected);
    }

    /// Waits for the stream to be reset, and returns the error code.
    async fn reset_reason(mut self) -> Reason {
        let read = timeout(TIMEOUT, read_all(&mut self.from)).await;
        let error = read.expect("the end of the stream in time").unwrap_err();
        error.reason().unwrap()
    }
}

fn pattern(len: usize) -> Bytes {
    crate::harness::pattern(len).into()
}

/// Sends these bytes over an HTTP/1.1 tunnel, and returns everything received until it closes.
async fn exchange(client: Client, sent: Bytes) -> Vec<u8> {
    let (mut read, mut write) = client.stream.into_split();
    let sending = tokio::spawn(async move {
        write.write_all(&sent).await.unwrap();
        write.shutdown().await.unwrap();
        // If the write half were dropped, incoming data would reset the connection.
        write
    });
    let mut got = Vec::new();
    let all = timeout(TIMEOUT, read.read_to_end(&mut got)).await;
    all.expect("the end of the stream in time").unwrap();
    drop(sending.await.unwrap());
    got
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn tunnels_data_and_half_close_for_an_http1_client() {
    for (backend, cluster) in [(http1_echo().await, ""), (http2_echo().await, "http: h2")] {
        let proxy = start_proxy(&backend, WEBSOCKET, cluster).await;
        let mut client = proxy.connect().await;
        // Some data arrives together with the head.
        client.send(&format!("{UPGRADE_REQUEST}early")).await;
        let head = client.head().await.unwrap();
        assert!(
            head.starts_with("HTTP/1.1 101 Switching Protocols\r\n"),
            "{head}"
        );
        assert_eq!(head.matches("sec-websocket-accept").count(), 1, "{head}");
        assert!(
            head.contains(&format!("sec-websocket-accept: {ACCEPT}")),
            "{head}"
        );
        assert!(head.contains("\r\nsec-websocket-protocol: chat"), "{head}");
        assert!(
            head.ends_with("connection: upgrade\r\nupgrade: websocket"),
            "{head}"
        );
        expect_bytes(&mut client, b"helloearly").await;
        let large = pattern(1_000_000);
        let got = exchange(client, large.clone()).await;
        assert!(got.strip_suffix(b"bye") == Some(&large[..]));
        let line = line(&proxy).await;
        let logged = (&line["status"], &line["flags"], &line["bytes_received"]);
        assert_eq!(logged, (&101.into(), &"-".into(), &1_000_005.into()));
        assert!(line["bytes_sent"].as_u64().unwrap() > 1_000_000);
        proxy
            .wait_for_metric("cluster_upstream_rq_active", "", 0.0)
            .await;
        proxy
            .wait_for_metric("http_downstream_rq_active", "", 0.0)
            .await;
    }
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn tunnels_data_and_half_close_for_an_http2_client() {
    for (backend, cluster) in [(http1_echo().await, ""), (http2_echo().await, "http: h2")] {
        let proxy = start_proxy(&backend, WEBSOCKET, cluster).await;
        let mut tunnel = Http2Tunnel::new(&proxy, Some("websocket"), "early").await;
        assert_eq!(tunnel.response.status(), StatusCode::OK);
        let headers = tunnel.response.headers();
        assert_eq!(headers["sec-websocket-protocol"], "chat");
        for none in ["sec-websocket-accept", "upgrade", "connection"] {
            assert!(!headers.contains_key(none), "{headers:?}");
        }
        tunnel.expect_bytes(b"helloearly").await;
        let large = pattern(1_000_000);
        let sending = send_all(tunnel.to, large.clone(), None);
        let (got, ()) = tokio::join!(timeout(TIMEOUT, read_all(&mut tunnel.from)), sending);
        let (got, _) = got.expect("the end of the stream in time").unwrap();
        assert!(got.strip_suffix(b"bye") == Some(&large[..]));
        let line = line(&proxy).await;
        let logged = (&line["status"], &line["flags"], &line["bytes_received"]);
        assert_eq!(logged, (&200.into(), &"-".into(), &1_000_005.into()));
        assert_eq!(line["bytes_sent"], 1_000_013);
        assert_eq!(
            (&line["method"], &line["path"]),
            (&"GET".into(), &"/chat".into())
        );
        proxy
            .wait_for_metric("cluster_upstream_rq_active", "", 0.0)
            .await;
    }
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_route_rejects_an_upgrade_that_it_does_not_list() {
    let backend = Backend::with_body("x").await;
    let plain = start_proxy(&backend, "upgrades: []", "").await;
    let other = start_proxy(&backend, "upgrades: [other]", "").await;
    for proxy in [&plain, &other] {
        let mut client = proxy.connect().await;
        client.send(UPGRADE_REQUEST).await;
        let refused = client.response().await;
        assert_eq!(refused.status, 403);
        assert_eq!(
            refused.text(),
            "this upgrade is not enabled on this route (see upgrades)\n"
        );
        assert!(refused.head.contains("error=http_upgrade_failed"));
        assert_eq!(line(proxy).await["flags"], "DPE");
    }
    // Over HTTP/2 an ordinary 2xx response would accept the upgrade.
    for protocol in ["websocket", "foreign"] {
        let tunnel = Http2Tunnel::new(&plain, Some(protocol), "").await;
        assert_eq!(tunnel.response.status(), StatusCode::FORBIDDEN);
    }
    assert!(backend.seen().is_empty());
    // Over HTTP/1.1, an unknown or incomplete upgrade is forwarded as an ordinary request.
    for (from, to) in [("WebSocket", "h2c"), ("Upgrade\r\n", "x\r\n")] {
        let mut client = plain.connect().await;
        client.send(&UPGRADE_REQUEST.replace(from, to)).await;
        assert_eq!(client.response().await.text(), "x");
    }
    for seen in backend.seen() {
        assert!(seen.header("upgrade").is_empty() && seen.header("connection").is_empty());
    }
}

#[tokio::test]
async fn a_direct_response_never_accepts_an_http2_upgrade() {
    let yes = "kind: Listener\nname: edge\nbind: \"EDGE\"\nprotocol: http\n\
               ---\nkind: VirtualHost\nname: all\ndomains: [\"*\"]\n\
               routes: [{ respond: { status: 200, body: x } }]\n";
    let proxy = TestProxy::start(yes).await;
    let tunnel = Http2Tunnel::new(&proxy, Some("websocket"), "").await;
    assert_eq!(tunnel.response.status(), StatusCode::FORBIDDEN);
    let tunnel = Http2Tunnel::new(&proxy, None, "").await;
    assert_eq!(tunnel.response.status(), StatusCode::METHOD_NOT_ALLOWED);
    let mut client = proxy.connect().await;
    client.send(UPGRADE_REQUEST).await;
    assert_eq!(client.response().await.text(), "x");
}

#[tokio::test]
async fn an_upstream_may_decline_without_losing_the_next_request() {
    let backend = Backend::http(|seen| match seen.head.contains("x-gone") {
        true => status(404, "gone"),
        false => ok("no"),
    })
    .await;
    let proxy = start_proxy(&backend, WEBSOCKET, "").await;
    let mut client = proxy.connect().await;
    // The pipelined request is served as if no upgrade had been requested.
    client
        .send(&format!(
            "{UPGRADE_REQUEST}GET / HTTP/1.1\r\nhost: a\r\nx-gone: 1\r\n\r\n"
        ))
        .await;
    assert_eq!(client.response().await.text(), "no");
    assert_eq!(client.response().await.text(), "gone");
    assert_eq!(backend.seen()[0].connection, backend.seen()[1].connection);
    // To an HTTP/2 client the same response would mean acceptance.
    let tunnel = Http2Tunnel::new(&proxy, Some("websocket"), "").await;
    assert_eq!(tunnel.response.status(), StatusCode::BAD_GATEWAY);
    let proxy_status = tunnel.response.headers()["proxy-status"].to_str().unwrap();
    assert!(
        proxy_status.contains("http_upgrade_failed"),
        "{proxy_status}"
    );
}

#[tokio::test]
async fn an_http2_upstream_may_decline_or_lack_extended_connect() {
    let declines = |(_request, mut respond): Call, _| async move {
        let mut response = Response::new(());
        *response.status_mut() = StatusCode::IM_A_TEAPOT;
        let mut to = respond.send_response(response, false).unwrap();
        to.send_data(Bytes::from_static(b"no"), true).unwrap();
    };
    for (builder, status) in [(extended(), 418), (server::Builder::new(), 502)] {
        let backend = upstream(builder, declines).await;
        let proxy = start_proxy(&backend, WEBSOCKET, "http: h2").await;
        let mut client = proxy.connect().await;
        client.send(UPGRADE_REQUEST).await;
        assert_eq!(client.response().await.status, status);
        let tunnel = Http2Tunnel::new(&proxy, Some("websocket"), "").await;
        assert_eq!(tunnel.response.status().as_u16(), status);
    }
}

#[tokio::test]
async fn rejects_a_101_that_does_not_match_the_request() {
    let switch = "HTTP/1.1 101 Switching Protocols\r\nconnection: upgrade\r\n";
    for (response, old, new) in [
        (format!("{switch}upgrade: other\r\n\r\n"), 502, 502),
        (format!("{switch}\r\n"), 502, 502),
        // An HTTP/1.1 client verifies the accept value itself.
        (
            switch.replace("1.1", "1.0") + "upgrade: websocket\r\n\r\n",
            101,
            502,
        ),
        (format!("{switch}upgrade: websocket\r\n\r\n"), 101, 502),
    ] {
        let backend = Backend::http(move |_| response.clone().into_bytes()).await;
        let proxy = start_proxy(&backend, WEBSOCKET, "").await;
        let mut client = proxy.connect().await;
        client.send(UPGRADE_REQUEST).await;
        let head = client.head().await.unwrap();
        assert!(head.starts_with(&format!("HTTP/1.1 {old} ")), "{head}");
        let tunnel = Http2Tunnel::new(&proxy, Some("websocket"), "").await;
        assert_eq!(tunnel.response.status().as_u16(), new);
    }
}

#[tokio::test]
async fn an_upgrade_request_may_have_a_body() {
    let backend = Backend::raw(|mut stream, _| async move {
        let mut buffer = Vec::new();
        let request = crate::harness::read_request(&mut stream, &mut buffer, 0).await;
        let request = request.unwrap();
        assert_eq!(request.body, b"{}");
        assert_eq!(request.header("upgrade"), ["tcp"]);
        let switch = "HTTP/1.1 101 UPGRADED\r\nconnection: upgrade\r\nupgrade: tcp\r\n\r\n";
        stream.write_all(switch.as_bytes()).await.unwrap();
        let (mut read, mut write) = stream.split();
        tokio::io::copy(&mut read, &mut write).await.unwrap();
    })
    .await;
    let proxy = start_proxy(&backend, "upgrades: [tcp]", "").await;
    let mut client = proxy.connect().await;
    client
        .send(
            "POST /exec HTTP/1.1\r\nhost: a\r\nconnection: upgrade\r\nupgrade: TCP\r\n\
             content-length: 2\r\n\r\n{}more",
        )
        .await;
    assert!(client.head().await.unwrap().ends_with("upgrade: tcp"));
    expect_bytes(&mut client, b"more").await;
}

/// HTTP/2 has only CONNECT for upgrades, so the upstream would not see the method that the route
/// matched.
#[tokio::test]
async fn only_get_can_upgrade_to_an_http2_upstream() {
    let backend = http2_echo().await;
    let proxy = start_proxy(&backend, WEBSOCKET, "http: h2").await;
    let mut client = proxy.connect().await;
    client
        .send(&UPGRADE_REQUEST.replace("GET", "OPTIONS"))
        .await;
    assert_eq!(client.response().await.status, 502);
}

/// Otherwise any client could get healthy endpoints ejected.
#[tokio::test]
async fn an_upstream_that_upgrades_before_the_body_arrives_is_not_blamed() {
    let backend = Backend::raw(|mut stream, _| async move {
        let mut buffer = Vec::new();
        while let Some(head) = read_head(&mut stream, &mut buffer).await {
            let response = match head.contains("\r\nupgrade: tcp") {
                true => {
                    b"HTTP/1.1 101 UPGRADED\r\nconnection: upgrade\r\nupgrade: tcp\r\n\r\n".into()
                }
                false => ok("x"),
            };
            if stream.write_all(&response).await.is_err() {
                break;
            }
        }
    })
    .await;
    let cluster = "panic_threshold: 0\noutlier: { consecutive_5xx: 1 }";
    let proxy = start_proxy(&backend, "upgrades: [tcp]", cluster).await;
    for _ in 0..4 {
        let mut client = proxy.connect().await;
        client
            .send(
                "PUT /exec HTTP/1.1\r\nhost: a\r\nconnection: upgrade\r\nupgrade: tcp\r\n\
                 content-length: 2\r\n\r\n",
            )
            .await;
        let refused = client.response().await;
        assert_eq!(refused.status, 502);
        let proxy_status = refused.header("proxy-status").concat();
        assert!(
            proxy_status.contains("http_upgrade_failed"),
            "{proxy_status}"
        );
        assert_eq!(proxy.get("/").await.text(), "x");
    }
    assert_eq!(proxy.outliers_detected(), 0.0);
    // Another endpoint would not wait either, so there is no retry.
    assert_eq!(proxy.metric("cluster_upstream_rq_retry_total", ""), 0.0);
}

/// An upstream that accepts the upgrade, and resets the connection when it receives `die`.
async fn resetting_upstream() -> Backend {
    Backend::raw(|mut stream, _| async move {
        accept_upgrade(&mut stream).await;
        let mut die = [0; 3];
        if stream.read_exact(&mut die).await.is_ok() {
            SockRef::from(&stream)
                .set_linger(Some(std::time::Duration::ZERO))
                .unwrap();
        }
    })
    .await
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn an_upstream_reset_is_forwarded_to_the_client() {
    let backend = resetting_upstream().await;
    let old = start_proxy(&backend, WEBSOCKET, "").await;
    let mut client = old.connect().await;
    client.send(UPGRADE_REQUEST).await;
    client.head().await.unwrap();
    expect_bytes(&mut client, b"hello").await;
    client.send("die").await;
    assert!(!client.is_closed_cleanly().await);
    assert_eq!(line(&old).await["flags"], "UC");

    let new = start_proxy(&backend, WEBSOCKET, "").await;
    let mut tunnel = Http2Tunnel::new(&new, Some("websocket"), "").await;
    tunnel.expect_bytes(b"hello").await;
    tunnel
        .to
        .send_data(Bytes::from_static(b"die"), false)
        .unwrap();
    assert_eq!(tunnel.reset_reason().await, Reason::CANCEL);
    assert_eq!(line(&new).await["flags"], "UC");
}

#[tokio::test]
async fn forwards_what_an_upstream_sends_before_it_stops_reading() {
    let backend = Backend::raw(|mut stream, _| async move {
        stream.read_exact(&mut [0; 1024]).await.unwrap();
        stream.write_all(b"too large").await.unwrap();
        // Closing with unread data sends a reset.
    })
    .await;
    let proxy = start_proxy(&backend, "upgrades: [connect]", "").await;
    // With the second size, the client has finished sending when the upstream closes.
    for sent in [10_000_000, 2_000].repeat(10) {
        let mut client = proxy.connect().await;
        client
            .send("CONNECT b:443 HTTP/1.1\r\nhost: b:443\r\n\r\n")
            .await;
        client.head().await.unwrap();
        let (mut read, mut write) = client.stream.into_split();
        let sending = tokio::spawn(async move {
            let _ = write.write_all(&pattern(sent)).await;
            write
        });
        let mut received = [0; 9];
        let all = timeout(TIMEOUT, read.read_exact(&mut received)).await;
        all.expect("a response in time").unwrap();
        assert_eq!(&received, b"too large");
        sending.abort();

        let mut tunnel = Http2Tunnel::new(&proxy, None, "").await;
        tunnel.to.send_data(pattern(sent), false).unwrap();
        tunnel.expect_bytes(b"too large").await;
    }
}

#[tokio::test]
async fn an_upstream_that_ends_its_stream_early_closes_the_tunnel_cleanly() {
    let backend = upstream(extended(), |(request, mut respond): Call, _| async move {
        let mut to = respond.send_response(Response::new(()), false).unwrap();
        let mut from = request.into_body();
        from.data().await.unwrap().unwrap();
        // The rest is refused (RFC 9113, 8.1).
        to.send_data(Bytes::from_static(b"too large"), true)
            .unwrap();
    })
    .await;
    let old = start_proxy(&backend, WEBSOCKET, "http: h2").await;
    let mut client = old.connect().await;
    client.send(UPGRADE_REQUEST).await;
    client.head().await.unwrap();
    assert_eq!(exchange(client, pattern(1_000_000)).await, b"too large");

    let new = start_proxy(&backend, WEBSOCKET, "http: h2").await;
    let mut tunnel = Http2Tunnel::new(&new, Some("websocket"), "x").await;
    let received = timeout(TIMEOUT, read_all(&mut tunnel.from)).await;
    assert_eq!(
        received.expect("the end of the stream in time").unwrap().0,
        b"too large"
    );
}

#[tokio::test]
async fn forwards_what_an_upstream_sends_before_a_reset() {
    let backend = Backend::raw(|mut stream, _| async move {
        stream.read_exact(&mut [0; 24]).await.unwrap();
        let mut raw = Raw { stream };
        // Enable extended CONNECT (RFC 8441, 3).
        let settings = Frame::new(SETTINGS, 0, 0, &[0, 8, 0, 0, 0, 1]);
        raw.send(&[settings]).await;
        while let Some(Frame { stream, .. }) = raw.until(HEADERS).await {
            // A 200, the last data and CANCEL in one write.
            let frames = [
                Frame::new(HEADERS, END_HEADERS, stream, &[0x88]),
                Frame::new(DATA, 0, stream, b"too late"),
                Frame::new(RST_STREAM, 0, stream, &[0, 0, 0, 8]),
            ];
            raw.send(&frames).await;
        }
    })
    .await;
    let proxy = start_proxy(&backend, WEBSOCKET, "http: h2").await;
    let mut client = proxy.connect().await;
    client.send(UPGRADE_REQUEST).await;
    client.head().await.unwrap();
    expect_bytes(&mut client, b"too late").await;
    assert!(!client.is_closed_cleanly().await);
    let mut tunnel = Http2Tunnel::new(&proxy, Some("websocket"), "").await;
    tunnel.expect_bytes(b"too late").await;
    assert_eq!(tunnel.reset_reason().await, Reason::CANCEL);
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_client_reset_closes_the_upstream() {
    let (sender, mut ends) = mpsc::channel(4);
    let backend = Backend::raw(move |mut stream, _| {
        let sender = sender.clone();
        async move {
            accept_upgrade(&mut stream).await;
            let mut rest = Vec::new();
            let _ = stream.read_to_end(&mut rest).await;
            sender.send(rest).await.unwrap();
        }
    })
    .await;
    let old = start_proxy(&backend, WEBSOCKET, "").await;
    let mut client = old.connect().await;
    client.send(UPGRADE_REQUEST).await;
    client.head().await.unwrap();
    expect_bytes(&mut client, b"hello").await;
    client.send("x").await;
    SockRef::from(&client.stream)
        .set_linger(Some(std::time::Duration::ZERO))
        .unwrap();
    drop(client);
    assert!(b"x".starts_with(&ends.recv().await.unwrap()));
    assert_eq!(line(&old).await["flags"], "DC");

    let new = start_proxy(&backend, WEBSOCKET, "").await;
    let mut tunnel = Http2Tunnel::new(&new, Some("websocket"), "y").await;
    tunnel.expect_bytes(b"hello").await;
    tunnel.to.send_reset(Reason::CANCEL);
    ends.recv().await.unwrap();
    assert_eq!(line(&new).await["flags"], "DR");
    new.wait_for_metric("cluster_upstream_cx_active", "", 0.0)
        .await;
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_tunnel_ends_at_its_idle_timeout_or_maximum_duration() {
    for limit in ["idle_timeout: 30ms", "max_stream_duration: 60ms"] {
        let backend = http1_echo().await;
        // The route's timeout covers only the handshake.
        let route = format!("{WEBSOCKET}\n    timeout: 10s\n    {limit}");
        let proxy = start_proxy(&backend, &route, "").await;
        let mut client = proxy.connect().await;
        client.send(UPGRADE_REQUEST).await;
        client.head().await.unwrap();
        expect_bytes(&mut client, b"hello").await;
        assert!(client.is_closed().await);
        let flag = if limit.starts_with("idle") {
            "SI"
        } else {
            "UMSDR"
        };
        assert_eq!(line(&proxy).await["flags"], flag);
        proxy
            .wait_for_metric("cluster_upstream_cx_active", "", 0.0)
            .await;
    }
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn the_route_timeout_does_not_apply_after_the_upgrade() {
    let backend = http1_echo().await;
    let route = format!("{WEBSOCKET}\n    timeout: 50ms");
    let proxy = start_proxy(&backend, &route, "").await;
    let mut client = proxy.connect().await;
    client.send(UPGRADE_REQUEST).await;
    client.head().await.unwrap();
    expect_bytes(&mut client, b"hello").await;
    tokio::time::sleep(std::time::Duration::from_millis(80)).await;
    client.send("still").await;
    expect_bytes(&mut client, b"still").await;
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn tunnels_count_against_an_explicit_connection_limit() {
    let backend = http1_echo().await;
    let cluster = "limits: { connections: 1 }\nconnect_timeout: 20ms";
    let proxy = start_proxy(&backend, WEBSOCKET, cluster).await;
    let mut first = proxy.connect().await;
    first.send(UPGRADE_REQUEST).await;
    first.head().await.unwrap();
    let mut second = proxy.connect().await;
    second.send(UPGRADE_REQUEST).await;
    let refused = second.response().await;
    assert_eq!(refused.status, 503);
    assert!(
        refused.head.contains("connection_limit_reached"),
        "{}",
        refused.head
    );
    drop(first);
    proxy
        .wait_for_metric("cluster_upstream_cx_active", "", 0.0)
        .await;
    second.send(UPGRADE_REQUEST).await;
    assert!(second.head().await.unwrap().starts_with("HTTP/1.1 101 "));
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_tunnel_survives_config_changes_and_drains_with_its_route() {
    let backend = http1_echo().await;
    let mut proxy = start_proxy(&backend, WEBSOCKET, "").await;
    let mut client = proxy.connect().await;
    client.send(UPGRADE_REQUEST).await;
    client.head().await.unwrap();
    expect_bytes(&mut client, b"hello").await;
    let mut tunnel = Http2Tunnel::new(&proxy, Some("websocket"), "").await;
    tunnel.expect_bytes(b"hello").await;
    // The endpoint and the timeout change, but the route still leads to the cluster.
    let elsewhere = Backend::with_body("x").await;
    let changed = yaml(&elsewhere, &format!("{WEBSOCKET}\n    timeout: 1s"), "");
    proxy
        .apply(&format!("{changed}drain_timeout: 20ms\n"))
        .await;
    client.send("still").await;
    expect_bytes(&mut client, b"still").await;
    // Now the route no longer allows the upgrade.
    let changed = yaml(&elsewhere, "upgrades: []", "");
    proxy
        .apply(&format!("{changed}drain_timeout: 20ms\n"))
        .await;
    assert!(client.is_closed().await);
    assert_eq!(tunnel.reset_reason().await, Reason::CANCEL);
    eventually("two lines", || proxy.log.lines().len() == 2).await;
    for line in proxy.log.lines() {
        assert_eq!(line["flags"], "LC", "{line}");
        assert_eq!(line["details"], "the route no longer leads to this cluster");
    }
    // The listener keeps serving other clients.
    assert_eq!(proxy.get("/").await.text(), "x");
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_tunnel_ends_at_its_listeners_drain_deadline() {
    let backend = http1_echo().await;
    let mut proxy = start_proxy(&backend, WEBSOCKET, "").await;
    let mut client = proxy.connect().await;
    client.send(UPGRADE_REQUEST).await;
    client.head().await.unwrap();
    expect_bytes(&mut client, b"hello").await;
    let drain = "kind: Defaults\nname: default\naccess_log: json\ndrain_timeout: 200ms\n";
    proxy.apply(drain).await;
    client.send("still").await;
    expect_bytes(&mut client, b"still").await;
    assert!(client.is_closed().await);
    let line = line(&proxy).await;
    assert_eq!(
        (&line["flags"], &line["status"]),
        (&"LC".into(), &101.into())
    );
    assert_eq!(line["bytes_received"], 5);
}

/// Echoes until the end of the stream, then sends "bye".
async fn tcp_echo() -> Backend {
    Backend::raw(|mut stream, _| async move {
        let (mut read, mut write) = stream.split();
        if tokio::io::copy(&mut read, &mut write).await.is_ok() {
            let _ = write.write_all(b"bye").await;
        }
    })
    .await
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn connect_reaches_an_endpoint_whatever_its_authority() {
    // The cluster's HTTP version is irrelevant, because the tunnel is plain TCP.
    for cluster in ["", "http: h2"] {
        let backend = tcp_echo().await;
        let proxy = start_proxy(&backend, "upgrades: [connect]", cluster).await;
        let mut client = proxy.connect().await;
        client
            .send("CONNECT b:443 HTTP/1.1\r\nhost: b:443\r\n\r\nearly")
            .await;
        assert_eq!(client.head().await.unwrap(), "HTTP/1.1 200 OK");
        expect_bytes(&mut client, b"early").await;
        let got = exchange(client, pattern(100_000)).await;
        assert!(got.strip_suffix(b"bye") == Some(&pattern(100_000)[..]));
        let line = line(&proxy).await;
        assert_eq!(
            (&line["status"], &line["flags"]),
            (&200.into(), &"-".into())
        );
        assert_eq!(
            (&line["method"], &line["bytes_received"]),
            (&"CONNECT".into(), &100_005.into())
        );

        let mut tunnel = Http2Tunnel::new(&proxy, None, "early").await;
        assert_eq!(tunnel.response.status(), StatusCode::OK);
        assert_eq!(tunnel.response.version(), Version::HTTP_2);
        tunnel.expect_bytes(b"early").await;
        let sending = send_all(tunnel.to, pattern(100_000), None);
        let (got, ()) = tokio::join!(timeout(TIMEOUT, read_all(&mut tunnel.from)), sending);
        assert!(got.unwrap().unwrap().0.strip_suffix(b"bye") == Some(&pattern(100_000)[..]));
        // No upstream connection is left open.
        proxy
            .wait_for_metric("cluster_upstream_cx_active", "", 0.0)
            .await;
    }
}

#[tokio::test]
async fn connect_needs_a_route_and_a_valid_authority() {
    let backend = tcp_echo().await;
    let off = start_proxy(&backend, WEBSOCKET, "").await;
    let on = start_proxy(&backend, "upgrades: [connect]", "").await;
    for (proxy, target, status) in [
        (&off, "b:443", 405),
        (&on, "b", 400),
        (&on, "b:0", 400),
        (&on, "b:65536", 400),
        (&on, ":443", 400),
        (&on, "/b:443", 400),
        (&on, "http://b:443/", 400),
        (&on, "u@b:443", 400),
    ] {
        let mut client = proxy.connect().await;
        let next = "GET / HTTP/1.1\r\nhost: a\r\n\r\n";
        client
            .send(&format!(
                "CONNECT {target} HTTP/1.1\r\nhost: b\r\n\r\n{next}"
            ))
            .await;
        let refused = client.response().await;
        assert_eq!(refused.status, status, "{target}");
        // The bytes that follow may have been meant for the tunnel.
        assert_eq!(refused.header("connection"), ["close"]);
        assert!(client.is_closed().await);
    }
    let tunnel = Http2Tunnel::new(&off, None, "").await;
    assert_eq!(tunnel.response.status(), StatusCode::METHOD_NOT_ALLOWED);
}

#[tokio::test]
async fn connect_reports_an_unreachable_endpoint() {
    let closed = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = closed.local_addr().unwrap();
    drop(closed);
    let proxy = TestProxy::start(&config("upgrades: [connect]", "", &[address])).await;
    let mut client = proxy.connect().await;
    client
        .send("CONNECT b:443 HTTP/1.1\r\nhost: b:443\r\n\r\nGET / HTTP/1.1\r\n")
        .await;
    let refused = client.response().await;
    assert_eq!(refused.status, 503);
    assert_eq!(refused.header("connection"), ["close"]);
    assert!(client.is_closed().await);
    let tunnel = Http2Tunnel::new(&proxy, None, "").await;
    assert_eq!(tunnel.response.status(), StatusCode::SERVICE_UNAVAILABLE);
    proxy
        .wait_for_metric("cluster_upstream_rq_retry_total", "", 4.0)
        .await;
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_broken_connect_tunnel_is_reset_with_connect_error() {
    let backend = Backend::raw(|mut stream, _| async move {
        let mut die = [0; 3];
        stream.read_exact(&mut die).await.unwrap();
        SockRef::from(&stream)
            .set_linger(Some(std::time::Duration::ZERO))
            .unwrap();
    })
    .await;
    let proxy = start_proxy(&backend, "upgrades: [connect]", "").await;
    let tunnel = Http2Tunnel::new(&proxy, None, "die").await;
    assert_eq!(tunnel.reset_reason().await, Reason::CONNECT_ERROR);
    assert_eq!(line(&proxy).await["flags"], "UC");
}

#[tokio::test]
async fn header_edits_apply_to_upgrades() {
    let backend = Backend::raw(|mut stream, _| async move {
        let head = read_head(&mut stream, &mut Vec::new()).await.unwrap();
        assert!(head.contains("\r\nx-in: 1"), "{head}");
        let switch = "HTTP/1.1 101 Switching Protocols\r\nconnection: upgrade\r\n\
                      upgrade: websocket\r\nserver: secret\r\n\r\n";
        stream.write_all(switch.as_bytes()).await.unwrap();
        let _ = stream.read(&mut [0]).await;
    })
    .await;
    let route = format!(
        "{WEBSOCKET}\n    headers: {{ request: {{ set: {{ x-in: \"1\" }} }}, \
         response: {{ set: {{ x-out: \"2\" }}, remove: [server] }} }}"
    );
    let proxy = start_proxy(&backend, &route, "").await;
    let mut client = proxy.connect().await;
    client.send(UPGRADE_REQUEST).await;
    let head = client.head().await.unwrap();
    assert!(
        head.contains("x-out: 2") && !head.contains("secret"),
        "{head}"
    );
    assert!(
        head.ends_with("connection: upgrade\r\nupgrade: websocket"),
        "{head}"
    );
}

#[test]
fn the_test_key_matches_the_rfc() {
    assert!(UPGRADE_REQUEST.contains(KEY));
    assert_eq!(accept_value(KEY), ACCEPT);
}

#[tokio::test]
async fn the_websocket_example_works() {
    let path = "/../../../config-examples/websocket.yaml";
    let path = [env!("CARGO_MANIFEST_DIR"), path].concat();
    let example = std::fs::read_to_string(path).unwrap();
    let (live, db) = (http1_echo().await, tcp_echo().await);
    let config = example
        .replace(":8080\"\nprotocol", "EDGE\"\nprotocol")
        .replace(
            "10.0.0.1:8000\", \"10.0.0.2:8000",
            &live.address.to_string(),
        )
        .replace("10.0.0.9:5432", &db.address.to_string());
    let proxy = TestProxy::start(&config).await;
    let mut client = proxy.connect().await;
    let request = UPGRADE_REQUEST.replace("/chat", "/live/chat");
    client
        .send(&request.replace("host: a", "host: shop.example.com"))
        .await;
    assert!(client.head().await.unwrap().starts_with("HTTP/1.1 101 "));
    expect_bytes(&mut client, b"hello").await;
    let mut client = proxy.connect().await;
    let request = "CONNECT db.example.com:5432 HTTP/1.1\r\nhost: db.example.com:5432\r\n\r\nquery";
    client.send(request).await;
    assert!(client.head().await.unwrap().starts_with("HTTP/1.1 200 "));
    expect_bytes(&mut client, b"query").await;
    // Ordinary requests for that host match no route.
    let mut client = proxy.connect().await;
    client
        .send("GET / HTTP/1.1\r\nhost: db.example.com:5432\r\n\r\n")
        .await;
    assert_eq!(client.response().await.status, 404);
}
