//! Finds and parses HTTP/1 request and response heads, and enforces their limits.

use bytes::{Buf, Bytes, BytesMut};
use http_head::{LineEnds, ParseError, request_line, status_line};

use super::repair;
use crate::protocol::hop_by_hop::{connection_tokens, has_options};
use crate::protocol::message::{FIELDS_MAX, HeadError, RequestHead, ResponseHead, check_target};

/// The limit of tokens in a request's `Connection` fields.
const CONNECTION_TOKENS_MAX: usize = 32;

/// The limits for finding a head.
#[derive(Debug, Clone, Copy)]
pub(crate) struct HeadLimits {
    /// The size limit, including the final empty line.
    pub(crate) bytes_max: usize,
    /// Which line ends are accepted.
    pub(crate) line_ends: LineEnds,
}

/// Removes a head from the front of `buffer` with `parse`, which is told whether its input is one complete
/// head, and returns the length. False if more bytes are needed. `scanned` is as for [`find_head`].
#[inline]
pub(crate) fn receive_head(
    buffer: &mut BytesMut,
    scanned: &mut usize,
    limits: HeadLimits,
    mut parse: impl FnMut(&[u8], bool) -> Result<usize, HeadError>,
) -> Result<bool, HeadError> {
    if buffer.is_empty() {
        return Ok(false);
    }
    // Most heads arrive whole. For the others an error means nothing until their end is known.
    let whole =
        (*scanned == 0).then(|| parse(&buffer[..buffer.len().min(limits.bytes_max)], false));
    let len = match whole {
        Some(Ok(len)) => len,
        _ => match find_head(buffer, scanned, limits)? {
            Some(len) => parse(&buffer[..len], true)?,
            None => return Ok(false),
        },
    };
    match len == buffer.len() {
        true => buffer.clear(),
        false => buffer.advance(len),
    }
    Ok(true)
}

/// Like [`find_head`], but splits the head off.
pub(crate) fn take_head(
    buffer: &mut BytesMut,
    scanned: &mut usize,
    limits: HeadLimits,
) -> Result<Option<Bytes>, HeadError> {
    Ok(find_head(buffer, scanned, limits)?.map(|len| buffer.split_to(len).freeze()))
}

/// The length of the complete head at the front of `buffer`, or `None` if more bytes are needed.
///
/// `scanned` carries the search position between calls, so that a head in many small reads costs no
/// more than one in a single read. It must start at 0 for each head.
fn find_head(
    buffer: &mut BytesMut,
    scanned: &mut usize,
    limits: HeadLimits,
) -> Result<Option<usize>, HeadError> {
    if *scanned == 0 {
        // Empty lines before a message are skipped (RFC 9112, 2.2).
        let empty = buffer.iter().take_while(|b| matches!(b, b'\r' | b'\n'));
        let empty = empty.count();
        buffer.advance(empty);
    }
    let found = find_end(buffer, *scanned, limits.line_ends)?;
    let len = found.unwrap_or(buffer.len());
    if len > limits.bytes_max {
        return Err(HeadError::TooLarge);
    }
    if found.is_none() {
        // The terminator may span two reads: "
        // \r" may already be in the buffer.
        *scanned = buffer.len().saturating_sub(2);
        return Ok(None);
    }
    *scanned = 0;
    Ok(found)
}

/// The length of the head including its empty line, searching from `from`.
fn find_end(buffer: &[u8], from: usize, ends: LineEnds) -> Result<Option<usize>, HeadError> {
    for at in memchr::memchr_iter(b'\n', &buffer[from..]) {
        let at = from + at;
        let bare = at == 0 || buffer[at - 1] != b'\r';
        if bare && ends == LineEnds::Strict {
            return Err(HeadError::Malformed(
                "a line ends without a carriage return",
            ));
        }
        match &buffer[at + 1..] {
            [b'\r', b'\n', ..] => return Ok(Some(at + 3)),
            [b'\n', ..] if ends == LineEnds::Lenient => return Ok(Some(at + 2)),
            _ => {}
        }
    }
    Ok(None)
}

/// [`parse_request_within`] the edge's limit of fields.
pub(crate) fn parse_request(bytes: &[u8], head: &mut RequestHead) -> Result<(), HeadError> {
    parse_request_within(bytes, FIELDS_MAX, head).map(drop)
}

/// Parses the head at the start of `bytes` into `head`, reusing its memory. Returns its length.
pub(crate) fn parse_request_within(
    bytes: &[u8],
    fields_max: usize,
    head: &mut RequestHead,
) -> Result<usize, HeadError> {
    let invalid = |error| head_error(error, "the request line is malformed");
    let mut rest = bytes;
    let (method, target, version) = request_line(&mut rest).map_err(invalid)?;
    check_target(target)?;
    let len = bytes.len() - rest.len()
        + head
            .headers
            .parse(rest, LineEnds::Strict, fields_max)
            .map_err(invalid)?;
    (head.method, head.version) = (method, version);
    head.target.clear();
    head.target.push_str(target);
    head.raw.clear();
    head.raw.extend_from_slice(&bytes[..len]);
    // Every field is compared with every token, so their number must be bounded.
    if has_options(&head.headers)
        && connection_tokens(&head.headers)
            .nth(CONNECTION_TOKENS_MAX)
            .is_some()
    {
        return Err(HeadError::Malformed(
            "the connection header lists too many fields",
        ));
    }
    Ok(len)
}

/// Parses one complete head into `head`, and repairs it if necessary. Returns its length.
pub(crate) fn parse_response(
    bytes: &[u8],
    fields_max: usize,
    head: &mut ResponseHead,
) -> Result<usize, HeadError> {
    match parse_regular_response(bytes, fields_max, head) {
        Err(error @ (HeadError::Malformed(_) | HeadError::Version)) => {
            let repaired = repair::response_head(bytes).ok_or(error)?;
            if parse_regular_response(&repaired, fields_max, head)? != repaired.len() {
                return Err(error);
            }
            head.is_repaired = true;
            Ok(bytes.len())
        }
        parsed => parsed,
    }
}

/// Parses the head at the start of `bytes` into `head`, reusing its memory. Returns its length.
pub(super) fn parse_regular_response(
    bytes: &[u8],
    fields_max: usize,
    head: &mut ResponseHead,
) -> Result<usize, HeadError> {
    let invalid = |error| head_error(error, "the status line is malformed");
    let mut rest = bytes;
    let (version, status, reason) = status_line(&mut rest).map_err(invalid)?;
    (head.version, head.status, head.is_repaired) = (version, status, false);
    let text = || {
        str::from_utf8(reason)
            .ok()
            .filter(|it| it.is_ascii())
            .unwrap_or_default()
            .into()
    };
    head.reason = (Some(reason) != status.canonical_reason().map(str::as_bytes)).then(text);
    Ok(bytes.len() - rest.len()
        + head
            .headers
            .parse(rest, LineEnds::Lenient, fields_max)
            .map_err(invalid)?)
}

fn head_error(error: ParseError, first_line: &'static str) -> HeadError {
    match error {
        ParseError::TooManyFields => HeadError::TooLarge,
        ParseError::Version => HeadError::Version,
        ParseError::Name => HeadError::Malformed("a header name is malformed"),
        ParseError::Value => HeadError::Malformed("a header value is malformed"),
        ParseError::FirstLine => HeadError::Malformed(first_line),
    }
}

#[cfg(test)]
mod tests {
    use http::Version;

    use super::*;
    use crate::protocol::message::PATH_BYTES_MAX;

    const STRICT: HeadLimits = HeadLimits {
        bytes_max: 1024,
        line_ends: LineEnds::Strict,
    };

    fn request(text: &str) -> Result<RequestHead, HeadError> {
        let mut buffer = BytesMut::from(text);
        let bytes = take_head(&mut buffer, &mut 0, STRICT)?.expect("the head is complete");
        let mut head = RequestHead::default();
        parse_request(&bytes, &mut head).map(|()| head)
    }

    #[test]
    fn finds_a_head_at_every_split() {
        let text = b"\r\nGET /a?b HTTP/1.1\r\nHost: x\r\nA: 1\r\nA: 2\r\n\r\nrest";
        for cut in 0..text.len() {
            let mut buffer = BytesMut::from(&text[..cut]);
            let mut scanned = 0;
            let mut found = take_head(&mut buffer, &mut scanned, STRICT).unwrap();
            if found.is_none() {
                buffer.extend_from_slice(&text[cut..]);
                found = take_head(&mut buffer, &mut scanned, STRICT).unwrap();
            }
            let mut head = RequestHead::default();
            parse_request(&found.unwrap(), &mut head).unwrap();
            assert_eq!(head.target(), "/a?b");
            assert_eq!(head.headers.get_all("a").count(), 2);
        }
    }

    #[test]
    fn limits_the_tokens_in_connection() {
        let parsed = |count: usize| {
            let names = vec!["a"; count].join(",");
            let bytes = Bytes::from(format!("GET / HTTP/1.1\r\nconnection: {names}\r\n\r\n"));
            parse_request(&bytes, &mut RequestHead::default())
        };
        assert!(parsed(CONNECTION_TOKENS_MAX).is_ok());
        assert!(parsed(CONNECTION_TOKENS_MAX + 1).is_err());
    }

    #[test]
    fn rejects_ambiguous_heads() {
        for text in [
            "GET / HTTP/1.1\nHost: x\r\n\r\n",
            "GET / HTTP/1.1\r\nHost: x\n\r\n",
            "GET / HTTP/1.1\r\nHost : x\r\n\r\n",
            "GET / HTTP/1.1\r\n Host: x\r\n\r\n",
            "GET / HTTP/1.1\r\nA: x\r\n folded\r\n\r\n",
            "GET / HTTP/1.1\r\nA: x\0\r\n\r\n",
            "GET /a\\b HTTP/1.1\r\nHost: x\r\n\r\n",
            "GET /a#b HTTP/1.1\r\nHost: x\r\n\r\n",
            "GET  / HTTP/1.1\r\nHost: x\r\n\r\n",
            "G(T / HTTP/1.1\r\nHost: x\r\n\r\n",
            "GET /\r\n\r\n",
        ] {
            let refused = request(text);
            assert!(matches!(refused, Err(HeadError::Malformed(_))), "{text:?}");
        }
        let preface = request("PRI * HTTP/2.0\r\n\r\n").unwrap_err();
        assert_eq!(preface, HeadError::Version);
    }

    #[test]
    fn enforces_size_field_and_target_limits() {
        let mut endless = BytesMut::from(&vec![b'a'; 1025][..]);
        let refused = take_head(&mut endless, &mut 0, STRICT);
        assert_eq!(refused, Err(HeadError::TooLarge));

        let generous = HeadLimits {
            bytes_max: 1 << 20,
            ..STRICT
        };
        let whole = |text: String| {
            let bytes = take_head(&mut BytesMut::from(&text[..]), &mut 0, generous);
            parse_request(&bytes.unwrap().unwrap(), &mut RequestHead::default())
        };
        let many = format!("GET / HTTP/1.1\r\n{}\r\n", "a: b\r\n".repeat(101));
        assert_eq!(whole(many), Err(HeadError::TooLarge));
        let long = "a".repeat(PATH_BYTES_MAX);
        let path = format!("GET /{long} HTTP/1.1\r\n\r\n");
        assert_eq!(whole(path), Err(HeadError::TargetTooLong));
        let query = format!("GET /?{long} HTTP/1.1\r\n\r\n");
        assert_eq!(whole(query), Ok(()));
    }

    #[test]
    fn a_response_keeps_its_reason_and_may_have_bare_line_feeds() {
        let lenient = HeadLimits {
            line_ends: LineEnds::Lenient,
            ..STRICT
        };
        let mut buffer = BytesMut::from("HTTP/1.0 299 Odd one\nA: b\n\nbody");
        let bytes = take_head(&mut buffer, &mut 0, lenient).unwrap().unwrap();
        let mut head = ResponseHead::default();
        parse_response(&bytes, FIELDS_MAX, &mut head).unwrap();
        assert_eq!(
            (head.status.as_u16(), head.reason()),
            (299, &b"Odd one"[..])
        );
        assert_eq!(
            (head.version, &buffer[..]),
            (Version::HTTP_10, &b"body"[..])
        );
    }
}
