//! Which responses may be compressed, and how their headers change.

use http::header::{CACHE_CONTROL, CONTENT_ENCODING};
use http::{HeaderName, HeaderValue, StatusCode};
use http_head::{HeaderList, Token, Value};
use proxy_config::filter::compress::{Compress, Encoding};

use super::etag;
use crate::api::filter::Response;
use crate::headers::list_items;

/// Checksums of the body as the upstream sent it.
static DIGESTS: [HeaderName; 4] = [
    HeaderName::from_static("content-digest"),
    HeaderName::from_static("repr-digest"),
    HeaderName::from_static("digest"),
    HeaderName::from_static("content-md5"),
];

/// Whether the whole representation would be compressed for a client that accepts that.
pub(super) fn is_compressible(settings: &Compress, response: &Response<'_>) -> bool {
    let (status, headers) = (response.status, &*response.headers);
    if status.is_informational() || matches!(status.as_u16(), 204 | 205) {
        return false;
    }
    // A 304 rarely repeats the type and length. Assume that they qualify.
    let is_not_modified = status == StatusCode::NOT_MODIFIED;
    let content_type = headers.get(Token::ContentType).map(Value::as_bytes);
    let has_suitable_type = content_type.map_or(is_not_modified, |content_type| {
        // gRPC-Web, like gRPC, compresses each message itself.
        settings.compresses_type(content_type) && !content_type.starts_with(b"application/grpc")
    });
    let is_small = || content_length(headers).is_some_and(|length| length < settings.min_size);
    has_suitable_type
        && (is_not_modified || is_partial(response) || !is_small())
        && list_items(headers, &CONTENT_ENCODING).all(|it| it.eq_ignore_ascii_case(b"identity"))
        && !forbids_transform(headers)
}

/// Whether the body is a byte range, whose offsets refer to the uncompressed representation.
pub(super) fn is_partial(response: &Response<'_>) -> bool {
    response.status == StatusCode::PARTIAL_CONTENT
        || response.headers.contains_key(Token::ContentRange)
}

/// RFC 9111, 5.2.1.6 and 5.2.2.6.
pub(super) fn forbids_transform(headers: &HeaderList) -> bool {
    list_items(headers, &CACHE_CONTROL).any(|it| it.eq_ignore_ascii_case(b"no-transform"))
}

/// Sets `Content-Encoding`, and removes what holds only for the uncompressed bytes.
pub(super) fn mark_encoded(headers: &mut HeaderList, encoding: Encoding) {
    headers.insert(
        Token::ContentEncoding,
        HeaderValue::from_static(encoding.as_str()),
    );
    headers.remove(Token::ContentLength);
    headers.remove(Token::AcceptRanges);
    remove_digests(headers);
    etag::mark(headers);
}

pub(super) fn remove_digests(fields: &mut HeaderList) {
    for name in &DIGESTS {
        fields.remove(name);
    }
}

fn content_length(headers: &HeaderList) -> Option<u64> {
    headers
        .get(Token::ContentLength)?
        .to_str()
        .ok()?
        .parse()
        .ok()
}
