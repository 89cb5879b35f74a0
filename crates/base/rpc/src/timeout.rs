//! The client's timeout, from the `grpc-timeout` metadata.

use std::time::Duration;

use tonic::codegen::http::HeaderMap;

use crate::headers::header;

/// The gRPC metadata key that carries the client's timeout.
pub const TIMEOUT_HEADER: &str = "grpc-timeout";

/// The time available for a response if the client set a timeout: an eighth less than that timeout,
/// which leaves time for the response to reach the client.
pub fn response_timeout(headers: &HeaderMap) -> Option<Duration> {
    client_timeout(headers).map(|timeout| timeout - timeout / 8)
}

pub(crate) fn client_timeout(headers: &HeaderMap) -> Option<Duration> {
    parse_timeout(header(headers, TIMEOUT_HEADER)?.to_str().ok()?)
}

/// Parses a `grpc-timeout` value: up to eight digits and a unit.
fn parse_timeout(text: &str) -> Option<Duration> {
    let (digits, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    if digits.is_empty() || digits.len() > 8 || !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    let count: u64 = digits.parse().ok()?;
    match unit {
        "H" => Some(Duration::from_secs(count * 3600)),
        "M" => Some(Duration::from_secs(count * 60)),
        "S" => Some(Duration::from_secs(count)),
        "m" => Some(Duration::from_millis(count)),
        "u" => Some(Duration::from_micros(count)),
        "n" => Some(Duration::from_nanos(count)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_grpc_timeouts() {
        let parse = parse_timeout;
        assert_eq!(parse("5S"), Some(Duration::from_secs(5)));
        assert_eq!(parse("4999977u"), Some(Duration::from_micros(4_999_977)));
        assert_eq!(
            parse("99999999H"),
            Some(Duration::from_secs(359_999_996_400))
        );
        for bad in ["", "5", "S", "5s", "-5S", "123456789S", "5\u{e4}", "\u{e4}"] {
            assert_eq!(parse(bad), None, "{bad}");
        }
    }
}
