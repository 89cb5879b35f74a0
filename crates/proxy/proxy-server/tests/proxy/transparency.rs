//! Whatever the config does not change reaches the other side as it was sent.

use std::time::Duration;

use testkit::eventually;
use tokio::io::AsyncWriteExt;

use crate::harness::{Backend, Client, Response, TestProxy, config, ok, read_head, status};
use crate::http2;

async fn send(proxy: &TestProxy, request: &str) -> Response {
    let mut client = proxy.connect().await;
    client.send(request).await;
    client.response().await
}

/// An upstream that responds with the request target.
async fn target_echo() -> Backend {
    Backend::http(|seen| ok(seen.head.split(' ').nth(1).unwrap())).await
}

#[tokio::test]
async fn a_content_length_of_zero_is_forwarded_in_every_pairing() {
    let old = Backend::http(|seen| ok(&seen.header("content-length").concat())).await;
    let new = http2::upstream(
        h2::server::Builder::new(),
        |(request, respond), _| async move {
            let length = request.headers().get("content-length");
            http2::send_text(
                respond,
                length.map(|it| it.as_bytes().to_vec()).unwrap_or_default(),
            );
        },
    )
    .await;
    for (backend, cluster) in [(old, ""), (new, "http: h2")] {
        let proxy = TestProxy::start(&config("", cluster, &[backend.address])).await;
        let client = http2::Client::connect(proxy.address("edge")).await;
        for method in ["GET", "DELETE", "POST"] {
            let request = format!("{method} / HTTP/1.1\r\nhost: a\r\ncontent-length: 0\r\n\r\n");
            assert_eq!(
                send(&proxy, &request).await.text(),
                "0",
                "{method} {cluster}"
            );
            let request = http2::request_to(method, "/").header("content-length", "0");
            let response = http2::read_response(client.start(request, true).await.0).await;
            assert_eq!(response.unwrap().text(), "0", "{method} {cluster}");
        }
        assert_eq!(proxy.get("/").await.text(), "", "none is added");
    }
    let empty = Backend::with_body("").await;
    let proxy = TestProxy::start(&config("", "", &[empty.address])).await;
    let client = http2::Client::connect(proxy.address("edge")).await;
    assert_eq!(client.get("/").await.header("content-length"), "0");
    assert_eq!(proxy.get("/").await.header("content-length"), ["0"]);
}

#[tokio::test]
async fn routes_match_the_normalised_path_and_the_upstream_gets_the_clients_spelling() {
    let backend = target_echo().await;
    let routes = "routes:\n  - { match: { path_prefix: /admin }, respond: { status: 403, body: denied } }\n  \
                  - { match: { path_prefix: /api }, to: web, rewrite: { path_prefix: /v2 } }\n";
    let proxy =
        TestProxy::start(&config("", "", &[backend.address]).replace("routes:\n", routes)).await;
    for (sent, received) in [
        ("/sig/a%7Eb.jpg?x=%7e", "/sig/a%7Eb.jpg?x=%7e"),
        ("/caf%c3%a9", "/caf%c3%a9"),
        ("//a/%2e%2e/%62/./c", "/%62/c"),
        ("/%61pi/a%7Eb//c", "/v2/a%7Eb//c"),
        ("/%61dmin", "denied"),
        ("//x/%2E./admin", "denied"),
    ] {
        assert_eq!(proxy.get(sent).await.text(), received);
    }
}

#[tokio::test]
async fn a_rejected_url_names_the_setting_that_accepts_it() {
    let backend = target_echo().await;
    let yaml = config("", "", &[backend.address]);
    let settings = "protocol: http\nescaped_slashes: refuse\nlenient_urls: false\n";
    let strict = TestProxy::start(&yaml.replace("protocol: http\n", settings)).await;
    let lenient = TestProxy::start(&yaml).await;
    for (target, setting) in [
        ("/@scope%2fname", "escaped_slashes"),
        ("/café", "lenient_urls"),
        ("/?q=café", "lenient_urls"),
        ("/100%/50%off", "lenient_urls"),
    ] {
        let refused = strict.get(target).await;
        assert_eq!(refused.status, 400, "{target}");
        assert!(refused.text().contains(setting), "{}", refused.text());
        assert_eq!(lenient.get(target).await.text(), target);
    }
    assert_eq!(lenient.get("/a/%u002e%u002e/b").await.status, 400);
}

#[tokio::test]
async fn a_rejection_at_a_limit_names_its_setting() {
    let backend = Backend::with_body("hi").await;
    let route = "max_request_body: 1B\n    upgrades: []";
    let proxy = TestProxy::start(&config(route, "", &[backend.address])).await;
    for (header, setting) in [
        ("content-length: 2", "max_request_body"),
        ("connection: upgrade\r\nupgrade: websocket", "upgrades"),
        (&format!("x: {}", "a".repeat(62_000)), "max_head_size"),
    ] {
        let refused = send(
            &proxy,
            &format!("GET / HTTP/1.1\r\nhost: a\r\n{header}\r\n\r\n"),
        )
        .await;
        assert!(
            refused.text().contains(&format!("(see {setting}")),
            "{}",
            refused.text()
        );
    }
}

#[tokio::test]
async fn header_case_is_preserved_in_both_directions_if_the_cluster_asks_for_it() {
    let backend =
        Backend::http(|_| b"HTTP/1.1 200 OK\r\nETag: a\r\ncontent-LENGTH: 0\r\n\r\n".to_vec())
            .await;
    let request = "POST / HTTP/1.1\r\nHOST: a\r\nSOAPAction: b\r\nContent-length: 0\r\n\r\n";
    let route = "headers: { request: { set: { x-added: c } } }";
    let mut proxy = TestProxy::start(&config(
        route,
        "preserve_header_case: true",
        &[backend.address],
    ))
    .await;
    let response = send(&proxy, request).await.head;
    let received = backend.seen().remove(0).head;
    for line in [
        "HOST: a",
        "SOAPAction: b",
        "Content-length: 0",
        "X-Added: c",
    ] {
        assert!(received.lines().any(|it| it == line), "{received}");
    }
    for line in ["ETag: a", "content-LENGTH: 0"] {
        assert!(response.lines().any(|it| it == line), "{response}");
    }
    proxy.apply(&config("", "", &[backend.address])).await;
    assert!(send(&proxy, request).await.head.contains("etag: a"));
    assert!(backend.seen()[1].head.contains("soapaction: b"));
}

#[tokio::test]
async fn the_upstream_responds_to_a_forwarded_expect() {
    let backend = Backend::raw(|stream, _| async move {
        let mut peer = Client::on(stream);
        let head = peer.head().await.unwrap();
        if !head.contains("expect: 100-continue") || head.starts_with("PUT /full") {
            return peer.stream.write_all(&status(507, "")).await.unwrap();
        }
        peer.send("HTTP/1.1 100 Continue\r\n\r\n").await;
        // The body ends like a head.
        let body = read_head(&mut peer.stream, &mut peer.buffer).await.unwrap();
        peer.stream.write_all(&ok(&body)).await.unwrap();
    })
    .await;
    let proxy = TestProxy::start(&config("", "forward_expect: true", &[backend.address])).await;
    let head = |path| {
        format!(
            "PUT {path} HTTP/1.1\r\nhost: a\r\nexpect: 100-continue\r\ncontent-length: 6\r\n\r\n"
        )
    };
    assert_eq!(
        send(&proxy, &head("/full")).await.status,
        507,
        "no 100 first"
    );
    let mut client = proxy.connect().await;
    client.send(&head("/")).await;
    assert_eq!(client.response().await.status, 100);
    client.send("hi\r\n\r\n").await;
    assert_eq!(client.response().await.text(), "hi");
}

#[tokio::test]
async fn a_connection_is_not_reused_after_a_body_that_the_upstream_did_not_ask_for() {
    // It never sends 100 Continue, and expects no body without one.
    let backend = Backend::raw(|stream, _| async move {
        let mut peer = Client::on(stream);
        let mut previous = String::new();
        while let Some(head) = peer.head().await {
            // The response to a smuggled request is late, so that the connection looks idle.
            let line = head.lines().next().unwrap().to_owned();
            if line.contains("/smuggled") {
                previous = line;
                continue;
            }
            let body = if previous.is_empty() {
                &line
            } else {
                &previous
            };
            peer.stream.write_all(&ok(body)).await.unwrap();
        }
    })
    .await;
    let proxy = TestProxy::start(&config("", "forward_expect: true", &[backend.address])).await;
    let body = "GET /smuggled HTTP/1.1\r\nhost: a\r\n\r\n";
    let length = body.len();
    let mut client = proxy.connect().await;
    let head = "POST /first HTTP/1.1\r\nhost: a\r\nexpect: 100-continue";
    client
        .send(&format!("{head}\r\ncontent-length: {length}\r\n\r\n{body}"))
        .await;
    assert_eq!(client.response().await.text(), "POST /first HTTP/1.1");
    client.send("GET /next HTTP/1.1\r\nhost: a\r\n\r\n").await;
    assert_eq!(client.response().await.text(), "GET /next HTTP/1.1");
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn the_access_log_has_values_that_are_not_utf8_and_forwarded_addresses_with_ports() {
    let yaml = config("", "", &[crate::harness::fresh_address()])
        .replace("to: web", "respond: { status: 200 }")
        + "---\nkind: Defaults\naccess_log: json\ntrusted_hops: 1\n";
    let proxy = TestProxy::start(&yaml).await;
    let mut client = proxy.connect().await;
    let request = b"GET / HTTP/1.1\r\nhost: a\r\nuser-agent: a\xff\tb\xc3\xa9\xc2\x9b\r\n\
                    x-forwarded-for: [2001:db8::1]:443\r\n\r\n";
    client.stream.write_all(request).await.unwrap();
    eventually("the log line", || proxy.log.lines().len() == 1).await;
    let line = proxy.log.lines().remove(0);
    assert_eq!(line["user_agent"], "a\u{fffd}\tbé\u{9b}");
    assert_eq!(line["client"], "2001:db8::1");
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_disconnect_after_extra_bytes_cancels_the_request() {
    for extra in ["\r\n", "GET /next HTTP/1.1\r\nhost: a\r\n\r\n"] {
        let backend = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let yaml = config("timeout: 0s", "", &[backend.local_addr().unwrap()]);
        let proxy = TestProxy::start(&yaml).await;
        let mut client = proxy.connect().await;
        let request = format!("GET / HTTP/1.1\r\nhost: a\r\n\r\n{extra}");
        client.send(&request).await;
        let mut upstream = Client::on(backend.accept().await.unwrap().0);
        upstream.head().await.unwrap();
        // A prompt close counts as a half-close, which cancels the request only after 30 s.
        tokio::time::sleep(Duration::from_millis(300)).await;
        drop(client);
        let next = read_head(&mut upstream.stream, &mut upstream.buffer);
        let next = tokio::time::timeout(Duration::from_secs(50), next).await;
        assert_eq!(next, Ok(None), "{extra:?}");
    }
}

#[tokio::test]
async fn response_trailers_keep_the_fields_that_requests_may_not_have() {
    let response = "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n\
                    0\r\nx-request-id: 7\r\ncontent-type: a/b\r\n\r\n";
    let backend = Backend::http(move |_| response.into()).await;
    let proxy = TestProxy::start(&config("", "", &[backend.address])).await;
    let mut client = proxy.connect().await;
    client
        .send("GET / HTTP/1.1\r\nhost: a\r\nte: trailers\r\n\r\n")
        .await;
    client.head().await.unwrap();
    // Like a head, the trailers end with an empty line.
    assert_eq!(client.head().await.unwrap(), "0\r\nx-request-id: 7");
}

#[tokio::test]
async fn routes_do_not_see_a_header_that_connection_names() {
    let backend = Backend::with_body("").await;
    let route = "match: { headers: [{ name: x-a, exact: b }] }";
    let proxy = TestProxy::start(&config(route, "", &[backend.address])).await;
    for (named, status) in [("x-other", 200), ("X-A", 404)] {
        let request = format!("GET / HTTP/1.1\r\nhost: a\r\nx-a: b\r\nconnection: {named}\r\n\r\n");
        assert_eq!(send(&proxy, &request).await.status, status, "{named}");
    }
}

#[tokio::test]
async fn connection_cannot_remove_the_framing_of_a_body() {
    let inner = "GET /inner HTTP/1.1\r\nhost: a\r\n\r\n";
    let length = inner.len();
    let sized = format!("{length}\r\n\r\n{inner}");
    let chunked = format!("chunked\r\n\r\n{length:x}\r\n{inner}\r\n0\r\n\r\n");
    for (name, rest) in [("content-length", sized), ("transfer-encoding", chunked)] {
        let backend = target_echo().await;
        let proxy = TestProxy::start(&config("", "", &[backend.address])).await;
        let mut client = proxy.connect().await;
        let request = format!(
            "POST / HTTP/1.1\r\nhost: a\r\nconnection: x-forwarded-for, {name}\r\n{name}: {rest}"
        );
        client.send(&request).await;
        assert_eq!(client.response().await.text(), "/", "{name}");
        client.send("GET /next HTTP/1.1\r\nhost: a\r\n\r\n").await;
        assert_eq!(client.response().await.text(), "/next", "{name}");
        let seen = backend.seen();
        assert_eq!(seen.len(), 2, "{name}");
        assert_eq!(seen[0].body, inner.as_bytes(), "{name}");
    }
}

#[tokio::test]
async fn repeated_fields_keep_their_wire_order() {
    const FIELDS: &str = "x-a: 3\r\nx-b: 2\r\nx-a: 1";
    let response = format!("HTTP/1.1 200 OK\r\n{FIELDS}\r\ncontent-length: 0\r\n\r\n");
    let backend = Backend::http(move |_| response.clone().into_bytes()).await;
    let proxy = TestProxy::start(&config("", "", &[backend.address])).await;
    for removed in ["", "connection: x-c\r\nx-c: 1\r\n"] {
        let request = format!("GET / HTTP/1.1\r\nhost: a\r\n{removed}{FIELDS}\r\n\r\n");
        let response = send(&proxy, &request).await;
        for head in [response.head, backend.seen().pop().unwrap().head] {
            assert!(head.contains(FIELDS), "{head}");
        }
    }
}
