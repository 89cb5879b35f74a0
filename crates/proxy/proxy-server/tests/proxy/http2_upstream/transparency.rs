//! Traffic that must pass to and from HTTP/2 upstreams as it does with HTTP/1.1 ones.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use h2::server;
use http::Response;
use tokio::io::AsyncWriteExt as _;

use crate::harness::{Backend, TestProxy, config, read_head};
use crate::http2::{Call, Client, fields, read_response, request_to, upstream};
use crate::pki::Authority;

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_length_of_zero_is_forwarded_wherever_the_stream_ends() {
    let serve = |(request, mut respond): Call, _| async move {
        let seen = request.headers().get("content-length");
        let seen = seen.map_or("none", |length| length.to_str().unwrap());
        let mut response = Response::new(());
        *response.headers_mut() = fields(&[("content-length", "0"), ("x-seen", seen)]);
        let ends_with_head = request.uri().path() == "/head";
        let mut body = respond.send_response(response, ends_with_head).unwrap();
        if !ends_with_head {
            // The proxy must see the head first.
            tokio::time::sleep(std::time::Duration::from_millis(20)).await;
            let _ = body.send_data(Bytes::new(), true);
        }
    };
    let backend = upstream(server::Builder::new(), serve).await;
    let proxy = TestProxy::start(&config("", "http: h2", &[backend.address])).await;
    let (new, mut old) = (
        Client::connect(proxy.address("edge")).await,
        proxy.connect().await,
    );
    for path in ["/head", "/data"] {
        for method in ["GET", "POST"] {
            let request = || request_to(method, path).header("content-length", 0);
            let with_head = read_response(new.start(request(), true).await.0).await;
            for response in [with_head, new.post(request(), b"", None).await] {
                let response = response.unwrap();
                assert_eq!(response.header("x-seen"), "0", "{method} {path}");
                assert_eq!(response.header("content-length"), "0", "{method} {path}");
            }
            old.send(&format!(
                "{method} {path} HTTP/1.1\r\nhost: a\r\ncontent-length: 0\r\n\r\n"
            ))
            .await;
            let response = old.response().await;
            assert_eq!(response.header("x-seen"), ["0"], "{method} {path}");
            assert_eq!(response.header("content-length"), ["0"], "{method} {path}");
        }
    }
    assert_eq!(new.get("/head").await.header("x-seen"), "none");
}

#[tokio::test]
async fn the_limits_of_a_response_head_can_be_raised() {
    let requests = Arc::new(AtomicUsize::new(0));
    let count = requests.clone();
    // The path is `/FIELDS/BYTES_EACH`.
    let serve = move |(request, mut respond): Call, _| {
        count.fetch_add(1, Ordering::Relaxed);
        let (count, bytes) = request.uri().path()[1..].split_once('/').unwrap();
        let mut response = Response::builder();
        for _ in 0..count.parse::<usize>().unwrap() {
            response = response.header("set-cookie", "X".repeat(bytes.parse().unwrap()));
        }
        let _ = respond.send_response(response.body(()).unwrap(), true);
        async {}
    };
    let backend = upstream(server::Builder::new(), serve).await;
    let limited = |limits: &str| config("", &format!("http: h2\n{limits}"), &[backend.address]);
    let mut proxy = TestProxy::start(&limited("max_response_headers: 100")).await;
    let mut client = proxy.connect().await;
    let mut get = async |(count, bytes): (usize, usize)| {
        client
            .send(&format!("GET /{count}/{bytes} HTTP/1.1\r\nhost: a\r\n\r\n"))
            .await;
        client.response().await
    };
    // The last two are above the size that the decoder keeps.
    let heads = [(120, 1), (1, 70_000), (1, 220_000), (4, 100_000)];
    for head in heads {
        let refused = get(head).await;
        assert_eq!(refused.status, 502, "{head:?}");
        assert!(
            refused.text().contains("max_response_head_size"),
            "{head:?}"
        );
    }
    assert_eq!(requests.load(Ordering::Relaxed), heads.len(), "no retry");
    // This leaves a connection that was opened with the lower limits.
    assert_eq!(get((1, 1)).await.status, 200);
    proxy
        .apply(&limited(
            "max_response_headers: 200\nmax_response_head_size: 512KiB",
        ))
        .await;
    for head in heads {
        assert_eq!(get(head).await.header("set-cookie").len(), head.0);
    }
}

/// A TLS upstream that prefers HTTP/2, and reports over which version it accepted a WebSocket.
async fn offering_both(ca: &Authority, has_rfc_8441: bool) -> Backend {
    let acceptor = ca.server_with_alpn(&ca.issue("own", &["api.example"]), &["h2", "http/1.1"]);
    Backend::raw(move |stream, _| {
        let accept = acceptor.accept(stream);
        async move {
            let mut stream = accept.await.unwrap();
            if stream.get_ref().1.alpn_protocol() != Some(b"h2") {
                let head = read_head(&mut stream, &mut Vec::new()).await.unwrap();
                assert!(head.contains("upgrade: websocket"), "{head}");
                let agreed = "HTTP/1.1 101 Switching Protocols\r\nupgrade: websocket\r\n\
                              connection: upgrade\r\n\r\nh1\r\n\r\n";
                stream.write_all(agreed.as_bytes()).await.unwrap();
                stream.flush().await.unwrap();
                read_head(&mut stream, &mut Vec::new()).await;
                return;
            }
            let mut builder = server::Builder::new();
            if has_rfc_8441 {
                builder.enable_connect_protocol();
            }
            let mut connection = builder.handshake(stream).await.unwrap();
            let mut open = Vec::new();
            while let Some(Ok((request, mut respond))) = connection.accept().await {
                let mut body = respond.send_response(Response::new(()), false).unwrap();
                let text = Bytes::from_static(b"h2\r\n\r\n");
                body.send_data(text, request.method() == "GET").unwrap();
                open.push((request, body));
            }
        }
    })
    .await
}

#[tokio::test]
async fn a_websocket_to_an_auto_cluster_uses_the_version_that_can_carry_it() {
    for (has_rfc_8441, version) in [(false, "h1"), (true, "h2")] {
        let ca = Authority::new();
        let backend = offering_both(&ca, has_rfc_8441).await;
        let trusted = ca.ca();
        let cluster = format!(
            "http: auto\ntls: {{ trusted_ca: {}, sni: api.example }}",
            trusted.display()
        );
        let proxy = TestProxy::start(&config(
            "upgrades: [websocket]",
            &cluster,
            &[backend.address],
        ))
        .await;
        // First without, then with an HTTP/2 connection in the pool.
        for _ in 0..2 {
            let mut client = proxy.connect().await;
            client
                .send(
                    "GET / HTTP/1.1\r\nhost: a\r\nconnection: upgrade\r\nupgrade: websocket\r\n\
                     sec-websocket-key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n",
                )
                .await;
            let head = client.head().await.unwrap();
            assert!(head.starts_with("HTTP/1.1 101"), "{head}");
            assert_eq!(client.head().await.unwrap(), version);
            assert_eq!(proxy.get("/").await.text().trim(), "h2");
        }
    }
}
