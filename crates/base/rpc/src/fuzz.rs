//! Fuzz targets for the connection preamble and gzip requests, run from `fuzz/`.
//!
//! A target panics when its property does not hold. Not part of the product.

use bytes::Bytes;
use futures_util::{FutureExt, stream};
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use tokio::io::ReadBuf;
use tonic::body::Body;
use tonic::codegen::http::HeaderValue;
use tonic::{Code, Status};

use crate::connection::preamble::{Preamble, Protocols};
use crate::framing::PREFIX_BYTES;
use crate::{Call, decompressed};

type Feed = fn(&[u8]);

/// The fuzz targets, by name.
pub const TARGETS: &[(&str, Feed)] = &[("connection_opening", preamble), ("grpc_gzip", gzip)];

/// The output has the length of the input and does not depend on the chunk size.
fn preamble(bytes: &[u8]) {
    let Some((&chunk, bytes)) = bytes.split_first() else {
        return;
    };
    for protocols in [Protocols::Http2, Protocols::Http1Or2] {
        let whole = forwarded(protocols, bytes, bytes.len());
        assert_eq!(whole, forwarded(protocols, bytes, usize::from(chunk)));
        assert_eq!(whole.0.len(), bytes.len());
    }
}

/// The output for chunks of this size, and whether a protocol mismatch was detected.
fn forwarded(protocols: Protocols, bytes: &[u8], chunk: usize) -> (Vec<u8>, bool) {
    let mut preamble = Preamble::new(protocols);
    let mut passed = Vec::new();
    for chunk in bytes.chunks(chunk.max(1)).chain([&[][..]]) {
        preamble.feed(chunk);
        let mut space = vec![0; bytes.len() + 1];
        let mut buffer = ReadBuf::new(&mut space);
        preamble.drain_into(&mut buffer);
        passed.extend_from_slice(buffer.filled());
    }
    assert!(preamble.is_done());
    (passed, preamble.is_mismatch())
}

/// Decompression does not depend on the chunk size, and no message exceeds the limit.
fn gzip(bytes: &[u8]) {
    if let Some((&chunk, bytes)) = bytes.split_first() {
        assert_eq!(
            plain_messages(bytes, bytes.len()),
            plain_messages(bytes, usize::from(chunk))
        );
    }
}

fn plain_messages(bytes: &[u8], chunk: usize) -> Vec<Result<Bytes, Code>> {
    const LIMIT: usize = 4096;
    let chunks = bytes.chunks(chunk.max(1)).map(Bytes::copy_from_slice);
    let frames: Vec<Result<_, Status>> = chunks.map(Frame::data).map(Ok).collect();
    let mut call = Call::new(Body::new(StreamBody::new(stream::iter(frames))));
    let encoding = HeaderValue::from_static("gzip");
    call.headers_mut().insert("grpc-encoding", encoding);
    let mut body = decompressed(call, LIMIT).into_body();
    let mut messages = Vec::new();
    while messages.last().is_none_or(Result::is_ok)
        && let Some(frame) = body.frame().now_or_never().expect("all has arrived")
    {
        let message = frame.map(|frame| frame.into_data().expect("there are no trailers"));
        assert!(message.iter().all(|it| it.len() <= PREFIX_BYTES + LIMIT));
        messages.push(message.map_err(|status| status.code()));
    }
    messages
}

#[test]
fn fuzz_seeds_still_pass() {
    testkit::replay_seeds(TARGETS);
}
