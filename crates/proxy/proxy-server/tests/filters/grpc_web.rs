//! Tests of `grpc_web` through the proxy.

use std::convert::Infallible;

use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use http::HeaderMap;
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::Frame;
use proxy_server::ProxyOptions;
use tokio::time::timeout;

use crate::harness::TIMEOUT;
use crate::support::{Body, Gateway, Protocol, Server, body, guide_example};

const GUIDE: &str = include_str!("../../../../../docs/traffic/filters/grpc-web.md");
const CLIENTS: [Protocol; 2] = [Protocol::Http1, Protocol::Http2];
const BINARY: &str = "application/grpc-web+proto";
const TEXT: &str = "application/grpc-web-text+proto";
const MESSAGE: &[u8] = b"\0\0\0\0\x02hi";
const MESSAGE_TEXT: &[u8] = b"AAAAAAJoaQ==";

/// The guide's example with further routes. The upstream echoes the request body.
async fn gateway(routes: &str) -> Gateway {
    let upstream = Server::start(async |request| {
        let response = http::Response::builder().header("content-type", "application/grpc");
        let echo = stream::iter([Ok::<_, Infallible>(Frame::data(request.body().clone()))]);
        let mut trailers = HeaderMap::new();
        trailers.insert("grpc-status", 5.into());
        let end = stream::iter([Ok(Frame::trailers(trailers))]);
        match request.uri().path() {
            "/shop.Cart/Fail" => response.header("grpc-status", 14).body(body("")),
            "/shop.Cart/Page" => http::Response::builder().status(502).body(body("page")),
            "/shop.Cart/Stall" => {
                response.body(Body::new(StreamBody::new(echo.chain(stream::pending()))))
            }
            _ => response.body(Body::new(StreamBody::new(echo.chain(end)))),
        }
        .unwrap()
    });
    let yaml = guide_example(GUIDE).replace("routes:\n", &format!("routes:\n{routes}\n"));
    Gateway::start_with(ProxyOptions::default(), upstream.await, &yaml).await
}

fn call(method: &str, format: &str, data: &'static [u8]) -> http::Request<Body> {
    let request = http::Request::post(format!("/shop.Cart/{method}"))
        .header("origin", "https://app.example.com")
        .header("x-request-id", method.as_bytes())
        .header("content-type", format.as_bytes())
        .header("accept", format.as_bytes());
    request.body(body(data)).unwrap()
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn the_guide_example_translates_both_formats_and_leaves_grpc_alone() {
    let gateway = gateway("").await;
    for protocol in CLIENTS {
        for (format, message, trailers) in [
            (BINARY, MESSAGE, &b"\x80\0\0\0\x0fgrpc-status:5\r\n"[..]),
            (TEXT, MESSAGE_TEXT, b"gAAAAA9ncnBjLXN0YXR1czo1DQo="),
        ] {
            let reply = gateway.send(protocol, call("Echo", format, message)).await;
            assert_eq!(
                (reply.header("content-type"), reply.trailers.len()),
                (format, 0)
            );
            assert_eq!(reply.body, [message, trailers].concat());
            assert_eq!(gateway.upstream.last_request().body(), MESSAGE);
            assert_eq!(
                gateway.upstream.last_header("content-type"),
                ["application/grpc"]
            );
            assert_eq!(gateway.upstream.last_header("te"), ["trailers"]);
        }
    }
    assert_eq!(gateway.log_line("Echo").await["grpc_status"], 5);
    assert_eq!(gateway.results("grpc_web", "text"), 2);
    let native = gateway
        .send(Protocol::Grpc, call("Echo", BINARY, MESSAGE))
        .await;
    assert_eq!((&*native.body, native.code()), (MESSAGE, 5));
    let page = gateway
        .send(Protocol::Http1, call("Page", TEXT, MESSAGE_TEXT))
        .await;
    assert_eq!((page.status, page.body), (502, Bytes::from("page")));
}

#[tokio::test]
async fn errors_are_statuses_that_another_origin_can_read() {
    let gateway = gateway(
        "
  - { match: { path: /shop.Cart/Fail }, retry: { when: [unavailable], times: 1 }, to: cart }
  - { match: { path: /shop.Cart/Large }, max_request_body: 1, to: cart }
  - match: { path: /shop.Cart/Denied }
    skip_filters: [grpc_web]
    filters: [authorize: { deny: [grpc: shop.Cart] }, grpc_web: {}]
    to: cart",
    )
    .await;
    for protocol in CLIENTS {
        for (method, data, code) in [
            ("Fail", MESSAGE_TEXT, 14),
            ("Denied", MESSAGE_TEXT, 7),
            ("Large", MESSAGE_TEXT, 2),
            ("Echo", b"not base64", 13),
        ] {
            let reply = gateway.send(protocol, call(method, TEXT, data)).await;
            assert_eq!((reply.status, reply.code()), (200, code), "{reply:?}");
            assert_eq!((reply.header("content-type"), reply.body.len()), (TEXT, 0));
            assert_eq!(reply.header("access-control-expose-headers"), "grpc-status");
        }
    }
    let requests = gateway.upstream.requests();
    assert_eq!(requests.iter().filter(|it| it.body() == MESSAGE).count(), 4);
}

#[tokio::test]
async fn a_call_cannot_pass_a_protected_grpc_route() {
    let gateway = gateway(
        "
  - { match: { grpc: shop.Cart/Own }, filters: [fault: { abort: { status: 401 } }], to: cart }
  - { match: { grpc: shop.Cart/Native }, skip_filters: [grpc_web], respond: { status: 403 } }
  - to: cart",
    )
    .await;
    for format in [BINARY, "Application/GRPC-Web-Text; a=\u{e9}"] {
        for (method, code) in [("Own", 16), ("Native", 403)] {
            let request = call(method, format, b"");
            assert_eq!(gateway.send(Protocol::Http1, request).await.code(), code);
        }
    }
    assert!(gateway.upstream.requests().is_empty());
}

#[tokio::test]
async fn a_message_arrives_while_its_stream_is_open() {
    let gateway = gateway("").await;
    for protocol in CLIENTS {
        let mut response = gateway
            .open(protocol, call("Stall", TEXT, MESSAGE_TEXT))
            .await;
        let frame = timeout(TIMEOUT, response.frame()).await.unwrap().unwrap();
        assert_eq!(frame.unwrap().into_data().unwrap(), MESSAGE_TEXT);
    }
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_deadline_ends_a_stream_with_a_status_unless_a_message_is_incomplete() {
    let gateway = &gateway("").await;
    let read = async |protocol, data: &'static [u8]| {
        let mut request = call("Stall", BINARY, data);
        request
            .headers_mut()
            .insert("grpc-timeout", "3S".parse().unwrap());
        let body = gateway.open(protocol, request).await.collect();
        let body = timeout(TIMEOUT, body).await.unwrap();
        body.map(|it| String::from_utf8_lossy(&it.to_bytes()).into_owned())
    };
    let check = async |protocol| {
        let (whole, cut) = tokio::join!(read(protocol, MESSAGE), read(protocol, &MESSAGE[..6]));
        assert!(whole.unwrap().contains("grpc-status:4\r\n"));
        assert!(cut.is_err(), "{cut:?}");
    };
    tokio::join!(check(Protocol::Http1), check(Protocol::Http2));
}
