//! Evaluates preconditions and `Range`, in the order of RFC 9110, 13.2.2.

use std::ops::Range;
use std::time::SystemTime;

use http::header::{IF_MATCH, IF_NONE_MATCH, IF_RANGE, IF_UNMODIFIED_SINCE};
use http::{HeaderName, HeaderValue, Method, StatusCode};
use http_head::{HeaderList, Token, Value};
use http_range_header::{RangeUnsatisfiableError, parse_range_header};
use proxy_filters::list_items;

use crate::files::node::Representation;

/// The status of the response, and the bytes that it describes.
pub(super) fn evaluate(
    method: &Method,
    headers: &HeaderList,
    file: &Representation,
) -> (StatusCode, Range<u64>) {
    let etag = file.etag.as_ref().map(HeaderValue::as_bytes);
    // A file's tag has no comma, so splitting another at one does no harm.
    let lists = |name: HeaderName, weak: &[u8]| {
        let is_match =
            |tag: &[u8]| tag == b"*" || Some(tag.strip_prefix(weak).unwrap_or(tag)) == etag;
        headers
            .contains_key(&name)
            .then(|| list_items(headers, &name).any(is_match))
    };
    let is_unmodified = || Some(file.modified? <= date(headers.get(IF_UNMODIFIED_SINCE)?)?);
    // As in nginx, only the same date counts, because a rollback brings back an older file.
    let has_same_date = || Some(file.modified? == date(headers.get(Token::IfModifiedSince)?)?);
    if lists(IF_MATCH, b"").or_else(is_unmodified) == Some(false) {
        return (StatusCode::PRECONDITION_FAILED, 0..0);
    }
    if lists(IF_NONE_MATCH, b"W/").or_else(has_same_date) == Some(true) {
        return (StatusCode::NOT_MODIFIED, 0..0);
    }
    let is_current = |value: Value<'_>| {
        Some(value.as_bytes()) == etag || date(value).is_some_and(|it| Some(it) == file.modified)
    };
    let ranges = (headers.get(Token::Range))
        .filter(|_| {
            method == Method::GET && file.size > 0 && headers.get(IF_RANGE).is_none_or(is_current)
        })
        .and_then(|value| parse_range_header(value.to_str().ok()?).ok())
        .map(|ranges| ranges.validate(file.size));
    match ranges.as_ref().map(|it| it.as_deref()) {
        Some(Ok([only])) => (StatusCode::PARTIAL_CONTENT, *only.start()..only.end() + 1),
        Some(Err(RangeUnsatisfiableError::Unsatisfiable)) => {
            (StatusCode::RANGE_NOT_SATISFIABLE, 0..0)
        }
        // Malformed ranges, and several of them, may be ignored (RFC 9110, 14.2).
        _ => (StatusCode::OK, 0..file.size),
    }
}

fn date(value: Value<'_>) -> Option<SystemTime> {
    httpdate::parse_http_date(value.to_str().ok()?).ok()
}
