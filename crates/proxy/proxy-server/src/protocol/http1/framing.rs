//! Determines where an HTTP/1 body ends, from `Content-Length` and `Transfer-Encoding` (RFC 9112,
//! 6).
//!
//! For requests this is stricter than the RFC: anything that two parsers could read differently is
//! rejected.

use http::{Method, Version};
use http_head::{HeaderList, Token};

use super::repair::without_leading_zeros;
use crate::protocol::message::{Framing, HeadError, RequestHead, ResponseHead, parse_length};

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
    let has_transfer_encoding = headers.contains_key(Token::TransferEncoding);
    let has_length = headers.contains_key(Token::ContentLength);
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
    let mut values = headers.get_all(Token::ContentLength);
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
#[inline(always)]
pub(crate) fn response_framing(method: &Method, head: &ResponseHead) -> Result<Framing, HeadError> {
    let status = head.status.as_u16();
    if method == Method::HEAD || status < 200 || matches!(status, 204 | 304) {
        return Ok(Framing::Empty);
    }
    let headers = &head.headers;
    if headers.contains_key(Token::TransferEncoding) && is_chunked(headers)? {
        return Ok(Framing::Chunked);
    }
    let mut values = headers.get_all(Token::ContentLength);
    match (
        values.next().and_then(|it| parse_length(it.as_bytes())),
        values.next(),
    ) {
        (Some(length), None) => Ok(Framing::from_length(length)),
        _ => irregular_length(headers),
    }
}

#[cold]
fn irregular_length(headers: &HeaderList) -> Result<Framing, HeadError> {
    let mut known = None;
    // Some servers repeat the field; identical values are unambiguous (RFC 9112, 6.3).
    list(headers, Token::ContentLength)
        .try_for_each(|text| {
            let length = parse_length(without_leading_zeros(text))?;
            (*known.get_or_insert(length) == length).then_some(())
        })
        .ok_or(HeadError::Malformed("content-length is malformed"))?;
    Ok(known.map_or(Framing::UntilClose, Framing::from_length))
}

/// Whether a response is chunked. Gateways repeat the header without chunking twice, and old
/// servers send `identity`; browsers accept both.
fn is_chunked(headers: &HeaderList) -> Result<bool, HeadError> {
    let mut chunked = false;
    for coding in list(headers, Token::TransferEncoding) {
        if coding.eq_ignore_ascii_case(b"chunked") {
            chunked = true;
        } else if !coding.is_empty() && !coding.eq_ignore_ascii_case(b"identity") {
            return Err(HeadError::TransferCoding);
        }
    }
    Ok(chunked)
}

/// The comma-separated elements of all fields of this name.
fn list(headers: &HeaderList, name: Token) -> impl Iterator<Item = &[u8]> {
    let values = headers.get_all(name);
    let elements = values.flat_map(|value| value.as_bytes().split(|byte| *byte == b','));
    elements.map(<[u8]>::trim_ascii)
}

/// Accepts only a single `chunked`.
fn check_request_coding(headers: &HeaderList) -> Result<(), HeadError> {
    let mut values = headers.get_all(Token::TransferEncoding);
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

#[cfg(test)]
mod tests {
    use http::StatusCode;

    use super::*;

    fn map(fields: &[(&'static str, &str)]) -> HeaderList {
        let field = |(name, value): &(&'static str, &str)| {
            (*name, value.parse::<http::HeaderValue>().unwrap())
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
}
