//! The fields that concern one connection rather than the message (RFC 9110, 7.6.1).

use std::time::Duration;

use http::header::{self, CONNECTION};
use http::{HeaderMap, HeaderName, HeaderValue, Version};
use smallvec::SmallVec;

use super::message::RequestHead;

/// What a response announces about the client's connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ConnectionOption {
    /// It stays open, which is the default in HTTP/1.1.
    KeepAlive,
    /// It stays open, which an HTTP/1.0 client needs to see in a `Connection` header.
    KeepAliveHttp10,
    /// It is closed after this response.
    Close,
}

impl ConnectionOption {
    /// What the client asks for in `request`.
    pub(crate) fn requested_by(request: &RequestHead) -> Self {
        match request.version {
            Version::HTTP_10 if wants_keep_alive(&request.headers) => Self::KeepAliveHttp10,
            Version::HTTP_10 => Self::Close,
            _ if wants_close(&request.headers) => Self::Close,
            _ => Self::KeepAlive,
        }
    }
}

/// Whether a field applies to one hop only. `named` is from [`named_by_connection`].
pub(crate) fn is_hop_by_hop(name: &HeaderName, named: &[&str]) -> bool {
    matches!(
        *name,
        CONNECTION
            | header::TE
            | header::TRANSFER_ENCODING
            | header::UPGRADE
            | header::PROXY_AUTHENTICATE
            | header::PROXY_AUTHORIZATION
    ) || matches!(
        name.as_str(),
        "keep-alive" | "proxy-connection" | "http2-settings"
    ) || named
        .iter()
        .any(|token| token.eq_ignore_ascii_case(name.as_str()))
}

/// The field names that `Connection` lists, without the usual options.
pub(crate) fn named_by_connection(headers: &HeaderMap) -> SmallVec<[&str; 4]> {
    let mut named = SmallVec::new();
    tokens_except_keep_alive(headers)
        .filter(|token| !token.eq_ignore_ascii_case("close"))
        .filter(|token| !token.eq_ignore_ascii_case("keep-alive"))
        .for_each(|token| named.push(token));
    named
}

/// The tokens of all `Connection` fields, in their original case. Values that are not text are
/// skipped.
pub(crate) fn connection_tokens(headers: &HeaderMap) -> impl Iterator<Item = &str> {
    headers.get_all(CONNECTION).iter().flat_map(tokens)
}

/// Like [`connection_tokens`], but skips the common value `keep-alive` without splitting it.
fn tokens_except_keep_alive(headers: &HeaderMap) -> impl Iterator<Item = &str> {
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
fn wants_keep_alive(headers: &HeaderMap) -> bool {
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

/// Whether a client sent `TE: trailers`. Otherwise trailers are dropped (RFC 9110, 6.5.1).
pub(crate) fn wants_trailers(headers: &HeaderMap) -> bool {
    let mut values = headers.get_all(header::TE).iter();
    values.any(|value| accepts_trailers(value.as_bytes()))
}

/// Whether a value of `TE` lists `trailers`.
pub(crate) fn accepts_trailers(te: &[u8]) -> bool {
    te.split(|byte| *byte == b',')
        .any(|coding| coding.trim_ascii().eq_ignore_ascii_case(b"trailers"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn map(fields: &[(&'static str, &str)]) -> HeaderMap {
        let field = |(name, value): &(&'static str, &str)| {
            (HeaderName::from_static(name), value.parse().unwrap())
        };
        fields.iter().map(field).collect()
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
