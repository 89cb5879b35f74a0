//! What a proxy writes of a head: everything but the fields that are between two neighbours, then
//! its own.
//!
//! Owns hop-by-hop fields (RFC 9110, 7.6.1) and the framing that we choose. One pass over the
//! fields, straight into the bytes that are sent. Our own fields come last and cannot be named away
//! by a Connection header.

use http::{HeaderMap, HeaderName, Method, header};
use smallvec::SmallVec;

use super::upgrade::{Switching, Upgrade};
use crate::http::request::forwarded::{
    Vouched, X_FORWARDED_CLIENT_CERT, X_FORWARDED_FOR, X_FORWARDED_PROTO, X_REQUEST_ID,
};
use crate::http::request::target::Target;
use crate::net::clock::WallClock;
use crate::protocol::fields::FieldSink;
use crate::protocol::http1::{
    Framing, RequestHead, ResponseHead, is_valid_length, tokens_except_keep_alive,
};

/// What a rewritten path was before (Envoy's name).
const X_ORIGINAL_PATH: &str = "x-envoy-original-path";

/// What our request adds to the client's.
#[derive(Debug)]
pub(crate) struct Additions<'a> {
    pub(crate) target: &'a Target<'a>,
    /// What was asked for, where the route changes its path: the upstream is told that too.
    pub(crate) original: Option<&'a Target<'a>>,
    pub(crate) framing: Framing,
    /// The address of whom the request came from.
    pub(crate) peer: &'a str,
    /// What the request came by.
    pub(crate) scheme: &'static str,
    /// Whether the X-Forwarded-Proto that came along is believed.
    pub(crate) trusted: bool,
    /// What is told of the client's certificate.
    pub(crate) vouched: Vouched<'a>,
    pub(crate) request_id: &'a str,
    /// `BootstrapExpect` is for the upstream to respond to.
    pub(crate) forwards_expect: bool,
    /// What the client goes over to, if it asks for that and may.
    pub(crate) switching: Option<Switching<'a>>,
}

impl Additions<'_> {
    /// Whether that is what the client goes over to.
    pub(crate) fn switches_to(&self, to: Upgrade<'_>) -> bool {
        let switching = self.switching.as_ref();
        switching.is_some_and(|switching| switching.to == to)
    }
}

/// Writes the request head for an upstream that speaks HTTP/1.
///
/// No Via: RFC 9110 asks for it, but servers (nginx's `gzip_proxied`) send uncompressed answers to
/// requests that have it, and neither Envoy nor HAProxy nor nginx add it.
pub(crate) fn write_request(
    out: &mut Vec<u8>,
    head: &RequestHead,
    host: &str,
    add: &Additions<'_>,
) {
    out.extend_from_slice(head.method.as_str().as_bytes());
    out.push(b' ');
    out.extend_from_slice(add.target.path.full().as_bytes());
    out.extend_from_slice(add.target.query.as_bytes());
    out.extend_from_slice(b" HTTP/1.1\r\nhost: ");
    out.extend_from_slice(host.as_bytes());
    out.extend_from_slice(b"\r\n");
    let has_key = add.switching.as_ref().is_some_and(Switching::has_key);
    let trailers = request_fields(out, head, add, has_key);
    if let Some(switching) = &add.switching {
        switching.ask(out);
    } else if trailers == TrailerSupport::Accepted {
        out.extend_from_slice(b"te: trailers\r\nconnection: te\r\n");
    }
    match add.framing {
        // Methods that usually have a body say that they have none (RFC 9110, 8.6). For the others
        // a length of 0 is forwarded, since a signature may cover it.
        Framing::Empty => {
            if matches!(head.method, Method::POST | Method::PUT | Method::PATCH)
                || head.headers.contains_key(header::CONTENT_LENGTH)
            {
                out.extend_from_slice(b"content-length: 0\r\n");
            }
        }
        framing => out.add_framing(framing),
    }
    out.extend_from_slice(b"\r\n");
}

/// The fields of a request for an upstream that speaks HTTP/2.
pub(crate) fn request_map(head: &RequestHead, add: &Additions<'_>) -> HeaderMap {
    let mut map = HeaderMap::with_capacity(head.headers.len() + 4);
    if request_fields(&mut map, head, add, add.switching.is_some()) == TrailerSupport::Accepted {
        map.add("te", b"trailers");
    }
    map.add_framing(add.framing);
    // On an extended CONNECT a length would limit the tunnel.
    let is_empty = add.framing == Framing::Empty && add.switching.is_none();
    if is_empty && head.headers.contains_key(header::CONTENT_LENGTH) {
        map.add_framing(Framing::Length(0));
    }
    map
}

/// Whether whoever asks takes trailers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum TrailerSupport {
    Accepted,
    Dropped,
}

/// Writes a request's fields for an upstream, but for Host, TE and the framing; and, if it is hidden,
/// the key of WebSocket.
fn request_fields(
    out: &mut impl FieldSink,
    head: &RequestHead,
    add: &Additions<'_>,
    hides_key: bool,
) -> TrailerSupport {
    let named = named_by_connection(&head.headers);
    let mut trailers = TrailerSupport::Dropped;
    let mut proto_kept = false;
    let mut forwarded = ForwardedFor::default();
    for (name, value) in &head.headers {
        if *name == header::TE && accepts_trailers(value.as_bytes()) {
            trailers = TrailerSupport::Accepted;
        }
        if is_hop_by_hop(name, &named)
            || matches!(*name, header::HOST | header::CONTENT_LENGTH)
            || (*name == header::EXPECT && !add.forwards_expect)
            || (*name == header::SEC_WEBSOCKET_KEY && hides_key)
        {
            continue;
        }
        match name.as_str() {
            X_FORWARDED_FOR => forwarded.push(value.as_bytes()),
            X_REQUEST_ID => {}
            X_ORIGINAL_PATH if add.original.is_some() => {}
            X_FORWARDED_PROTO if !add.trusted => {}
            X_FORWARDED_CLIENT_CERT if !add.vouched.came => {}
            text => {
                proto_kept |= text == X_FORWARDED_PROTO;
                out.forward(name, value);
            }
        }
    }
    out.add_list(X_FORWARDED_FOR, &forwarded.0, add.peer);
    if !proto_kept {
        out.add(X_FORWARDED_PROTO, add.scheme.as_bytes());
    }
    out.add(X_REQUEST_ID, add.request_id.as_bytes());
    // Several lines are one list (RFC 9110, 5.3), the nearest client last.
    if let Some(own) = add.vouched.own {
        out.add(X_FORWARDED_CLIENT_CERT, own.as_bytes());
    }
    if let Some(original) = add.original {
        let path = [original.path.full().as_bytes(), original.query.as_bytes()].concat();
        out.add(X_ORIGINAL_PATH, &path);
    }
    trailers
}

/// How a response is delivered to the client.
#[derive(Debug)]
pub(crate) struct ResponseOptions<'a> {
    /// How the body is framed towards the client.
    pub(crate) framing: Framing,
    pub(crate) connection: ConnectionOption,
    /// Supplies `Date` if the response has none.
    pub(crate) clock: &'a mut WallClock,
}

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

/// Writes a response head for an HTTP/1 client.
pub(crate) fn write_response(
    out: &mut Vec<u8>,
    method: &Method,
    head: &ResponseHead,
    options: ResponseOptions<'_>,
) {
    write_status(out, head);
    let (framing, connection) = (options.framing, options.connection);
    response_fields(out, method, head, options);
    if is_empty_body(method, head, framing) && !head.headers.contains_key(header::CONTENT_LENGTH) {
        out.add_framing(Framing::Length(0));
    }
    out.extend_from_slice(match connection {
        ConnectionOption::KeepAlive => b"\r\n",
        ConnectionOption::KeepAliveHttp10 => b"connection: keep-alive\r\n\r\n",
        ConnectionOption::Close => b"connection: close\r\n\r\n",
    });
}

fn write_status(out: &mut Vec<u8>, head: &ResponseHead) {
    out.extend_from_slice(b"HTTP/1.1 ");
    out.extend_from_slice(head.status.as_str().as_bytes());
    out.push(b' ');
    out.extend_from_slice(&head.reason);
    out.extend_from_slice(b"\r\n");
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
    let forwards_length =
        options.framing == Framing::Empty && (method == Method::HEAD || head.status == 304);
    let mut has_date = false;
    let mut length_written = false;
    for (name, value) in &head.headers {
        if is_hop_by_hop(name, &named) {
            continue;
        }
        if *name == header::CONTENT_LENGTH {
            if forwards_length && !length_written && is_valid_length(value.as_bytes()) {
                length_written = true;
                out.forward(name, value);
            }
            continue;
        }
        has_date |= *name == header::DATE;
        out.forward(name, value);
    }
    if !has_date {
        out.add("date", options.clock.date().as_bytes());
    }
    out.add_framing(options.framing);
    if is_empty_body(method, head, options.framing)
        && head.headers.contains_key(header::CONTENT_LENGTH)
    {
        out.add_framing(Framing::Length(0));
    }
}

/// Whether a response could have a body, and has none.
fn is_empty_body(method: &Method, head: &ResponseHead, framing: Framing) -> bool {
    framing == Framing::Empty
        && method != Method::HEAD
        && !matches!(head.status.as_u16(), 204 | 304)
}

/// Writes the HTTP/1 response head that accepts an upgrade.
pub(crate) fn write_upgrade_response(out: &mut Vec<u8>, head: &ResponseHead, upgrade: Upgrade<'_>) {
    let Upgrade::Protocol(name) = upgrade else {
        out.extend_from_slice(b"HTTP/1.1 200 OK\r\n");
        interim_fields(out, head);
        return out.extend_from_slice(b"\r\n");
    };
    out.extend_from_slice(b"HTTP/1.1 101 Switching Protocols\r\n");
    interim_fields(out, head);
    out.extend_from_slice(b"connection: upgrade\r\nupgrade: ");
    out.extend_from_slice(name.as_bytes());
    out.extend_from_slice(b"\r\n\r\n");
}

/// Writes an interim (1xx) response for an HTTP/1 client.
pub(crate) fn write_interim(out: &mut Vec<u8>, head: &ResponseHead) {
    write_status(out, head);
    interim_fields(out, head);
    out.extend_from_slice(b"\r\n");
}

/// Adds the end-to-end fields of an interim response to `out`.
pub(crate) fn interim_fields(out: &mut impl FieldSink, head: &ResponseHead) {
    let named = named_by_connection(&head.headers);
    for (name, value) in &head.headers {
        if !is_hop_by_hop(name, &named) && *name != header::CONTENT_LENGTH {
            out.forward(name, value);
        }
    }
}

/// Whether a client sent `TE: trailers`. Otherwise trailers are dropped (RFC 9110, 6.5.1).
pub(crate) fn wants_trailers(headers: &HeaderMap) -> bool {
    let mut values = headers.get_all(header::TE).iter();
    values.any(|value| accepts_trailers(value.as_bytes()))
}

fn accepts_trailers(te: &[u8]) -> bool {
    te.split(|byte| *byte == b',')
        .any(|coding| coding.trim_ascii().eq_ignore_ascii_case(b"trailers"))
}

/// The field names that `Connection` lists, without the usual options.
fn named_by_connection(headers: &HeaderMap) -> SmallVec<[&str; 4]> {
    let mut named = SmallVec::new();
    tokens_except_keep_alive(headers)
        .filter(|token| !token.eq_ignore_ascii_case("close"))
        .filter(|token| !token.eq_ignore_ascii_case("keep-alive"))
        .for_each(|token| named.push(token));
    named
}

/// Whether a field applies to one hop only. `named` is from [`named_by_connection`].
fn is_hop_by_hop(name: &HeaderName, named: &[&str]) -> bool {
    matches!(
        *name,
        header::CONNECTION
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

/// X-Forwarded-For: what came along, then the peer.
#[derive(Debug, Default)]
struct ForwardedFor<'a>(SmallVec<[&'a [u8]; 2]>);

impl<'a> ForwardedFor<'a> {
    fn push(&mut self, list: &'a [u8]) {
        if !list.is_empty() {
            self.0.push(list);
        }
    }
}

#[cfg(test)]
mod tests;
