//! Selects the fields of an upstream's response that go to the client, in any HTTP version.

use http::Method;
use http_head::Token;

use super::fields::FieldSink;
use super::hop_by_hop::{ConnectionOption, is_hop_by_hop, named_by_connection};
use super::message::{Framing, ResponseHead, parse_length};
use crate::net::clock::WallClock;

/// How a response is delivered to the client.
#[derive(Debug)]
pub(crate) struct ResponseOptions<'a> {
    /// How the body is framed towards the client.
    pub(crate) framing: Framing,
    pub(crate) connection: ConnectionOption,
    /// Supplies `Date` if the response has none.
    pub(crate) clock: &'a mut WallClock,
}

/// Adds the fields of a response to `out`: the end-to-end ones, `Date` and the framing.
pub(crate) fn response_fields(
    out: &mut impl FieldSink,
    method: &Method,
    head: &ResponseHead,
    options: ResponseOptions<'_>,
) {
    let named = named_by_connection(&head.headers);
    // In a response to HEAD or in a 304, the length is that of the omitted body (RFC 9110, 8.6).
    let mut forwards_length =
        options.framing == Framing::Empty && (method == Method::HEAD || head.status == 304);
    let mut has_date = false;
    out.forward(&head.headers, |field| match field.token() {
        _ if is_hop_by_hop(field, &named) => false,
        Some(Token::ContentLength) => {
            forwards_length
                && parse_length(field.value().as_bytes()).is_some()
                && std::mem::take(&mut forwards_length)
        }
        token => {
            has_date |= token == Some(Token::Date);
            true
        }
    });
    if !has_date {
        out.add("date", options.clock.date().as_bytes());
    }
    out.add_framing(options.framing);
    if is_empty_body(method, head, options.framing)
        && head.headers.contains_key(Token::ContentLength)
    {
        out.add_framing(Framing::Length(0));
    }
}

/// Adds the end-to-end fields of an interim response to `out`.
pub(crate) fn interim_fields(out: &mut impl FieldSink, head: &ResponseHead) {
    let named = named_by_connection(&head.headers);
    out.forward(&head.headers, |field| {
        !is_hop_by_hop(field, &named) && field.token() != Some(Token::ContentLength)
    });
}

/// Whether a response could have a body, and has none.
pub(crate) fn is_empty_body(method: &Method, head: &ResponseHead, framing: Framing) -> bool {
    framing == Framing::Empty
        && method != Method::HEAD
        && !matches!(head.status.as_u16(), 204 | 304)
}
