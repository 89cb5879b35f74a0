//! The fuzz target for both bodies of a gRPC-Web call.

use bytes::Bytes;
use http::HeaderValue;
use http_head::HeaderList;

use super::media_type::{Format, MediaType};
use super::request_body::TextDecoder;
use super::response_body::ResponseEncoder;
use crate::api::body::BodyChunk;

/// No result depends on how a body is split, and the text format decodes to the binary one.
pub(crate) fn bodies(bytes: &[u8]) {
    let Some((size, body)) = bytes.split_first() else {
        return;
    };
    let (size, whole) = (usize::from(*size % 16) + 1, usize::MAX);
    assert_eq!(decode(body, size), decode(body, whole));
    let text = encode(Format::Text, body, size);
    assert_eq!(text, encode(Format::Text, body, whole));
    let decoded = text.and_then(|text| decode(&text, size));
    assert_eq!(decoded, encode(Format::Binary, body, size));

    if HeaderValue::from_bytes(body).is_ok()
        && let Some(parsed) = MediaType::parse(body)
    {
        let native = parsed.to_header(Format::Native);
        let format = MediaType::parse(native.as_bytes()).map(|it| it.format);
        assert_eq!(format, Some(Format::Native));
    }
}

/// Decodes a request that arrives in chunks of `size` bytes.
pub(super) fn decode(text: &[u8], size: usize) -> Option<Vec<u8>> {
    let (mut decoder, mut output) = (TextDecoder::default(), Vec::new());
    for chunk in text.chunks(size) {
        output.extend(decoder.decode(chunk, false)?);
    }
    output.extend(decoder.decode(b"", true)?);
    Some(output)
}

/// Encodes a successful response that arrives in chunks of `size` bytes.
pub(super) fn encode(format: Format, body: &[u8], size: usize) -> Option<Vec<u8>> {
    let mut trailers = HeaderList::new();
    trailers.insert("grpc-status", "0");
    let chunks = body.chunks(size).map(|data| BodyChunk {
        data: Bytes::copy_from_slice(data),
        ..BodyChunk::default()
    });
    let last = BodyChunk {
        data: Bytes::new(),
        is_last: true,
        trailers: Some(trailers),
    };
    let (mut encoder, mut output) = (ResponseEncoder::new(format), Vec::new());
    for mut chunk in chunks.chain([last]) {
        encoder.encode(&mut chunk)?;
        output.extend_from_slice(&chunk.data);
    }
    Some(output)
}
