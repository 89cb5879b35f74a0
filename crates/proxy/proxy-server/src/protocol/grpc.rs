//! The parts of gRPC that concern a proxy: recognising calls, `grpc-timeout`, `grpc-status` and
//! trailers-only responses.
//!
//! HTTP statuses map to gRPC codes as in Envoy, which agrees with gRPC's `http-grpc-status-mapping`
//! wherever both define a code. Messages are never inspected.

use std::time::Duration;

use http::{HeaderValue, StatusCode, Version};
use http_head::{HeaderList, Token};
use percent_encoding::{AsciiSet, CONTROLS, percent_encode};

use super::fields::FieldSink as _;
use super::message::RequestHead;

/// `grpc-message` is truncated to this length, because clients accept only a few KiB of metadata.
const MESSAGE_BYTES_MAX: usize = 1024;
/// What `grpc-message` escapes, besides everything outside of ASCII.
const ESCAPED_IN_MESSAGES: &AsciiSet = &CONTROLS.add(b'%');

/// The status code for a service that cannot be reached at the moment.
pub(crate) const UNAVAILABLE: u16 = 14;
/// The status code for a call whose deadline has passed.
pub(crate) const DEADLINE_EXCEEDED: u16 = 4;

/// Whether a request is a gRPC call. gRPC needs trailers, so only HTTP/2 counts.
pub(crate) fn is_call(head: &RequestHead) -> bool {
    head.version >= Version::HTTP_2 && is_grpc(&head.headers)
}

/// Matches `application/grpc` with an optional message encoding, but not gRPC-Web.
fn is_grpc(headers: &HeaderList) -> bool {
    let kind = headers.get(Token::ContentType);
    let kind = kind.and_then(|kind| kind.as_bytes().strip_prefix(b"application/grpc"));
    kind.is_some_and(|rest| matches!(rest.first(), None | Some(b'+' | b';')))
}

/// The call's `grpc-timeout`: up to eight digits and a unit.
pub(crate) fn timeout(headers: &HeaderList) -> Option<Duration> {
    let value = headers.get(Token::GrpcTimeout)?.to_str().ok()?;
    let (digits, unit) = value.split_at_checked(value.len().checked_sub(1)?)?;
    if !(1..=8).contains(&digits.len()) || !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    let number: u64 = digits.parse().ok()?;
    Some(match unit {
        "H" => Duration::from_secs(number * 3600),
        "M" => Duration::from_secs(number * 60),
        "S" => Duration::from_secs(number),
        "m" => Duration::from_millis(number),
        "u" => Duration::from_micros(number),
        "n" => Duration::from_nanos(number),
        _ => return None,
    })
}

/// The `grpc-status` in trailers, or in the head of a trailers-only response.
pub(crate) fn status(headers: &HeaderList) -> Option<u16> {
    headers.get(Token::GrpcStatus)?.to_str().ok()?.parse().ok()
}

/// The HTTP status that outlier detection counts for a gRPC response. A trailers-only response
/// carries its error beside a 200. Only UNAVAILABLE is counted, because a client can provoke any
/// other code.
pub(crate) fn effective_status(status: u16, headers: &HeaderList) -> u16 {
    match self::status(headers) {
        Some(UNAVAILABLE) => 503,
        _ => status,
    }
}

/// The trailers that end a call with an error.
pub(crate) fn error_trailers(code: u16, message: &str) -> HeaderList {
    let mut trailers = HeaderList::new();
    add_status(&mut trailers, code, message.as_bytes());
    trailers
}

/// Turns the headers of an HTTP response into those of a trailers-only gRPC response.
pub(crate) fn make_trailers_only(headers: &mut HeaderList, code: u16, message: &[u8]) {
    headers.remove(Token::ContentLength);
    headers.insert(
        Token::ContentType,
        HeaderValue::from_static("application/grpc"),
    );
    add_status(
        headers,
        code,
        &message[..message.len().min(MESSAGE_BYTES_MAX)],
    );
}

fn add_status(out: &mut HeaderList, code: u16, message: &[u8]) {
    out.add("grpc-status", code.to_string().as_bytes());
    if !message.is_empty() {
        let encoded = percent_encode(message, ESCAPED_IN_MESSAGES).to_string();
        out.add("grpc-message", encoded.as_bytes());
    }
}

/// The gRPC status code that corresponds to an HTTP status.
pub(crate) fn code_for_status(status: StatusCode) -> u16 {
    match status.as_u16() {
        400 => 13,
        401 => 16,
        403 => 7,
        404 => 12,
        429 | 502..=504 => 14,
        _ => 2,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn header(name: &'static str, value: &str) -> HeaderList {
        let mut map = HeaderList::new();
        map.insert(name, value.parse::<HeaderValue>().unwrap());
        map
    }

    #[test]
    fn calls_are_recognised_by_content_type() {
        let is = |kind| is_grpc(&header("content-type", kind));
        assert!(is("application/grpc") && is("application/grpc+proto"));
        assert!(is("application/grpc; charset=utf-8"));
        assert!(
            !is("application/grpc-web") && !is("application/json") && !is_grpc(&HeaderList::new())
        );
    }

    #[test]
    fn parses_grpc_timeout() {
        for (text, millis) in [
            ("1H", Some(3_600_000)),
            ("2M", Some(120_000)),
            ("3S", Some(3000)),
            ("99999999m", Some(99_999_999)),
            ("5000u", Some(5)),
            ("6000000n", Some(6)),
            ("0m", Some(0)),
            ("123456789m", None),
            ("m", None),
            ("", None),
            ("1", None),
            ("-1S", None),
            ("1s", None),
            ("1 S", None),
        ] {
            let read = timeout(&header("grpc-timeout", text));
            assert_eq!(read, millis.map(Duration::from_millis), "{text:?}");
        }
    }

    #[test]
    fn only_unavailable_counts_against_an_endpoint() {
        let effective = |code: &str| effective_status(200, &header("grpc-status", code));
        assert_eq!(["0", "2", "4", "12", "13"].map(effective), [200; 5]);
        assert_eq!(effective("14"), 503);
        assert_eq!(effective_status(502, &HeaderList::new()), 502);
    }

    #[test]
    fn body_becomes_the_grpc_message() {
        let mut out = header("content-length", "9");
        make_trailers_only(
            &mut out,
            code_for_status(StatusCode::FORBIDDEN),
            "5 % für\n".as_bytes(),
        );
        assert_eq!(status(&out), Some(7));
        assert_eq!(&out["grpc-message"], "5 %25 f%C3%BCr%0A");
        assert!(!out.contains_key("content-length"));
        let mut out = HeaderList::new();
        make_trailers_only(&mut out, code_for_status(StatusCode::FOUND), b"");
        assert_eq!(status(&out), Some(2));
        assert!(!out.contains_key("grpc-message"));
    }

    #[test]
    fn statuses_map_to_codes_as_in_envoy() {
        let mapped = [400, 401, 403, 404, 429, 502, 503, 504, 408, 431, 500];
        let codes = mapped.map(|status| code_for_status(StatusCode::from_u16(status).unwrap()));
        assert_eq!(codes, [13, 16, 7, 12, 14, 14, 14, 14, 2, 2, 2]);
    }
}
