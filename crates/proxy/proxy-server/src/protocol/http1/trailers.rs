//! Parses and writes the trailers of a chunked body.

use bytes::{Buf, BytesMut};
use http_head::{HeaderList, LineEnds};

use super::head::{HeadLimits, take_head};
use super::repair;
use crate::protocol::message::BodyError;
use crate::protocol::trailers::{MessageKind, without_forbidden};

pub(crate) const TRAILER_BYTES_MAX: usize = 16 * 1024;
const TRAILER_FIELDS_MAX: usize = 32;
const RESPONSE_TRAILER_FIELDS_MAX: usize = 128;

/// Splits the trailers and their empty line off the front of `buffer`. Returns `None` if they are
/// incomplete, and `Some(None)` if there are none.
pub(crate) fn parse_trailers(
    buffer: &mut BytesMut,
    line_ends: LineEnds,
) -> Result<Option<Option<HeaderList>>, BodyError> {
    if line_ends == LineEnds::Lenient && buffer.starts_with(b"\n") {
        buffer.advance(1);
        return Ok(Some(None));
    }
    if !b"\r\n".starts_with(&buffer[..buffer.len().min(2)]) {
        return parse_fields(buffer, line_ends);
    }
    if buffer.len() < 2 {
        return Ok(None);
    }
    buffer.advance(2);
    Ok(Some(None))
}

fn parse_fields(
    buffer: &mut BytesMut,
    line_ends: LineEnds,
) -> Result<Option<Option<HeaderList>>, BodyError> {
    const MALFORMED: BodyError = BodyError::Malformed("the trailers are malformed");
    let limits = HeadLimits {
        bytes_max: TRAILER_BYTES_MAX,
        line_ends,
    };
    // Trailers are rare and small, so the search may restart after each read. Starting at offset 1
    // keeps `take_head` from skipping empty lines; the first byte is not a line end.
    let Some(bytes) = take_head(buffer, &mut 1, limits).map_err(|_| MALFORMED)? else {
        return Ok(None);
    };
    let (bytes, fields_max) = match line_ends {
        LineEnds::Strict => (bytes, TRAILER_FIELDS_MAX),
        LineEnds::Lenient => (repair::trailers(&bytes), RESPONSE_TRAILER_FIELDS_MAX),
    };
    let mut trailers = HeaderList::new();
    match trailers.parse(&bytes, line_ends, fields_max) {
        Ok(len) if len == bytes.len() => Ok(Some((!trailers.is_empty()).then_some(trailers))),
        _ => Err(MALFORMED),
    }
}

/// Writes the last chunk, the allowed trailers, and the empty line.
pub(crate) fn write_trailers(out: &mut Vec<u8>, trailers: Option<HeaderList>, kind: MessageKind) {
    out.extend_from_slice(b"0\r\n");
    if let Some(trailers) = trailers {
        without_forbidden(trailers, kind).write_lines(out, |_| true);
    }
    out.extend_from_slice(b"\r\n");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn drops_trailers_that_would_change_the_message() {
        let mut buffer = BytesMut::from(
            "x-sum: 1\r\nHost: evil\r\ncontent-length: 9\r\nX-Forwarded-For: 1.1.1.1\r\n\
             x-forwarded-proto: https\r\nforwarded: for=1.1.1.1\r\nx-request-id: a\r\n\
             x_forwarded_for: 1.1.1.1\r\nx-envoy-original-path: /\r\nContent-Type: a\r\ncontent_type: a\r\nx_sum: 2\r\n\r\nnext",
        );
        let trailers = parse_trailers(&mut buffer, LineEnds::Strict)
            .unwrap()
            .unwrap();
        assert_eq!(&buffer[..], b"next");
        let mut out = Vec::new();
        write_trailers(&mut out, trailers, MessageKind::Request);
        assert_eq!(out, b"0\r\nx-sum: 1\r\nx_sum: 2\r\n\r\n");
    }

    #[test]
    fn only_a_response_survives_a_trailer_with_an_invalid_name() {
        let parse = |lines: &str, line_ends| {
            let mut buffer = BytesMut::from(format!("{lines}\r\n\r\n").as_str());
            parse_trailers(&mut buffer, line_ends).map(Option::unwrap)
        };
        for line in ["x a: b", "x\"a: b", "é: b", "a : b", " a: b", ": b\r\n c"] {
            assert!(parse(line, LineEnds::Strict).is_err(), "{line:?}");
            assert_eq!(parse(line, LineEnds::Lenient).unwrap(), None, "{line:?}");
            let trailers = parse(&format!("{line}\r\nx-sum: 1"), LineEnds::Lenient).unwrap();
            let mut out = Vec::new();
            write_trailers(&mut out, trailers, MessageKind::Request);
            assert_eq!(out, b"0\r\nx-sum: 1\r\n\r\n", "{line:?}");
        }
        for line in ["HTTP/1.1 200 OK", "HTTP/1.1 500 Error: x", "x a: b\rc: d"] {
            assert!(parse(line, LineEnds::Lenient).is_err(), "{line:?}");
        }
    }

    #[test]
    fn trailers_have_limits() {
        let mut long = BytesMut::from(&vec![b'a'; TRAILER_BYTES_MAX + 1][..]);
        assert!(parse_trailers(&mut long, LineEnds::Strict).is_err());
        let many = format!("{}\r\n", "a: b\r\n".repeat(TRAILER_FIELDS_MAX + 1));
        assert!(parse_trailers(&mut BytesMut::from(&many[..]), LineEnds::Strict).is_err());
    }
}
