//! Fuzz targets for the parsers of downstream and upstream input, run by `fuzz/`.
//!
//! Each target checks invariants and panics if one is violated. This module is not in release
//! builds.

use bytes::{Bytes, BytesMut};
use http::{Method, Version};
use http_head::HeaderList;
use proxy_config::EscapedSlashes;
use proxy_config::compiled::UrlRules;

use crate::downstream::http2::fuzz::{requests, responses};
use crate::health_check::fuzz_status;
use crate::http::{check_client_identity, check_target_round_trip};
use crate::net::client_hello::ClientHelloParser;
use crate::net::proxy_protocol::{ProxyHeader, parse_header};
use crate::protocol::http1::{
    BodyDecoder, HeadLimits, LineEnds, parse_request, parse_response, request_framing,
    response_framing, take_head, write_chunk_end, write_chunk_start, write_trailers,
};
use crate::protocol::message::{BodyError, FIELDS_MAX, Framing, RequestHead, ResponseHead, Step};
use crate::protocol::trailers::MessageKind;

type FuzzFn = fn(&[u8]);

/// The fuzz targets, by name.
pub const TARGETS: &[(&str, FuzzFn)] = &[
    ("http1_request", check_request),
    ("http1_response", check_response),
    ("http1_chunks", check_chunks),
    ("http2_frames", check_frames),
    ("http2_answers", responses),
    ("proxy_protocol", check_proxy_header),
    ("client_hello", check_client_hello),
    ("client_identity", check_client_identity),
    ("probe_answer", fuzz_status),
];

const HEAD_BYTES_MAX: usize = 4096;

/// Feeds `bytes` in pieces of `piece` bytes. Returns the first head and the number of bytes
/// consumed.
fn head(bytes: &[u8], piece: usize, line_ends: LineEnds) -> Option<(Bytes, usize)> {
    let limits = HeadLimits {
        bytes_max: HEAD_BYTES_MAX,
        line_ends,
    };
    let (mut buffer, mut scanned, mut arrived) = (BytesMut::new(), 0, 0);
    for piece in bytes.chunks(piece) {
        buffer.extend_from_slice(piece);
        arrived += piece.len();
        if let Some(head) = take_head(&mut buffer, &mut scanned, limits).ok()? {
            return Some((head, arrived - buffer.len()));
        }
        assert!(
            buffer.len() <= HEAD_BYTES_MAX,
            "the parser buffers without a limit"
        );
    }
    None
}

/// A request parses the same for any fragmentation, and again after it has been serialised.
fn check_request(bytes: &[u8]) {
    let whole = head(bytes, HEAD_BYTES_MAX, LineEnds::Strict);
    assert_eq!(whole, head(bytes, 7, LineEnds::Strict));
    let Some((bytes, _)) = whole else { return };
    let mut head = RequestHead::default();
    if parse_request(&bytes, &mut head).is_err() {
        return;
    }
    for escaped_slashes in [
        EscapedSlashes::Refuse,
        EscapedSlashes::Keep,
        EscapedSlashes::Decode,
    ] {
        for lenient in [false, true] {
            check_target_round_trip(
                &head,
                UrlRules {
                    escaped_slashes,
                    lenient,
                },
            );
        }
    }
    let again = reparse(&head, head.version);
    assert_eq!(request_framing(&head), request_framing(&again));
}

/// Serialises a head, parses it as an HTTP/1 upstream would, and checks that nothing changed.
fn reparse(head: &RequestHead, version: Version) -> RequestHead {
    let first = format!("{} {} {version:?}\r\n", head.method, head.target());
    let mut again = RequestHead::default();
    parse_request(&serialize(&first, &head.headers), &mut again).expect("the head parsed before");
    assert_eq!(
        (&head.method, &head.target, &head.headers),
        (&again.method, &again.target, &again.headers)
    );
    again
}

/// Every request accepted over HTTP/2 has the same meaning when it is forwarded over HTTP/1.1.
fn check_frames(bytes: &[u8]) {
    requests(bytes, |head| {
        reparse(head, Version::HTTP_11);
    });
}

/// A response parses the same for any fragmentation, and again after it has been serialised.
fn check_response(bytes: &[u8]) {
    let whole = head(bytes, HEAD_BYTES_MAX, LineEnds::Lenient);
    assert_eq!(whole, head(bytes, 7, LineEnds::Lenient));
    let Some((bytes, _)) = whole else { return };
    let mut head = ResponseHead::default();
    if parse_response(&bytes, FIELDS_MAX, &mut head).is_err() {
        return;
    }
    let first = format!("{:?} {}\r\n", head.version, head.status.as_str());
    let mut again = ResponseHead::default();
    parse_response(&serialize(&first, &head.headers), FIELDS_MAX, &mut again)
        .expect("the head parsed before");
    assert_eq!(head.headers, again.headers);
    for method in [Method::GET, Method::HEAD] {
        let framings = [&head, &again].map(|head| response_framing(&method, head));
        assert_eq!(framings[0], framings[1]);
    }
}

fn serialize(first: &str, headers: &HeaderList) -> Bytes {
    let mut out = first.as_bytes().to_vec();
    for (name, value) in headers {
        let field = [name.as_str().as_bytes(), b": ", value.as_bytes(), b"\r\n"];
        out.extend(field.concat());
    }
    out.extend_from_slice(b"\r\n");
    out.into()
}

/// A chunked body's data, its trailers, and the number of bytes after it.
type DecodedBody = (Vec<u8>, Option<HeaderList>, usize);

fn body(
    bytes: &[u8],
    piece: usize,
    new: fn(Framing) -> BodyDecoder,
) -> Result<DecodedBody, BodyError> {
    let mut decoder = new(Framing::Chunked);
    let (mut buffer, mut data, mut arrived) = (BytesMut::new(), Vec::new(), 0);
    loop {
        match decoder.step(&mut buffer)? {
            Step::Data(count) => data.extend_from_slice(&decoder.take(&mut buffer, count)),
            Step::End => {
                let rest = buffer.len() + bytes.len() - arrived;
                return Ok((data, decoder.take_trailers(), rest));
            }
            Step::Pending if arrived == bytes.len() => decoder.at_eof()?,
            Step::Pending => {
                let end = bytes.len().min(arrived + piece);
                buffer.extend_from_slice(&bytes[arrived..end]);
                arrived = end;
            }
        }
    }
}

/// A chunked body decodes the same for any fragmentation, and again after it has been encoded.
fn check_chunks(bytes: &[u8]) {
    check_chunks_with(bytes, BodyDecoder::new);
    check_chunks_with(bytes, BodyDecoder::lenient);
}

fn check_chunks_with(bytes: &[u8], new: fn(Framing) -> BodyDecoder) {
    let whole = body(bytes, bytes.len().max(1), new);
    let cut = body(bytes, 3, new);
    assert_eq!(whole.is_ok(), cut.is_ok(), "{whole:?} {cut:?}");
    let (Ok(whole), Ok(cut)) = (whole, cut) else {
        return;
    };
    assert_eq!(whole, cut);
    let (data, trailers, _) = whole;
    let mut out = Vec::new();
    if !data.is_empty() {
        write_chunk_start(&mut out, data.len());
        out.extend_from_slice(&data);
        write_chunk_end(&mut out);
    }
    write_trailers(&mut out, trailers, MessageKind::Request);
    let (again, _, rest) =
        body(&out, out.len(), BodyDecoder::new).expect("the encoder's output is valid");
    assert_eq!((again, rest), (data, 0));
}

/// Once the PROXY header parser has a result, more input does not change it.
fn check_proxy_header(bytes: &[u8]) {
    let results = (0..=bytes.len()).map(|length| parse_header(&bytes[..length]));
    let first = results
        .enumerate()
        .find(|(_, result)| *result != ProxyHeader::Partial);
    match first {
        Some((_, first)) => assert_eq!(first, parse_header(bytes)),
        None => assert!(
            bytes.len() < 16 + 65_535,
            "the parser buffers without a limit"
        ),
    }
}

/// Once the ClientHello parser has a result, more input does not change it.
fn check_client_hello(bytes: &[u8]) {
    let mut reader = ClientHelloParser::default();
    let mut results = (0..=bytes.len()).map(|length| reader.parse(&bytes[..length]));
    let first = results
        .find(|result| *result != Ok(None))
        .unwrap_or(Ok(None));
    assert_eq!(first, ClientHelloParser::default().parse(bytes));
    if let Ok(Some(hello)) = first {
        hello.offers("h2");
    }
}

#[test]
fn replays_the_fuzz_corpus() {
    testkit::replay_seeds(TARGETS);
}
