//! Tests of header handling and of the encoders. `proxy-server` tests real responses.

use std::future::poll_fn;
use std::io::Read;
use std::task::{Context, Poll, Waker};

use http_head::HeaderList;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::*;
use crate::api::body::BodyChunk;
use crate::testing::{TestRequest, compile_filter, worker_without_clusters};

type Headers<'a> = &'a [(&'a str, &'a str)];

const JSON: (&str, &str) = ("content-type", "application/json; charset=utf-8");
const GZIP: (&str, &str) = ("accept-encoding", "gzip");
const ETAG: (&str, &str) = ("etag", "\"v1\"");

fn filter(settings: &str) -> Rc<dyn Filter> {
    let config = compile_filter(&format!("compress: {{ {settings} }}"), "");
    let factory = crate::start(&config, &NodeContext::default());
    factory
        .unwrap()
        .unwrap()
        .for_worker(&worker_without_clusters())
}

fn get(headers: Headers<'_>) -> TestRequest {
    TestRequest::new(Method::GET, "/", headers)
}

/// What the filter made of a response head.
struct Filtered {
    headers: HeaderList,
    body: Option<Box<dyn BodyFilter>>,
}

fn respond(filter: &dyn Filter, request: &TestRequest, status: u16, head: Headers<'_>) -> Filtered {
    let mut headers = get(head).headers;
    let mut response = Response {
        status: StatusCode::from_u16(status).unwrap(),
        headers: &mut headers,
        endpoint: None,
        has_body: !matches!(status, 101 | 204 | 304),
    };
    let filter = filter.for_request().unwrap();
    let request = &mut TestRequest {
        method: request.method.clone(),
        headers: request.headers.clone(),
        is_grpc: request.is_grpc,
        ..get(&[])
    };
    filter.on_request(request);
    filter.on_response(request, &mut response);
    let body = match response.has_body {
        true => filter.response_body(request, &mut response),
        false => None,
    };
    Filtered { headers, body }
}

fn body_filter(filter: &dyn Filter, encoding: Encoding) -> Box<dyn BodyFilter> {
    let request = get(&[("accept-encoding", encoding.as_str())]);
    respond(filter, &request, 200, &[JSON]).body.unwrap()
}

/// Returns what can be decoded, and whether the stream is complete.
fn decode(encoding: Encoding, data: &[u8]) -> (Vec<u8>, bool) {
    let mut decoder: Box<dyn Read> = match encoding {
        Encoding::Zstd => Box::new(zstd::Decoder::new(data).unwrap()),
        Encoding::Brotli => Box::new(brotli::Decompressor::new(data, 4096)),
        Encoding::Gzip => Box::new(flate2::read::GzDecoder::new(data)),
    };
    let mut decoded = vec![0; 1 << 20];
    let mut length = 0;
    let is_complete = loop {
        match decoder.read(&mut decoded[length..]) {
            Ok(0) => break true,
            Ok(count) => length += count,
            Err(_) => break false,
        }
    };
    decoded.truncate(length);
    (decoded, is_complete)
}

#[test]
fn headers_that_describe_the_original_bytes_are_changed() {
    let head = [
        JSON,
        ETAG,
        ("content-length", "256"),
        ("content-encoding", "identity"),
        ("accept-ranges", "bytes"),
        ("content-digest", "sha-256=:AA==:"),
        ("content-md5", "AA=="),
        ("vary", "Cookie"),
    ];
    let expected = [
        JSON,
        ("etag", "W/\"v1-skein\""),
        ("content-encoding", "gzip"),
        ("vary", "Cookie, Accept-Encoding"),
    ];
    let filtered = respond(&*filter(""), &get(&[GZIP]), 200, &head);
    assert_eq!(filtered.headers, get(&expected).headers);
}

#[test]
fn unsuitable_responses_are_left_alone() {
    let filter = filter("");
    for (status, head) in [
        (200, &[ETAG][..]),
        (200, &[("content-type", "image/png")]),
        (200, &[("content-type", "text/event-stream")]),
        (200, &[("content-type", "application/grpc-web+json")]),
        (200, &[JSON, ("content-length", "255")]),
        (200, &[JSON, ("content-encoding", "br")]),
        (200, &[JSON, ("cache-control", "public, No-Transform")]),
        (204, &[JSON, ETAG]),
        (101, &[JSON]),
        (304, &[ETAG, ("content-type", "image/png")]),
    ] {
        let filtered = respond(&*filter, &get(&[GZIP]), status, head);
        assert!(filtered.body.is_none(), "{head:?}");
        assert_eq!(filtered.headers, get(head).headers);
    }
}

#[test]
fn an_uncompressed_variant_gains_only_vary() {
    let filter = filter("");
    let range = ("content-range", "bytes 0-999/2000");
    for (request, status, head) in [
        (&[][..], 200, &[JSON, ETAG][..]),
        (
            &[GZIP, ("cache-control", "no-transform")],
            200,
            &[JSON, ETAG],
        ),
        (&[GZIP], 206, &[JSON, ETAG, ("content-length", "1")]),
        (&[GZIP], 200, &[JSON, ETAG, range]),
        (&[GZIP, ("if-none-match", "\"v1\"")], 304, &[ETAG]),
        (&[], 304, &[ETAG]),
    ] {
        let mut filtered = respond(&*filter, &get(request), status, head);
        assert!(filtered.body.is_none(), "{request:?} {head:?}");
        assert_eq!(&filtered.headers["vary"], "Accept-Encoding");
        filtered.headers.remove("vary");
        assert_eq!(filtered.headers, get(head).headers);
    }
}

#[test]
fn head_and_304_have_the_vary_and_etag_of_the_compressed_response() {
    let head = TestRequest::new(Method::HEAD, "/", &[GZIP]);
    let validation = get(&[GZIP, ("if-none-match", "W/\"v1-skein\"")]);
    for (request, status, head) in [(head, 200, &[JSON, ETAG][..]), (validation, 304, &[ETAG])] {
        let Filtered { headers, body } = respond(&*filter(""), &request, status, head);
        assert!(body.is_none() && !headers.contains_key("content-encoding"));
        assert_eq!(&headers["vary"], "Accept-Encoding");
        assert_eq!(&headers["etag"], "W/\"v1-skein\"");
    }
}

#[test]
fn a_304_has_the_tag_that_the_client_stored() {
    for tag in ["\"v1\"", "W/\"v1\"", "W/\"v1-skein\""] {
        for encoding in ["gzip", "identity"] {
            let request = get(&[("accept-encoding", encoding), ("if-none-match", tag)]);
            assert_eq!(
                &respond(&*filter(""), &request, 304, &[ETAG]).headers["etag"],
                tag
            );
        }
    }
}

#[test]
fn responses_beyond_max_active_are_not_compressed() {
    let filter = filter("max_active: 1");
    let next = || respond(&*filter, &get(&[GZIP]), 200, &[JSON]);
    let (first, second) = (next(), next());
    assert!(first.body.is_some() && second.body.is_none());
    assert!(!second.headers.contains_key("content-encoding"));
    drop(first);
    assert!(next().body.is_some());
}

#[test]
fn every_chunk_can_be_decoded_at_once() {
    let mut random = StdRng::seed_from_u64(31);
    let mut cx = Context::from_waker(Waker::noop());
    let levels = ["", "gzip: 1, br: 1, zstd: 1", "gzip: 9, br: 6, zstd: 12"];
    for filter in levels.map(|levels| filter(&format!("levels: {{ {levels} }}"))) {
        for encoding in Encoding::ALL {
            for sizes in [&[0][..], &[700], &[1, 0, 40_000, 17, 0]] {
                let mut body = body_filter(&*filter, encoding);
                let (mut input, mut output) = (Vec::new(), Vec::new());
                for (index, size) in sizes.iter().enumerate() {
                    let data: Vec<u8> = (0..*size).map(|_| random.random()).collect();
                    input.extend_from_slice(&data);
                    let mut chunk = BodyChunk {
                        data: data.into(),
                        is_last: index == sizes.len() - 1,
                        trailers: None,
                    };
                    let polled = body.poll_chunk(&mut cx, &mut chunk);
                    assert!(matches!(polled, Poll::Ready(Ok(()))));
                    output.extend_from_slice(&chunk.data);
                    let (decoded, is_complete) = decode(encoding, &output);
                    assert!(decoded == input, "{encoding}, chunk {index} of {sizes:?}");
                    assert_eq!(is_complete, chunk.is_last, "{encoding}");
                }
            }
        }
    }
}

#[tokio::test]
async fn a_large_chunk_yields_to_other_tasks() {
    let input = b"0123456789abcdef".repeat(40 * 1024);
    let mut body = body_filter(&*filter(""), Encoding::Zstd);
    let mut chunk = BodyChunk {
        data: input.clone().into(),
        is_last: true,
        trailers: None,
    };
    let mut polls = 0;
    let compressing = poll_fn(|cx| {
        polls += 1;
        body.poll_chunk(cx, &mut chunk)
    });
    compressing.await.unwrap();
    assert!(polls >= 5, "640 KiB took {polls} polls");
    assert!(decode(Encoding::Zstd, &chunk.data) == (input, true));
}
