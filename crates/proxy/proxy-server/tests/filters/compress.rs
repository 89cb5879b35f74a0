//! Tests of `compress` through the proxy.

use std::convert::Infallible;
use std::io::Read;

use bytes::Bytes;
use http::HeaderMap;
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::Frame;
use parking_lot::Mutex;
use proxy_server::ProxyOptions;
use tokio::sync::mpsc;
use tokio::time::timeout;

use crate::harness::TIMEOUT;
use crate::support::{Gateway, Protocol, Server, body, guide_example, with_filters, with_host};

const ENCODINGS: [&str; 3] = ["gzip", "br", "zstd"];

/// Larger than the encoders' windows, and than what is compressed in one poll.
fn document() -> Bytes {
    let rows = (0..12_000).map(|id| format!("{{\"id\":{id},\"ok\":true}}\n"));
    rows.collect::<String>().into()
}

/// Whatever can be decoded from the start of a body.
fn decode(encoding: &str, data: &[u8]) -> Vec<u8> {
    let mut decoder: Box<dyn Read> = match encoding {
        "gzip" => Box::new(flate2::read::GzDecoder::new(data)),
        "br" => Box::new(brotli::Decompressor::new(data, 4096)),
        "zstd" => Box::new(zstd::Decoder::new(data).unwrap()),
        _ => Box::new(data),
    };
    let (mut decoded, mut buffer) = (Vec::new(), [0; 4096]);
    while let Ok(count @ 1..) = decoder.read(&mut buffer) {
        decoded.extend_from_slice(&buffer[..count]);
    }
    decoded
}

/// The guide's example, in front of an upstream that serves [`document`].
async fn document_gateway() -> Gateway {
    let document = document();
    let upstream = Server::start(move |request| {
        // Like many servers, it compares tags as text.
        let is_fresh = request
            .headers()
            .get("if-none-match")
            .is_some_and(|tag| tag == "\"v1\"");
        let response = http::Response::builder().header("etag", "\"v1\"");
        let response = match is_fresh {
            true => response.status(304).body(body("")),
            false => (response.header("content-type", "application/json"))
                .header("content-length", document.len())
                .body(body(document.clone())),
        };
        async { response.unwrap() }
    });
    let yaml = guide_example(include_str!(
        "../../../../../docs/traffic/filters/compress.md"
    ));
    Gateway::start_with(ProxyOptions::default(), upstream.await, yaml).await
}

/// A gateway whose HTTP/2 upstream sends one response, with the frames that the test gives it.
async fn stream_gateway(
    settings: &str,
    content_type: &'static str,
) -> (Gateway, mpsc::Sender<Frame<Bytes>>) {
    let (sender, receiver) = mpsc::channel(1);
    let receiver = Mutex::new(Some(receiver));
    let upstream = Server::start(move |_| {
        let mut receiver = receiver.lock().take().unwrap();
        let frames = futures_util::stream::poll_fn(move |cx| {
            receiver
                .poll_recv(cx)
                .map(|frame| frame.map(Ok::<_, Infallible>))
        });
        let response = http::Response::builder().header("content-type", content_type);
        async { response.body(StreamBody::new(frames).boxed()).unwrap() }
    });
    let yaml = with_filters(&format!("[compress: {{ {settings} }}]"));
    let yaml = yaml.replace("endpoints:", "http: h2\nendpoints:");
    let gateway = Gateway::start_with(ProxyOptions::default(), upstream.await, &yaml).await;
    (gateway, sender)
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn the_guide_example_compresses_with_each_encoding() {
    let (gateway, document) = (document_gateway().await, document());
    for encoding in ENCODINGS {
        let mut received = 0;
        for protocol in [Protocol::Http1, Protocol::Http2] {
            let accept = format!("*;q=0.1, {encoding};q=0.5");
            let reply = gateway
                .get(protocol, "/", &[("accept-encoding", &accept)])
                .await;
            assert_eq!(reply.header("content-encoding"), encoding);
            assert_eq!(reply.header("vary"), "Accept-Encoding");
            assert!(reply.body.len() < document.len() / 4);
            assert!(decode(encoding, &reply.body) == document);
            received += reply.body.len();
        }
        let bytes = |name| {
            gateway
                .proxy
                .metric(name, &format!("encoding=\"{encoding}\"")) as usize
        };
        assert_eq!(
            bytes("skein_compress_input_bytes_total"),
            2 * document.len()
        );
        assert_eq!(bytes("skein_compress_output_bytes_total"), received);
    }
    assert_eq!(gateway.results("compress", "compressed"), 6);
    gateway
        .proxy
        .wait_for_metric("skein_compress_active_responses", "", 0.0)
        .await;
}

#[tokio::test]
async fn grpc_calls_and_clients_without_an_encoding_get_the_original() {
    let gateway = document_gateway().await;
    let grpc = gateway
        .get(Protocol::Grpc, "/", &[("accept-encoding", "gzip")])
        .await;
    let plain = gateway.get(Protocol::Http1, "/", &[]).await;
    for reply in [&grpc, &plain] {
        assert_eq!(
            (reply.header("content-encoding"), reply.header("etag")),
            ("", "\"v1\"")
        );
        assert!(reply.body == document());
    }
    assert_eq!(plain.header("content-length"), plain.body.len().to_string());
    assert_eq!(plain.header("vary"), "Accept-Encoding");
}

#[tokio::test]
async fn get_head_and_304_agree_on_vary_and_etag() {
    let gateway = document_gateway().await;
    for protocol in [Protocol::Http1, Protocol::Http2] {
        for (request, status, encoding) in [
            (http::Request::get("/"), 200, "zstd"),
            (http::Request::head("/"), 200, ""),
            (
                http::Request::get("/").header("if-none-match", "W/\"v1-skein\""),
                304,
                "",
            ),
        ] {
            let request = request.header("accept-encoding", "zstd").body(body(""));
            let reply = gateway.send(protocol, request.unwrap()).await;
            assert_eq!(
                (reply.status, reply.header("content-encoding")),
                (status, encoding)
            );
            assert_eq!(reply.header("etag"), "W/\"v1-skein\"");
            assert_eq!(reply.header("vary"), "Accept-Encoding");
        }
    }
}

#[tokio::test]
async fn a_direct_response_is_compressed() {
    let text = "skein ".repeat(100);
    let gateway = Gateway::start(&with_host(&format!(
        "filters: [compress: {{}}]\nroutes: [respond: {{ status: 200, body: '{text}' }}]"
    )))
    .await;
    for protocol in [Protocol::Http1, Protocol::Http2] {
        let reply = gateway
            .get(protocol, "/", &[("accept-encoding", "gzip")])
            .await;
        assert_eq!(reply.header("content-length"), reply.body.len().to_string());
        assert_eq!(decode("gzip", &reply.body), text.as_bytes());
    }
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn an_event_arrives_while_the_upstream_holds_back_the_next() {
    let compressed = ENCODINGS.map(|name| ("content_types: [text/event-stream]", name, Some(name)));
    for (settings, accepted, encoding) in compressed.into_iter().chain([("", "gzip", None)]) {
        for protocol in [Protocol::Http1, Protocol::Http2] {
            let (gateway, upstream) = stream_gateway(settings, "text/event-stream").await;
            let request = http::Request::get("/").header("accept-encoding", accepted);
            let mut response = gateway
                .open(protocol, request.body(body("")).unwrap())
                .await;
            let header = response.headers().get("content-encoding");
            assert_eq!(header.map(|it| it.to_str().unwrap()), encoding);
            let (mut sent, mut received) = (Vec::new(), Vec::new());
            for event in ["data: one\n\n", "data: two\n\n"] {
                upstream.send(Frame::data(event.into())).await.unwrap();
                sent.extend_from_slice(event.as_bytes());
                while decode(encoding.unwrap_or_default(), &received) != sent {
                    let frame = timeout(TIMEOUT, response.frame()).await.expect("the event");
                    received.extend_from_slice(frame.unwrap().unwrap().data_ref().unwrap());
                }
            }
        }
    }
}

#[tokio::test]
async fn trailers_survive_without_their_digests() {
    let (gateway, upstream) = stream_gateway("", "application/x-ndjson").await;
    let sending = async move {
        let mut trailers = HeaderMap::new();
        trailers.insert("x-rows", "1".parse().unwrap());
        trailers.insert("content-digest", "sha-256=:AA==:".parse().unwrap());
        upstream.send(Frame::data("{}\n".into())).await.unwrap();
        upstream.send(Frame::trailers(trailers)).await.unwrap();
    };
    let headers = [("accept-encoding", "br"), ("te", "trailers")];
    let (reply, ()) = tokio::join!(gateway.get(Protocol::Http2, "/", &headers), sending);
    assert_eq!(decode("br", &reply.body), b"{}\n");
    assert_eq!(reply.trailers.keys().collect::<Vec<_>>(), ["x-rows"]);
}
