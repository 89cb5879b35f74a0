//! Determines where an HTTP/1 body ends, from `Content-Length` and `Transfer-Encoding` (RFC 9112,
//! 6).
//!
//! For requests this is stricter than the RFC: anything that two parsers could read differently is
//! rejected.

use std::time::Duration;

use http::header::{CONNECTION, CONTENT_LENGTH, TRANSFER_ENCODING};
use http::{HeaderMap, HeaderName, HeaderValue, Method, Version};

use super::head::{HeadError, RequestHead, ResponseHead};

/// How the end of a body is marked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Framing {
    /// There is no body.
    Empty,
    /// A known length, at least 1.
    Length(u64),
    /// An unknown length: chunks in HTTP/1.1, frames in HTTP/2.
    Chunked,
    /// The connection closes (responses only).
    UntilClose,
}

impl Framing {
    fn from_length(length: u64) -> Self {
        match length {
            0 => Self::Empty,
            length => Self::Length(length),
        }
    }
}

/// The framing of a request.
pub(crate) fn request_framing(head: &RequestHead) -> Result<Framing, HeadError> {
    let headers = &head.headers;
    let has_transfer_encoding = headers.contains_key(TRANSFER_ENCODING);
    let has_length = headers.contains_key(CONTENT_LENGTH);
    if !has_transfer_encoding && !has_length {
        return Ok(Framing::Empty);
    }
    if has_transfer_encoding && has_length {
        return Err(HeadError::Malformed(
            "both content-length and transfer-encoding are present",
        ));
    }
    if has_transfer_encoding {
        if head.version == Version::HTTP_10 {
            return Err(HeadError::Malformed("transfer-encoding requires HTTP/1.1"));
        }
        return check_request_coding(headers).map(|()| Framing::Chunked);
    }
    let mut values = headers.get_all(CONTENT_LENGTH).iter();
    let length = values
        .next()
        .and_then(|value| parse_length(value.as_bytes()));
    match (length, values.next()) {
        (Some(length), None) => Ok(Framing::from_length(length)),
        _ => Err(HeadError::Malformed("content-length is malformed")),
    }
}

/// The framing of a response to `method`. If it has both `Content-Length` and `Transfer-Encoding`,
/// the latter wins, and the caller must not reuse the connection.
pub(crate) fn response_framing(method: &Method, head: &ResponseHead) -> Result<Framing, HeadError> {
    let status = head.status.as_u16();
    if method == Method::HEAD || status < 200 || matches!(status, 204 | 304) {
        return Ok(Framing::Empty);
    }
    let headers = &head.headers;
    if is_chunked(headers)? {
        return Ok(Framing::Chunked);
    }
    let mut lengths = list(headers, &CONTENT_LENGTH).map(parse_length);
    // Some servers repeat the field; identical values are unambiguous (RFC 9112, 6.3).
    match lengths.next() {
        None => Ok(Framing::UntilClose),
        Some(Some(first)) if lengths.all(|other| other == Some(first)) => {
            Ok(Framing::from_length(first))
        }
        Some(_) => Err(HeadError::Malformed("content-length is malformed")),
    }
}

/// Whether a response is chunked. Gateways repeat the header without chunking twice, and old
/// servers send `identity`; browsers accept both.
fn is_chunked(headers: &HeaderMap) -> Result<bool, HeadError> {
    let mut chunked = false;
    for coding in list(headers, &TRANSFER_ENCODING) {
        if coding.eq_ignore_ascii_case(b"chunked") {
            chunked = true;
        } else if !coding.eq_ignore_ascii_case(b"identity") {
            return Err(HeadError::TransferCoding);
        }
    }
    Ok(chunked)
}

/// The comma-separated elements of all fields of this name.
fn list<'a>(headers: &'a HeaderMap, name: &HeaderName) -> impl Iterator<Item = &'a [u8]> + use<'a> {
    let values = headers.get_all(name).into_iter();
    let elements = values.flat_map(|value| value.as_bytes().split(|byte| *byte == b','));
    elements.map(<[u8]>::trim_ascii)
}

/// Accepts only a single `chunked`.
fn check_request_coding(headers: &HeaderMap) -> Result<(), HeadError> {
    let mut values = headers.get_all(TRANSFER_ENCODING).iter();
    let first = values.next().map_or(&b""[..], |value| value.as_bytes());
    if values.next().is_some() || first.is_empty() {
        return Err(HeadError::Malformed("transfer-encoding is malformed"));
    }
    if first.eq_ignore_ascii_case(b"chunked") {
        return Ok(());
    }
    // The proxy would have to decode any coding that precedes a final `chunked`.
    let mut codings = first.rsplit(|byte| *byte == b',').map(<[u8]>::trim_ascii);
    if codings
        .next()
        .is_some_and(|last| last.eq_ignore_ascii_case(b"chunked"))
    {
        Err(HeadError::TransferCoding)
    } else {
        Err(HeadError::Malformed("transfer-encoding is not chunked"))
    }
}

/// Whether a `Content-Length` value is safe to forward.
pub(crate) fn is_valid_length(value: &[u8]) -> bool {
    parse_length(value).is_some()
}

/// Digits only: no sign, no space, no list.
fn parse_length(value: &[u8]) -> Option<u64> {
    if value.is_empty() || value.len() > 19 || !value.iter().all(u8::is_ascii_digit) {
        return None;
    }
    // Nineteen digits fit.
    Some(
        value
            .iter()
            .fold(0, |sum, digit| sum * 10 + u64::from(digit - b'0')),
    )
}

/// The tokens of all `Connection` fields, in their original case. Values that are not text are
/// skipped.
pub(crate) fn connection_tokens(headers: &HeaderMap) -> impl Iterator<Item = &str> {
    headers.get_all(CONNECTION).iter().flat_map(tokens)
}

/// Like [`connection_tokens`], but skips the common value `keep-alive` without splitting it.
pub(crate) fn tokens_except_keep_alive(headers: &HeaderMap) -> impl Iterator<Item = &str> {
    let values = headers.get_all(CONNECTION).iter();
    values
        .filter(|value| *value != "keep-alive")
        .flat_map(tokens)
}

fn tokens(value: &HeaderValue) -> impl Iterator<Item = &str> {
    let tokens = value.to_str().unwrap_or_default().split(',');
    tokens.map(str::trim).filter(|token| !token.is_empty())
}

/// Whether the sender closes the connection after this message.
pub(crate) fn wants_close(headers: &HeaderMap) -> bool {
    tokens_except_keep_alive(headers).any(|token| token.eq_ignore_ascii_case("close"))
}

/// Whether an HTTP/1.0 sender asks to keep the connection.
pub(crate) fn wants_keep_alive(headers: &HeaderMap) -> bool {
    connection_tokens(headers).any(|token| token.eq_ignore_ascii_case("keep-alive"))
}

/// How long the sender keeps an idle connection open, by `Keep-Alive: timeout=SECONDS`.
pub(crate) fn keep_alive_timeout(headers: &HeaderMap) -> Option<Duration> {
    static KEEP_ALIVE: HeaderName = HeaderName::from_static("keep-alive");
    let parameters = headers.get_all(&KEEP_ALIVE).iter().flat_map(tokens);
    let parameters = parameters.flat_map(|parameter| parameter.split(';'));
    let timeouts = parameters.filter_map(|parameter| {
        let (name, value) = parameter.split_once('=')?;
        let seconds = value.trim().trim_matches('"').parse().ok()?;
        let timeout = Duration::try_from_secs_f64(seconds).ok()?;
        name.trim()
            .eq_ignore_ascii_case("timeout")
            .then_some(timeout)
    });
    timeouts.min()
}

#[cfg(test)]
mod tests {
    use http::StatusCode;

    use super::*;

    fn map(fields: &[(&'static str, &str)]) -> HeaderMap {
        let field = |(name, value): &(&'static str, &str)| {
            (HeaderName::from_static(name), value.parse().unwrap())
        };
        fields.iter().map(field).collect()
    }

    fn of_request(version: Version, fields: &[(&'static str, &str)]) -> Result<Framing, HeadError> {
        request_framing(&RequestHead {
            version,
            headers: map(fields),
            ..RequestHead::default()
        })
    }

    #[test]
    fn rejects_request_smuggling_framings() {
        for fields in [
            &[("content-length", "5"), ("transfer-encoding", "chunked")][..],
            &[("transfer-encoding", "chunked"), ("content-length", "5")],
            &[("content-length", "5"), ("content-length", "6")],
            &[("content-length", "5"), ("content-length", "5")],
            &[("content-length", "5, 5")],
            &[("content-length", "+5")],
            &[("content-length", "-5")],
            &[("content-length", "0x5")],
            &[("content-length", "5 5")],
            &[("content-length", "")],
            &[("content-length", "99999999999999999999")],
            &[("transfer-encoding", "chunked, identity")],
            &[("transfer-encoding", "xchunked")],
            &[
                ("transfer-encoding", "chunked"),
                ("transfer-encoding", "chunked"),
            ],
            &[("transfer-encoding", "")],
        ] {
            let refused = of_request(Version::HTTP_11, fields);
            assert!(
                matches!(refused, Err(HeadError::Malformed(_))),
                "{fields:?}"
            );
        }
        assert_eq!(
            of_request(Version::HTTP_11, &[("transfer-encoding", "gzip, chunked")]),
            Err(HeadError::TransferCoding)
        );
        let old = of_request(Version::HTTP_10, &[("transfer-encoding", "chunked")]);
        assert!(matches!(old, Err(HeadError::Malformed(_))));
    }

    #[test]
    fn request_framing_is_length_chunked_or_empty() {
        for (fields, expected) in [
            (&[][..], Framing::Empty),
            (&[("content-length", "0")], Framing::Empty),
            (&[("content-length", "007")], Framing::Length(7)),
            (&[("transfer-encoding", "Chunked")], Framing::Chunked),
        ] {
            assert_eq!(of_request(Version::HTTP_11, fields), Ok(expected));
        }
    }

    #[test]
    fn response_framing_depends_on_method_and_status_first() {
        let of = |method: Method, status: u16, fields: &[(&'static str, &str)]| {
            response_framing(
                &method,
                &ResponseHead {
                    status: StatusCode::from_u16(status).unwrap(),
                    headers: map(fields),
                    ..ResponseHead::default()
                },
            )
        };
        let sized = [("content-length", "5")];
        assert_eq!(of(Method::GET, 200, &sized), Ok(Framing::Length(5)));
        assert_eq!(of(Method::HEAD, 200, &sized), Ok(Framing::Empty));
        assert_eq!(of(Method::GET, 304, &sized), Ok(Framing::Empty));
        assert_eq!(of(Method::GET, 204, &sized), Ok(Framing::Empty));
        assert_eq!(of(Method::GET, 200, &[]), Ok(Framing::UntilClose));
        let twice = [("content-length", "5"), ("content-length", "5")];
        assert_eq!(of(Method::GET, 200, &twice), Ok(Framing::Length(5)));
        let both = [("content-length", "5"), ("transfer-encoding", "chunked")];
        assert_eq!(of(Method::GET, 200, &both), Ok(Framing::Chunked));
        let differing = [("content-length", "5"), ("content-length", "6")];
        assert!(of(Method::GET, 200, &differing).is_err());
    }

    #[test]
    fn parses_keep_alive_timeouts_as_servers_write_them() {
        for (value, millis) in [
            ("timeout=5", Some(5000)),
            ("max=100, Timeout = \"2\"", Some(2000)),
            ("timeout=0.5; max=3", Some(500)),
            ("timeout=9, timeout=0", Some(0)),
            ("max=5", None),
            ("timeout=-1", None),
            ("timeout=inf", None),
        ] {
            let found = keep_alive_timeout(&map(&[("keep-alive", value)]));
            assert_eq!(found, millis.map(Duration::from_millis), "{value}");
        }
    }

    #[test]
    fn connection_is_a_list_of_tokens() {
        let headers = map(&[("connection", "Keep-Alive, x-a"), ("connection", " CLOSE ")]);
        assert!(wants_close(&headers) && wants_keep_alive(&headers));
        assert_eq!(connection_tokens(&headers).count(), 3);
        assert!(!wants_close(&map(&[("connection", "closed")])));
    }
}
