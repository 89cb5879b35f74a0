//! Finds and parses HTTP/1 request and response heads, and enforces their limits.

use std::mem::MaybeUninit;

use bytes::{Buf, Bytes, BytesMut};
use http::{Method, StatusCode, Version};

use super::repair;
use crate::protocol::hop_by_hop::{connection_tokens, has_options};
use crate::protocol::message::{FIELDS_MAX, HeadError, RequestHead, ResponseHead, check_target};

/// The limit of tokens in a request's `Connection` fields.
const CONNECTION_TOKENS_MAX: usize = 32;

const MALFORMED_NAME: HeadError = HeadError::Malformed("a header name is malformed");

/// The limits for finding a head.
#[derive(Debug, Clone, Copy)]
pub(crate) struct HeadLimits {
    /// The size limit, including the final empty line.
    pub(crate) bytes_max: usize,
    /// Which line ends are accepted.
    pub(crate) line_ends: LineEnds,
}

/// Which line ends a head may have.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LineEnds {
    /// Only CR LF. For requests, which may be hostile.
    Strict,
    /// Also a bare LF, which old upstreams send.
    Lenient,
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
#[inline]
pub(crate) fn find_head(
    buffer: &mut BytesMut,
    scanned: &mut usize,
    limits: HeadLimits,
) -> Result<Option<usize>, HeadError> {
    if buffer.is_empty() {
        return Ok(None);
    }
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
    parse_request_within(bytes, FIELDS_MAX, head)
}

/// Parses a complete head into `head`, reusing its memory.
pub(crate) fn parse_request_within(
    bytes: &[u8],
    fields_max: usize,
    head: &mut RequestHead,
) -> Result<(), HeadError> {
    let (mut inline, mut allocated) = ([const { MaybeUninit::uninit() }; FIELDS_MAX], Vec::new());
    let fields = field_slots(bytes, fields_max, &mut inline, &mut allocated);
    let mut parsed = httparse::Request::new(&mut []);
    let status = parsed
        .parse_with_uninit_headers(bytes, fields)
        .map_err(|error| head_error(error, "the request line is malformed"))?;
    if status != httparse::Status::Complete(bytes.len()) {
        return Err(HeadError::Malformed("the header section is malformed"));
    }
    let (Some(method), Some(target), Some(version)) = (parsed.method, parsed.path, parsed.version)
    else {
        return Err(HeadError::Malformed("the request line is malformed"));
    };
    check_target(target)?;
    head.method = Method::from_bytes(method.as_bytes())
        .map_err(|_| HeadError::Malformed("the method is malformed"))?;
    head.target.clear();
    head.target.push_str(target);
    head.raw.clear();
    head.raw.extend_from_slice(bytes);
    head.version = version_of(version);
    head.headers
        .load(bytes, parsed.headers)
        .ok_or(MALFORMED_NAME)?;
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
    Ok(())
}

/// Parses a complete head into `head`, reusing its memory.
pub(crate) fn parse_response(
    bytes: &[u8],
    fields_max: usize,
    head: &mut ResponseHead,
) -> Result<(), HeadError> {
    let mut config = httparse::ParserConfig::default();
    config.allow_multiple_spaces_in_response_status_delimiters(true);
    head.is_repaired = false;
    match parse_response_as(&config, bytes, fields_max, head) {
        Err(error @ (HeadError::Malformed(_) | HeadError::Version)) => {
            let repaired = repair::response_head(bytes).ok_or(error)?;
            // A proxy removes these spaces (RFC 9112, 5.1).
            config.allow_spaces_after_header_name_in_responses(true);
            head.is_repaired = true;
            parse_response_as(&config, &repaired, fields_max, head)
        }
        parsed => parsed,
    }
}

fn parse_response_as(
    config: &httparse::ParserConfig,
    bytes: &[u8],
    fields_max: usize,
    head: &mut ResponseHead,
) -> Result<(), HeadError> {
    let (mut inline, mut allocated) = ([const { MaybeUninit::uninit() }; FIELDS_MAX], Vec::new());
    let fields = field_slots(bytes, fields_max, &mut inline, &mut allocated);
    let mut parsed = httparse::Response::new(&mut []);
    let status = config
        .parse_response_with_uninit_headers(&mut parsed, bytes, fields)
        .map_err(|error| head_error(error, "the status line is malformed"))?;
    if status != httparse::Status::Complete(bytes.len()) {
        return Err(HeadError::Malformed("the header section is malformed"));
    }
    let (Some(code), Some(version)) = (parsed.code, parsed.version) else {
        return Err(HeadError::Malformed("the status line is malformed"));
    };
    head.status = StatusCode::from_u16(code)
        .map_err(|_| HeadError::Malformed("the status code is out of range"))?;
    let reason = parsed.reason.unwrap_or_default();
    head.reason = (Some(reason) != head.status.canonical_reason()).then(|| reason.into());
    head.version = version_of(version);
    head.headers
        .load(bytes, parsed.headers)
        .ok_or(MALFORMED_NAME)
}

/// Memory for the fields of `head`. Ordinary heads stay off the heap, however high the limit is.
#[inline]
fn field_slots<'a, T: Copy>(
    head: &[u8],
    fields_max: usize,
    inline: &'a mut [MaybeUninit<T>; FIELDS_MAX],
    allocated: &'a mut Vec<MaybeUninit<T>>,
) -> &'a mut [MaybeUninit<T>] {
    // A field takes at least three bytes.
    let mut count = fields_max.min(head.len() / 3);
    if count > FIELDS_MAX {
        count = count.min(memchr::memchr_iter(b'\n', head).count());
    }
    inline.get_mut(..count).unwrap_or_else(|| {
        allocated.resize(count, MaybeUninit::uninit());
        allocated
    })
}

/// `httparse` accepts only these two versions.
fn version_of(minor: u8) -> Version {
    if minor == 0 {
        Version::HTTP_10
    } else {
        Version::HTTP_11
    }
}

fn head_error(error: httparse::Error, first_line: &'static str) -> HeadError {
    match error {
        httparse::Error::TooManyHeaders => HeadError::TooLarge,
        httparse::Error::Version => HeadError::Version,
        httparse::Error::HeaderName => MALFORMED_NAME,
        httparse::Error::HeaderValue => HeadError::Malformed("a header value is malformed"),
        httparse::Error::NewLine => HeadError::Malformed("a line end is malformed"),
        httparse::Error::Status | httparse::Error::Token => HeadError::Malformed(first_line),
    }
}

#[cfg(test)]
mod tests {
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
