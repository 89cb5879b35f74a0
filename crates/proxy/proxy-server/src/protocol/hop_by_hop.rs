//! The fields that concern one connection rather than the message (RFC 9110, 7.6.1).

use std::time::Duration;

use http::Version;
use http_head::{Field, HeaderList, Token, TokenSet, Value};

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
    #[inline(always)]
    pub(crate) fn requested_by(request: &RequestHead) -> Self {
        match request.version {
            Version::HTTP_10 if has_token(&request.headers, "keep-alive") => Self::KeepAliveHttp10,
            Version::HTTP_10 => Self::Close,
            _ if wants_close(&request.headers) => Self::Close,
            _ => Self::KeepAlive,
        }
    }
}

/// The fields that apply to one hop, even if `Connection` does not list them.
pub(crate) const HOP_BY_HOP: TokenSet = TokenSet::of(&[
    Token::Connection,
    Token::Http2Settings,
    Token::KeepAlive,
    Token::ProxyAuthenticate,
    Token::ProxyAuthorization,
    Token::ProxyConnection,
    Token::Te,
    Token::TransferEncoding,
    Token::Upgrade,
]);

/// Whether a field applies to one hop only. `named` is from [`named_by_connection`].
#[inline]
pub(crate) fn is_hop_by_hop(field: Field<'_>, named: &[&str]) -> bool {
    HOP_BY_HOP.contains(field.token()) || named.iter().any(|name| field.name() == name)
}

/// The field names that `Connection` lists, without the usual options.
#[inline(always)]
pub(crate) fn named_by_connection(headers: &HeaderList) -> Vec<&str> {
    let is_name =
        |it: &&str| !it.eq_ignore_ascii_case("close") && !it.eq_ignore_ascii_case("keep-alive");
    match has_options(headers) {
        true => connection_tokens(headers).filter(is_name).collect(),
        false => Vec::new(),
    }
}

/// The tokens of all `Connection` fields, in their original case. Values that are not text are
/// skipped.
pub(crate) fn connection_tokens(headers: &HeaderList) -> impl Iterator<Item = &str> {
    headers.get_all(Token::Connection).flat_map(tokens)
}

/// The protocols in `Upgrade`, in order of preference.
pub(crate) fn upgrade_protocols(headers: &HeaderList) -> impl Iterator<Item = &str> {
    let values = headers.get_all(Token::Upgrade);
    values
        .filter_map(|value| value.to_str().ok())
        .flat_map(|value| value.split(','))
        .map(str::trim)
}

/// The same, if the request asks for an upgrade (RFC 9110, 7.8).
#[inline(always)]
pub(crate) fn upgrade_offers(
    headers: &HeaderList,
    version: Version,
) -> Option<impl Iterator<Item = &str>> {
    let is_requested = headers.contains_key(Token::Upgrade)
        && version != Version::HTTP_10
        && has_token(headers, "upgrade");
    is_requested.then(|| upgrade_protocols(headers))
}

/// Whether `Connection` has any value but the common `keep-alive`.
#[inline(always)]
pub(crate) fn has_options(headers: &HeaderList) -> bool {
    headers
        .get_all(Token::Connection)
        .any(|value| value != "keep-alive")
}

fn tokens(value: Value<'_>) -> impl Iterator<Item = &str> {
    let tokens = value.to_str().unwrap_or_default().split(',');
    tokens.map(str::trim).filter(|token| !token.is_empty())
}

/// Whether the sender closes the connection after this message.
#[inline(always)]
pub(crate) fn wants_close(headers: &HeaderList) -> bool {
    has_options(headers) && has_token(headers, "close")
}

#[inline(never)]
fn has_token(headers: &HeaderList, wanted: &str) -> bool {
    connection_tokens(headers).any(|token| token.eq_ignore_ascii_case(wanted))
}

/// How long the sender keeps an idle connection open, by `Keep-Alive: timeout=SECONDS`.
pub(crate) fn keep_alive_timeout(headers: &HeaderList) -> Option<Duration> {
    headers.get(Token::KeepAlive)?;
    let parameters = headers.get_all(Token::KeepAlive).flat_map(tokens);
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
#[inline(always)]
pub(crate) fn wants_trailers(headers: &HeaderList) -> bool {
    let mut values = headers.get_all(Token::Te);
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

    fn map(fields: &[(&'static str, &str)]) -> HeaderList {
        let field = |(name, value): &(&'static str, &str)| {
            (*name, value.parse::<http::HeaderValue>().unwrap())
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
        assert!(wants_close(&headers) && has_token(&headers, "keep-alive"));
        assert_eq!(connection_tokens(&headers).count(), 3);
        assert!(!wants_close(&map(&[("connection", "closed")])));
    }
}
